"""The schema registry under faults: processes register schemas, and send values to a topic that checks them,
while brokers are struck. A schema here is a set of numbers, which reads what was written with any part of it.

    schema-lost          a version whose registration was answered is there for whoever asks afterwards
    schema-two-ids       the same schema has one id, and each id one schema
    schema-incompatible  each version can read the one before it (rule C1)
    schema-unchecked     a topic that checks has only values that match (rule C2)
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from random import Random
from typing import Final

from millpond.admin.schemas import SchemaVersion
from millpond.client import Client as SdkClient
from millpond.wire.errors import MillpondError
from millpond.wire.records.batch import decode_batch
from millpond.wire.schemas.framing import framed
from millpond_broker.schemas import record_checks
from millpond_broker.schemas import registry as coordinators
from millpond_broker.schemas.checker.messages import (
    LoadSchema,
    ResolvedSchema,
    Stored,
    ValidateBatch,
    Verdict,
)
from millpond_broker.schemas.checker.values import Validator
from tests.sim.cluster.nemesis import NETWORK, PROCESSES, Mix
from tests.sim.cluster.run import HEAL_SECONDS, Plan, Run
from tests.sim.cluster.sdk import SdkProcess, installed
from tests.sim.cluster.world import Anomaly, World, running
from tests.sim.loop import SimLoop

FAULTS: Final = (*NETWORK, *PROCESSES, "controller change", "slow disk", "sync hangs", "disk full")
FAULT_SECONDS: Final = 12.0
REGISTERING: Final = 3
SENDING: Final = 2
SUBJECTS: Final = ("a", "b")
CHECKED: Final = "checked"
"""A topic that takes only values of its subject."""
NUMBERS: Final = 400
"""Of which schemas consist. Two processes seldom add the same one."""
CHECK_SECONDS: Final = 0.01
GOOD, BAD = b"good", b"bad"


class SetChecking:
    """Judges the schemas of this simulation: implements `SchemaChecker`."""

    def __init__(self) -> None:
        self._judging = Validator()

    async def read(self, schema: ResolvedSchema, *, normalize: bool, strict: bool = True) -> Stored:
        del normalize, strict
        await asyncio.sleep(CHECK_SECONDS)
        return Stored(schema.text, "")

    async def compare(
        self, reader: ResolvedSchema, writer: ResolvedSchema, *, lenient: bool = False
    ) -> Sequence[str]:
        await asyncio.sleep(CHECK_SECONDS)
        return [] if _reads(reader.text, writer.text) else [f"{reader.text} lacks something"]

    async def load_schema(self, question: LoadSchema) -> None:
        await asyncio.sleep(CHECK_SECONDS)
        self._judging.load_schema(question, lambda value, start: "" if value[start:] == GOOD else "it is bad")

    async def validate_batch(self, question: ValidateBatch) -> Verdict:
        await asyncio.sleep(CHECK_SECONDS)
        return self._judging.validate_batch(question)

    async def close(self) -> None:
        pass


def _reads(reader: str, writer: str) -> bool:
    return set(reader.split()) >= set(writer.split())


class Promises:
    """The versions that callers were told of: their ids by subject and number."""

    def __init__(self) -> None:
        self.versions: dict[tuple[str, int], int] = {}

    def judge(self, subject: str, before: dict[tuple[str, int], int], found: list[SchemaVersion]) -> None:
        """`before`: what was known when these versions were asked for. Raise Anomaly."""
        ids = {(each.subject, each.version): each.id for each in found}
        for version, schema_id in before.items():
            if version[0] == subject and ids.get(version) != schema_id:
                raise Anomaly("schema-lost", f"{version} with id {schema_id}; there is {ids}")


class RegisteringProcess(SdkProcess):
    """It registers one schema after the other until it is `stopping`, each with one number more."""

    def __init__(self, world: World, host_id: int, name: str, promises: Promises) -> None:
        super().__init__(world, host_id, name)
        self.is_done = False
        self._promises = promises

    async def register(self, client: SdkClient) -> None:
        """See the class."""
        promises, admin = self._promises, client.admin
        while not self.stopping:
            await self.back_off()
            subject = self.random.choice(SUBJECTS)
            before = dict(promises.versions)
            try:
                versions = await admin.list_schemas(subject, timeout=5)
                promises.judge(subject, before, versions)
                latest = (await admin.get_schema(subject, timeout=5)).schema if versions else None
                text = f"{'' if latest is None else latest.text} {self.random.randrange(NUMBERS)}"
                found = await admin.register_schema(subject, text.strip(), timeout=5)
            except MillpondError as error:  # another one was registered meanwhile, or nobody answers
                self.world.count(f"schema {error.code}")
                continue
            self.world.count("schema registered")
            promises.versions[subject, found.version] = found.id
        await client.close()
        self.is_done = True


class SendingProcess(SdkProcess):
    """It sends values that match and others until it is `stopping`."""

    def __init__(self, world: World, host_id: int, name: str) -> None:
        super().__init__(world, host_id, name)
        self.is_done = False

    async def send(self, client: SdkClient) -> None:
        """See the class."""
        schema_id = await self._prepared(client)
        async with client.producer() as producer:
            while not self.stopping:
                await self.back_off()
                value, seconds = self.random.choice((GOOD, GOOD, BAD)), self.random.choice((2, 20))
                try:
                    await producer.send(CHECKED, framed(schema_id, value), timeout=seconds)
                except MillpondError:
                    continue
                self.world.count("schema checked")
                if value is BAD:
                    raise Anomaly("schema-unchecked", f"{value!r} was acknowledged")
        await client.close()
        self.is_done = True

    async def _prepared(self, client: SdkClient) -> int:
        """Make the topic with its schema, once all brokers know of schemas."""
        while True:
            try:
                found = await client.admin.register_schema(f"{CHECKED}-value", "0")
                await client.admin.create_topic(
                    CHECKED, partitions=1, config={"schema": "required"}, exist_ok=True
                )
            except MillpondError:
                await self.back_off()
            else:
                return found.id


def run(seed: int) -> dict[str, int]:
    """What was counted. Raises Anomaly."""
    random = Random(f"schemas {seed}")
    kinds = tuple(random.sample(FAULTS, random.choice((1, 2, 4, len(FAULTS)))))

    def make(loop: SimLoop) -> World:
        return World(loop, seed, 3, lag_seconds=random.choice((0.002, 0.05, 0.5)))

    with _without_processes(), running(make) as world, installed(world):
        mix = Mix(kinds, random.choice((0.5, 1.0, 2.0)))
        simulated = Run(Plan(seed, mix=mix, clients="sdk", group=False, queue=False), world)
        world.on_round.append(simulated.invariants.look)
        simulated.start()
        promises = Promises()
        registering = [
            RegisteringProcess(world, 200 + number, f"r{number}", promises) for number in range(REGISTERING)
        ]
        sending = [SendingProcess(world, 300 + number, f"s{number}") for number in range(SENDING)]
        for process in registering:
            process.run(process.register)
        for sender in sending:
            sender.run(sender.send)
        simulated.nemesis.begin()
        world.run(FAULT_SECONDS)
        simulated.nemesis.heal()
        processes = [*registering, *sending]
        for each in processes:
            each.stopping = True
        _until(world, lambda: simulated.is_well() and all(each.is_done for each in processes))
        _judge_all(world, promises)
        wrong = [value for value in _committed_values(simulated, CHECKED) if not value.endswith(GOOD)]
        if wrong:
            raise Anomaly("schema-unchecked", f"{wrong[:5]}")
        return world.counts


def _until(world: World, done: Callable[[], bool]) -> None:
    if not world.run(HEAL_SECONDS, done):
        raise Anomaly("stuck", "processes do not end")


def _judge_all(world: World, promises: Promises) -> None:
    """Read all schemas, and compare them."""
    texts: dict[int, str] = {}
    is_read: list[bool] = []

    async def read(client: SdkClient) -> None:
        for subject in SUBJECTS:
            listed = await client.admin.list_schemas(subject)
            promises.judge(subject, promises.versions, listed)
            for each in listed:
                found = await client.admin.get_schema(subject, each.version)
                assert found.schema is not None, "this is no list"
                if texts.setdefault(each.id, found.schema.text) != found.schema.text:
                    raise Anomaly("schema-two-ids", f"{each}")
            for old, new in pairwise(listed):
                if not _reads(texts[new.id], texts[old.id]):
                    raise Anomaly("schema-incompatible", f"{new} is {texts[new.id]}, after {texts[old.id]}")
        await client.close()
        is_read.append(True)

    SdkProcess(world, 400, "reader").run(read)
    _until(world, lambda: bool(is_read))
    if len(set(texts.values())) < len(texts):
        raise Anomaly("schema-two-ids", f"{texts}")


@contextmanager
def _without_processes() -> Iterator[None]:
    """While it lasts, brokers judge schemas by `SetChecking`."""
    modules = (coordinators, record_checks)
    before = [module.ProcessChecker for module in modules]
    for module in modules:
        setattr(module, "ProcessChecker", SetChecking)  # noqa: B010 - mypy knows it as a class
    try:
        yield
    finally:
        for module, checking in zip(modules, before, strict=True):
            setattr(module, "ProcessChecker", checking)  # noqa: B010 - put back


def _committed_values(simulated: Run, name: str) -> Counter[bytes]:
    """The committed records of a topic, as its leaders have them."""
    image = simulated.workload.image()
    topic = image.topics[image.topic_ids[name]]
    found: Counter[bytes] = Counter()
    for number, state in enumerate(topic.partitions):
        broker = None if state.leader is None else simulated.world.hosts[state.leader].broker
        if broker is None or broker._partitions is None:
            continue
        try:
            partition = broker._partitions.find(topic.topic_id, number)
            offset, end = partition.bounds()[:2]
            while offset < end:
                for stored in partition.read(offset, 1 << 20):
                    found.update(value for value in decode_batch(stored.batch).values if value is not None)
                    offset = stored.batch.header.next_offset
        except MillpondError:
            continue
    return found
