"""A small bank on topics of its own, which is judged by its books instead of the model (rules 60 to 64).

Tellers move money between accounts, and close some. The same transactions write a receipt for each order of a
group and each job of a queue.

    wrong-sum       the balances add up to 0: in a table at every change, up to the end, and after a restore
    lost-update     a count that several programs raise in `process` grows with each of its records (rule 64)
    restored-twice, restored-never
                    in a new cluster that has a complete snapshot, each order and job has one receipt, or is
                    still to be done
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from itertools import count
from typing import Any, Final

from millpond.backup import back_up, restore
from millpond.client import Client
from millpond.producer import Producer
from tests.sim.cluster.run import HEAL_SECONDS, START_SECONDS
from tests.sim.cluster.sdk import SdkProcess, installed
from tests.sim.cluster.world import Anomaly, World, running
from tests.sim.mixed.admins import MemoryStore
from tests.sim.mixed.context import POLL_SECONDS, SESSION_SECONDS, Program, RunContext
from tests.sim.mixed.readers import RETRIES
from tests.sim.mixed.transactors import TIMEOUT_SECONDS, _end
from tests.sim.mixed.watch import UNWATCHED

BALANCES, ORDERS, JOBS, RECEIPTS = (UNWATCHED + name for name in ("balances", "orders", "jobs", "receipts"))
TOPICS: Final[dict[str, dict[str, Any]]] = {
    BALANCES: {"partitions": 3, "config": {"cleanup_policy": "compact", "delete_retention_ms": 0}},
    **{name: {"partitions": 1} for name in (ORDERS, JOBS, RECEIPTS)},
}
VISITS, COUNTS = UNWATCHED + "visits", UNWATCHED + "counts"
COUNTING_TOPICS: Final[dict[str, dict[str, Any]]] = {
    VISITS: {"partitions": 2},
    COUNTS: {"partitions": 2, "config": {"cleanup_policy": "compact"}},
}
ACCOUNTS: Final = 3
"""That a teller has open."""
LATER_MS: Final = 86_400_000
"""From a run to its restore, so that no job still waits for a retry."""
INPUTS: Final = 20
"""Orders, and as many jobs, that a teller brings along."""


def judge_sum(who: str, balances: Mapping[Any, Any]) -> None:
    """Raises Anomaly."""
    if sum(int(value or 0) for value in balances.values()):
        raise Anomaly("wrong-sum", f"{who} has {dict(balances)}")


async def _read(client: Client, topic: str, **options: Any) -> list[Any]:
    async with client.consumer(topic, stop="end", **options) as consumer:
        return [record async for record in consumer]


class Teller(Program):
    """It has accounts of its own. After an error it does not know their balances, and writes them all."""

    def __init__(self, context: RunContext, name: str) -> None:
        super().__init__(context, name)
        self._names = (f"{name}.{number}".encode() for number in count())
        self._balances = {next(self._names): 0 for _ in range(ACCOUNTS)}
        self._unwritten: dict[bytes, None] = {}

    async def once(self, client: Client) -> None:
        async with client.producer() as plain:
            for topic in (ORDERS, JOBS):
                await plain.send_many(topic, [next(self._names) for _ in range(INPUTS)])
        async with (
            client.producer(transactional_id=self.name, transaction_timeout=TIMEOUT_SECONDS) as producer,
            client.consumer(
                ORDERS, group="tellers", producer=producer, session_timeout=SESSION_SECONDS
            ) as orders,
            client.worker(
                JOBS, group="clerks", retries=RETRIES, **self.context.placing("clerks", "fair")
            ) as jobs,
        ):
            while self.goes_on:
                records, messages = await orders.poll(1, 0), await jobs.poll(1, 0)
                async with producer.transaction() as transaction:
                    for each in (*records, *messages):
                        await producer.enqueue(RECEIPTS, each.value)
                    for message in messages:
                        transaction.ack(message)
                    await self._transfer(producer)
                self._unwritten.clear()
                self.world.count("transfers")
                await self.rest(self.knob("teller rests", 0.0, 0.8))

    async def _transfer(self, producer: Producer[Any, Any]) -> None:
        balances = self._balances
        payer, payee = self.random.sample(list(balances), 2)
        closes = self.chance("closes an account", 0.3)
        amount = balances[payer] if closes else self.random.randint(1, 1000)
        balances[payer] -= amount
        balances[payee] += amount
        if closes:
            del balances[payer]
            balances[next(self._names)] = 0
        self._unwritten |= dict.fromkeys((payer, payee))
        for key in self._unwritten:
            await producer.enqueue(BALANCES, b"%d" % balances[key] if key in balances else None, key=key)
            await asyncio.sleep(self.knob("teller hesitates", 0.0, 0.0, 0.2))


class Auditor(Program):
    """It holds the balances as a table, and now and then reads them up to the end."""

    async def once(self, client: Client) -> None:
        def look(*_change: object) -> None:
            self.world.count("sums")
            try:
                judge_sum(f"the table of {self.name}", table.copy())
            except Anomaly as found:  # the table would only log it
                self.world.client_failed(self.owner, found)

        table = client.table(BALANCES, on_change=look)
        async with table:
            look()
            while self.goes_on and not self.chance("opens the table again", 0.1):
                if self.chance("falls behind", 0.3):
                    await self._fall_behind(client, table)
                else:
                    await self.rest(self.knob("auditor rests", 1.0))
                    judge_sum(self.name, {each.key: each.value for each in await _read(client, BALANCES)})

    async def _fall_behind(self, client: Client, table: Any) -> None:
        """Its table gets nothing, as behind a slow link, until deletions have expired."""
        reader = table._consumer
        reader.pause()
        for _ in range(self.knob("compactions", 1, 2)):
            await self.rest(0.5)
            await client.admin.compact_topic(BALANCES, timeout=5)
        if reader is table._consumer:
            reader.resume()
        await table.catch_up()


class Usher(Program):
    """It counts visits in a table that it shares with the others, as a member of a group or as a worker."""

    async def once(self, client: Client) -> None:
        async with client.producer() as plain:
            await plain.send_many(VISITS, [b"%d" % (number % 3) for number in range(INPUTS)])
        source: Any = (
            client.consumer(VISITS, group="ushers", stop="end", session_timeout=SESSION_SECONDS)
            if self.chance("counts in a group", 0.5)
            else client.worker(VISITS, group="doormen", stop="end", concurrency=4, retries=RETRIES)
        )
        async with (
            client.producer(transactional_id=self.name, transaction_timeout=TIMEOUT_SECONDS) as producer,
            client.table(COUNTS, value_serializer=lambda n: b"%d" % n, value_deserializer=int) as counts,
            source,
        ):

            async def count_visit(visit: Any, transaction: Any) -> None:
                self.world.count("visits")
                transaction.set(counts, visit.value, counts.get(visit.value, 0) + 1)
                await asyncio.sleep(self.random.uniform(0.0, 0.02))

            processing = asyncio.create_task(producer.process(source, count_visit))
            try:
                while self.goes_on and not processing.done():
                    await asyncio.wait((processing,), timeout=POLL_SECONDS)
            finally:
                await _end(processing)
        latest: dict[bytes, int] = {}
        for record in await _read(client, COUNTS):
            if int(record.value) <= latest.get(record.key, 0):
                raise Anomaly("lost-update", f"{record} follows the count {latest[record.key]}")
            latest[record.key] = int(record.value)
        await self.rest(self.knob("usher rests", 0.5))


class BankBackupTaker(Program):
    """It makes snapshots of the bank, and notes the complete ones for `judge_restore`."""

    def __init__(self, context: RunContext) -> None:
        super().__init__(context, "registrar")
        self.store = MemoryStore()
        self.complete: list[str] = []

    async def once(self, client: Client) -> None:
        await self.rest(self.knob("registrar rests", 3.0))
        if self.goes_on and not (saved := await back_up(client, self.store, topics=[*TOPICS])).missing:
            self.complete.append(saved.id)


def judge_restore(registrar: BankBackupTaker) -> None:
    """Restore a snapshot in another world, after the first has ended. Raises Anomaly."""
    snapshot, ended = registrar.random.choice(registrar.complete), asyncio.Event()

    async def audit(client: Client) -> None:
        await restore(client, registrar.store, snapshot=snapshot)
        await judge_books(client, snapshot)
        await client.close()
        ended.set()

    with running(lambda loop: World(loop, registrar.world.seed, 1)) as world, installed(world):
        world.hosts[1].clock.skew_ms = LATER_MS
        world.hosts[1].start()
        world.run(START_SECONDS, world.is_ready)
        SdkProcess(world, registrar.host_id, "restorer").run(audit)
        if not world.run(HEAL_SECONDS, ended.is_set):
            raise Anomaly("stuck", f"the restore of {snapshot} does not end")


async def judge_books(client: Client, snapshot: str) -> None:
    """Do the jobs that a copy of the bank has left. Raises Anomaly."""
    judge_sum(snapshot, {each.key: each.value for each in await _read(client, BALANCES)})
    wanted = Counter(each.value for each in await _read(client, ORDERS) + await _read(client, JOBS))
    found = Counter(
        each.value for each in await _read(client, RECEIPTS) + await _read(client, ORDERS, group="tellers")
    )

    async def do(message: Any) -> None:
        found[message.value] += 1

    async with client.worker(JOBS, group="clerks", retries=RETRIES, stop="end") as worker:
        await worker.run(do)
    for name, wrong in (("restored-twice", found - wanted), ("restored-never", wanted - found)):
        if wrong:
            raise Anomaly(name, f"{list(wrong)} in {snapshot}")
