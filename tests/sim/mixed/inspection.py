"""The last look at a cluster in which nothing happens any more, through the SDK and at the replicas.

false-lag   a group's lag is the number of records that it has still to read
no-end      readers with `stop="end"` end, also as members of one group
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final

from millpond.client import Client
from millpond.wire.records.batch import decode_batch
from millpond.wire.records.header import Attributes
from millpond_broker.storage.inventory import OFFSETS_AHEAD
from millpond_broker.storage.scan import LogDamaged
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import Phase, Program, RunContext
from tests.sim.mixed.judge import judge_read, judge_replica, judge_table
from tests.sim.mixed.model import Entry, Log, Topic
from tests.sim.mixed.queues import inspect_letters
from tests.sim.mixed.readers import report

END_SECONDS: Final = 10.0
NIGHTLY: Final = "nightly"
"""A group that reads once, up to the end."""


class Inspector(Program):
    """Checks a cluster at rest, through the SDK and at the replicas."""

    last_phase = Phase.OVER

    def __init__(self, context: RunContext) -> None:
        super().__init__(context, "inspector")
        self._attempts = 0

    async def once(self, client: Client) -> None:
        self._attempts += 1
        self.context.watch.counts_compaction = False
        ends = self._ends()
        try:
            await self._inspect(client)
        except Anomaly:
            if ends == self._ends():
                raise
        else:
            self.stopping = True

    def _ends(self) -> list[tuple[int, int]]:
        """If these change, by retention or a message that nobody knew was scheduled, it looks again."""
        return [(log.start, log.end) for topic in self.model.living() for log in topic.logs]

    async def _inspect(self, client: Client) -> None:
        for topic in self.model.living():
            await self._read(client, topic)
            await inspect_letters(self.model, client, topic)
            if "groups" in self.context.features and not topic.is_compacted:
                await self._look_at_lag(client, topic)
            if topic.is_compacted:
                await self._look_at_compacted(client, topic)

    async def _look_at_lag(self, client: Client, topic: Topic) -> None:
        group = f"behind-{topic.name}-{self._attempts}"
        async with client.consumer(topic.name, group=group):
            pass  # which makes the group
        await client.admin.reset_offsets(group, topic.name, to="beginning")
        for found in (await client.admin.describe_group(group)).offsets:
            log = self.model.living(found.topic)[0].logs[found.partition]
            left = [entry for entry in _visible(log) if entry.offset >= log.start]
            # The offsets that a log skips after it has lost its end count as lag (`replication/gaps.py`).
            counts_gap = len(left) + OFFSETS_AHEAD <= found.lag_records <= log.end - log.start
            if (found.committed or 0) >= log.start and found.lag_records != len(left) and not counts_gap:
                raise Anomaly("false-lag", f"{found}, and {len(left)} records are left")

    async def _read(self, client: Client, topic: Topic) -> None:
        limit = asyncio.timeout(END_SECONDS)
        try:
            async with limit:
                if "groups" in self.context.features and self.chance("reads as a group", 0.3):
                    await self._read_as_a_group(client, topic)
                else:
                    await report(self, client, topic)
        except TimeoutError:
            if limit.expired():
                raise Anomaly("no-end", f"{topic} is not read to its end") from None
            raise

    async def _read_as_a_group(self, client: Client, topic: Topic) -> None:
        got, group = set[Entry](), f"{NIGHTLY}-{topic.name}-{self._attempts}"

        async def member() -> None:
            async with client.consumer(topic.name, group=group, stop="end", commit="manual") as consumer:
                await asyncio.sleep(0.3)  # for the other one to join
                async for record in consumer:
                    got.add(self.given(record, consumer))
                    await consumer.commit(record)

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(member())
            tasks.create_task(member())
        logs = [log for each in self.model.with_priorities(topic) for log in each.logs]
        judge_read("short-read", group, [entry for log in logs for entry in _visible(log)], got)

    async def _look_at_compacted(self, client: Client, topic: Topic) -> None:
        erases_within_ms = topic.image.config.compaction_lag_ms_max
        await asyncio.sleep((erases_within_ms or 0) / 1000)
        self._look_at_replicas(topic, is_erased=erases_within_ms is not None)
        await client.admin.compact_topic(topic.name, timeout=END_SECONDS)
        self._look_at_replicas(topic, is_erased=True)
        async with client.table(topic.name) as table:
            judge_table(self.name, topic, [entry for log in topic.logs for entry in _visible(log)], table)

    def _look_at_replicas(self, topic: Topic, *, is_erased: bool) -> None:
        for log in topic.logs:
            for broker_id in topic.image.partitions[log.number].replicas:
                try:
                    stored = set(self._stored(broker_id, log))
                except LogDamaged:  # by a fault, and it is repaired once its broker reads there
                    continue
                judge_replica(f"broker {broker_id}", log, stored, is_erased=is_erased)

    def _stored(self, broker_id: int, log: Log) -> Iterator[Entry]:
        partition = self.context.invariants._partition(broker_id, (log.topic.id, log.number))
        assert partition is not None, "it is in sync"
        assert partition.log is not None, "likewise"
        for stored in partition.log._segments.batches_from(partition.log.log_start):
            if stored.batch.header.base_offset >= self.context.invariants.committed_end(partition.key):
                break  # a key has just expired; the model learns of its tombstone with the commit
            if not stored.batch.header.attributes & Attributes.CONTROL:
                for record in decode_batch(stored.batch).records(log.topic.name, log.number):
                    yield self.model.find(f"broker {broker_id}", log.topic.id, record)


def _visible(log: Log) -> list[Entry]:
    return [entry for entry in log.entries.values() if entry.is_visible]
