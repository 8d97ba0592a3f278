"""An operator pauses and resets a running group and skips its records, while members of every kind fail on
records, freeze or die, and brokers are killed (rules G12 to G16).

paused-delivered    no record is delivered between a pause's return and the resume
skipped-delivered   no record is delivered between its skip's return and the skip's removal
before-reset        once a reset has returned, no record before its offset is delivered
passed-over         since the latest reset, each record before a delivered one has succeeded or was skipped
reset-moved         in a paused group, the committed offset stays where a reset has put it
wrong-description   `describe_group` has the pause and the skips
not-once            if all members use transactions, the output has each record once between two resets
unnamed             `describe_group` names the bad record at which a partition waits
stalled             in the end, each record has succeeded or was skipped
"""

from __future__ import annotations

import argparse
import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, Final, TypeVar
from unittest.mock import patch

from millpond import Client
from millpond.errors import CommitFenced, DeserializationError, MillpondError
from millpond.wire.ranges import first_unskipped
from millpond_broker.core import coordination
from tests.sim.cluster.script import play, values_of, within
from tests.sim.cluster.sdk import SdkProcess
from tests.sim.cluster.world import Anomaly, World
from tests.sim.runner import Report, conclude, run_seeds

T = TypeVar("T")

GROUP: Final = "billing"
TOPIC: Final = "trips"
OUTPUT: Final = "copies"
ACTS: Final = 16
KINDS: Final = ("run", "run with batches", "automatic loop", "manual loop", "process")
GOOD: Final = b"good"
POISON: Final = b"poison"
UNREADABLE: Final = b"unreadable"
SESSION_SECONDS: Final = 4.0
DRAIN_SECONDS: Final = 150
"""Longer than the timeout of a dead member's transaction."""


class HandlerFailed(Exception):
    """A handler has met a poison record, or an outage."""


@dataclass
class Pass:
    """The reading of one partition from a reset on."""

    start: int
    next_offset: int
    """All records from `start` up to here have succeeded or were skipped."""
    passable: set[int]
    """The records that were skipped at any time during this pass."""

    def broken_by(self, offset: int) -> str | None:
        """Return the promise that a delivery of this record breaks, if any."""
        if offset < self.start:
            return "before-reset"
        return None if _leads_to(self.next_offset, offset, self.passable) else "passed-over"


@dataclass
class Partition:
    """What the judge knows of one partition."""

    values: list[bytes] = field(default_factory=list)
    passes: list[Pass] = field(default_factory=lambda: [Pass(0, 0, set())])
    """Two while a reset is in progress, since a delivery may then belong to either."""
    resets: list[int] = field(default_factory=lambda: [0])
    """The start, and the offset of each attempt to reset."""
    skipped: set[int] = field(default_factory=set)
    ever_skipped: set[int] = field(default_factory=set)


@dataclass
class Member:
    kind: str
    slot: int
    """A member's successor has the same slot, and so the same transactional ID."""
    process: SdkProcess
    transaction: object = None
    excused_transactions: int = 0
    """A frozen `process` finishes the records that it has polled, in its present or its next transaction."""


def _leads_to(start: int, end: int, skipped: Collection[int]) -> bool:
    return all(offset in skipped for offset in range(start, end))


def _deserialize(value: bytes) -> bytes:
    if value == UNREADABLE:
        raise ValueError(value)
    return value


class Run:
    """The program of one seed."""

    def __init__(self, seed: int, world: World, client: Client) -> None:
        self._random = Random(f"repairs {seed}")
        self._world = world
        self._client = client
        self._admin = client.admin
        self._partitions = [Partition() for _ in range(self._random.choice((1, 2, 3)))]
        self._kinds = ("process",) if self._random.random() < 0.3 else KINDS
        self._members: list[Member] = []
        self._started = 0
        self._is_paused = False
        self._outage_until = 0.0
        self._anomaly: Anomaly | None = None
        self.counts = Counter[str]()

    @property
    def _now(self) -> float:
        return self._world.loop.time()

    async def play(self) -> None:
        random = self._random
        await self._admin.create_topic(TOPIC, partitions=len(self._partitions))
        await self._admin.create_topic(OUTPUT, partitions=1)
        acts = [self._pause_or_resume, self._reset, self._reset, self._skip, self._unskip, self._describe]
        faults = [self._freeze_member, self._kill_member, self._add_member, self._kill_broker, self._outage]
        async with self._client.producer() as producer:
            for number in range(len(self._partitions)):
                await self._send(producer, number)
            self._add_member()
            self._add_member()
            await within(30, lambda: self.counts["deliveries"])
            for _ in range(ACTS):
                await self._send(producer, random.randrange(len(self._partitions)))
                await asyncio.sleep(random.choice((0.0, 0.05, 0.3, 2.0)))
                if random.random() < 0.3:
                    random.choice(faults)()
                act = (
                    self._pause_or_resume
                    if self._is_paused and random.random() < 0.3
                    else random.choice(acts)
                )
                await act(random.randrange(len(self._partitions)))
                self._raise_anomaly()
        await self._drain()
        if self._kinds == ("process",):
            await self._judge_output()

    async def _send(self, producer: Any, number: int) -> None:
        count = self._random.choice((1, 4, 10))
        values = self._random.choices((GOOD, POISON, UNREADABLE), (60, 2, 1), k=count)
        if not self._partitions[number].values:
            values[0] = GOOD  # its delivery shows that the group exists
        await producer.send_many(TOPIC, values, partition=number, timeout=120)
        self._partitions[number].values += values

    async def _drain(self) -> None:
        """Skip only the bad records that the group names, until all others are processed."""
        if self._is_paused:
            await self._pause_or_resume(0)
        deadline = self._now + DRAIN_SECONDS
        while True:
            await asyncio.sleep(1)
            self._raise_anomaly()
            offsets = (await self._describe(0)).offsets
            if len(offsets) == len(self._partitions) and all(map(self._is_finished, offsets)):
                return
            for each in offsets:
                if each.failure and self._partitions[each.partition].values[each.failure.offset] != GOOD:
                    self.counts["named records"] += 1
                    await self._skip_record(each.partition, each.failure.offset)
                    deadline = self._now + DRAIN_SECONDS
            if self._now > deadline:
                raise Anomaly("unnamed" if any(map(self._is_stuck, offsets)) else "stalled", repr(offsets))

    def _is_finished(self, found: Any) -> bool:
        partition = self._partitions[found.partition]
        (latest,), end = partition.passes, len(partition.values)
        is_committed = _leads_to(found.committed or 0, end, latest.passable) and not found.lag_records
        return is_committed and _leads_to(latest.next_offset, end, latest.passable)

    def _is_stuck(self, found: Any) -> bool:
        partition = self._partitions[found.partition]
        left = (
            it for it in range(found.committed or 0, len(partition.values)) if it not in partition.skipped
        )
        return any(partition.values[offset] != GOOD for offset in left)

    # --- the operator -----------------------------------------------------------------------------------

    async def _persist(self, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call until it succeeds."""
        for _ in range(10):
            try:
                return await call()
            except MillpondError as error:
                if not error.retriable and not isinstance(error, TimeoutError):
                    raise
                self.counts["repeated calls"] += 1
                await asyncio.sleep(1)
        return await call()

    async def _pause_or_resume(self, _number: int) -> None:
        if self._is_paused:
            self._is_paused = False
            await self._persist(partial(self._admin.resume_group, GROUP))
        else:
            await self._persist(partial(self._admin.pause_group, GROUP))
            self._is_paused = True
            self.counts["pauses"] += 1

    async def _reset(self, number: int) -> None:
        partition = self._partitions[number]
        offset = self._random.randint(max(0, partition.passes[0].next_offset - 15), len(partition.values))
        partition.passes.append(Pass(offset, offset, partition.skipped.copy()))

        async def attempt() -> None:
            partition.resets.append(offset)
            await self._admin.reset_offsets(GROUP, TOPIC, to=offset, partitions=[number])

        await self._persist(attempt)
        del partition.passes[0]
        self.counts["resets"] += 1
        if self._is_paused:
            await asyncio.sleep(1)
            found = {it.partition: it.committed for it in (await self._describe(number)).offsets}
            if found[number] != first_unskipped(offset, partition.skipped):
                raise Anomaly("reset-moved", f"partition {number} is at {found[number]}, not {offset}")

    async def _skip(self, number: int) -> None:
        """Skip the next bad record, or any that is not processed yet."""
        partition = self._partitions[number]
        end = len(partition.values)
        ahead = range(min(partition.passes[0].next_offset, end - 1), end)
        bad = [it for it in ahead if partition.values[it] != GOOD and it not in partition.skipped]
        await self._skip_record(number, self._random.choice(bad[:1] * len(ahead) + [*ahead]))

    async def _skip_record(self, number: int, offset: int) -> None:
        partition = self._partitions[number]
        partition.ever_skipped.add(offset)
        partition.passes[0].passable.add(offset)
        await self._persist(partial(self._admin.skip_record, GROUP, TOPIC, partition=number, offset=offset))
        partition.skipped.add(offset)
        self.counts["skips"] += 1

    async def _unskip(self, number: int) -> None:
        if skipped := self._partitions[number].skipped:
            skipped.remove(offset := self._random.choice(sorted(skipped)))
            unskip = partial(self._admin.unskip_record, GROUP, TOPIC, partition=number, offset=offset)
            await self._persist(unskip)
            self.counts["unskips"] += 1

    async def _describe(self, _number: int) -> Any:
        found = await self._persist(partial(self._admin.describe_group, GROUP))
        has_skips = all({*it.skipped} == self._partitions[it.partition].skipped for it in found.offsets)
        if (found.state == "paused") != self._is_paused or not has_skips:
            raise Anomaly("wrong-description", repr(found))
        return found

    # --- faults -----------------------------------------------------------------------------------------

    def _freeze_member(self) -> None:
        self.counts["frozen members"] += 1
        member = self._random.choice(self._members)
        member.excused_transactions = 2
        member.process.pause(self._random.choice((1.0, 2 * SESSION_SECONDS)))

    def _kill_member(self) -> None:
        self.counts["killed members"] += 1
        member = self._members.pop(0)
        member.process.crash()
        self._start_member(member.kind, member.slot)

    def _add_member(self) -> None:
        if len(self._members) < 3:
            self._start_member(self._random.choice(self._kinds), len(self._members))

    def _kill_broker(self) -> None:
        if self._world.is_whole():
            self.counts["killed brokers"] += 1
            host = self._world.hosts[self._random.choice(sorted(self._world.hosts))]
            host.kill()
            self._world.loop.call_later(self._random.choice((1.0, 5.0)), host.start)

    def _outage(self) -> None:
        self.counts["outages"] += 1
        self._outage_until = self._now + self._random.choice((0.5, 4.0))

    # --- members ----------------------------------------------------------------------------------------

    def _start_member(self, kind: str, slot: int) -> None:
        self._started += 1
        self.counts[f"members: {kind}"] += 1
        member = Member(kind, slot, SdkProcess(self._world, 100 + self._started, f"member{self._started}"))
        member.process.run(partial(self._supervise, member))
        self._members.append(member)

    async def _supervise(self, member: Member, client: Client) -> None:
        """Start a member's program again whenever it fails."""
        while True:
            try:
                await self._read(member, client)
            except (HandlerFailed, MillpondError) as error:
                if member.process.owner.is_dead:
                    return
                self.counts[f"ended by {type(error).__name__}"] += 1
            await asyncio.sleep(2)

    async def _read(self, member: Member, client: Client) -> None:
        options: dict[str, Any] = {"commit": "manual"} if member.kind == "manual loop" else {}
        async with client.consumer(
            TOPIC, group=GROUP, session_timeout=SESSION_SECONDS, value_deserializer=_deserialize, **options
        ) as consumer:
            if member.kind == "run":
                await consumer.run(self._handle_record, retries=[0.2])
            elif member.kind == "run with batches":
                await consumer.run(self._handle, batch=6, retries=[0.2])
            elif member.kind == "process":
                async with client.producer(transactional_id=f"copier{member.slot}") as producer:
                    await producer.process(consumer, partial(self._copy, member), max_records=6)
            else:
                for _ in range(2):
                    with suppress(HandlerFailed, DeserializationError):
                        await self._loop(consumer, commits=bool(options))
                    await asyncio.sleep(0.5)
                await self._loop(consumer, commits=bool(options))

    async def _loop(self, consumer: Any, *, commits: bool) -> None:
        async for record in consumer:
            await self._handle([record])
            if commits:
                with suppress(CommitFenced):
                    await consumer.commit(record)

    async def _copy(self, member: Member, record: Any, transaction: Any) -> None:
        if transaction is not member.transaction:
            member.transaction = transaction
            member.excused_transactions -= 1
        await self._handle([record], is_excused=member.excused_transactions > 0)
        transaction.send(OUTPUT, b"%d %d" % (record.partition, record.offset))

    async def _handle_record(self, record: Any) -> None:
        await self._handle([record])

    async def _handle(self, records: list[Any], *, is_excused: bool = False) -> None:
        """Process records of one partition atomically."""
        self.counts["deliveries"] += len(records)
        number, offsets = records[0].partition, [record.offset for record in records]
        if not is_excused:
            self._judge_delivery(number, offsets)
        passes = [it for it in self._partitions[number].passes if not it.broken_by(offsets[0])]
        await asyncio.sleep(*self._random.choices((0.001, 0.05, 0.7), (12, 6, 1)))
        if self._now < self._outage_until or any(record.value == POISON for record in records):
            raise HandlerFailed
        for each in passes:
            each.next_offset = max(each.next_offset, offsets[-1] + 1)

    # --- the judge --------------------------------------------------------------------------------------

    def _judge_delivery(self, number: int, offsets: list[int]) -> None:
        partition = self._partitions[number]
        promises = [each.broken_by(offsets[0]) for each in partition.passes]
        may_be_absent = {*offsets}.union(*(each.passable for each in partition.passes))
        if self._is_paused:
            broken = "paused-delivered"
        elif partition.skipped.intersection(offsets):
            broken = "skipped-delivered"
        elif not _leads_to(offsets[0], offsets[-1], may_be_absent):
            broken = "passed-over"
        else:
            broken = promises[-1] if all(promises) else None
        if broken and self._anomaly is None:
            detail = f"partition {number} delivers {offsets} at {self._now:.3f}, in {partition.passes}"
            self._anomaly = Anomaly(broken, detail)

    async def _judge_output(self) -> None:
        """The output must follow each partition in order, and jump only to its resets, in their order."""
        await within(60, self._world.is_whole)
        copies = [tuple(map(int, (value or b"").split())) for value in await values_of(self._client, OUTPUT)]
        self.counts["judged copies"] += len(copies)
        for number, partition in enumerate(self._partitions):
            resets, skipped = partition.resets, partition.ever_skipped
            offsets = [offset for its_number, offset in copies if its_number == number]
            places = set(
                enumerate(resets)
            )  # each reset that may be the latest, with the next offset after it
            for offset in offsets:
                fits = [it for it, at in places if at <= offset and _leads_to(at, offset, skipped)]
                later = range(min(fits, default=len(resets)) + 1, len(resets))
                places = {(it, offset + 1) for it in fits} | {(it, resets[it]) for it in later}
            if not any(
                index == len(resets) - 1 and _leads_to(at, len(partition.values), skipped)
                for index, at in places
            ):
                raise Anomaly(
                    "not-once", f"partition {number}: {offsets}, with resets {resets}, without {skipped}"
                )

    def _raise_anomaly(self) -> None:
        if self._anomaly is not None:
            raise self._anomaly


def run(seed: int) -> Counter[str]:
    """Run one seed, and return how often each thing happened. Raises Anomaly."""
    counts = Counter[str]()

    async def scenario(world: World, client: Client) -> None:
        program = Run(seed, world, client)
        await program.play()
        counts.update(program.counts)

    brokers = 3 if seed % 5 == 0 else 1
    with patch.object(coordination, "SNAPSHOT_AFTER_BYTES", 500):  # so that most loads begin with a snapshot
        play(scenario, brokers=brokers, voters=brokers, seed=seed)
    return counts


def report_of(seed: int) -> Report:
    try:
        return Report(seed, (), run(seed))
    except Anomaly as found:
        return Report(seed, (found.name, found.detail), Counter())
    except (MillpondError, AssertionError, TimeoutError) as error:
        return Report(seed, ("exception", repr(error)), Counter())


def main(options: argparse.Namespace) -> int:
    return conclude(run_seeds(report_of, options), options)
