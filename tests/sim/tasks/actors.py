"""What workers and callers do."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from millpond.errors import InvalidRequest, OperationTimeout, UnknownJob
from millpond.tasks._rules import batches as todays_batches
from millpond.tasks._rules import schedules
from millpond.tasks._rules.port import Repeated
from millpond.tasks.task import declaration_of
from tests.sim.tasks.judge import IDS, Broken, require
from tests.sim.tasks.programs import LEVEL_10, app_of, rules_of
from tests.sim.tasks.world import Process, Sleep


class Program(Process):
    def __init__(self, world, judge, release, *, earlier):
        """`earlier`: the commit of its millpond, if that is a legacy one."""
        is_earlier, self.is_level_10 = bool(earlier), earlier == LEVEL_10
        world.counts["processes"] += 1
        super().__init__(world, f"{release}{'-earlier' * is_earlier}-{world.counts['processes']}")
        self.judge, self.release, self.is_earlier, self.random = judge, release, is_earlier, world.random
        self.app, self.rules = app_of(release), rules_of(earlier)
        self.jobs = self.rules.jobs.Jobs(self)


class Worker(Program):
    """The steps of `tasks.dispatch` around the real `attempt`, with bodies that only take time."""

    is_stopping, declares = False, True

    @property
    def queue(self):
        return "images" if self.release == "images" else "default"

    async def live(self):
        releases = self.rules.releases
        tasks = [task.info if self.is_earlier else declaration_of(task) for task in self.app.tasks.values()]
        own = (
            None
            if self.is_level_10
            else releases.Declarer(self, self.release, tasks, [self.queue], self.world.note)
        )
        is_start = True
        while not self.is_stopping:
            began_ms = self.world.clock.now_ms
            try:
                await (
                    own.declare() if own else releases.declare(self, self.release, tasks, is_start=is_start)
                )
                await self.judge.declared(self, began_ms)
                is_start = False
            except OperationTimeout:
                is_start = True
            await Sleep(15_000)
            if not self.declares:
                return
        if own:
            with suppress(OperationTimeout):
                await own.leave()
        self.die()

    async def handle(self, lease):
        call, attempts = (
            self.rules.call.decode_call(lease.message.sent.value),
            self.rules.attempts.Attempts(self.jobs, self.name),
        )
        run = partial(self._body, lease, self.judge.statuses.get(call.id))
        try:
            if call.kind != "job":
                await attempts.handle_other(
                    call, lease, getattr(lease.message, "planned_ms", call.due_ms or 0)
                )
                return
            ended = await self.rules.handling.attempt(
                self.app, attempts, call, lease, run=run, report=None, now_ms=self.now_ms
            )
        except OperationTimeout:
            lease.release(1.0)
            return
        while ended is not None and lease.outcome is None:
            with suppress(OperationTimeout):
                await attempts.finish([ended])
                assert lease.outcome is not None, "a finished attempt has left its message unsettled"
            await Sleep(0 if lease.outcome else 1000)

    async def _body(self, lease, status, _task, job, _admission):
        call = job.message
        if lease.is_cancelled:
            return self.rules.AttemptOutcome("cancelled")
        started_ms = self.now_ms()
        with self.judge.running(call, lease, status):
            await self.pause(may_raise=False)
            await Sleep(self.random.choice([10, 10, 2000, 15_000]))
        kind = self.random.choice(["done"] * 12 + ["error", "error", "snooze", "fail"])
        return self.rules.AttemptOutcome(
            kind, error=("Error" * (kind != "done"), "", ""), started_ms=started_ms
        )


class Caller(Program):
    """Each makes one call."""

    async def act(self, what):
        with suppress(OperationTimeout):
            await getattr(self, what)()
            self.world.counts[what] += 1

    def call(self, task, key=None, version=0, **options):
        arguments = b'{"key":%d,"version":%d}' % (self.random.randrange(2) if key is None else key, version)
        rules, info = self.rules.call, self.app.find_task(task).info
        return rules.call_of(info, arguments, rules.Options(**options), self.new_id(), self.now_ms())

    async def enqueue(self):
        task = self.random.choice(["plain", "unique", "unique", "limited", "limited", "once", "once"])
        options = self.random.choice([{}, {}, {}, {"delay": 3}, {"debounce": 2}, {"id": task}, {"ttl": 5}])
        keeps = {"keeps_existing": True} if "id" in options and not self.is_earlier else {}
        try:
            job = await self.jobs.enqueue(self.call(task, **options), is_named="id" in options, **keeps)
        except InvalidRequest as error:
            raise Broken(IDS, error.reason) from error
        self.judge.told.append(job.id)

    async def share_id(self):
        """Two tasks use the same ids, and one of them has another name in each release."""
        call = self.call(self.random.choice(["plain", "limited"]), id=f"order-{self.random.randrange(3)}")
        keeps = self.random.random() < 0.5
        try:
            await self.jobs.enqueue(
                call, is_named=True, is_stored=self.random.random() < 0.5, keeps_existing=keeps
            )
        except InvalidRequest:
            self.judge.check_id(call, is_rejected=True, keeps_existing=keeps)
        else:
            self.judge.check_id(call, is_rejected=False, keeps_existing=keeps)
            self.judge.told.append(call.id)

    async def store(self):
        """A row of an outbox, perhaps with the id of another job."""
        named = self.judge.told[-1:] if self.random.random() < 0.5 else []
        call = self.call(self.random.choice(["plain", "unique"]), id=next(iter(named), None))

        async def send(jobs):
            try:
                found = await jobs.enqueue_many([call], is_stored=True, named=named, kept=named)
            except InvalidRequest as error:
                is_conflict = "belongs to a job" in error.reason and f"task {call.task}," not in error.reason
                require(is_conflict, IDS, error.reason)
            else:
                self.judge.told += [it.id for it in found]

        self.world.start(self._relay(send))

    async def _relay(self, send):
        """Relays take a row until one of them has deleted it."""
        deleted = []

        async def once(relay):
            with suppress(OperationTimeout):
                await send(relay.jobs)
                await relay.pause()
                deleted.append(True)

        while not deleted:
            relay = Program(self.world, self.judge, self.release, earlier=None)
            self.world.start(once(relay), relay, self.random.randrange(3000))
            await Sleep(10_000)

    async def edit(self):
        task = self.random.choice(["index", "unique_index"])
        version = self.judge.begin_edit(task)
        call = self.call(task, 0, version, debounce=1, id="index" if task == "index" else None)
        await self.jobs.enqueue(call, is_named=task == "index")
        self.judge.end_edit(task, version)

    async def batch(self):
        name = self.random.choice(["", "", "plain", "unique", "brief"]) * (not self.is_level_10)
        task = name or self.random.choice(["plain", "unique", "brief"])
        collects = name == "unique" if name else self.random.random() < 0.5
        calls = [self.call(task, key) for key in range(3 if name else self.random.choice([0, 1, 3, 4]))]
        then = self.call("then", 0)
        if self.is_level_10:
            self.judge.unguarded.add(then.id)
            found = await self.jobs.enqueue_batch(calls, then, collects=collects)
            self.judge.enqueued_batch(then.id, [it.id for it in found], collects=collects)
            return
        batches = self.rules.batches
        planned = batches.plan(
            calls, then, name=name, collects=collects, token=self.new_id(), now_ms=self.now_ms()
        )
        self.judge.records.append(planned.record)
        if self.random.random() < 0.25 and not self.is_earlier:
            for part in [[it] for it in planned.calls] or [[]]:
                self.world.start(self._relay(partial(batches.relay_part, part=planned._replace(calls=part))))
            found = planned.calls if task != "unique" else None
        else:
            _, found = await batches.enqueue_batch(self.jobs, planned)
        is_certain = found is not None and name != "unique"  # repeats may have found different jobs
        self.judge.enqueued_batch(
            planned.record.id, [it.id for it in found] if is_certain else None, collects=collects
        )

    async def cancel_batch(self):
        for planned in self.judge.records[-1:]:
            with suppress(UnknownJob):
                record = await todays_batches.find_batch(self, planned.name or planned.id)
                self.judge.cancelled.add(record.id)
                await todays_batches.cancel_batch(self.jobs, record)

    async def meddle(self):
        if (
            known := self.judge.told[-4:]
            + [it for ids, _ in self.judge.batches.values() for it in ids or ()][-3:]
        ):
            job, what = self.random.choice(known), self.random.choice(["look", "cancel", "retry", "redrive"])
            if what == "cancel":
                self.judge.ever_cancelled.add(job)
            if what in ("retry", "redrive"):
                self.judge.retried.add(job)
            if what == "redrive":
                if (status := self.judge.statuses.get(job)) is not None:
                    await self.redrive(status.call.lane, status.call.message_key)
                return
            if what == "look" and not self.is_earlier:  # legacy rules have that name for `inspect`
                what = "inspect"
            with suppress(UnknownJob, InvalidRequest):
                await getattr(self.jobs, what)(job)

    async def schedule(self):
        name, what = self.random.choice("ab"), self.random.choice(["set"] * 4 + ["pause", "resume", "remove"])
        if what == "set":
            when = Repeated(None, self.random.choice([40, 80]), "UTC")
            await schedules.set_schedule(self, name, schedules.Schedule(self.call("report"), when))
        elif what == "remove":
            await schedules.remove_schedule(self, name)
        else:
            await schedules.pause_schedule(self, name, is_paused=what == "pause")
