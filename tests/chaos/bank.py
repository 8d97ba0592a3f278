"""The bank of docs/examples under kills: `make bank MINUTES=n SEED=n`.

Orders come by topic, queue and schedule, while the bank and its three brokers get SIGKILL. In the end each
order has one statement, and the statements, replayed in their order, give the same decisions and balances.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, Final

from millpond.client import Client
from millpond.testing import LocalCluster
from tests.support.awake import awake
from tests.support.results import print_result

BANK: Final = Path(__file__).parents[2] / "docs" / "examples" / "bank" / "bank.py"
OPENING_CENTS: Final = 10_000
ACCOUNTS: Final = [f"account-{number}" for number in range(8)]
STANDSTILL_SECONDS: Final = 120.0
"""For so long the bank may write no statement while some are missing."""
BEHIND_MAX: Final = 300
"""Orders without a statement, before more are sent."""


async def create_topics(client: Client) -> None:
    for topic in ("transfers", "payments", "statements", "balances"):
        config = {"cleanup_policy": "compact"} if topic == "balances" else {}
        await client.admin.create_topic(topic, partitions=3, config=config)


def draw_order(draw: Random, order_id: int | str) -> dict[str, Any]:
    """Return an order, which is to be sent to the topic `via`."""
    payer, payee = draw.choices(ACCOUNTS, k=2)
    order: dict[str, Any] = {"id": order_id, "from": payer, "to": payee, "cents": draw.randint(1, 5000)}
    order["is_late"] = draw.random() < 0.3
    order["in_seconds"] = draw.uniform(0.1, 3) if order["is_late"] else None
    return order | {"via": draw.choice(("transfers", "payments"))}


async def orders_left(client: Client) -> dict[str, int]:
    """How many orders are where."""
    admin = client.admin
    scheduled = await admin.list_scheduled("payments")
    queue = await admin.describe_queue("payments", "tellers")
    lag = sum(each.lag_records or 0 for each in (await admin.describe_group("bank")).offsets)
    in_queue = {state: getattr(queue, state) for state in ("ready", "leased", "waiting", "dead")}
    return {"scheduled": len(scheduled), "lag": lag} | in_queue


async def read_statements(client: Client) -> list[dict[str, Any]]:
    async with client.consumer("statements", stop="end") as consumer:
        return [json.loads(found.value or b"") async for found in consumer]


async def wrong_sums(client: Client, statements: list[dict[str, Any]]) -> list[str]:
    """Replay the statements, and say where the bank's decisions or balances differ."""
    wrong = []
    balances = dict.fromkeys(ACCOUNTS, OPENING_CENTS)
    for statement in statements:
        if statement["paid"] != (balances[statement["from"]] >= statement["cents"]):
            wrong.append(f"order {statement['id']} was decided on another balance")
        if statement["paid"]:
            balances[statement["from"]] -= statement["cents"]
            balances[statement["to"]] += statement["cents"]
    async with client.table("balances", value_deserializer=int) as table:
        stored = {account: table.get(account.encode(), OPENING_CENTS) for account in ACCOUNTS}
    return wrong + ([] if stored == balances else [f"the balances are {stored}, and not {balances}"])


class Run:
    """One cluster with its bank, and what was ordered."""

    def __init__(self, cluster: LocalCluster, client: Client, seed: int) -> None:
        self.counts = Counter[str]()
        self._cluster = cluster
        self._client = client
        self._random = Random(seed)
        self._ordered = 0
        self._statements: list[dict[str, Any]] = []
        self._is_ordering = True
        self._bank: asyncio.subprocess.Process | None = None

    async def run(self, seconds: float) -> list[str]:
        """Order and kill for so long, and until each kind of process has died. Return what is wrong."""
        await create_topics(self._client)
        async with asyncio.TaskGroup() as tasks:
            background = [tasks.create_task(self._keep_bank()), tasks.create_task(self._read())]
            ordering = tasks.create_task(self._order())
            until = awake() + seconds
            while awake() < until or not (
                self.counts["kills of brokers"] and self.counts["kills of the bank"]
            ):
                await self._until_both_work()
                await asyncio.sleep(self._random.uniform(0, 2))
                await self._strike()
            self._is_ordering = False
            await ordering
            await self._until_statements(self._ordered)
            await self._until_idle()
            for task in background:
                task.cancel()
        return await self._judge()

    async def _keep_bank(self) -> None:
        environment = os.environ | {"MILLPOND_BOOTSTRAP": self._cluster.bootstrap}
        while True:
            self._bank = await asyncio.create_subprocess_exec(sys.executable, BANK, env=environment)
            try:
                self.counts["ends of the bank by itself"] += await self._bank.wait() >= 0
            finally:
                with suppress(ProcessLookupError):
                    self._bank.kill()
                await self._bank.wait()

    async def _read(self) -> None:
        async with self._client.consumer("statements") as consumer:
            async for found in consumer:
                self._statements.append(json.loads(found.value or b""))

    async def _order(self) -> None:
        async with self._client.producer() as producer:
            while self._is_ordering:
                await asyncio.sleep(0.05)
                for _ in range(0 if self._ordered - len(self._statements) > BEHIND_MAX else 3):
                    order = draw_order(self._random, self._ordered)
                    await producer.enqueue(order["via"], json.dumps(order).encode())
                    self._ordered += 1

    async def _strike(self) -> None:
        victims = self._random.choice((("bank",), ("broker",), ("bank", "broker")))
        if "bank" in victims and self._bank is not None:
            with suppress(ProcessLookupError):
                self._bank.kill()
                self.counts["kills of the bank"] += 1
        if "broker" in victims:
            number = self._random.randrange(3)
            self._cluster.kill(number)
            self.counts["kills of brokers"] += 1
            await asyncio.sleep(self._random.uniform(0, 2))
            await self._cluster.aio.restart(number)

    async def _until_both_work(self) -> None:
        """A kill has to hit the group and the queue at work."""
        first, since = len(self._statements), awake()
        while len({each["via"] for each in self._statements[first:] if not each["is_late"]}) < 2:
            assert awake() - since < STANDSTILL_SECONDS, f"the bank stands still at {len(self._statements)}"
            await asyncio.sleep(0.05)

    async def _until_statements(self, count: int) -> None:
        before, moved_at = len(self._statements), awake()
        while len(self._statements) < count:
            if len(self._statements) > before:
                before, moved_at = len(self._statements), awake()
            assert awake() - moved_at < STANDSTILL_SECONDS, (
                f"the bank stands still at {before} of {self._ordered}: {await orders_left(self._client)}"
            )
            await asyncio.sleep(0.05)

    async def _until_idle(self) -> None:
        """An order that would be carried out a second time must have had its chance."""
        since = awake()
        while any((left := await orders_left(self._client)).values()):
            assert awake() - since < STANDSTILL_SECONDS, f"the bank does not come to its end: {left}"
            await asyncio.sleep(0.2)

    async def _judge(self) -> list[str]:
        statements = await read_statements(self._client)
        times = Counter(statement["id"] for statement in statements)
        wrong = [f"order {n} has {times[n]} statements" for n in range(self._ordered) if times[n] != 1]
        self.counts["orders"] = self._ordered
        return wrong + await wrong_sums(self._client, statements)


async def prove(seconds: float, seed: int) -> tuple[list[str], Counter[str]]:
    """What is wrong after a run, and what has happened in it."""
    async with LocalCluster(3) as cluster, cluster.client(timeout=120.0) as client:
        run = Run(cluster, client, seed)
        return await run.run(seconds), run.counts


def main() -> int:
    """Run, and print the result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--seed", type=int, default=0)
    given = parser.parse_args()
    wrong, counts = asyncio.run(prove(given.minutes * 60, given.seed))
    print(*wrong[:20], sep="\n")
    facts = ", ".join(f"{count} {what}" for what, count in counts.items())
    print_result(
        f"bank MINUTES={given.minutes:g} SEED={given.seed} {'FAILED' if wrong else 'clean'}: {facts}"
    )
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
