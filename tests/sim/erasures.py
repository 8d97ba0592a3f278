"""An operator erases keys from a log, a queue and a table, among kills, power losses, damage, moves,
compactions and transactions (rules E1 to E5).

Each record's value is a secret of its own, which also becomes the reason of its failures. The judge searches
the brokers' disks for the secrets.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Final

from millpond import Client
from millpond.errors import MillpondError
from millpond.wire.records.batch import unpacked_body
from millpond_broker.storage.set_aside import intact_batches
from tests.sim.cluster.nemesis import BAD_DISKS, PROCESSES, Mix, Nemesis
from tests.sim.cluster.script import play, within
from tests.sim.cluster.sdk import SdkProcess
from tests.sim.cluster.world import Anomaly, World
from tests.sim.disk import SimFiles
from tests.sim.runner import Report, conclude, run_seeds

LOG, QUEUE, TABLE = TOPICS = "events", "hooks", "prices"
KEYS: Final = (b"ann", b"bob", b"cy", b"dee")
ACTS: Final = 20
HOUR: Final = 3600
HELD_SECONDS: Final = 5.0
"""Within this time a worker begins or gives back what it has."""
FAULTS: Final = (*PROCESSES, *BAD_DISKS, "partition", "stall", "sync fails", "disk full")
_SECRET: Final = re.compile(rb"secret-\d{5}")


@dataclass
class Sent:
    """What the judge knows of one record."""

    topic: str
    key: bytes
    place: tuple[str, int, int] | None = None
    """Where it was acknowledged; for a scheduled message, nowhere."""
    has_arrived: bool = False
    """Whether a broker has acknowledged it, even in a transaction that may abort."""
    is_owed: bool = False
    """Whether readers must get it."""
    hidden_at: float = math.inf
    """When an erasure that covers it had begun."""
    erasure: float = math.inf
    """A metadata version that has this erasure."""
    was_handled: bool = False


def secrets_on(disk: SimFiles, directory: Path = Path("/")) -> Iterator[tuple[Path, bytes]]:
    """Yield the secrets in all files, also in compressed batches."""
    for path in map(directory.joinpath, disk.list(directory)):
        try:
            with closing(disk.open(path)) as file:
                contents = [file.read_at(0, file.size())]
        except IsADirectoryError:
            yield from secrets_on(disk, path)
            continue
        if path.suffix in (".log", ".aside", ".cleaned"):
            contents += map(unpacked_body, intact_batches(disk, [path]))
        yield from ((path, secret) for content in contents for secret in _SECRET.findall(content))


class Run:
    """The program of one seed."""

    def __init__(self, seed: int, world: World, client: Client) -> None:
        self._random = Random(f"erasures {seed}")
        self._world = world
        self._client = client
        self._admin = client.admin
        self._sent: dict[bytes, Sent] = {}
        self._anomaly: Anomaly | None = None
        self._searched: set[bytes] = set()
        self.counts = Counter[str]()

    @property
    def _now(self) -> float:
        return self._world.loop.time()

    async def play(self) -> None:
        random, world = self._random, self._world
        config = {"segment_bytes": str(random.choice((1 << 12, 1 << 20)))}
        await self._admin.create_topic(LOG, partitions=2, config=config)
        await self._admin.create_topic(QUEUE, partitions=1, config=config)
        await self._admin.create_topic(TABLE, partitions=1, config=config | {"cleanup_policy": "compact"})
        order = random.choice(({}, {"order": "key"}, {"order": "key", "on_dead": "pause"}))
        await self._admin.alter_queue(QUEUE, "deliver", lease=10, retries=[0.1, HOUR], **order)
        SdkProcess(world, 101, "worker").run(self._work)
        kinds = [it for it in FAULTS if len(world.hosts) > 1 or it not in BAD_DISKS]
        nemesis = Nemesis(world, Mix(tuple(random.sample(kinds, random.choice((1, 2, 4)))), 3.0))
        acts = [
            self._erase,
            self._erase,
            self._transact,
            self._schedule,
            self._move,
            self._compact,
            self._pause,
            self._read,
        ]
        compression = random.choice(("none", "none", "lz4", "gzip"))
        async with (
            self._client.producer(compression=compression) as self._producer,
            self._client.table(TABLE) as table,
        ):
            nemesis.begin()
            for _ in range(ACTS):
                await self._send(random.choice(TOPICS), self._producer, is_owed=True)
                await asyncio.sleep(random.choice((0.0, 0.05, 0.5)))
                act = random.choice(acts)
                with suppress(MillpondError):
                    await act()
                    self.counts[act.__name__[1:]] += 1
                self._judge_disks()
            nemesis.heal()
            world.is_repaired = lambda: True  # these brokers search for rot only once an hour
            try:
                await within(
                    300, lambda: world.is_whole() and not any(it.waiting for it in world.image.erasures)
                )
            except TimeoutError:
                waiting = [(it.number, it.waiting, it.untrimmed) for it in world.image.erasures if it.waiting]
                raise Anomaly("stalled", f"unfinished erasures: {waiting}") from None
            await self._drain()
            await self._judge_ends(dict(table))

    # --- writers ----------------------------------------------------------------------------------------

    def _new(self, topic: str) -> tuple[bytes, Sent]:
        secret, sent = b"secret-%05d" % len(self._sent), Sent(topic, self._random.choice(KEYS))
        self._sent[secret] = sent
        return secret, sent

    async def _send(self, topic: str, sender: Any, *, is_owed: bool) -> list[Sent]:
        async def send(secret: bytes, sent: Sent) -> None:
            with suppress(MillpondError):
                ack = await sender.send(topic, secret.ljust(200), key=sent.key)
                sent.place, sent.has_arrived, sent.is_owed = (topic, ack.partition, ack.offset), True, is_owed

        new = [self._new(topic) for _ in range(self._random.choice((1, 4, 16)))]
        await asyncio.gather(*(send(*it) for it in new))
        return [sent for _, sent in new]

    async def _schedule(self) -> None:
        secret, sent = self._new(QUEUE)
        delay = self._random.choice((0.1, 1.0, 8.0))
        await self._producer.schedule(QUEUE, secret, key=sent.key, delay=delay)
        sent.has_arrived = sent.is_owed = True

    async def _transact(self) -> None:
        """Leave a transaction open during an erase, and then commit or abort it."""
        async with self._client.producer(transactional_id="books") as producer, producer.transaction() as txn:
            records = await self._send(self._random.choice((LOG, QUEUE)), producer, is_owed=False)
            erased = await self._erase()
            if self._random.random() < 0.3:
                await txn.abort()
                return
        for sent in records:
            sent.is_owed = sent.has_arrived and (sent.topic, sent.key) not in erased

    # --- the operator -----------------------------------------------------------------------------------

    async def _erase(self) -> set[tuple[str, bytes]]:
        topic, keys = self._random.choice(TOPICS), self._random.sample(KEYS, self._random.choice((1, 1, 2)))
        covered = [it for it in self._sent.values() if it.topic == topic and it.key in keys]
        for sent in covered:
            sent.is_owed = False

        def note_begun(_erasure: object) -> None:
            for sent in covered:
                if sent.has_arrived and sent.hidden_at == math.inf:
                    sent.hidden_at, sent.erasure = self._now, self._world.image.version

        with suppress(MillpondError):
            await self._admin.erase(
                topic, keys=keys, progress=note_begun, timeout=self._random.choice((2, 30))
            )
            self.counts["complete erases"] += 1
            self._judge_disks(complete=covered)
        await self._read(topic)
        return {(topic, key) for key in keys}

    async def _pause(self) -> None:
        """Pause a key that is itself a secret, perhaps resume it, and erase it."""
        key, sent = self._new(QUEUE)
        sent.key = key
        await self._admin.pause_queue(QUEUE, "deliver", keys=[key])
        if self._random.random() < 0.5:
            await self._admin.resume_queue(QUEUE, "deliver", keys=[key])
        if (await self._admin.erase(QUEUE, keys=[key], timeout=30)).unmatched != (key,):
            self._anomaly = Anomaly("miscounted", f"{key!r} has had no record")
        if any(
            key in it.paused_keys.values()
            for topic in self._world.image.topics.values()
            for it in topic.queues.values()
        ):
            self._anomaly = Anomaly("on-disk", f"{key!r} is still paused")
        sent.has_arrived = True
        self._judge_disks(complete=[sent])

    async def _move(self) -> None:
        brokers = sorted(self._world.hosts)
        topic = self._random.choice(TOPICS)
        if len(brokers) > 1:
            await self._admin.reassign(topic, {0: self._random.sample(brokers, 3)}, wait=False)

    async def _compact(self) -> None:
        await self._admin.compact_topic(TABLE, timeout=10)

    # --- readers ----------------------------------------------------------------------------------------

    async def _work(self, client: Client) -> None:
        async def handle(message: Any) -> None:
            sent = self._sent[message.value.strip()]
            if sent.hidden_at + HELD_SECONDS < self._now:
                self._anomaly = Anomaly("erased-delivered", f"a worker got {message.value.strip()!r}")
            sent.was_handled = True
            await asyncio.sleep(self._random.choice((0.001, 0.01, 1.0)))
            if self._random.random() < 0.15:
                message.reject(f"no mailbox {message.value.decode()}")
            elif self._random.random() < 0.3:
                message.nack(reason=f"no answer for {message.value.decode()}")

        self._world.may_be_logged = lambda _message: True
        async with client.worker(QUEUE, group="deliver", concurrency=4) as worker:
            await worker.run(handle)

    async def _read(self, topic: str = LOG) -> dict[bytes, tuple[str, int, int]]:
        """Return the places of the records that a reader gets."""
        found: dict[bytes, tuple[str, int, int]] = {}
        began = self._now
        with suppress(MillpondError, TimeoutError):
            async with (
                asyncio.timeout(10),
                self._client.consumer(topic, stop="end", isolation="uncommitted") as consumer,
            ):
                async for record in consumer:
                    if record.value is not None:
                        found[record.value.strip()] = record.topic, record.partition, record.offset
        if leaked := [secret for secret in found if self._sent[secret].hidden_at <= began]:
            self._anomaly = Anomaly("erased-read", f"a reader got {leaked}")
        return found

    async def _drain(self) -> None:
        for _ in range(80):
            await asyncio.sleep(9)
            await self._admin.retry_now(QUEUE, "deliver")
            left = await self._admin.describe_queue(QUEUE, "deliver")
            if not left.ready + left.leased + left.waiting:
                return
        raise Anomaly("stalled", repr(left))

    # --- the judge --------------------------------------------------------------------------------------

    def _judge_disks(self, complete: list[Sent] | None = None) -> None:
        """No disk may have what a finished erasure covers, even after a power loss."""
        erasures = self._world.image.erasures
        unfinished = min((it.number for it in erasures if it.waiting), default=math.inf)
        listed = "".join(path for it in erasures for path in it.set_aside)
        finished = {id(it) for it in complete or () if it.has_arrived}
        gone = {secret for secret, it in self._sent.items() if it.erasure < unfinished or id(it) in finished}
        is_news = not gone <= self._searched
        self._searched |= gone
        for broker_id, host in self._world.hosts.items() if is_news else ():
            disk = host.disk.clone(Random(self._random.random()))
            disk.heal()
            disk.crash() if self._random.random() < 0.5 else disk.kill()
            for path, secret in secrets_on(disk):
                if secret in gone and f"{path} on broker {broker_id}" not in listed:
                    self._anomaly = Anomaly("on-disk", f"{path} of broker {broker_id} has {secret!r}")
        if self._anomaly is not None:
            raise self._anomaly

    async def _judge_ends(self, table: dict[bytes, bytes]) -> None:
        places = {secret: place for topic in TOPICS for secret, place in (await self._read(topic)).items()}
        self._searched.clear()
        self._judge_disks()
        latest = {it.key: secret for secret, it in self._sent.items() if it.topic == TABLE}
        for secret, sent in self._sent.items():
            is_replaced = sent.topic == TABLE and latest[sent.key] != secret
            if sent.is_owed and not is_replaced:
                if secret not in places or sent.place not in (None, places[secret]):
                    raise Anomaly("lost", f"{secret!r} was at {sent.place}, and is at {places.get(secret)}")
                if sent.topic == QUEUE and not sent.was_handled:
                    raise Anomaly("lost", f"no worker got {secret!r}")
        async with self._client.table(TABLE) as anew:
            if dict(anew) != table:
                raise Anomaly("table-differs", f"a running table has {table}, and a new one {dict(anew)}")


def run(seed: int) -> Counter[str]:
    """Run one seed, and return how often each thing happened. Raises Anomaly."""
    counts = Counter[str]()

    async def scenario(world: World, client: Client) -> None:
        program = Run(seed, world, client)
        await program.play()
        counts.update(program.counts + Counter(world.counts))

    brokers = 1 if seed % 4 == 0 else 4
    play(scenario, brokers=brokers, voters=min(3, brokers), seed=seed)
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
