"""A topic grows to multiples while keyed, numbered records are written and read in every way, and brokers,
clients and the network fail (rules 85 to 87).

lost            each acknowledged record is in the log, unless it was trimmed
duplicated      no record is in the log twice
phantom         no record is in the log that was reported as not written, or was aborted
out-of-order    a later reader gets each key's records in their order, with a group or without
overtaken       a running group handles no record before the earlier ones of its key, counted from its reset
old-end         in a running group, each key ends on its last record, apart from trimmed ones
wrong-copy      a group that copies in transactions writes each key's records once, in their order
pending         each growth ends, even if its command was interrupted
stalled         no reader or writer waits for ever
"""

from __future__ import annotations

import argparse
import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple, TypeVar

from millpond import Client
from millpond.errors import CommitFenced, MillpondError, Outcome, PartialDelivery
from millpond_broker.core.metadata.commands import BeginGrowth, EndGrowth
from millpond_broker.core.metadata.image import TopicImage
from tests.sim.cluster.metadata import Ambush
from tests.sim.cluster.nemesis import Mix, Nemesis
from tests.sim.cluster.script import play, within
from tests.sim.cluster.sdk import SdkProcess
from tests.sim.cluster.world import Anomaly, World
from tests.sim.runner import Report, conclude, run_seeds

T = TypeVar("T")

TOPIC: Final = "clicks"
OUTPUT: Final = "copies"
GROUP: Final = "billing"
COPIERS: Final = "copiers"
WAYS: Final = ("enqueue", "send", "send_many", "idempotency key", "transaction", "priority", "schedule")
OWN_KEYS: Final = ("priority", "schedule")
"""Such records have an order only among themselves. All other ways share their keys."""
KINDS: Final = ("automatic loop", "automatic poll", "manual loop", "manual poll", "run", "run with batches")
FAULTS: Final = ("kill", "power", "power all", "crash inside", "stop", "pause", "delay")
FAULTS_OF_CLUSTERS: Final = ("controller dies", "controller change", "isolate leader", "one way", "break")
KEYS: Final = 12
HURRIED_CALLS: Final = 10
PARTITIONS_MAX: Final = 12
SESSION_SECONDS: Final = 3.0
SCHEDULE_SECONDS: Final = 0.2
PATIENCE_SECONDS: Final = 120.0
"""Longer than all faults, and than the timeout of a dead producer's transaction."""


class HandlerFailed(Exception):
    """A handler fails, or a program aborts its transaction."""


class Event(NamedTuple):
    """A record. Each key's numbers rise in the order in which they were sent."""

    key: bytes
    number: int

    @property
    def value(self) -> bytes:
        return b"%d" % self.number


def event_of(record: Any) -> Event:
    return Event(record.key, int(record.value))


def _by_key(events: Iterable[Event]) -> dict[bytes, list[int]]:
    numbers = defaultdict(list)
    for key, number in events:
        numbers[key].append(number)
    return dict(numbers)


class Judge:
    """What was written, trimmed and handled, and the promises about it."""

    def __init__(self) -> None:
        self.sent: set[Event] = set()
        self.acknowledged: set[Event] = set()
        self.not_written: set[Event] = set()
        self.trimmed: set[Event] = set()
        """The records that a trim may have deleted."""
        self.handled: list[Event | str] = []
        """What the running group has handled, with "resetting" and "reset" around each reset."""

    def check_log(self, log: Sequence[Event]) -> None:
        """Judge what a later reader has got."""
        if repeated := [event for event, count in Counter(log).items() if count > 1]:
            raise Anomaly("duplicated", repr(repeated))
        if lost := self.acknowledged - self.trimmed - {*log}:
            raise Anomaly("lost", repr(sorted(lost)))
        if phantoms := {*log} - (self.sent - self.not_written):
            raise Anomaly("phantom", repr(sorted(phantoms)))
        for key, numbers in _by_key(log).items():
            if numbers != sorted(numbers):
                raise Anomaly("out-of-order", f"{key!r}: {numbers}")

    def check_group(self, log: Sequence[Event]) -> None:
        """Judge the running group, once it has committed everything."""
        kept = _by_key(event for event in log if event not in self.trimmed)
        earlier = {
            Event(key, number): {Event(key, it) for it in kept.get(key, ()) if it < number}
            for key, number in {*log, *self.trimmed}
        }
        passes: list[set[Event]] = [set()]  # two during a reset, since a record may then belong to either
        for event in self.handled:
            if not isinstance(event, Event):
                passes = [*passes, set()] if event == "resetting" else passes[-1:]
            elif event not in earlier:
                raise Anomaly("phantom", f"the group has handled {event}")
            elif fitting := [handled for handled in passes if earlier[event] <= handled]:
                for handled in fitting:
                    handled.add(event)
            else:
                raise Anomaly("overtaken", f"by {event}: {self._history_of(event.key)}")
        # A member may have fetched records before their trim, and other members no longer wait for those.
        last = dict(it for it in self.handled if isinstance(it, Event) and it not in self.trimmed)
        for key, numbers in kept.items():
            if last.get(key, -1) < numbers[-1]:
                raise Anomaly("old-end", f"{key!r} has {numbers[-1]}: {self._history_of(key)}")

    def _history_of(self, key: bytes) -> list[int | str]:
        its = (it for it in self.handled if isinstance(it, str) or it.key == key)
        return [it if isinstance(it, str) else it.number for it in its]

    def check_copies(self, log: Sequence[Event], copies: Sequence[Event]) -> None:
        """Judge the output of the group that copies."""
        found = _by_key(copies)
        if wrong := ({*log} ^ {*copies}) - self.trimmed:
            raise Anomaly("wrong-copy", f"missing or extra: {sorted(wrong)}")
        for key, numbers in found.items():
            if numbers != sorted({*numbers}):
                raise Anomaly("wrong-copy", f"{key!r}: {numbers}")


class Writers:
    """Processes that take turns with the keys. A key is free again once the outcome of its records is known,
    so it moves from one producer to another.
    """

    def __init__(self, judge: Judge, counts: Counter[str]) -> None:
        self.is_stopping = False
        self.running = 0
        self._hurried_calls = 0
        self._judge = judge
        self._counts = counts
        self._numbers = Counter[bytes]()
        shared = [b"key-%d" % number for number in range(KEYS)]
        self._free = dict.fromkeys(WAYS, shared)
        self._free |= {way: [b"%s-%d" % (way.encode(), it) for it in range(KEYS // 2)] for way in OWN_KEYS}

    async def write(self, process: SdkProcess, ways: Sequence[str], client: Client) -> None:
        """The program of one process."""
        random = process.random
        options: dict[str, Any] = {
            "linger": random.choice((None, None, 0.05)),
            "delivery_timeout": random.choice((2.0, 60.0, 60.0)),
            "max_in_flight": random.choice((1, 5, 5)),
        }
        if "transaction" in ways:
            options["transactional_id"] = process.name
        self.running += 1
        while not self.is_stopping:
            with suppress(MillpondError):  # each record's outcome is noted where it is sent
                async with client.producer(**options) as producer:
                    while not self.is_stopping:
                        await self._write_some(producer, random.choice(ways), random)
                        await self._rest(random)
            await process.back_off()
        self.running -= 1

    def hurry(self) -> None:
        """Make the next calls follow each other closely, since a growth begins. That saves CPU time."""
        self._hurried_calls = HURRIED_CALLS

    async def _rest(self, random: Random) -> None:
        for _ in range(random.choice((2, 10, 30))):
            if self._hurried_calls or self.is_stopping:
                break
            await asyncio.sleep(0.05)
        self._hurried_calls = max(0, self._hurried_calls - 1)
        await asyncio.sleep(random.choice((0.0, 0.005, 0.02)))

    async def _write_some(self, producer: Any, way: str, random: Random) -> None:
        free, judge = self._free[way], self._judge
        keys = [free.pop(random.randrange(len(free))) for _ in range(min(len(free), random.randint(1, 4)))]
        events = []
        for key in keys * (1 if way in ("send", "schedule") else random.randint(1, 3)):
            events.append(Event(key, self._numbers[key]))
            self._numbers[key] += 1
        if not events:
            return
        judge.sent.update(events)
        try:
            if way == "enqueue":
                await self._enqueue(producer, events, random)
            elif way == "transaction":
                await self._transact(producer, events, random)
            elif way in ("send", "schedule"):
                send = producer.send if way == "send" else partial(producer.schedule, delay=SCHEDULE_SECONDS)
                await asyncio.gather(*(self._note([it], send(TOPIC, it.value, key=it.key)) for it in events))
            else:
                await self._send_many(producer, events, way)
        finally:
            self._counts[f"acknowledged: {way}"] += len(judge.acknowledged.intersection(events))
            self._counts["not written"] += len(judge.not_written.intersection(events))
            unknown = {*events} - judge.acknowledged - judge.not_written
            self._counts["unknown outcomes"] += len(unknown)
            # Such a record may still be written, so its key gets no later one.
            retired = {event.key for event in unknown}
            free += [key + b"+" if key in retired else key for key in keys]

    async def _note(self, events: Sequence[Event], sending: Awaitable[object]) -> None:
        try:
            await sending
        except MillpondError as error:
            self._note_failure(events, error)
        else:
            self._judge.acknowledged.update(events)

    def _note_failure(self, events: Sequence[Event], error: MillpondError) -> None:
        self._counts[f"sends failed by {type(error).__name__}"] += 1
        if error.outcome is Outcome.NOT_WRITTEN:
            self._judge.not_written.update(events)

    async def _enqueue(self, producer: Any, events: Sequence[Event], random: Random) -> None:
        deliveries = []
        for event in events:
            deliveries.append(await producer.enqueue(TOPIC, event.value, key=event.key))
            await asyncio.sleep(random.choice((0.0, 0.002, 0.03)))
        for event, delivery in zip(events, deliveries, strict=True):
            await self._note([event], delivery)

    async def _send_many(self, producer: Any, events: Sequence[Event], way: str) -> None:
        options = {"priority": {"priority": "high"}, "idempotency key": {"idempotency_key": repr(events[0])}}
        values, keys = [it.value for it in events], [it.key for it in events]
        try:
            await producer.send_many(TOPIC, values, keys=keys, **options.get(way, {}))
        except PartialDelivery as error:
            for index, event in enumerate(events):
                if index in error.failed:
                    self._note_failure([event], error.failed[index])
                else:
                    self._judge.acknowledged.add(event)
        else:
            self._judge.acknowledged.update(events)

    async def _transact(self, producer: Any, events: Sequence[Event], random: Random) -> None:
        self._judge.not_written.update(events)  # until the commit begins
        try:
            async with producer.transaction():
                for event in events:
                    await producer.enqueue(TOPIC, event.value, key=event.key)
                    await asyncio.sleep(random.choice((0.0, 0.0, 0.002, 0.1)))
                if random.random() < 0.2:
                    raise HandlerFailed
                self._judge.not_written.difference_update(events)
        except HandlerFailed:
            self._counts["aborts"] += 1
        except MillpondError as error:
            self._note_failure(events, error)
            raise
        else:
            self._judge.acknowledged.update(events)


@dataclass
class Member:
    kind: str
    slot: int
    """A member's successor has the same slot, and so the same transactional ID."""
    process: SdkProcess


class Run:
    """The program of one seed."""

    def __init__(self, seed: int, world: World, client: Client) -> None:
        self._random = Random(f"growth {seed}")
        self._world = world
        self._client = client
        self._admin = client.admin
        self.counts = Counter[str]()
        self._judge = Judge()
        self._writers = Writers(self._judge, self.counts)
        self._writing: list[SdkProcess] = []
        self._members: list[Member] = []
        self._started = 0
        self._has_copiers = self._random.random() < 0.3
        self._handler_seconds = self._random.choice((0.0, 0.01, 0.05))
        self._is_healed = False

    def _topic(self, name: str = TOPIC) -> TopicImage:
        return self._world.image.topics[self._world.image.topic_ids[name]]

    def _is_growing(self) -> bool:
        return any(topic.growing for topic in self._world.image.topics.values())

    def _new_process(self, name: str) -> SdkProcess:
        self._started += 1
        return SdkProcess(self._world, 100 + self._started, f"{name}{self._started}")

    async def play(self) -> None:
        random = self._random
        await self._admin.create_topic(TOPIC, partitions=random.choice((1, 1, 2, 3)))
        await self._admin.create_topic(OUTPUT, partitions=1)
        self._start_clients()
        await within(30, lambda: self._judge.handled)

        allowed = FAULTS + FAULTS_OF_CLUSTERS * (len(self._world.hosts) > 1)
        nemesis = Nemesis(self._world, Mix(tuple(random.sample(allowed, 2)), random.choice((3.0, 8.0))))
        nemesis.begin()
        faults = [self._freeze_member, self._freeze_writer, self._kill_member, self._lose_responses]
        acts = [self._grow] * random.randint(1, 3) + random.choices((self._reset, self._trim, None), k=2)
        if self._has_copiers:
            acts.append(partial(self._grow, OUTPUT))
        for act in [self._grow, *random.sample(acts[1:], len(acts) - 1)]:
            await asyncio.sleep(random.choice((0.1, 0.4, 1.0)))
            random.choice([*faults, self._add_member])()
            await asyncio.sleep(random.choice((0.0, 0.01, 0.2)))
            if act is not None:
                await act()
        await asyncio.sleep(random.choice((0.3, 1.0)))

        self._is_healed = self._writers.is_stopping = True
        self._world.voters.ambush = None
        nemesis.heal()
        async with self._promise("pending", "a growth"):
            await within(PATIENCE_SECONDS, lambda: self._world.is_whole() and not self._is_growing())
        async with self._promise("stalled", "a writer"):
            await within(PATIENCE_SECONDS, lambda: not self._writers.running)
        await self._judge_all()

    def _start_clients(self) -> None:
        plain = [way for way in WAYS if way != "transaction"]
        programs = [self._random.sample(plain, 3), ["enqueue"], self._random.choice((plain, ["transaction"]))]
        for ways in programs:
            self._writing.append(process := self._new_process("writer"))
            process.run(partial(self._writers.write, process, ways))
        for _ in range(self._random.choice((1, 2, 2))):
            self._add_member()
        for slot in range(self._has_copiers * self._random.choice((1, 2))):
            self._start_member("process", slot)

    @asynccontextmanager
    async def _promise(self, name: str, who: str) -> AsyncIterator[None]:
        """Turn a wait that does not end into an anomaly."""
        try:
            async with asyncio.timeout(PATIENCE_SECONDS):
                yield
        except TimeoutError as error:
            raise Anomaly(name, f"{who} does not end: {error!r}") from None

    # --- the operator -----------------------------------------------------------------------------------

    async def _persist(self, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call until it succeeds."""
        for _ in range(20):
            try:
                return await call()
            except MillpondError as error:
                if not error.retriable and not isinstance(error, TimeoutError):
                    raise
                self.counts["repeated calls"] += 1
                await asyncio.sleep(0.5)
        return await call()

    async def _grow(self, name: str = TOPIC) -> None:
        random = self._random
        count = len(self._topic(name).partitions) * random.choice((2, 2, 3))
        if count > PARTITIONS_MAX:
            return
        self._writers.hurry()
        await asyncio.sleep(random.choice((0.02, 0.05)))
        strikes = [self._kill_controller, self._kill_leader, self._lose_responses, self._freeze_writer]
        if random.random() < 0.25:
            command = self._new_process("command")
            command.run(partial(self._alter_once, name, count))
            self._world.voters.ambush = Ambush(BeginGrowth, before=False, struck=command.crash)
            await asyncio.sleep(1)
            self.counts["interrupted commands"] += command.owner.is_dead
            command.crash()
            async with self._promise("pending", "an interrupted growth"):
                await within(PATIENCE_SECONDS, lambda: not self._is_growing())
        elif random.random() < 0.7:
            kind, is_before = random.choice(((BeginGrowth, False), (EndGrowth, True), (EndGrowth, False)))
            strike = partial(Context().run, random.choice(strikes))  # its timers outlive the proposer
            self._world.voters.ambush = Ambush(kind, before=is_before, struck=strike)
        await self._persist(partial(self._admin.alter_topic, name, partitions=count))
        self.counts["growths"] += 1

    async def _alter_once(self, name: str, count: int, client: Client) -> None:
        with suppress(MillpondError):
            await client.admin.alter_topic(name, partitions=count)

    async def _reset(self) -> None:
        self._judge.handled.append("resetting")
        await self._persist(partial(self._admin.reset_offsets, GROUP, TOPIC, to="beginning"))
        self._judge.handled.append("reset")
        self.counts["resets"] += 1

    async def _trim(self) -> None:
        number = self._random.randrange(len(self._topic().partitions))
        if records := await self._persist(partial(self._read, TOPIC, partitions=[number])):
            trimmed = records[: self._random.choice((len(records), self._random.randint(1, len(records))))]
            self._judge.trimmed.update(map(event_of, trimmed))
            before = trimmed[-1].offset + 1
            await self._persist(partial(self._admin.trim_topic, TOPIC, before=before, partition=number))
            self.counts["trims"] += 1

    async def _read(self, topic: str, **options: Any) -> list[Any]:
        async with self._client.consumer(topic, stop="end", **options) as consumer:
            return [record async for record in consumer]

    # --- faults -----------------------------------------------------------------------------------------

    def _kill(self, broker_id: int | None, what: str) -> None:
        if broker_id is not None:
            self.counts[f"{what} killed during a growth"] += 1
            self._world.hosts[broker_id].kill(power=self._random.random() < 0.5)

    def _kill_controller(self) -> None:
        self._kill(self._world.image.controller_id, "controllers")

    def _kill_leader(self) -> None:
        self._kill(self._random.choice(self._topic().partitions).leader, "leaders")

    def _lose_responses(self) -> None:
        """A writer's requests arrive, but it hears nothing until its connections break."""
        self.counts["lost responses"] += 1
        network, writer = self._world.network, self._random.choice(self._writing).host_id
        for broker_id in self._world.hosts:
            network.cut(broker_id, writer)

        def break_off() -> None:
            for broker_id in self._world.hosts:
                network.break_between(broker_id, writer)
                network.repair(broker_id, writer)

        self._world.loop.call_later(self._random.choice((0.2, 0.6, 2.5)), break_off)

    def _freeze_writer(self) -> None:
        self.counts["frozen writers"] += 1
        self._random.choice(self._writing).pause(self._random.choice((0.5, 2.5)))

    def _freeze_member(self) -> None:
        self.counts["frozen members"] += 1
        self._random.choice(self._members).process.pause(self._random.choice((1.0, SESSION_SECONDS + 1)))

    def _kill_member(self) -> None:
        self.counts["killed members"] += 1
        member = self._members.pop(self._random.randrange(len(self._members)))
        member.process.crash()
        self._start_member(member.kind, member.slot)

    def _add_member(self) -> None:
        self._start_member(self._random.choice(KINDS), 0)

    # --- members ----------------------------------------------------------------------------------------

    def _start_member(self, kind: str, slot: int) -> None:
        self.counts[f"members: {kind}"] += 1
        member = Member(kind, slot, self._new_process("member"))
        member.process.run(partial(self._supervise, member))
        self._members.append(member)

    async def _supervise(self, member: Member, client: Client) -> None:
        """Start a member's program again whenever it fails."""
        while True:
            try:
                await self._consume(member, client)
            except (HandlerFailed, MillpondError) as error:
                if member.process.owner.is_dead:
                    return
                self.counts[f"members ended by {type(error).__name__}"] += 1
            await asyncio.sleep(0.5)

    async def _consume(self, member: Member, client: Client) -> None:
        random, is_manual = member.process.random, member.kind.startswith("manual")
        options: dict[str, Any] = {"session_timeout": SESSION_SECONDS, "on_gap": "warn"}
        options["group"] = COPIERS if member.kind == "process" else GROUP
        if is_manual:
            options["commit"] = "manual"
        async with client.consumer(TOPIC, **options) as consumer:
            if member.kind == "process":
                async with client.producer(transactional_id=f"copier{member.slot}") as producer:
                    await producer.process(consumer, self._copy, max_records=8)
            elif member.kind == "run":
                await consumer.run(self._handle_record, retries=[0.2])
            elif member.kind == "run with batches":
                await consumer.run(self._handle, batch=6, retries=[0.2])
            elif member.kind.endswith("loop"):
                async for record in consumer:
                    await self._handle([record])
                    if is_manual:
                        with suppress(CommitFenced):
                            await consumer.commit(record)
            else:
                while True:
                    await self._handle(await consumer.poll(8))
                    if is_manual and random.random() < 0.3:
                        with suppress(CommitFenced):
                            await consumer.commit()

    async def _handle_record(self, record: Any) -> None:
        await self._handle([record])

    async def _handle(self, records: list[Any]) -> None:
        """The records take effect as they are delivered, since a frozen member could be late otherwise."""
        if records and not self._is_healed and self._random.random() < 0.01:
            raise HandlerFailed
        self.counts["deliveries"] += len(records)
        self._judge.handled += map(event_of, records)
        await asyncio.sleep(0 if self._is_healed else self._handler_seconds)

    async def _copy(self, record: Any, transaction: Any) -> None:
        transaction.send(OUTPUT, record.value, key=record.key)
        if not self._is_healed and self._random.random() < 0.005:
            raise HandlerFailed

    # --- the end ----------------------------------------------------------------------------------------

    async def _judge_all(self) -> None:
        judge = self._judge
        async with self._promise("stalled", "the delivery of scheduled messages"):
            while await self._persist(partial(self._admin.list_scheduled, TOPIC)):
                await asyncio.sleep(0.5)
        for group in (GROUP, COPIERS)[: 1 + self._has_copiers]:
            await self._wait_for(group)
        for options in ({"group": "later", "commit": "manual"}, {}):
            async with self._promise("stalled", f"a reader with {options}"):
                log = [*map(event_of, await self._read(TOPIC, **options))]
            judge.check_log(log)
        judge.check_group(log)
        if self._has_copiers:
            async with self._promise("stalled", "a reader of the copies"):
                copies = [*map(event_of, await self._read(OUTPUT))]
            judge.check_copies(log, copies)
            self.counts["judged copies"] += len(copies)

    async def _wait_for(self, group: str) -> None:
        """Wait until a group has committed all records."""
        deadline = self._world.loop.time() + PATIENCE_SECONDS
        topics = [it for it in self._world.image.topics.values() if it.name.startswith(TOPIC)]
        while True:
            offsets = (await self._persist(partial(self._admin.describe_group, group))).offsets
            has_all = len(offsets) == sum(len(topic.partitions) for topic in topics)
            if has_all and all(each.lag_records == 0 for each in offsets):
                return
            if self._world.loop.time() > deadline:
                raise Anomaly("stalled", f"{group}: {[each for each in offsets if each.lag_records != 0]}")
            await asyncio.sleep(0.5)


def run(seed: int) -> Counter[str]:
    """Run one seed, and return how often each thing happened. Raises Anomaly."""
    counts = Counter[str]()

    async def scenario(world: World, client: Client) -> None:
        program = Run(seed, world, client)
        await program.play()
        counts.update(program.counts + Counter(world.counts))

    brokers = 3 if seed % 4 == 0 else 1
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
