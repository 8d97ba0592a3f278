"""The methods of `client.admin` that run a queue's messages again after a fix: failed or finished ones."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping
from datetime import datetime
from itertools import repeat
from typing import Final

from millpond._core.admin.queue_settings import QueueSettings
from millpond._core.backoff import Deadline
from millpond._core.queue_messages import checked_keys
from millpond._core.queue_topics import tiers
from millpond._transport.admin import work as calls
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.admin.selections import change_selected, list_selected
from millpond.admin.queue_contents import QueueContents
from millpond.admin.queue_contents._search import checked_selection
from millpond.consumer import Consumer
from millpond.wire.companions import DEAD_LETTERS, EXPIRES
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import Forbidden, InvalidConfig, InvalidRequest
from millpond.wire.filters import parse_filter
from millpond.wire.jobs import celery_group_of, is_queue_of_app
from millpond.wire.ranges import OffsetSet, ranges_of
from millpond.wire.records.record import TopicPartition
from millpond.wire.selections import Selection
from millpond.wire.timestamps import milliseconds

_STILL_WAITING: Final[Mapping[str | None, str]] = {
    "resume": "a key is paused. To resume it: millpond queue resume TOPIC --key KEY",
    "limit": "a key waits for a slot of its handler's limit, and continues when a running message ends",
}
_KEYS_HAVE_MOVED: Final = (
    "nothing was replayed: the queue has an order, and added partitions have moved the keys of some of these"
    " messages. Leave them out with `since`, or pass reorder_keys=True (--reorder-keys) to let them run"
    " concurrently with newer messages of their keys"
)


class QueueReruns(QueueContents):
    """Methods to retry failed messages early and to replay finished ones."""

    async def retry_now(
        self,
        topic: str,
        group: str,
        *,
        since: int | datetime | None = None,
        reason: str | None = None,
        keys: Iterable[bytes] | None = None,
        id: str | None = None,  # noqa: A002 - as messages call it
        dry_run: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Retry a queue's failed messages immediately, skipping the rest of their retry delay.

        This covers all priorities. The attempt counts as one of a message's retries.

        In an ordered queue, and with `keys` or `id`, it also ends the delay of a message that was released.
        In an ordered queue it ends the wait for a token too.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            since: Only messages written at or after this time: a timezone-aware `datetime`, or milliseconds
                since the Unix epoch.
            reason: Only messages whose latest failure reason contains this text.
            keys: Only messages with one of these keys.
            id: Only the message with this ID, such as `emails-0-17`.
            dry_run: Count the messages without changing anything.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Returns:
            The number of messages that were retried, or would be in a dry run.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            InvalidRequest: Nothing was retried, since a key is paused or waits for a slot.
            OperationTimeout: The call did not finish in time. Repeat it for the remaining messages.
        """
        connection, deadline = self._connection, self._connection.deadline(in_seconds(timeout))
        selection = checked_selection(("ready", "waiting"), reason=reason, keys=keys)._replace(
            only_blocking=True
        )
        await catch_up(connection, deadline)  # a priority's topic may be new
        selected = await self._selections(
            topic,
            group,
            selection,
            deadline,
            since=since,
            message_id=id,
            access="view" if dry_run else "change",
        )
        if keys is None and id is None:
            found = await calls.describe(connection, group, dict.fromkeys(selected, 0), deadline)
            selected = {key: it._replace(only_failed=not found[key].ordered) for key, it in selected.items()}
        if dry_run:
            return await self._count(group, selected, None, deadline)
        retried = await change_selected(connection, group, selected, "retry", deadline)
        if keys is not None and not retried:
            for page in (await list_selected(connection, group, selected, deadline)).values():
                for why in (_STILL_WAITING[it.waits_for] for it in page if it.waits_for in _STILL_WAITING):
                    raise InvalidRequest(reason=f"nothing was retried, since {why}")
        return retried

    async def replay(
        self,
        topic: str,
        group: str,
        *,
        since: int | datetime,
        until: int | datetime | None = None,
        keys: Iterable[bytes] | None = None,
        reorder_keys: bool = False,
        dry_run: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Redeliver a queue's finished messages, starting from a point in time.

        This covers all priorities. It includes purged and dead-lettered messages, and those that a
        worker's `start` option skipped. Cancelled or unfinished messages and other groups are not affected.

        - Messages that are past their own or the queue's `ttl`, or that the queue's `filter` rejects, are
          neither replayed nor counted. The call reads the messages to find them.
        - A message that was purged in the middle of the backlog is skipped until the workers have passed it.
        - Replayed messages count towards the queue's `depth`, and can exceed it.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            since: Start from the first message sent at or after this time: a timezone-aware `datetime`, or
                milliseconds since the Unix epoch.
            until: Stop before the first message sent at or after this time.
            keys: Only messages with one of these keys. In an ordered queue they run in their order, before
                their keys' unfinished messages.
            reorder_keys: In an ordered queue, also replay the messages whose keys have moved to added
                partitions. They run concurrently with newer messages of their keys.
            dry_run: Count the messages without changing anything.
            timeout: Seconds to wait, not counting the time spent reading the messages. `None` uses the
                client's timeout.

        Returns:
            The number of messages that were replayed, or would be in a dry run.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            InvalidConfig: `until` is before `since`.
            InvalidRequest: The queue is a task queue, or some messages need `reorder_keys`.
            OperationTimeout: A timeout or failover interrupted the replay. The error names the partitions
                whose outcome is unknown. Repeating the call can run messages twice.
        """
        if is_queue_of_app(topic) or celery_group_of(topic) == group:
            raise InvalidRequest(
                reason=f"{topic!r} is a queue of tasks, and cannot be replayed; enqueue the jobs again, or"
                " retry the failed ones"
            )
        since_ms = milliseconds(since, "since")
        until_ms = None if until is None else milliseconds(until, "until")
        if until_ms is not None and until_ms < since_ms:
            raise InvalidConfig(key="until", reason="is before `since`")
        keys = checked_keys(keys)
        connection, deadline = self._connection, self._connection.deadline(in_seconds(timeout))
        await catch_up(connection, deadline)  # a priority's topic may be new
        queue = await self._require_queue(topic, group, deadline)
        if queue.settings.ttl and not topic.endswith(DEAD_LETTERS):
            unexpired_ms = round(1000 * (time.time() - queue.settings.ttl))
            since_ms = max(since_ms, unexpired_ms)
        known = connection.view.topics
        partitions = self._partitions_of(tiers(topic, known))
        starts = await self._start_offsets(partitions, since_ms, deadline)
        questions = [
            OffsetQuestion(known[key.topic], key.partition, next_offset=starts[key]) for key in partitions
        ]
        logs = await list_offsets(connection, questions, deadline)
        ends = {key: logs[key].high_watermark for key in partitions}
        if until_ms is not None:
            stops = await self._start_offsets(partitions, until_ms, deadline)
            ends = {key: max(starts[key], min(ends[key], stops[key])) for key in partitions}
        may_reorder = not reorder_keys and known[topic].config.get("has_grown") == "true"
        guards_keys = may_reorder and await self._ttl_if_ordered(topic, group, deadline) is not None
        if keys is not None:
            spans = {key: Selection(["settled"], starts[key], ends[key], keys) for key in partitions}
            if guards_keys:
                await self._reject_moved_keys(group, spans, deadline)
            found = await list_selected(connection, group, spans, deadline)
            of_keys = {key: ranges_of(it.offset for it in page) for key, page in found.items()}
            if not dry_run:
                return await calls.replay(connection, group, of_keys, deadline)
            exact = await calls.count_reopenable(connection, group, of_keys, deadline)
            return sum(map(len, found.values())) if exact is None else exact
        count = sum(log.waiting_records or 0 for log in logs.values())
        count -= sum(logs[key].high_watermark - ends[key] for key in partitions)
        skipped = {key: OffsetSet() for key in partitions}
        if not topic.endswith(DEAD_LETTERS):
            if queue.settings.filter:
                await calls.wait_for_filter(connection, group, partitions, deadline)
            for key in partitions:
                try:
                    skipped[key] = await self._unrunnable(
                        key, starts[key], ends[key], queue.settings, guards_keys=guards_keys
                    )
                except Forbidden:  # a preview needs no permission to read, and is then an upper bound
                    if queue.settings.filter or not dry_run:
                        raise
            deadline = connection.deadline(timeout)
        ranges = {key: list(skipped[key].missing(starts[key], ends[key])) for key in partitions}
        # This also waits out a failover, which the replay itself cannot do safely.
        unfinished = await self._count_unfinished(group, ends, deadline)
        if not dry_run:
            return await calls.replay(connection, group, ranges, deadline)
        if (exact := await calls.count_reopenable(connection, group, ranges, deadline)) is not None:
            return exact
        count -= sum(offsets.count for offsets in skipped.values())
        older = await self._count_unfinished(group, starts, deadline)
        return max(0, count - (unfinished - older))

    async def _reject_moved_keys(
        self, group: str, spans: Mapping[TopicPartition, Selection], deadline: Deadline
    ) -> None:
        """Raise InvalidRequest if a selection has a message whose key has moved to another partition."""
        of_moved = {
            place: span._replace(keys=moved, limit=1)
            for place, span in spans.items()
            if (moved := [key for key in span.keys or () if self._has_moved(place, key)])
        }
        if any((await list_selected(self._connection, group, of_moved, deadline)).values()):
            raise InvalidRequest(reason=_KEYS_HAVE_MOVED)

    async def _count_unfinished(
        self, group: str, ends: Mapping[TopicPartition, int], deadline: Deadline
    ) -> int:
        described = await calls.describe(self._connection, group, ends, deadline)
        return sum(counts.ready + counts.leased + counts.waiting for counts in described.values())

    async def _unrunnable(
        self, key: TopicPartition, start: int, end: int, settings: QueueSettings, *, guards_keys: bool
    ) -> OffsetSet:
        """Read a range of messages, and return those that have expired or that the queue's filter rejects.

        Both kinds are settled too, and brokers do not filter reopened messages. With `guards_keys`, this
        raises InvalidRequest if the key of any other message has moved to another partition.
        """
        skipped = OffsetSet()
        if start >= end:
            return skipped
        matching = parse_filter(settings.filter) if settings.filter else None
        now_ms = 1000 * time.time()
        oldest_ms = now_ms - 1000 * (settings.ttl or math.inf)
        async with Consumer[bytes | None, bytes | None](
            self._connection,
            key.topic,
            partitions=(key.partition,),
            start=start,
            stop=end,
            on_bad_record="deliver",
        ) as consumer:
            async for batch in consumer.batches():
                if not (matching or settings.ttl or batch.has_headers or guards_keys):
                    continue
                verdicts = matching.accepts(batch.keys, batch.headers) if matching else repeat(True)
                rows = zip(batch.offsets, batch.timestamps, batch.keys, batch.headers, verdicts, strict=False)
                for offset, sent_ms, its_key, headers, is_accepted in rows:
                    expires_ms = headers.get(EXPIRES, b"")
                    is_expired = sent_ms < oldest_ms or (expires_ms.isdigit() and int(expires_ms) <= now_ms)
                    if offset < end and (is_expired or not is_accepted):
                        skipped.add(offset, offset + 1)
                    elif offset < end and guards_keys and self._has_moved(key, its_key):
                        raise InvalidRequest(reason=_KEYS_HAVE_MOVED)
        return skipped
