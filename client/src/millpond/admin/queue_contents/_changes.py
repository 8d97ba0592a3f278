"""The `client.admin` methods that change the state of a work queue's messages: cancel, skip,
redrive, purge.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from functools import partial

from millpond._core.backoff import Deadline
from millpond._core.queue_messages import Cancellation, checked_key, checked_wait
from millpond._transport.admin import single_messages
from millpond._transport.admin import work as calls
from millpond._transport.admin.selections import change_selected, count_selected
from millpond.admin.queue_contents._description import _unsettled_count
from millpond.admin.queue_contents._redrive import QueueRedrive
from millpond.admin.queue_contents._search import (
    STATES,
    State,
    _FoundMessage,
    checked_selection,
)
from millpond.admin.queue_contents._task_queues import check_job_order
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.names import check_group_name
from millpond.wire.ranges import OFFSET_MAX
from millpond.wire.records.record import TopicPartition
from millpond.wire.selections import Selection


class QueueChanges(QueueRedrive):
    """Methods to settle or reopen the messages in work queues."""

    async def cancel_message(
        self, topic: str, group: str, *, key: bytes, wait: Duration = 2.0, timeout: Duration | None = None
    ) -> Cancellation | None:
        """Cancel a message by key, for this group only.

        This cancels the message that `find_message` returns. If no handler has started it, none ever will,
        even in a `replay`. If a handler is running, `message.is_cancelled` becomes true, an `async` handler
        is cancelled, and a pool process is killed.

        Just after a failover, it can take ten seconds to learn whether a worker holds the message.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            key: The key that the message was sent with.
            wait: Maximum seconds to wait for a running handler to stop.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Returns:
            The outcome, or `None` if no message has the key.

        Raises:
            UnknownTopic: The topic does not exist.
        """
        check_group_name(group)
        deadline = self._connection.deadline(timeout)
        topic, group = await self._queue_with_key(topic, group, checked_key(key), deadline)
        return await single_messages.cancel(
            self._connection, topic, group, checked_key(key), wait_s=checked_wait(wait), deadline=deadline
        )

    async def skip_message(
        self,
        topic: str,
        group: str,
        *,
        id: str,  # noqa: A002 - as messages call it
        timeout: Duration | None = None,
    ) -> bool:
        """Turn a message that has failed with `on_dead="pause"` into a dead letter, so that its key
        continues.

        The call is safe to repeat, since it never skips the key's next message.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            id: The message's ID, as `blocked_keys` lists it.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Returns:
            False if nothing was changed, because that message does not wait for an operator.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            InvalidConfig: `id` is not a message ID.
        """
        deadline = self._connection.deadline(timeout)
        failed = Selection(["waiting"], only_blocking=True, only_failed=True)
        # A missing ID must be rejected, and not select every message.
        selected = await self._selections(
            topic, group, failed, deadline, message_id=id or "", access="change"
        )
        return await change_selected(self._connection, group, selected, "skip", deadline) > 0

    async def redrive(
        self,
        topic: str,
        group: str,
        *,
        since: int | datetime | None = None,
        reason: str | None = None,
        keys: Iterable[bytes] | None = None,
        limit: int | None = None,
        id: str | None = None,  # noqa: A002 - as messages call it
        before: Mapping[TopicPartition, int] | None = None,
        reorder_keys: bool = False,
        dry_run: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Redeliver dead letters to the queue's workers.

        Without filters, all of the queue's dead letters are redriven. Nothing is copied, and other groups do
        not receive them. A message that fails permanently again becomes a dead letter again. In an
        ordered queue, a redriven message takes its key's turn, before the key's newer messages. A call that
        has failed is safe to repeat.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            since: Only messages dead-lettered at or after this time: a timezone-aware `datetime`, or
                milliseconds since the Unix epoch.
            reason: Only messages whose latest failure reason contains this text.
            keys: Only messages with one of these keys.
            limit: The maximum number of messages to redrive. `None` means no limit.
            id: Only the message with this ID, such as `emails-0-17`.
            before: Only messages before these offsets, such as those that a dry run has counted. Other
                partitions are left out.
            reorder_keys: In an ordered queue, a message that has expired, that retention has deleted, or
                whose key has moved to an added partition makes the call wait for its key's running handler.
                With this option, it runs concurrently with its key's other messages instead.
            dry_run: Count the messages without changing anything.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Returns:
            The number of messages that were redriven, or would be in a dry run.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            InvalidConfig: `id` is not a message ID, or `limit` is below 1.
            InvalidRequest: Some messages are jobs of tasks with the same `order` value. Nothing was redriven.
        """
        deadline = self._connection.deadline(in_seconds(timeout))
        selection = checked_selection(["dead"], reason=reason, keys=keys, limit=limit)
        select = partial(
            self._selections,
            topic,
            group,
            selection,
            deadline,
            since=since,
            message_id=id,
            before=before,
            access="view" if dry_run else "change",
        )
        if limit != 1 and not dry_run:
            await check_job_order(self._open_table, topic, group, "redrive", self._records_of(group, select))
        if dry_run:
            return await self._count(group, await select(), limit, deadline)
        found = await self._find_messages(group, await select(), limit, deadline)
        seen = (calls.Seen(each.key, each.listed.offset, each.listed.leader_epoch) for each in found)
        return await self._redrive(group, seen, deadline, reorders_keys=reorder_keys)

    async def purge(
        self,
        topic: str,
        group: str,
        *,
        state: State | None = None,
        since: int | datetime | None = None,
        reason: str | None = None,
        keys: Iterable[bytes] | None = None,
        limit: int | None = None,
        id: str | None = None,  # noqa: A002 - as messages call it
        before: Mapping[TopicPartition, int] | None = None,
        dry_run: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Discard a queue's messages by settling them unprocessed.

        The purge takes effect at one instant in each partition, so none of its messages is delivered
        afterwards. Handlers that are running finish. Other groups still receive the messages.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            state: Purge only messages in this state. `None` purges every state except `"dead"`.
            since: Only messages written (or dead-lettered) at or after this time: a timezone-aware
                `datetime`, or milliseconds since the Unix epoch.
            reason: Only messages whose latest failure reason contains this text.
            keys: Only messages with one of these keys.
            limit: The maximum number of messages to purge. `None` means no limit.
            id: Only the message with this ID, such as `emails-0-17`.
            before: Only messages before these offsets, such as those that a dry run has counted. Other
                partitions are left out.
            dry_run: Count the messages without changing anything.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Returns:
            The number of messages that were purged, or would be in a dry run.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            InvalidConfig: `state` is unknown, `id` is not a message ID, or `limit` is below 1.
            InvalidRequest: The messages include a job of a task that later jobs with its `order` value wait
                for.
        """
        deadline = self._connection.deadline(in_seconds(timeout))
        states = STATES[:-1] if state is None else (state,)
        selection = checked_selection(states, reason=reason, keys=keys, limit=limit)
        select = partial(
            self._selections,
            topic,
            group,
            selection,
            deadline,
            since=since,
            message_id=id,
            before=before,
            access="view" if dry_run else "change",
        )
        if state != "dead" and not dry_run:
            await check_job_order(self._open_table, topic, group, "purge", self._records_of(group, select))
        selected = await select()
        if (state, reason, keys, id, limit) == (None, None, None, None, None):
            return await self._purge_all(topic, group, selected, deadline, dry_run=dry_run)
        if dry_run:
            return await self._count(group, selected, limit, deadline)
        if limit is not None:
            selected = _shares_of(selected, await self._find_messages(group, selected, limit, deadline))
        return await change_selected(self._connection, group, selected, "purge", deadline)

    async def _purge_all(
        self,
        topic: str,
        group: str,
        selected: Mapping[TopicPartition, Selection],
        deadline: Deadline,
        *,
        dry_run: bool,
    ) -> int:
        """Purge whole offset ranges without listing their messages, of which there may be millions."""
        queue = await self._require_queue(topic, group, deadline)
        spans = {key: (it.start, it.end) for key, it in selected.items() if not it.dead_letters_of}
        if queue.settings.filter:
            await calls.wait_for_filter(self._connection, group, list(spans), deadline)
        # Redriven dead letters are selected one by one, since all groups share the dead-letter topic.
        redriven = {key: it for key, it in selected.items() if it.dead_letters_of}
        if not dry_run:
            count = await change_selected(self._connection, group, redriven, "purge", deadline)
            ranges = {key: [span] for key, span in spans.items()}
            return count + await calls.change(self._connection, group, ranges, deadline, reopen=False)
        before, whole = await asyncio.gather(
            calls.describe(self._connection, group, {key: min(it) for key, it in spans.items()}, deadline),
            calls.describe(self._connection, group, {key: end for key, (_, end) in spans.items()}, deadline),
        )
        count = sum(map(_unsettled_count, whole.values())) - sum(map(_unsettled_count, before.values()))
        return count + await self._count(group, redriven, None, deadline)

    async def _count(
        self, group: str, selected: Mapping[TopicPartition, Selection], limit: int | None, deadline: Deadline
    ) -> int:
        counted = await count_selected(self._connection, group, selected, deadline)
        return min(counted.by_state.total(), limit or OFFSET_MAX)


def _shares_of(
    selected: Mapping[TopicPartition, Selection], found: Sequence[_FoundMessage]
) -> dict[TopicPartition, Selection]:
    """Narrow each selection to the messages that were found, which are in the order of their offsets."""
    counts = Counter(each.key for each in found)
    last = {each.key: each.listed for each in found}
    return {
        key: selected[key]._replace(end=it.offset + 1, limit=counts[key], leader_epoch=it.leader_epoch)
        for key, it in last.items()
    }
