"""A queue with more waiting jobs than may be open, and healthy ones behind them (rules Q17 to Q21).

The jobs of one key are sick: they fail, or keep their slots, until all healthy ones are done. Each run has
one of the `KINDS` of queues.

held-up         the healthy jobs are done while the sick ones wait
out-of-order    with an order, a job begins only after the earlier ones of its key
ended-lease     no job begins on a lease that has ended, even in a worker that was frozen for longer (rule Q2)
attempt-lost    a failure that was confirmed counts in each later lease
settled-again   a job whose acknowledgement was confirmed gets no later lease
over-rate       a key's jobs begin no faster than its rate, while no clock jumps
unfair          with turns, a small key does not wait for a large one, while nothing fails
filtered-out    a job that the queue's filter rejects is never begun
miscounted      such a job counts as ready only as long as the count says that it is not final
wrong-demand    the demand is at most the messages sent, and not 0 while a healthy job could start

Slots are judged as in `jobs`, and a job that is never done is `job-lost`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from contextlib import suppress
from math import inf
from random import Random
from typing import Any, Final

from millpond._core.worker.ready import lease_of
from millpond.client import Client
from millpond.wire.errors import MillpondError
from millpond.worker import Message
from millpond_broker.core.cluster.internal_topics import QUEUES
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import Program, RunContext
from tests.sim.mixed.jobs import SLOTS, Starts
from tests.sim.mixed.model import Entry, Subscription, Told
from tests.sim.mixed.readers import QueueWorker

TOPIC: Final = "backlog"
KINDS: Final[dict[str, dict[str, Any]]] = {
    "outage": {},
    "order": {"order": "key"},
    "slots": {},
    "rate": {},
    "turns": {"fair": "key"},
    "order, turns": {"order": "key", "fair": "key"},
    "order, rate": {"order": "key"},
}
"""Each with the options of its workers."""
SICK: Final = b"sick"
KEYS: Final = [SICK] * 46 + [b"well0", b"well1", SICK] * 3
FOREIGN: Final = b"foreign"
FILTER: Final = "key = sick or key starts with well"
DELAY_SECONDS: Final = 3.0
"""So long that a retry may be deferred."""
LEASE_SECONDS: Final = 10.0
FROZEN_SECONDS: Final = (3.0, 6.0, 12.0, 16.0)
RATE: Final = 12
BURST: Final = 1 + RATE / 4


def judge_order(subscription: Subscription, entry: Entry, excused: Collection[Entry] = ()) -> None:
    """A worker of an ordered queue begins this message. Raises Anomaly."""
    for earlier in () if entry.is_lost else entry.log.by_key[entry.key]:
        is_owed = entry.log.start <= earlier.offset < entry.offset and earlier.is_visible
        is_owed = is_owed and not earlier.has_returned
        if is_owed and not any(each in subscription.done or each in excused for each in earlier.lineage()):
            raise Anomaly("out-of-order", f"{entry} is begun before {earlier}")


class Backlog:
    """What the programs of the queue know together."""

    def __init__(self, context: RunContext) -> None:
        random = Random(f"backlog {context.world.seed}")
        self.kind = context.knob(random, "backlog", *KINDS)
        self.subscription = Subscription("patient", (TOPIC,), is_queue=True, is_transactional=False)
        may_filter = context.world.seed >= 1000  # the scenarios of planted bugs have lower seeds
        if context.knob(Random(f"filter {context.world.seed}"), "filter", False, may_filter):
            self.subscription.rejected_key = FOREIGN
        self.asks_demand = context.knob(Random(f"demand {context.world.seed}"), "demand", False, may_filter)
        self.log = context.model.living(TOPIC)[0].logs[0]
        self.starts = Starts(context)
        self.starts.is_all_kept = True
        self.failed: dict[Entry, tuple[int, int]] = {}
        """The ticket and the attempt of a confirmed failure."""
        self.acknowledged: dict[Entry, int] = {}
        """The greatest ticket with which that was tried."""
        self.settled: set[Entry] = set()
        self.latest_tickets: dict[Entry, int] = {}
        """The greatest ticket with which each job has begun."""
        self.freezes_left = context.knobs.get("freezes", 0)
        self.first_asked_at = inf
        self._context = context
        self._is_undisturbed = context.knobs.get("undisturbed", False)
        self._sick_until = context.model.now() + context.knob(random, "sick for", 1.0, 3.0, 5.0)
        context.model.subscriptions.append(self.subscription)
        context.awaited.append(self.held_up)
        context.world.count(f"backlogs: {self.kind}")

    def held_up(self) -> Iterator[Anomaly]:
        """The healthy jobs that are not done yet."""
        for entry in self.log.entries.values():
            if (
                entry.key not in (SICK, FOREIGN)
                and entry not in self.subscription.done
                and entry.at <= self._context.model.owed_until
            ):
                yield Anomaly("held-up", f"{entry} waits behind a backlog of the kind {self.kind}")

    @property
    def is_sick(self) -> bool:
        return self._context.model.now() < self._sick_until or any(self.held_up())

    def begin(self, entry: Entry, message: Message[Any, Any]) -> None:
        """A handler starts its work. Raises Anomaly."""
        if entry.key == FOREIGN:
            raise Anomaly("filtered-out", f"{entry} is begun")
        ticket = lease_of(message).ticket
        self._judge_lease(entry, ticket)
        failed_ticket, attempt = self.failed.get(entry, (0, 0))
        if ticket > failed_ticket and message.attempt <= attempt:
            raise Anomaly("attempt-lost", f"{entry} has attempt {message.attempt} after {attempt}")
        if entry in self.settled and ticket > self.acknowledged[entry]:
            raise Anomaly("settled-again", f"{entry}")
        self.starts.begin(entry, 0 if self.kind == "slots" and entry.key == SICK else None, message)
        sick = sum(each.key == SICK for each in self.starts.begun)
        if "order" in self.kind:
            judge_order(self.subscription, entry)
        if "rate" in self.kind and sick and "clock" not in self._context.faults:
            self._judge_rate(sick)
        elif (
            self.kind == "turns" and self._is_undisturbed and sick == len(self.starts.begun) > len(KEYS) // 2
        ):
            raise Anomaly("unfair", f"{sick} jobs of one key are begun, and none of another")

    def _judge_lease(self, entry: Entry, ticket: int) -> None:
        """A lease has ended if a later one has begun, or if a leader has stored that its ticket is void."""
        later = [self.latest_tickets.get(entry, 0)]
        for host in self._context.world.hosts.values():
            if host.broker is not None and (features := host.broker._features) is not None:
                table = features.queues._dispatchers.running(self.subscription.name, self.log.topic.id, 0)
                stored = None if table is None else table.progress.redeliveries.get(entry.offset)
                if stored is not None and not (stored.is_cancelled or entry.is_lost):
                    later.append(stored.ticket)
        if ticket < max(later):
            raise Anomaly("ended-lease", f"{entry} is begun with ticket {ticket}, after {max(later)}")
        self.latest_tickets[entry] = ticket

    def judge_demand(self, demand: int, stored_before: Collection[Entry], sent: int) -> None:
        """An autoscaler has read this figure. After a fault, a job that was never begun may await a retry."""
        could_start = [
            it for it in stored_before if it.key not in (SICK, FOREIGN) and it not in self.starts.begun
        ]
        is_too_low = self._is_undisturbed and could_start and not demand
        if is_too_low or demand > sent:
            raise Anomaly("wrong-demand", f"{demand}, of {sent} messages; not begun: {could_start}")

    def _judge_rate(self, begun: int) -> None:
        """Each new coordinator begins with a full bucket."""
        states = self._context.world.image.topics[QUEUES.topic_id].partitions
        seconds = self._context.model.now() - self.first_asked_at
        if begun > RATE * seconds + BURST * (1 + max(state.leader_epoch for state in states)):
            raise Anomaly("over-rate", f"{begun} jobs are begun in {seconds:.3f} s")


class BacklogProducer(Program):
    """It sends the backlog, and later some more jobs. It may cancel the last one."""

    def __init__(self, context: RunContext, backlog: Backlog) -> None:
        self._backlog = backlog
        self._matches_sent = self._sent = 0
        super().__init__(context, "flooder")

    async def once(self, client: Client) -> None:
        outcomes = []
        if self._backlog.freezes_left:
            await client.admin.alter_queue(TOPIC, self._backlog.subscription.name, lease=LEASE_SECONDS)
        if self._backlog.subscription.rejected_key:
            await client.admin.alter_queue(TOPIC, self._backlog.subscription.name, filter=FILTER)
        while not self._backlog.log.entries:
            outcomes.append(await self._send(client, KEYS))
        await self.rest(2.5)
        outcomes.append(await self._send(client, KEYS[-3:]))
        self.stopping = True
        if Told.UNKNOWN not in outcomes and self.chance("cancels a waiting job", 0.5):
            await self._cancel(client, self._backlog.log.by_key[SICK][-1])

    async def _send(self, client: Client, keys: list[bytes]) -> Told:
        act = self.model.act(self.name)
        self._matches_sent += len(keys)
        if self._backlog.subscription.rejected_key:
            keys = [each for at, key in enumerate(keys) for each in (key, *[FOREIGN] * (at % 3))]
        self._sent += len(keys)
        values = [self.model.write(act, TOPIC).name for _ in keys]
        try:
            async with client.producer() as producer:
                await producer.send_many(TOPIC, values, keys=keys)
        except MillpondError as error:
            self.model.tell(act, Told.UNKNOWN)
            self.heard(error)
        else:
            self.model.tell(act, Told.DONE)
        if self._backlog.subscription.rejected_key:
            with suppress(MillpondError):
                await self._judge_count(client)
        if self._backlog.asks_demand and act.told is Told.DONE:
            with suppress(MillpondError):
                await self._judge_demand(client)
        await self.back_off()
        return act.told

    async def _judge_demand(self, client: Client) -> None:
        stored = list(self._backlog.log.entries.values())
        for queue in await client.admin.measure_demand(TOPIC):
            if queue.group == self._backlog.subscription.name and queue.demand is not None:
                self.world.count("demands")
                self._backlog.judge_demand(queue.demand, stored, self._sent)

    async def _judge_count(self, client: Client) -> None:
        counted = await client.admin.describe_queue(TOPIC, self._backlog.subscription.name)
        self.world.count("counts that are not final" if counted.unjudged else "final counts")
        judged = counted.ready - counted.unjudged + counted.leased + counted.waiting
        if judged > self._matches_sent:
            raise Anomaly("miscounted", f"{counted}, of {self._matches_sent} matches")

    async def _cancel(self, client: Client, entry: Entry) -> None:
        subscription, starts, act = (
            self._backlog.subscription,
            self._backlog.starts,
            self.model.act(self.name),
        )
        self.model.tell(act, Told.DONE)
        self.model.did(subscription, entry, act)  # whatever the answer, it may be settled without being done
        result = await client.admin.cancel_message(TOPIC, subscription.name, key=SICK, wait=0.5)
        if result is not None and not result.may_have_run:
            starts.never_to_begin.add(entry)
            if entry in starts.begun:
                raise Anomaly("cancelled-ran", f"{entry} was begun")


class BacklogWorker(QueueWorker):
    """A worker of the backlog."""

    def __init__(self, context: RunContext, name: str, backlog: Backlog) -> None:
        self._backlog = backlog
        super().__init__(context, name, backlog.subscription)
        self.options |= {"concurrency": 16, "retries": (DELAY_SECONDS,) * 100, **KINDS[backlog.kind]}

    async def _handle(self, message: Message[Any, Any]) -> None:
        if self.owner.is_dead or (message.key == SICK and not self._may_begin(message)):
            return
        try:
            entry = self.given(message)
            self._backlog.begin(entry, message)
        except Anomaly as found:  # the worker would take it for a failure of the message
            self.world.client_failed(self.owner, found)
            return
        if self._backlog.freezes_left and self.chance("freezes now", 0.3):
            self._backlog.freezes_left -= 1
            self.world.count("frozen workers")
            self.pause(self.knob("frozen for", *FROZEN_SECONDS))
            await asyncio.sleep(0)
        is_sick = entry.key == SICK and self._backlog.is_sick
        try:
            if self._backlog.kind == "slots":
                await asyncio.sleep(1.0 if is_sick else 0.01)
        finally:
            self._backlog.starts.running.pop(id(message), None)
        with suppress(MillpondError):
            await self._settle(entry, message, is_sick=is_sick)

    def _may_begin(self, message: Message[Any, Any]) -> bool:
        backlog = self._backlog
        backlog.first_asked_at = min(backlog.first_asked_at, self.model.now())
        if "rate" in backlog.kind:
            return message.take_token(RATE, SICK)
        return backlog.kind != "slots" or message.take_slot(SLOTS, SICK)

    async def _settle(self, entry: Entry, message: Message[Any, Any], *, is_sick: bool) -> None:
        backlog, ticket = self._backlog, lease_of(message).ticket
        if is_sick and ("rate" not in backlog.kind or any(backlog.held_up())):
            await message.nack(reason=f"down {entry.offset % 3}")
            if entry not in self.subscription.done:  # otherwise the answer may only mean that it is settled
                backlog.failed[entry] = ticket, message.attempt
            return
        self.model.did(self.subscription, entry, self._act)
        backlog.acknowledged[entry] = max(ticket, backlog.acknowledged.get(entry, 0))
        if entry.offset % 4 == 0:  # each wait costs a step
            await message.ack()
            backlog.settled.add(entry)
