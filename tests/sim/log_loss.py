"""Random programs on a broker whose disk forgets the ends of any logs.

The mixed world loses only records of users' topics, since its judges rely on what coordinators have stored.
Here the logs of coordinators and dead letters forget too. So one promise alone is judged: whatever is
acknowledged after the loss arrives, nothing shows that was never committed, and no number serves twice.
"""

from __future__ import annotations

import argparse
import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from random import Random
from typing import Any, Final
from unittest.mock import patch

from millpond import Client
from millpond.errors import MillpondError, ProducerFenced, TransactionAborted
from millpond.gateways import TransactionName, delegated_transactions, view_of
from millpond.receipts import Outcome
from millpond_broker.schemas import registry
from tests.sim.cluster.schemas import SetChecking
from tests.sim.cluster.script import play, values_of, within
from tests.sim.cluster.world import Anomaly, World
from tests.sim.runner import Report, conclude, run_seeds

TOPICS: Final = ("jobs", "calls", "orders", "slow", "later")
FORGETS_SHARE: Final = 0.7
"""Of the logs, those that forget."""
ATTEMPTS: Final = 3
"""After the loss, an act may fail so often in a row: a producer first learns what the brokers have lost."""
DRAIN_SECONDS: Final = 40.0
"""Longer than any lease, delay and transaction of a run."""


class Run:
    """The program of one seed."""

    def __init__(self, seed: int, world: World, client: Client) -> None:
        self._random = Random(f"forgetful {seed}")
        self._world = world
        self._client = client
        self._stack = AsyncExitStack()
        self._count = 0
        self._is_after_loss = False
        self._owed: dict[str, set[bytes]] = defaultdict(set)
        """By the place where they must arrive: the values that were acknowledged after the loss."""
        self._arrived: dict[str, list[bytes]] = defaultdict(list)
        self._uncommitted: set[bytes] = set()
        self._received: list[Any] = []
        self._producers: dict[str, Any] = {}
        """By transactional id, or "" for the plain one. They live through the loss."""
        self._open: tuple[AsyncExitStack, bytes] | None = None
        """The transaction that a later act commits, with its record."""
        self._identity: TransactionName | None = None
        self._numbers: Counter[object] = Counter()
        """How often each schema id, and each name of a delegated transaction, was given out."""
        acts = [self._send, self._send_bad, self._work, self._read, self._receive, self._settle]
        acts += [self._commit, self._leave_open, self._schedule, self._rest]
        acts += [self._commit_later, self._commit_delegated, self._register]
        self._acts = self._random.sample(acts, self._random.randint(3, len(acts)))

    async def play(self) -> None:
        """Act, lose, act again, and judge. Raises Anomaly."""
        for topic in TOPICS:
            await self._client.admin.create_topic(topic, partitions=1)
        await self._client.admin.alter_queue("calls", "g", lease=15)
        async with self._stack:
            for act in self._acts:  # which makes the internal topics
                await act()
            ends = self._ends_of_logs()
            await self._act(self._random.randint(1, 8))
            await self._forget(ends)
            await self._act(self._random.randint(4, 12))
            await self._drain()
        self._judge()

    async def _act(self, count: int) -> None:
        for act in self._random.choices(self._acts, k=count):
            await self._insist(act)

    async def _insist(self, act: Callable[[], Awaitable[None]]) -> None:
        for _ in range(ATTEMPTS - 1 if self._is_after_loss else 0):
            with suppress(MillpondError):
                return await act()
        return await act()

    # --- the loss ---------------------------------------------------------------------------------------

    def _ends_of_logs(self) -> dict[str, tuple[Path, int]]:
        broker = self._world.hosts[1].broker
        assert broker is not None, "it runs"
        logs = {str(each.name): each.log for each in broker._running_replicas() if each.log is not None}
        return {name: (log._segments.last.path, log._segments.last.size_bytes) for name, log in logs.items()}

    async def _forget(self, ends: dict[str, tuple[Path, int]]) -> None:
        host = self._world.hosts[1]
        latest = self._ends_of_logs()
        host.kill(power=True)
        for name, (path, size_bytes) in sorted(ends.items()):
            has_grown = latest[name][0] == path and latest[name][1] > size_bytes
            if has_grown and self._random.random() < FORGETS_SHARE:
                self._world.note(f"{name} forgets its end")
                host.disk.cut(path, size_bytes)
        host.start()
        await within(60, self._world.is_whole)
        self._is_after_loss = True

    # --- acts -------------------------------------------------------------------------------------------

    def _new_value(self, kind: str) -> bytes:
        self._count += 1
        return f"{kind} {self._count}".encode()

    def _acknowledged(self, value: bytes, *places: str) -> None:
        for place in places if self._is_after_loss else ():
            self._owed[place].add(value)

    async def _producer(self, transactional_id: str = "") -> Any:
        """Return the last producer with this id, or at times a new one."""
        if transactional_id not in self._producers or self._random.random() < 0.4:
            made = self._client.producer(transactional_id=transactional_id or None)
            self._producers[transactional_id] = await made.__aenter__()
            self._stack.push_async_callback(_close, made)
        return self._producers[transactional_id]

    async def _send(self) -> None:
        value = self._new_value("good")
        await (await self._producer()).send("jobs", value)
        self._acknowledged(value, "worker", "group")

    async def _send_bad(self) -> None:
        value = self._new_value("bad")
        await (await self._producer()).send("jobs", value)
        self._acknowledged(value, "jobs.dlq", "group")
        if self._random.random() < 0.7:
            await self._work()

    async def _work(self, topic: str = "jobs", seconds: float = 1.0) -> None:
        async def handle(message: Any) -> None:
            if message.value.startswith(b"bad"):
                await message.reject("it is bad")
            else:
                self._arrived["worker"].append(message.value)

        async with self._client.worker(topic, group="g") as worker:
            running = asyncio.create_task(worker.run(handle))
            await asyncio.sleep(seconds)
        await running

    async def _read(self) -> None:
        async with self._client.consumer("jobs", group="readers", stop="end") as consumer:
            self._arrived["group"] += [record.value async for record in consumer]

    async def _receive(self) -> None:
        """Send a job, and take some with receipts."""
        value = self._new_value("call")
        await (await self._producer()).send("calls", value)
        self._acknowledged(value, "worker")
        self._received += await self._client.receipts.receive("calls", "g", wait=12)

    async def _settle(self) -> None:
        """Acknowledge the oldest receipt, which may be for a job that is lost."""
        for message in self._received[:1]:
            self._arrived["worker"].append(message.value)
            await self._client.receipts.settle([Outcome(receipt=message.receipt, outcome="ack")])
            del self._received[0]

    async def _commit(self) -> None:
        value = self._new_value("order")
        producer = await self._producer("shop")
        try:
            async with producer.transaction():
                await producer.send("orders", value)
        except ProducerFenced:  # the coordinator has forgotten that this producer took the id (rule H9)
            del self._producers["shop"]
            raise
        self._acknowledged(value, "orders")

    async def _leave_open(self) -> None:
        """Write in a transaction that only the next producer with its id ends, or its time-out."""
        value = self._new_value("draft")
        self._uncommitted.add(value)
        producer = await self._producer("shop")
        del self._producers["shop"]
        has_sent = asyncio.Event()

        async def stay_in_transaction() -> None:
            try:
                async with producer.transaction():
                    await producer.send("orders", value)
                    has_sent.set()
                    await asyncio.Event().wait()
            finally:
                has_sent.set()

        self._stack.push_async_callback(_cancel, asyncio.create_task(stay_in_transaction()))
        await has_sent.wait()

    async def _commit_later(self) -> None:
        """Begin a transaction, or commit the one that an earlier act has begun, maybe before the loss."""
        if self._open is not None:
            (transaction, value), self._open = self._open, None
            await transaction.aclose()
            self._acknowledged(value, "slow")
            return
        value = self._new_value("slow order")
        async with AsyncExitStack() as transaction:
            producer = self._client.producer(transactional_id="slow", transaction_timeout=600)
            await transaction.enter_async_context(producer)
            await transaction.enter_async_context(producer.transaction())
            await producer.send("slow", value)
            self._open = transaction.pop_all(), value

    async def _commit_delegated(self) -> None:
        """Commit as a Kafka client does, which keeps its identity until it is told to renew it."""
        transactions = delegated_transactions(self._client)
        if self._identity is None:
            self._identity = await transactions.take("kafka", 60_000)
        partitions = [(view_of(self._client).topics["orders"], 0)]
        try:
            added = await transactions.add("kafka", self._identity, partitions)
            await transactions.end("kafka", self._identity, commit=True)
        except (TransactionAborted, ProducerFenced):
            self._identity = None
            raise
        self._numbers[added.name] += 1

    async def _register(self) -> None:
        self._count += 1
        schema = await self._client.admin.register_schema(f"subject {self._count}", str(self._count))
        self._numbers[f"schema {schema.id}"] += 1

    async def _schedule(self) -> None:
        value = self._new_value("reminder")
        delay = self._random.choice((0.1, 0.1, 5.0))
        await (await self._producer()).schedule("later", value, delay=delay)
        self._acknowledged(value, "later")
        await asyncio.sleep(0.5)

    async def _rest(self) -> None:
        """After the long rest a checkpoint counts the records: a log that loses them skips offsets."""
        await asyncio.sleep(self._random.choice((0.1, 2.0, 15.0)))

    # --- judging ----------------------------------------------------------------------------------------

    async def _drain(self) -> None:
        self._producers.clear()
        if self._open is not None:
            with suppress(TransactionAborted, ProducerFenced):
                await self._commit_later()
        await self._insist(self._commit)  # which ends an open transaction
        await asyncio.gather(self._work("jobs", DRAIN_SECONDS), self._work("calls", DRAIN_SECONDS))
        await self._read()
        for topic in ("orders", "slow", "later", "jobs.dlq"):
            if topic in self._world.image.topic_ids:
                self._arrived[topic] = [value or b"" for value in await values_of(self._client, topic)]

    def _judge(self) -> None:
        for place, owed in sorted(self._owed.items()):
            times = Counter(self._arrived[place])
            if missing := sorted(value for value in owed if not times[value]):
                raise Anomaly("lost-after-loss", f"{missing} never reached {place}")
            may_repeat = place in ("worker", "group")
            if not may_repeat and (repeated := sorted(value for value in owed if times[value] > 1)):
                raise Anomaly("doubled-after-loss", f"{repeated} reached {place} twice")
        if shown := sorted(self._uncommitted.intersection(self._arrived["orders"])):
            raise Anomaly("uncommitted-read", f"{shown} was never committed")
        if repeated_numbers := [number for number, times in self._numbers.items() if times > 1]:
            raise Anomaly("number-repeated", f"{repeated_numbers} was given out twice")


async def _close(producer: Any) -> None:
    with suppress(MillpondError):  # it may have been fenced
        await producer.close()


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def run(seed: int) -> None:
    """Run one seed. Raises Anomaly, and the error of an act that goes on failing."""
    with patch.object(registry, "ProcessChecker", SetChecking):
        play(lambda world, client: Run(seed, world, client).play(), brokers=1, voters=1)


def _report_of(seed: int) -> Report:
    try:
        run(seed)
    except Anomaly as found:
        return Report(seed, (found.name, found.detail), Counter())
    except (MillpondError, AssertionError, TimeoutError) as error:
        return Report(seed, ("exception", repr(error)), Counter())
    return Report(seed, (), Counter())


def main(options: argparse.Namespace) -> int:
    return conclude(run_seeds(_report_of, options), options)
