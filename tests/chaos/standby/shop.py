"""A shop under load loses its cluster, or moves to the standby and back (rules M4 and M5).

It has orders with steps, the bank of docs/examples, and events that a group reads. Meanwhile its mirror is
killed again and again.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import datetime
from random import Random
from typing import Final

from millpond.client import Client
from millpond.tasks import App
from millpond.testing import LocalCluster
from tests.chaos import bank
from tests.chaos.standby import judge
from tests.chaos.standby.operating import (
    FENCED,
    WORKER,
    Operator,
    Program,
    ask,
    await_new_moment,
    mirror_command,
    operating,
)
from tests.chaos.standby.programs import PAUSE_SECONDS, Note
from tests.support.cluster import values
from tests.support.waiting import WAIT_SECONDS, block_until, until

PROGRAMS: Final = ("-m", "tests.chaos.standby.programs")
KILL_SECONDS_MAX: Final = 2.5
"""A little more than lies between two moments, so that a kill can hit any part of one."""


class Shop:
    def __init__(self, operator: Operator, seed: int, kills: int) -> None:
        self.operator = operator
        self._draw = Random(seed)
        self._kills = kills

    def start_caller(self, cluster: LocalCluster) -> Program:
        return self.operator.start(cluster, *PROGRAMS, "caller")

    def start_staff(self, cluster: LocalCluster) -> dict[str, Program]:
        """Start the programs that do what the caller asks for."""
        return {
            "worker": self.operator.start(cluster, *WORKER),
            "bank": self.operator.start(cluster, str(bank.BANK)),
            "reader": self.operator.start(cluster, *PROGRAMS, "reader"),
        }

    def notes_since(self, since: float, cluster: LocalCluster) -> list[Note]:
        return [it for it in self.operator.notes() if it.at > since and it.site == cluster.bootstrap]

    def await_work(self, cluster: LocalCluster) -> None:
        """Wait until an order has ended, the group has committed, and the bank has written a statement."""
        since = time.time()

        def have_worked() -> bool:
            notes = self.notes_since(since, cluster)
            return any(it.detail == "confirm" for it in notes) and any(it.what == "committed" for it in notes)

        async def await_statement(client: Client) -> None:
            async with client.consumer("statements", start="end") as consumer:
                await until(consumer.poll, "a statement of the bank")

        block_until(have_worked)
        ask(cluster, await_statement)

    def mirror_with_kills(self, source: LocalCluster, standby: LocalCluster) -> Program:
        """Returns the last mirror, at some point of its work."""
        self.await_work(source)
        mirror = self.operator.start_mirror(source, standby)
        for _ in range(self._kills):
            time.sleep(self._draw.uniform(0, KILL_SECONDS_MAX))
            mirror.kill()
            mirror = self.operator.start_mirror(source, standby)
        await_new_moment(standby)
        time.sleep(self._draw.uniform(0, KILL_SECONDS_MAX))
        return mirror

    def judge(self, cluster: LocalCluster, moment: float) -> list[str]:
        """Let the staff finish, and return what is wrong. Writes from before `moment` have to be there."""

        async def judge_all(client: Client) -> list[str]:
            orders = await self._judge_orders(cluster, moment)
            return [
                *orders,
                *await self._judge_bank(client, moment),
                *await self._judge_group(client, moment),
            ]

        return ask(cluster, judge_all)

    async def _judge_orders(self, cluster: LocalCluster, moment: float) -> list[str]:
        orders = judge.acknowledged(self.operator.notes(), "order", moment)
        with closing(App("shop", bootstrap=cluster.bootstrap)) as app:
            waits = (app.job(it.detail).aresult(WAIT_SECONDS) for it in orders)
            results = await asyncio.gather(*waits, return_exceptions=True)
        wrong = [
            f"{it.name} has ended with {result!r}"
            for it, result in zip(orders, results, strict=True)
            if result != it.name
        ]
        notes = self.operator.notes()
        begun = {it.name for it in notes if it.what == "ran"}
        wrong += judge.wrong_writes(notes, "order", begun, moment)
        return [*wrong, *judge.skipped_steps(notes, [it.name for it in orders])]

    async def _judge_bank(self, client: Client, moment: float) -> list[str]:
        async def is_idle() -> bool:
            # An order may pass from one place to another while those are counted.
            counts = [await bank.orders_left(client) for _ in range(2)]
            return not any(count for left in counts for count in left.values())

        await until(is_idle)
        statements = await bank.read_statements(client)
        booked = [statement["id"] for statement in statements]
        wrong = judge.wrong_writes(self.operator.notes(), "transfer", booked, moment)
        return [*wrong, *await bank.wrong_sums(client, statements)]

    async def _judge_group(self, client: Client, moment: float) -> list[str]:
        async def is_idle() -> bool:
            offsets = (await client.admin.describe_group("readers")).offsets
            return not any(each.lag_records for each in offsets)

        await until(is_idle)
        events = [value.decode() for value in await values(client, "events")]
        notes = self.operator.notes()
        skipped = set(events) - {it.name for it in notes if it.what == "read"}
        wrong = [f"the group has skipped {name}" for name in sorted(skipped)]
        return [*wrong, *judge.wrong_writes(notes, "event", events, moment)]

    def count_writes(self, moment: float) -> str:
        notes = self.operator.notes()
        return ", ".join(
            f"{len(judge.acknowledged(notes, kind, moment)):,} {kind}s" for kind in PAUSE_SECONDS
        )


@contextmanager
def new_shop(brokers: int, seed: int, kills: int) -> Iterator[tuple[Shop, LocalCluster, LocalCluster]]:
    async def create_topics(client: Client) -> None:
        await bank.create_topics(client)
        await client.admin.create_topic("events", partitions=3)

    with LocalCluster(brokers) as east, LocalCluster(brokers) as west, operating() as operator:
        ask(east, create_topics)
        yield Shop(operator, seed, kills), east, west


def vanish(brokers: int, seed: int, kills: int) -> list[str]:
    """All processes at the source are killed at once, and the standby is promoted."""
    with new_shop(brokers, seed, kills) as (shop, east, west):
        shop.start_staff(east)
        shop.start_caller(east)
        shop.mirror_with_kills(east, west)
        vanished_at = time.time()
        for program in shop.operator.programs:
            program.process.kill()
        for broker in range(brokers):
            east.kill(broker)

        moment = datetime.fromisoformat(mirror_command(west, "promote")["moment"]).timestamp()
        promoted_s = time.time() - vanished_at
        shop.start_staff(west)
        wrong = shop.judge(west, moment)
        notes = shop.operator.notes()
        print(
            f"vanish: promoted after {promoted_s:.1f} s, at a moment {vanished_at - moment:.1f} s before the"
            f" loss, with {shop.count_writes(moment)}; of later work, {len(judge.done_again(notes, 'ran'))}"
            f" steps ran again and {len(judge.done_again(notes, 'read'))} events were read again"
        )
        return [*wrong, *judge.wrong_after_loss(notes, moment)]


def drain(brokers: int, seed: int, kills: int) -> list[str]:
    """The shop moves to its standby, and back. Callers write all the time, also to the standby."""
    wrong = []
    with new_shop(brokers, seed, kills) as (shop, east, west):
        staff = shop.start_staff(east)
        caller = shop.start_caller(east)
        for source, standby in (east, west), (west, east):
            mirror = shop.mirror_with_kills(source, standby)
            started_at = time.time()
            next_caller = shop.start_caller(standby)
            block_until(lambda: shop.notes_since(started_at, standby))  # noqa: B023 - it is called here
            promoted = mirror_command(standby, "promote", "--drain")
            next_staff = shop.start_staff(standby)
            wrong += [f"the drain has left {each}" for each in (*promoted["left"], *promoted["notes"])]
            wrong += _wrong_ends(mirror, staff)
            shop.await_work(standby)
            caller.kill()
            print(f"drain: {_pauses(shop, started_at, source, standby, promoted['closed_seconds'])}")
            staff = next_staff
            caller = next_caller
        caller.kill()

        wrong += shop.judge(east, math.inf)
        notes = shop.operator.notes()
        wrong += [f"{name} ran twice" for name in judge.done_again(notes, "ran")]
        wrong += [f"{name} was read twice" for name in judge.done_again(notes, "read")]
        wrong += [f"{it.name} got no clear answer: {it.detail}" for it in notes if it.what == "failed"]
        refused = sum(it.what == "refused" for it in notes)
        print(f"drain: there and back with {shop.count_writes(math.inf)}; {refused:,} writes were refused")
    return wrong


def _wrong_ends(mirror: Program, staff: dict[str, Program]) -> Iterator[str]:
    """The programs of a retired cluster have to end by themselves, and to say why."""
    if mirror.status() != FENCED:
        yield f"the mirror was not fenced: {mirror.output[-500:]}"
    for name, program in staff.items():
        if not program.status() or "retired" not in program.output:
            yield f"the {name} has not ended with the cluster's refusal: {program.output[-500:]}"


def _pauses(shop: Shop, since: float, source: LocalCluster, standby: LocalCluster, closed_s: float) -> str:
    def pause_s(what: str) -> float:
        last = max(it.at for it in shop.notes_since(0, source) if it.what == what)
        return min(it.at for it in shop.notes_since(since, standby) if it.what == what) - last

    return (
        f"clients could not write for {pause_s('acknowledged'):.1f} s (the command says {closed_s:.1f} s);"
        f" no step ran for {pause_s('ran'):.1f} s, which includes the start of new workers"
    )
