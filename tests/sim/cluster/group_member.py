"""Members of a consumer group: processes that read with the SDK's own group consumer, each in its own way."""

from __future__ import annotations

import asyncio
from typing import Any, Final, Literal, NamedTuple

from millpond.client import Client as SdkClient
from millpond.consumer import Consumer
from millpond.wire.errors import MillpondError
from millpond.wire.records.record import Record, TopicPartition
from tests.sim.cluster.clients import Key
from tests.sim.cluster.group_judge import GROUP, GroupJudge
from tests.sim.cluster.sdk import SdkProcess
from tests.sim.cluster.world import Anomaly, World

PATIENCE_SECONDS: Final = 1.0
"""Of one wait for records."""
LONG_WORK: Final = 0.005
"""Of the records take longer than a session, where there are such."""


class Knobs(NamedTuple):
    """How a member reads."""

    pattern: str = "t"
    """Of its topics."""
    reads: Literal["records", "polls", "batches"] = "records"
    commit: Literal["auto", "manual"] = "auto"
    commit_interval: float = 1.0
    assignor: Literal["balanced", "range", "round-robin"] = "balanced"
    session_seconds: float = 10.0
    buffer_bytes: int = 1 << 20
    work_seconds: float = 0.0
    """For one record."""
    has_long_work: bool = False
    """Some records take longer than a session."""


class MemberProcess(SdkProcess):
    """A process with the SDK's group consumer. It reads until it is `stopping`, then leaves the group."""

    def __init__(self, world: World, host_id: int, name: str, judge: GroupJudge, knobs: Knobs) -> None:
        super().__init__(world, host_id, name)
        self.knobs = knobs
        self.has_left = False
        self._judge = judge

    def read(self) -> None:
        """Begin to."""
        self.run(self._read)

    async def _read(self, client: SdkClient) -> None:
        knobs = self.knobs
        while not self.stopping:
            try:
                async with client.consumer(
                    pattern=knobs.pattern,
                    group=GROUP,
                    on_gap="warn",
                    commit=knobs.commit,
                    commit_interval=knobs.commit_interval,
                    assignor=knobs.assignor,
                    session_timeout=knobs.session_seconds,
                    buffer_bytes=knobs.buffer_bytes,
                ) as consumer:
                    await self._follow(consumer)
                    if knobs.commit == "auto":
                        await consumer.commit()  # leaving the block does not finish the last records
            except MillpondError as error:
                self.world.note(f"{self.name} was told {error!r}")
                self.world.count(f"member told {type(error).__name__}")
                await self.back_off()
        await client.close()
        self.has_left = True

    async def _follow(self, consumer: Consumer[Any, Any]) -> None:
        batches = consumer.batches()
        while not self.stopping:
            taken: list[Record[Any, Any]] = []
            try:
                async with asyncio.timeout(PATIENCE_SECONDS):
                    if self.knobs.reads == "records":
                        taken = [await anext(consumer)]
                    elif self.knobs.reads == "batches":
                        taken = (await anext(batches)).records()
                    else:
                        taken = await consumer.poll(self.random.randint(1, 20))
            except TimeoutError as error:
                if isinstance(error, MillpondError):
                    raise
            if taken:
                await self._process(taken, self._handed_out(consumer, taken))
                if self.knobs.commit == "manual":
                    await self._commit(consumer, taken[-1])

    def _handed_out(self, consumer: Consumer[Any, Any], records: list[Record[Any, Any]]) -> list[Key]:
        """Tell the judge; the partitions of these records."""
        keys = []
        for record in records:
            cursor = consumer._fetcher.cursors.get(TopicPartition(record.topic, record.partition))
            if cursor is None:
                raise Anomaly(
                    "two-readers", f"{self.name} is given {record}, and does not read its partition"
                )
            keys.append((cursor.topic_id, record.partition))
            self._judge.handed_out(self.name, cursor, keys[-1], record.offset)
        return keys

    async def _process(self, records: list[Record[Any, Any]], keys: list[Key]) -> None:
        for record, key in zip(records, keys, strict=True):
            if self.knobs.has_long_work and self.random.random() < LONG_WORK:
                await asyncio.sleep(self.knobs.session_seconds * 1.5)
            elif self.knobs.work_seconds:
                await asyncio.sleep(self.random.uniform(0, 2 * self.knobs.work_seconds))
            self._judge.processed(key, record.offset)

    async def _commit(self, consumer: Consumer[Any, Any], last: Record[Any, Any]) -> None:
        try:
            await consumer.commit(last if self.knobs.reads == "records" else None)
        except MillpondError as error:
            self.world.count(f"commit refused: {type(error).__name__}")
