"""The `client.admin` methods that change the state of a work queue's messages: cancel, redrive and purge."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from datetime import datetime

from millpond._core.queue_messages import Cancellation, checked_key, checked_wait
from millpond._transport.admin import single_messages
from millpond._transport.admin import work as calls
from millpond.admin.queue_contents._description import _unsettled_count
from millpond.admin.queue_contents._search import (
    STATES,
    QueueSearch,
    State,
    _checked_state,
    _FoundMessage,
    _MessageFilter,
)
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import InvalidConfig
from millpond.wire.names import check_group_name
from millpond.wire.ranges import OFFSET_MAX


class QueueChanges(QueueSearch):
    """Methods to settle or reopen the messages in work queues."""

    async def cancel_message(
        self, topic: str, group: str, *, key: bytes, wait: Duration = 2.0, timeout: Duration | None = None
    ) -> Cancellation | None:
        """Cancel a message by key, for this group only.

        This cancels the message that `find_message` returns. If no handler has started it, none ever will. If
        a handler is running, `message.is_cancelled` becomes true, an `async` handler is cancelled, and a pool
        process is killed.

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
        key: bytes | None = None,
        dry_run: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Redeliver dead letters to the queue's workers.

        Without filters, all of the queue's dead letters are redriven. Nothing is copied, and other groups do
        not receive them. A message that fails permanently again becomes a dead letter again. In an
        ordered queue, a key's redriven messages run one at a time, in the order in which they failed.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            since: Only messages dead-lettered at or after this time: a timezone-aware `datetime`, or
                milliseconds since the Unix epoch.
            reason: Only messages whose latest failure reason contains this text.
            keys: Only messages with one of these keys.
            limit: The maximum number of messages to redrive. `None` means no limit.
            id: Only the message with this ID, such as `emails-0-17`.
            key: Redrive only the message that `find_message` returns for this key, without reading the other
                dead letters. Cannot be combined with another filter.
            dry_run: Count the messages without changing anything.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Returns:
            The number of messages that were redriven, or would be in a dry run.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            InvalidConfig: `key` is combined with another filter, `id` is not a message ID, or `limit` is
                below 1.
        """
        timeout = in_seconds(timeout)
        wanted = self._make_filter(
            group, since, reason, id, keys=keys, limit=limit, timeout=timeout, changes=not dry_run
        )
        if key is not None:
            if (since, reason, keys, limit, id) != (None, None, None, None, None):
                raise InvalidConfig(
                    key="key", reason="cannot be combined with since, reason, keys, limit or id"
                )
            topic, group = await self._queue_with_key(topic, group, checked_key(key), wanted.deadline)
            return await single_messages.redrive(
                self._connection, topic, group, checked_key(key), wanted.deadline, dry_run=dry_run
            )
        found = await self._find_messages(topic, ("dead",), wanted)
        return await self._settle_or_redrive(found, wanted, reopen=True, dry_run=dry_run)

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
        dry_run: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Discard a queue's messages by settling them unprocessed.

        Other groups still receive the messages.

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
            dry_run: Count the messages without changing anything.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Returns:
            The number of messages that were purged, or would be in a dry run.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            InvalidConfig: `state` is unknown, `id` is not a message ID, or `limit` is below 1.
        """
        timeout = in_seconds(timeout)
        wanted = self._make_filter(
            group, since, reason, id, keys=keys, limit=limit, timeout=timeout, changes=not dry_run
        )
        if state is None and (reason, keys, id, limit) == (None, None, None, None):
            return await self._purge_all(topic, wanted, dry_run=dry_run)
        states = STATES[:-1] if state is None else (_checked_state(state),)
        found = await self._find_messages(topic, states, wanted)
        return await self._settle_or_redrive(found, wanted, reopen=False, dry_run=dry_run)

    async def _purge_all(self, topic: str, wanted: _MessageFilter, *, dry_run: bool) -> int:
        """Purge whole offset ranges without listing their messages, of which there may be millions."""
        group = wanted.group
        deadline = wanted.deadline
        queue = await self._require_queue(topic, group, deadline)
        keys = self._partitions_of(await self._tiers_of(topic, group, deadline, wanted.access))
        if queue.settings.filter:
            await calls.wait_for_filter(self._connection, group, keys, deadline)
        starts = await self._start_offsets(keys, wanted)
        # Redriven dead letters are listed one by one, since all groups share the dead-letter topic.
        redriven = await self._find_messages(topic, STATES[:-1], wanted, letters_only=True)
        count = await self._settle_or_redrive(redriven, wanted, reopen=False, dry_run=dry_run)
        if not dry_run:
            ranges = {key: [(starts[key], OFFSET_MAX)] for key in keys}
            return count + await calls.change(self._connection, group, ranges, deadline, reopen=False)
        whole, before = await asyncio.gather(
            calls.describe(self._connection, group, dict.fromkeys(keys), deadline),
            calls.describe(self._connection, group, starts, deadline),
        )
        return (
            count + sum(map(_unsettled_count, whole.values())) - sum(map(_unsettled_count, before.values()))
        )

    async def _settle_or_redrive(
        self, found: Sequence[_FoundMessage], wanted: _MessageFilter, *, reopen: bool, dry_run: bool
    ) -> int:
        seen = [calls.Seen(each.key, each.listed.offset, each.listed.leader_epoch) for each in found]
        if dry_run:
            return len({(each.key, each.offset) for each in seen})
        are_dead = all(each.state == "dead" for each in found)
        return await calls.change_seen(
            self._connection, wanted.group, seen, wanted.deadline, reopen=reopen, spares_redriven=are_dead
        )
