"""The methods of `client.admin` that run a queue's messages again after a fix: failed or finished ones."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Final

from millpond._core.queue_topics import tiers
from millpond._core.retry import Deadline
from millpond._transport.admin import work as calls
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond.admin.queue_contents import QueueContents
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import InvalidRequest
from millpond.wire.filters import Filter, parse_filter
from millpond.wire.jobs import celery_group_of, is_queue_of_app
from millpond.wire.ranges import OffsetSet, Range
from millpond.wire.record import TopicPartition
from millpond.wire.timestamps import milliseconds

READ_RECORDS: Final = 2_000
"""How many records a replay keeps in memory while it applies a filter."""


class QueueReruns(QueueContents):
    """Retries and replays the messages of work queues."""

    async def retry_now(
        self,
        topic: str,
        group: str,
        *,
        since: int | datetime | None = None,
        reason: str | None = None,
        id: str | None = None,  # noqa: A002 - as messages call it
        dry_run: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """End the retry delay of a queue's failed messages, in all priorities. The attempt counts as one of
        their retries. Delayed messages that have never failed keep waiting. The other arguments filter as for
        `purge`.

        Returns the number of messages; with `dry_run` nothing is changed. After OperationTimeout, repeat the
        call for the rest. Raises UnknownTopic, UnknownGroup, and InvalidRequest if the queue is ordered and
        has workers: stop them first.
        """
        wanted = self._make_filter(
            group, since, reason, id, limit=None, timeout=in_seconds(timeout), changes=not dry_run
        )
        await catch_up(self._connection, wanted.deadline)  # a priority's topic may be new
        waiting = await self._find_messages(topic, ("waiting",), wanted)
        failed = [found for found in waiting if found.listed.failures and found.listed.due]
        if dry_run:
            return len(failed)
        offsets: dict[TopicPartition, list[int]] = {}
        for found in failed:
            offsets.setdefault(found.key, []).append(found.listed.offset)
        return await calls.retry_now(self._connection, group, offsets, wanted.deadline)

    async def replay(
        self,
        topic: str,
        group: str,
        *,
        since: int | datetime,
        dry_run: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Deliver a queue's finished messages again, in all priorities, from the first message that was sent
        at or after `since`. This includes purged, cancelled and dead messages, and those that a worker's
        `start` skipped. Unfinished messages and other groups are not affected. The replay goes back no
        further than the queue's `ttl`. Its `filter` applies, for which this call reads the messages.

        A message that was purged or cancelled in the middle of the backlog is skipped until the workers have
        passed it, although `dry_run` counts it.

        Returns the number of messages; with `dry_run` nothing is changed. Raises UnknownTopic, UnknownGroup,
        and InvalidRequest for a queue of tasks. After a timeout or failover, OperationTimeout names the
        partitions whose outcome is unknown; repeating the call can then run messages twice.
        """
        if is_queue_of_app(topic) or celery_group_of(topic) == group:
            raise InvalidRequest(
                reason=f"{topic!r} is a queue of tasks, and cannot be replayed; enqueue the jobs again, or"
                " retry the failed ones"
            )
        since_ms = milliseconds(since, "since")
        wanted = self._make_filter(group, since_ms, None, None, limit=None, timeout=in_seconds(timeout))
        connection, deadline = self._connection, wanted.deadline
        await catch_up(connection, deadline)  # a priority's topic may be new
        queue = await self._require_queue(topic, group, deadline)
        if queue.settings.ttl and not topic.endswith(DEAD_LETTERS):
            unexpired_ms = round(1000 * (time.time() - queue.settings.ttl))
            wanted = wanted._replace(since_ms=max(since_ms, unexpired_ms))
        known = connection.view.topics
        keys = self._partitions_of(tiers(topic, known))
        starts = await self._start_offsets(keys, wanted)
        questions = [OffsetQuestion(known[key.topic], key.partition, next_offset=starts[key]) for key in keys]
        logs = await list_offsets(connection, questions, deadline)
        ends = {key: logs[key].high_watermark for key in keys}
        ranges = {key: [Range(starts[key], ends[key])] for key in keys}
        count = sum(log.waiting_records or 0 for log in logs.values())
        if queue.settings.filter and not topic.endswith(DEAD_LETTERS):
            # Messages that the filter has rejected are settled too, and brokers do not filter reopened ones.
            await calls.wait_for_filter(connection, group, keys, deadline)
            matching = parse_filter(queue.settings.filter)
            for key in keys:
                ranges[key] = await self._accepted(key, range(starts[key], ends[key]), matching, deadline)
            count = sum(end - start for parts in ranges.values() for start, end in parts)
        # This also waits out a failover, which the replay itself cannot do safely.
        unfinished = await self._count_unfinished(group, ends, deadline)
        if not dry_run:
            return await calls.replay(connection, group, ranges, deadline)
        older = await self._count_unfinished(group, starts, deadline)
        return max(0, count - (unfinished - older))

    async def _count_unfinished(
        self, group: str, ends: Mapping[TopicPartition, int], deadline: Deadline
    ) -> int:
        described = await calls.describe(self._connection, group, ends, deadline)
        return sum(counts.ready + counts.leased + counts.waiting for counts in described.values())

    async def _accepted(
        self, key: TopicPartition, offsets: Sequence[int], matching: Filter, deadline: Deadline
    ) -> list[Range]:
        """Return the offsets of the messages that a filter accepts."""
        accepted = OffsetSet()
        for start in range(0, len(offsets), READ_RECORDS):
            for record in await self._read_records(key, offsets[start : start + READ_RECORDS], deadline):
                if matching.accepts([record.key], [record.headers])[0]:
                    accepted.add(record.offset, record.offset + 1)
        return list(accepted)
