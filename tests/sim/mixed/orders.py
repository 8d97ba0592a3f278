"""Jobs of tasks on the simulated brokers, with purges and a restore (rules J1 to J7, and J15).

An order stores a step, sleeps, calls a child and waits for a signal. Its body drives the real `Pass`.
Some orders emit before their step, in it, and at their end. A *payout* is a job with `retries=0`.

job-unfinished  every job whose caller has got an answer ends, also in the restored copy of its app
job-lost        it is done, unless its queue was purged, or it is a payout that has lost its worker
payout-doubled  a payout that had begun before a standby's moment does not run there. The restored app has
                another name, and so a new queue, which knows of no attempt
step-changed    all passes and the result have the value of a step that was acknowledged
child-doubled   an order has one child
job-unlisted    an order that is done is in the list of those
output-wrong    a reader that goes on from its cursor shows what an order that is done has emitted, once
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Any, Final

from msgspec import Raw, json
from msgspec.structs import replace

from millpond._jobs.call import Options, TaskCall, call_of, decode_call
from millpond._jobs.history import Entry
from millpond._jobs.output.encoding import parse_cursor
from millpond._jobs.selection import Position, Selection
from millpond._jobs.status import Status
from millpond.backup import back_up, restore
from millpond.client import Client
from millpond.tasks._rules.attempts import AttemptOutcome, Attempts
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.listing import newest_in_catalogs
from millpond.tasks._rules.output_reading import OutputItem, OutputReader
from millpond.tasks._rules.output_writing import Called, Emitted, Tried
from millpond.tasks._rules.passes import Admission, Overtaken, Pass
from millpond.tasks.backends.base import LOST_WAITS
from millpond.tasks.backends.cluster import ClusterPort
from millpond.tasks.context import Current
from millpond.tasks.handling import attempt
from millpond.wire.errors import InvalidRecord, InvalidRequest, MillpondError, TopicExists, UnknownJob
from millpond.worker import Message
from tests.sim.cluster.world import Anomaly, World
from tests.sim.mixed.admins import Admin, MemoryStore
from tests.sim.mixed.context import POLL_SECONDS, Phase, Program, ProgramPool, RunContext
from tests.sim.mixed.watch import UNWATCHED
from tests.sim.tasks.steps import the_app
from tests.support.output import shown

TOPICS: Final = ("state", "queue-default")
LISTED_SHARE: Final = 0.2
PAYOUT_SECONDS: Final = 4.0
LONG_WORD: Final = "." * 1100
"""It moves the lines before it to a chunk."""


def emits(job: str) -> bool:
    return job[-1] in "01234"


def _epochs(world: World) -> list[int]:
    """Return the leader epochs of the partitions that have the jobs and the states of their queues."""
    topics = (it for it in world.image.topics.values() if it.name.startswith(("tasks.", "__queues")))
    return [partition.leader_epoch for topic in topics for partition in topic.partitions]


@dataclass
class Payout:
    """What is known of a job with `retries=0`."""

    has_same_leaders: Callable[[], bool]
    """Whether no leader has changed since it was ordered. A new one may not know of its lease (rule Q3)."""
    began_at: float = inf
    was_given_back: bool = False


@dataclass
class AppHistory:
    """What the programs of one app have been told."""

    app: str
    unfinished: list[str] = field(default_factory=list)
    charges: dict[str, bytes] = field(default_factory=dict)
    ordered_at: dict[str, float] = field(default_factory=dict)
    charged_at: dict[str, float] = field(default_factory=dict)
    """When the step of each job was first acknowledged."""
    children: dict[int, str] = field(default_factory=dict)
    """By the number of their order."""
    items: dict[str, list[OutputItem]] = field(default_factory=dict)
    """What was read of each job's output."""
    payouts: dict[str, Payout] = field(default_factory=dict)
    paid_elsewhere: set[str] = field(default_factory=set)
    """In a standby: the payouts that must not run."""
    may_be_purged: bool = False
    is_open: bool = True
    """Whether its topics may be used."""

    @property
    def name(self) -> str:
        """The app's real name. The model of records leaves its topics alone."""
        return UNWATCHED + self.app

    def topic(self, suffix: str = "queue-default") -> str:
        return f"tasks.{self.name}.{suffix}"

    def outstanding(self) -> Iterator[Anomaly]:
        return (Anomaly("job-unfinished", f"job {job} of {self.app}") for job in self.unfinished)

    def as_of(self, time: float) -> AppHistory:
        """Return what a copy of the app has to have, if that has all from before this time."""
        return AppHistory(
            self.app,
            unfinished=[job for job, at in self.ordered_at.items() if at < time],
            charges={job: self.charges[job] for job, at in self.charged_at.items() if at < time},
            paid_elsewhere=self._paid_before(time),
            may_be_purged=self.may_be_purged,
        )

    def _paid_before(self, time: float) -> set[str]:
        """Return the payouts that a copy with all from before this time must know to have begun."""
        begun = {job: it for job, it in self.payouts.items() if it.began_at < time}
        return {job for job, it in begun.items() if it.has_same_leaders() and not it.was_given_back}

    def charged(self, job: str, value: bytes) -> None:
        if (known := self.charges.setdefault(job, value)) != value:
            raise Anomaly("step-changed", f"job {job} of {self.app} had {known!r}, and now {value!r}")


class _Port(ClusterPort):
    """Its ids follow from the seed."""

    def __init__(self, program: Program, client: Client, app_history: AppHistory) -> None:
        super().__init__(client, app_history.name)
        self._random = program.random

    def new_id(self) -> str:
        return f"{self._random.getrandbits(128):032x}"


class _User(Program):
    def __init__(self, context: RunContext, name: str, app_history: AppHistory) -> None:
        self.app_history = app_history
        self._jobs: Jobs | None = None
        super().__init__(context, name)

    def jobs(self, client: Client) -> Jobs:
        self._jobs = self._jobs or Jobs(_Port(self, client, self.app_history))
        return self._jobs

    def new_call(self, jobs: Jobs, task: str, number: int) -> TaskCall:
        info, port = the_app().find_task(task).info, jobs.port
        return call_of(info, b'{"key":%d}' % number, Options(), port.new_id(), port.now_ms())


class Customer(_User):
    """It enqueues plain orders, orders with an id, and unique ones."""

    async def once(self, client: Client) -> None:
        jobs, kind = self.jobs(client), self.random.choice(("plain", "named", "unique"))
        task = "unique" if kind == "unique" else "plain"
        call = self.new_call(jobs, task, self.random.randrange(3) if kind == "unique" else 0)
        job = await jobs.enqueue(call, is_named=kind == "named")
        if job.id not in self.app_history.unfinished:
            self.app_history.unfinished.append(job.id)
        self.app_history.ordered_at.setdefault(job.id, self.model.now())
        self.world.count("orders")
        await self.rest(0.4)


class Payer(_User):
    """It enqueues payouts."""

    async def once(self, client: Client) -> None:
        await self.rest(PAYOUT_SECONDS)
        jobs, epochs = self.jobs(client), _epochs(self.world)
        call = self.new_call(jobs, "once", 0)
        self.app_history.payouts[call.id] = Payout(lambda: _epochs(self.world) == epochs)
        await jobs.enqueue(call, is_named=False)
        self.app_history.unfinished.append(call.id)
        self.app_history.ordered_at[call.id] = self.model.now()


class Approver(_User):
    """It signals each order, and judges its end."""

    last_phase = Phase.FINISHING

    async def once(self, client: Client) -> None:
        await self.rest(0.5)
        for job in self.app_history.unfinished[:] if self.app_history.is_open else ():
            await self._approve(self.jobs(client), job)

    async def _approve(self, jobs: Jobs, job: str) -> None:
        app_history = self.app_history
        try:
            with suppress(InvalidRequest):  # it has ended
                await jobs.signal(job, "default", name="approved", value=b"true")
            status = (await jobs.inspect(job, "default")).status
        except UnknownJob:
            raise Anomaly("job-lost", f"job {job} of {app_history.app} is unknown") from None
        if status.call.task == "once":
            self._judge_payout(status)
            return
        if emits(job):
            await self._read_on(jobs, job, to_the_end=status.is_final)
        if not status.is_final:
            return
        if status.phase == "done":
            app_history.charged(job, bytes(status.result))
            if emits(job):
                self._check_output(job, int(bytes(status.result)))
            if self.random.random() < LISTED_SHARE:
                await self._check_listed(jobs, status.call)
        elif not (app_history.may_be_purged and status.phase == "expired"):
            raise Anomaly("job-lost", f"job {job} of {app_history.app} is {status.phase}")
        app_history.unfinished.remove(job)
        self.world.count(f"orders {status.phase} in {app_history.app}")

    def _judge_payout(self, status: Status) -> None:
        if not status.is_final:
            return
        app_history, job = self.app_history, status.call.id
        is_lost = status.last_error is not None and status.last_error.type == "WorkerLost"
        is_purged = app_history.may_be_purged and status.phase == "expired"
        if not (status.phase == "done" or is_lost or is_purged):
            raise Anomaly("job-lost", f"payout {job} of {app_history.app} is {status.phase}")
        app_history.unfinished.remove(job)
        where = "a standby, begun before" if job in app_history.paid_elsewhere else app_history.app
        self.world.count(f"payouts {status.phase} in {where}")

    async def _read_on(self, jobs: Jobs, job: str, *, to_the_end: bool) -> None:
        items = self.app_history.items.setdefault(job, [])
        reader = OutputReader(job, "default", parse_cursor(items[-1].cursor) if items else None)
        while reader.state is None:
            try:
                await reader.read(jobs, jobs.port.now_ms() + 50)
            except (InvalidRequest, InvalidRecord, UnknownJob) as error:
                raise Anomaly("output-wrong", f"job {job} of {self.app_history.app}: {error}") from None
            items += reader.items
            reader.items.clear()
            if not to_the_end:
                return

    def _check_output(self, job: str, charge: int) -> None:
        values = shown(self.app_history.items.pop(job))
        if values != ["charging", charge, LONG_WORD, "shipped"]:
            raise Anomaly("output-wrong", f"job {job} of {self.app_history.app} shows {values!r:.200}")
        self.world.count(f"outputs read in {self.app_history.app}")

    async def _check_listed(self, jobs: Jobs, call: TaskCall) -> None:
        """A page is short if an owner has to wait for its disk, and other jobs may have the same time."""
        wanted = Selection(("done",), (call.task,))
        found, has_more = [Position(call.enqueued_ms + 1, "")], True
        while has_more and found[-1].order > Position.of(call).order:
            page, has_more = await newest_in_catalogs(jobs.port, wanted, found[-1], 10)
            found += page
        if Position.of(call) not in found:
            raise Anomaly("job-unlisted", f"job {call.id} of {self.app_history.app} is not among {found}")


class OrderWorker(_User):
    """A worker."""

    last_phase = Phase.FINISHING

    async def once(self, client: Client) -> None:
        if not self.app_history.is_open:
            await self.rest(POLL_SECONDS)
            return
        jobs, queue = self.jobs(client), self.app_history.topic()
        handle = partial(self._handle, jobs, Attempts(jobs, self.name))
        async with client.worker(queue, group=queue, concurrency=5, retries=LOST_WAITS) as worker:
            running = asyncio.create_task(worker.run(handle))
            while self.goes_on and not running.done():
                await asyncio.wait((running,), timeout=POLL_SECONDS)
            await worker.close()
            await running

    async def _handle(self, jobs: Jobs, attempts: Attempts, message: Message[Any, Any]) -> None:
        call, run, now_ms = decode_call(message.value), partial(self._run, jobs), jobs.port.now_ms
        try:
            ended = await attempt(the_app(), attempts, call, message, run=run, report=print, now_ms=now_ms)
            await attempts.finish([] if ended is None else [ended])
        except Anomaly as found:  # the worker would take it for a failure of the message
            self.world.client_failed(self.owner, found)
        except MillpondError as error:
            self.heard(error)
            if message.outcome is None:
                message.release(0.5)
                self._note_given_back(call.id)
        except asyncio.CancelledError:
            if not self.goes_on:  # a worker that closes gives back what it has not settled in time
                self._note_given_back(call.id)
            raise

    def _note_given_back(self, job: str) -> None:
        if (payout := self.app_history.payouts.get(job)) is not None:
            payout.was_given_back = True

    async def _pay(self, job: str) -> AttemptOutcome:
        if job in self.app_history.paid_elsewhere:
            raise Anomaly("payout-doubled", f"job {job} of {self.app_history.app} runs again in the standby")
        if (payout := self.app_history.payouts.get(job)) is not None:
            payout.began_at = min(payout.began_at, self.model.now())
        await asyncio.sleep(PAYOUT_SECONDS)
        return AttemptOutcome("done", b"1")

    async def _run(self, jobs: Jobs, _task: object, job: Current, admission: Admission) -> AttemptOutcome:
        call = job.message
        if call.task == "once":
            return await self._pay(call.id)
        if call.task == "child":
            if self.app_history.children.setdefault(json.decode(call.arguments)["key"], call.id) != call.id:
                raise Anomaly("child-doubled", f"job {call.id} of {self.app_history.app} is a second child")
            return AttemptOutcome("done", b"1")
        steps = Pass(admission, job.attempt, is_redelivery=job.delivery > 0)
        try:
            has_ended = await self._pass(jobs, steps, call.id)
        except Overtaken:
            return AttemptOutcome("snooze", seconds=0.5)
        if has_ended:
            outcome = AttemptOutcome("done", bytes(steps.history.steps["charge"].value))
        else:
            outcome = AttemptOutcome("snooze", pause=steps.pause(jobs.port.now_ms()))
        return outcome._replace(has_steps=True, entries=tuple(steps.unstored))

    async def _pass(self, jobs: Jobs, steps: Pass, job: str) -> bool:
        """Returns whether the body has got to its end."""

        def has_outcome(name: str, kind: Any) -> bool:
            return (known := steps.begin(name, kind)) is not None and known.is_outcome

        async def emit(*events: Emitted | Called | Tried) -> None:
            if emits(job):
                steps.output.events.extend(events)
                await steps.flush_output(jobs)

        await emit(Emitted(b'"charging"', "", ""), Called("charge", ""))
        await steps.load(jobs)
        if not has_outcome("charge", "step"):
            await steps.fence(jobs)
            value = Raw(b"%d" % self.random.getrandbits(40))
            await emit(Tried("charge"), Emitted(bytes(value), "charge", None))
            await emit(Emitted(json.encode(LONG_WORD), "charge", None))
            steps.pending.append(Entry("charge", "done", jobs.port.now_ms(), value=value))
            await steps.flush(jobs)
        self.app_history.charged(job, charge := bytes(steps.history.steps["charge"].value))
        self.app_history.charged_at.setdefault(job, self.model.now())

        child = self.new_call(jobs, "child", int(charge))
        waits = (
            ("nap", "sleep", partial(steps.sleep, until_ms=jobs.port.now_ms() + 300)),
            ("ship", "jobs", partial(steps.call, calls=[child])),
            ("approved", "signal", partial(steps.wait, until_ms=None)),
        )
        for name, kind, rule in waits:
            if not has_outcome(name, kind):
                if (outcome := await rule(jobs, name)) is None:
                    return False
                steps.add(replace(outcome, state="done"))
        await emit(Emitted(b'"shipped"', "", "approved"))
        return True


class OrderAdmin(Admin):
    """In some runs it purges the queue. In the others it restores a backup of the app under another name."""

    last_phase = Phase.FINISHING

    def __init__(self, context: RunContext, shop: AppHistory, copy: AppHistory) -> None:
        super().__init__(context, "manager", self._nothing, 0.0)
        self._shop, self._copy = shop, copy
        self._purges = self.chance("purges", 0.3)

    async def _nothing(self, *_given: object) -> None: ...

    async def once(self, client: Client) -> None:
        await self.rest(3.0)
        if self.context.phase is not Phase.BUSY:
            self.stopping = True
        elif self._purges:
            self._shop.may_be_purged, queue = True, self._shop.topic()
            if await client.admin.purge(queue, queue, state="ready"):
                self.world.count("purges of orders")
        else:
            await self._restore(client)

    async def _restore(self, client: Client) -> None:
        shop, copy, store = self._shop, self._copy, MemoryStore()
        unfinished, charges = shop.unfinished[:], dict(shop.charges)
        if (await back_up(client, store, topics=[shop.topic(it) for it in TOPICS])).missing:
            return
        copy.unfinished, copy.charges = unfinished, charges

        async def bring_back(topic: str) -> None:
            try:
                await restore(client, store, topics=[shop.topic(topic)], as_name=copy.topic(topic))
            except TopicExists:
                image = self.world.image
                if image.topics[image.topic_ids[copy.topic(topic)]].config.restoring:
                    raise  # unless the last attempt has done it all, and did not hear of it

        for topic in self.random.sample(TOPICS, len(TOPICS)):
            await self.insist(partial(bring_back, topic))
        copy.is_open = self.stopping = True


def begin(context: RunContext) -> None:
    """Start the programs of both apps. Use it as the `scenario` of a plan."""
    shop, copy = AppHistory("shop"), AppHistory("copy", is_open=False)
    changes = ("join", "leave", "die", "pause", "cut")
    ProgramPool(context, "customer", partial(Customer, context, app_history=shop)).begin(2, changes=changes)
    ProgramPool(context, "clerk", partial(OrderWorker, context, app_history=shop)).begin(2, changes=changes)
    Payer(context, "payer", shop)
    OrderWorker(context, "copier", copy)
    OrderAdmin(context, shop, copy)
    for app_history in (shop, copy):
        Approver(context, f"approver of {app_history.app}", app_history)
        context.awaited.append(app_history.outstanding)
