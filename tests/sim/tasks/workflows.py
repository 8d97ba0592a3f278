"""Jobs that read a channel through several runs, while people cancel them and retry their children.

The faults are those of `steps`. Each run charges, takes up to two messages, calls two children that may fail,
and continues as a new run with the messages so far (rules J5, J6, J12 to J14 and J24). In some runs, the
task has `graceful_cancel=False` until a deploy.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import closing, suppress

from msgspec import Raw, json
from msgspec.structs import replace

from millpond._jobs.call import encode
from millpond._jobs.history import Entry, Raised
from millpond._jobs.owner.commands import Declare
from millpond.errors import InvalidRequest, OperationTimeout
from millpond.tasks._rules.attempts import AttemptOutcome, NextRun
from millpond.tasks._rules.leftovers import UNREAD_MESSAGE
from millpond.tasks._rules.owner_client import ask_all, read_history
from tests.sim.runner import Report
from tests.sim.tasks import steps
from tests.sim.tasks.judge import Broken, require
from tests.sim.tasks.steps import ENDS, FAULTS_MS, Stopped
from tests.sim.tasks.world import Sleep, World

MESSAGES = "each message is taken once, in order"
KEPT = "a new run keeps the job's key and its unused signals"
UNDONE = "a job that is cancelled gracefully undoes its steps"
AGAIN = "a retry runs only the children without a result"
ORPHANS = "an ended job leaves no child running"
LEFT = "a job that has undone its steps has handed over each message that it has not read"
NO_EXPIRY = "a job that has begun its steps does not expire"
AFTER = "no job begins while an earlier one with its unique key undoes its steps"
RETRY_MS = 60_000
"""By then, a call of `retry` has had its effect, unless its caller is still stalling."""
TTL_MS = 3_600_000
"""Longer than a run, so that each job begins."""
COUNT = 5


class Cancelled(Exception):
    pass


class Run(steps.Run):
    def __init__(self, world):
        super().__init__(world)
        self.legacy_until_ms, self.has_legacy = 0, False
        self.retries_end_ms, self.retrying = Counter(), {}
        self.accepted = defaultdict(set)
        self.begun = set()
        """The jobs whose first function has begun, even if it has stored nothing."""
        self.cancelled, self.done_children, self.successors = set(), set(), set()
        self.is_declared = self.random.random() < 0.6
        self.app = steps.the_app(is_graceful=self.is_declared)
        self.has_deploy, self.uncovered = not self.is_declared, set()

    def _read_chunks(self, job):
        if job in self.begun and (owned := self.statuses[job].owned) and owned.is_graceful:
            require(self.statuses[job].call.expires_ms is None, NO_EXPIRY, job)
        if (status := self.statuses.get(job)) is not None and status.call.task == "child":
            require(status.phase == "done" or job not in self.done_children, AGAIN, job)
            self.done_children |= {job} if status.phase == "done" else set()

    # --- bodies -----------------------------------------------------------------------------------------

    def child(self, _job):
        fails = self.world.fault_rate and self.random.random() < 0.2
        return AttemptOutcome("fail", error=("Error", "", "")) if fails else AttemptOutcome("done", b"1")

    def successor(self, call):
        undoing = [job for job, it in self.statuses.items() if it.is_undoing and it.may_still_run]
        rivals = [job for job in undoing if self.statuses[job].call.key == call.key]
        if self.statuses[call.id].phase == "open" and call.id not in self.successors:
            require(not rivals, AFTER, call.id, rivals)
        self.successors.add(call.id)
        self.world.counts["successors of undoing jobs"] += bool(call.follows)
        return AttemptOutcome("done")

    async def job_body(self, rules, with_retries, lease, job):
        port, heard = lease.process, json.decode(job.message.arguments).get("heard", [])
        if "is_successor" in job.message.notes:
            return self.successor(job.message)

        async def call(name, kind, rule, *given):
            """Make one call of the body, as `StepCall` does."""
            entry = rules.begin(name, kind)
            if entry is None or not (entry.is_outcome or entry.state == "held"):
                entry = (
                    None if rules.is_undoing and name != "refund" else await with_retries(rule, name, *given)
                )
                if rules.is_undoing and name != "refund" and kind != "step":
                    entry = Entry(name, "failed", port.now_ms(), kind, error=Raised("JobCancelled", ""))
                if entry is None:
                    raise Cancelled if kind == "step" else Stopped
                rules.add(entry)
            if entry.error is not None and entry.error.type == "JobCancelled":
                raise Cancelled
            return entry

        async def compute(jobs, name):
            rules.runs_function = True
            if rules.must_announce_steps:
                await rules.refresh(jobs)
            if rules.is_undoing and name != "refund":
                return None
            if not self.has_deploy:
                self.begun.add(job.id)
            await Sleep(self.random.choice([10, 3000]))
            return Entry(name, "done", port.now_ms(), value=Raw(b"1"))

        try:
            await call("charge", "step", compute)
            await with_retries(rules.flush)
            for name in ("first", "second")[: COUNT - len(heard)]:
                until_ms = port.now_ms() + self.random.choice([100, 5000])
                if (entry := await call(name, "message", rules.receive, "chat", until_ms)).state == "done":
                    heard.append(json.decode(entry.value))
            children = [self.call(port, "child") for _ in range(2)]
            if (await call("children", "jobs", rules.call, children)).error is not None:
                return AttemptOutcome("fail", error=("JobFailed", "", ""), started_ms=port.now_ms())
            if len(heard) == COUNT:
                await call("last", "signal", rules.wait, None)
                return AttemptOutcome("done", encode(heard))
            if rules.is_undoing:
                raise Cancelled
        except Stopped:
            return AttemptOutcome("snooze", pause=rules.pause(port.now_ms()))
        except Cancelled:
            await call("refund", "step", compute)
            return AttemptOutcome("cancelled")
        self.world.counts["new runs"] += 1
        successor = replace(self.call(port, "graceful"), arguments=Raw(encode({"heard": heard})))
        is_graceful = self.app.find_task("graceful").settings.is_graceful
        next_run = NextRun(successor, rules.unused_signals, rules.seen_signals, is_graceful)
        return AttemptOutcome("snooze", next_run=next_run)

    # --- people -----------------------------------------------------------------------------------------

    async def order(self, key):
        ids = []

        async def enqueue(jobs):
            call = replace(self.call(jobs.port, "graceful", key), expires_ms=jobs.port.now_ms() + TTL_MS)
            ids.append((await jobs.enqueue(call, is_named=False)).id)

        async def send(jobs, number):
            options = {"channel": "chat", "value": b"%d" % number, "idempotency_key": str(number)}

            async def sending():
                await jobs.send_message(ids[0], request=jobs.port.new_id(), **options)
                self.accepted[ids[0]].add(number)

            await until_taken(sending)

        async def signal(jobs):
            await until_taken(lambda: jobs.signal(ids[0], name="last", value=b"0"))

        async def until_taken(sending):
            """A job that has ended may be retried, also by a call that began before it was cancelled."""
            while ids[0] not in self.cancelled or self.may_be_retried(ids[0]):
                with suppress(InvalidRequest):
                    await sending()
                    return
                await Sleep(3000)
            with suppress(InvalidRequest):
                await sending()

        await self.insist(enqueue)
        self.jobs.append(ids[0])
        self.world.start(self.insist(signal), None, self.random.randrange(30_000))
        if self.random.random() < 0.4:
            self.world.start(self.insist(self.cancel, ids[0]), None, self.random.randrange(30_000))
        for number in range(COUNT):
            await Sleep(self.random.randrange(self.random.choice([10, 8000])))
            await self.insist(send, number)

    async def deploy(self):
        """Replace all workers by ones that undo steps, and cancel a job that may be waiting."""

        async def declare(jobs):
            await ask_all(jobs.port, [Declare(job, ("graceful",)) for job in self.jobs])

        while len(self.jobs) < 2:
            await Sleep(100)
        await Sleep(self.random.randrange(10_000))
        for worker in self.workers:
            if not worker.is_dead:
                worker.die()
        self.app = steps.the_app()
        await self.insist(declare)
        self.is_declared = True
        await self.insist(self.cancel, self.jobs[0])

    async def cancel(self, jobs, job):
        if self.has_deploy:
            is_declared = self.is_declared
            history = await read_history(jobs.port, self.statuses[job].call)
            if not (is_declared and "charge" in history.steps):
                self.uncovered.add(job)
        self.cancelled.add(job)
        self.world.counts[f"cancels that left a job {await jobs.cancel(job)}"] += 1
        call = self.statuses[job].call
        if self.statuses[job].is_undoing and not self.may_be_retried(job):
            successor = replace(self.call(jobs.port, "graceful"), key=call.key, notes={"is_successor": True})
            await jobs.enqueue(successor, is_named=False)

    async def keep_retrying(self):
        while True:
            await Sleep(4000)
            for job in self.jobs:
                if job not in self.cancelled and self.statuses[job].phase == "failed":
                    self.world.start(self.retry(person := self.process(), job), person)

    def may_be_retried(self, job):
        is_under_way = any(it == job and not person.is_dead for person, it in self.retrying.items())
        return is_under_way or self.world.clock.now_ms < self.retries_end_ms[job]

    async def retry(self, person, job):
        self.retrying[person] = job
        self.retries_end_ms[job] = self.world.clock.now_ms + RETRY_MS
        with suppress(OperationTimeout, InvalidRequest):
            await person.jobs.retry(job)
            self.world.counts["retries of children"] += 1
        del self.retrying[person]

    # --- the verdict ------------------------------------------------------------------------------------

    def _has_lost_its_key(self, job):
        """A caller that stalled can enqueue a further job while this one has failed. That job gets no
        messages, so it calls children for ever, and each retry of this one is rightly refused.
        """
        own = self.statuses[job]
        further = (it for it in self.statuses.values() if it.call.id not in self.jobs and not it.is_final)
        return own.phase == "failed" and any(it.call.key == own.call.key for it in further)

    def _kept_of(self, job):
        calls = (it.call for it in self.statuses.values() if it.call.task == UNREAD_MESSAGE)
        kept = {it["value"] for call in calls if (it := json.decode(call.arguments))["job"] == job}
        self.world.counts["kept messages"] += len(kept)
        return kept

    async def check(self):
        for job in self.jobs:
            status = self.statuses[job]
            history = await read_history(self.world.port, status.call)
            is_waiting_for_signal = status.call.pause is not None and status.call.pause.kind == "signal"
            require(not is_waiting_for_signal, KEPT, job)
            heard = json.decode(status.result if status.phase == "done" else status.call.arguments)
            heard = heard if status.phase == "done" else heard.get("heard", [])
            require(heard == [*range(len(heard))], MESSAGES, job, heard)
            may_lack_result = job in self.cancelled or self._has_lost_its_key(job)
            require(status.phase == "done" or (may_lack_result and status.is_final), ENDS, job, status)
            has_charged = "charge" in history.steps or history.generation > 0 or job in self.begun
            if status.phase == "cancelled" and has_charged and job not in self.uncovered:
                require("refund" in history.steps, UNDONE, job)
            if status.phase == "cancelled" and "refund" in history.steps:
                read = [json.decode(it.value) for it in history.steps.values() if _is_read_message(it)]
                left = self.accepted[job] - {*heard, *read} - self._kept_of(job)
                require(not left and not history.unread_messages, LEFT, job, left)
        old_ms = self.world.clock.now_ms - 60_000
        children = [it for it in self.statuses.values() if it.call.task == "child"]
        require(all(it.is_final for it in children if it.call.enqueued_ms < old_ms), ORPHANS)

    def play(self):
        world = self.world
        for work in (self.hand_out(), self.keep_retrying(), self.order(0), self.order(1)):
            world.start(work)
        if self.has_deploy:
            world.start(self.deploy())
        world.run(FAULTS_MS)
        world.fault_rate = 0
        world.run(300_000)
        require(len({self.statuses[job].call.key for job in self.jobs}) == len(self.jobs), KEPT)
        world.start(self.check())
        world.run(1000)


def _is_read_message(entry):
    return (entry.kind, entry.state) == ("message", "done")


def report_of(seed, trace=None):
    with closing(World(seed, trace)) as world:
        try:
            Run(world).play()
        except Broken as broken:
            return Report(seed, broken.args, world.counts)
        return Report(seed, (), world.counts)
