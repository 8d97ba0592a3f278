"""The orders of `steps`, with parallel waits, failing steps and children, and people who cancel, retry and
purge. When the faults are over, a person retries what has not been done, and gives the missing signals.
"""

from __future__ import annotations

from contextlib import closing, suppress

from msgspec import Raw

from millpond._jobs.history import Entry, Raised
from millpond._jobs.ids import id_of_named_batch
from millpond.errors import InvalidRequest, OperationTimeout, UnknownJob
from millpond.tasks._rules.attempts import AttemptOutcome
from tests.sim.runner import Report
from tests.sim.tasks import steps
from tests.sim.tasks.judge import Broken
from tests.sim.tasks.steps import CHILDREN, ENDS, FAULTS_MS, SIGNALS
from tests.sim.tasks.world import Sleep, World

WOKEN = "no job waits for a signal that it has"
ORPHANS = "a cancelled job leaves no child running"
CANCELS = "no job stays half cancelled"
SIGNAL_NAMES = ("approved", "last")


class Run(steps.Run):
    def __init__(self, world):
        super().__init__(world)
        self.legacy_until_ms, self.has_legacy = 0, False
        self.is_fixed = False

    # --- bodies -----------------------------------------------------------------------------------------

    def child(self, job):
        if job.id[-1] in "0123" and not self.is_fixed:  # it is slow, and so outlives a parent
            return AttemptOutcome("snooze", seconds=30)
        return (
            AttemptOutcome("fail", error=("Error", "", ""))
            if self.random.random() < 0.2
            else AttemptOutcome("done", b"1")
        )

    async def job_body(self, rules, with_retries, lease, _job):
        port = lease.process
        if not await self.compute(rules, with_retries, lease, "charge"):
            await self.compute(rules, with_retries, lease, "apologize", may_fail=False)
        for name in self.random.sample(["nap", "children", *SIGNAL_NAMES], 4):
            rules.bind(list(rules.failures))
            with suppress(steps.Stopped):
                if not lease.is_cancelled:
                    await self.step(rules, with_retries, name, lease)
            if name == "nap" and not await self.compute(rules, with_retries, lease, "ship"):
                kind = "fail" if "ship" not in rules.failures else self.random.choice(["error", "fail"])
                return AttemptOutcome(kind, error=("Error", "", ""), started_ms=port.now_ms())
        if rules.waits or lease.is_cancelled:
            return AttemptOutcome("snooze", pause=None if lease.is_cancelled else rules.pause(port.now_ms()))
        signal = rules.history.signals.get("approved")
        return AttemptOutcome("done", b"null" if signal is None else bytes(signal.value))

    async def compute(self, rules, with_retries, lease, name, *, may_fail=True):
        """Returns whether the step has a result."""
        port = lease.process
        if (known := rules.begin(name, "step")) is None:
            await with_retries(rules.fence)
            known = rules.history.steps.get(name)
        if known is not None and (known.is_outcome or known.state == "held"):
            return known.error is None
        stored = self.history(rules._call).steps.get(name)
        self.check_unstored(rules, lease, name, is_stored=stored is not None and stored.is_outcome)
        await port.pause(may_raise=False)
        await Sleep(self.random.choice([10, 10, 3000]))
        if may_fail and self.world.fault_rate and self.random.random() < 0.4:
            rules.add(Entry(name, "held", port.now_ms(), error=Raised("Error", "")))
            return False
        rules.bind(list(rules.failures))
        rules.pending.append(Entry(name, "done", port.now_ms(), value=Raw(b"1")))
        await with_retries(rules.flush)
        return True

    # --- people -----------------------------------------------------------------------------------------

    async def meddle(self):
        world, purges = self.world, self.random.random() < 0.2
        until_ms = world.clock.now_ms + self.random.choice([5000, FAULTS_MS, FAULTS_MS])
        while world.clock.now_ms < until_ms:
            if purges and self.random.random() < 0.15:
                world.purge()
            elif self.jobs:
                world.start(self.act(person := self.process(), self.random.choice(self.jobs)), person)
            await Sleep(self.random.randrange(self.random.choice([100, 5000])))

    async def act(self, person, job):
        jobs, steps_back = person.jobs, self.random.choice([None, "charge", "ship", "children", "approved"])
        with suppress(OperationTimeout, InvalidRequest, UnknownJob):
            if self.random.random() < 0.35:
                await jobs.cancel(job, force=True)  # these bodies have no clean-up
                self.world.counts["cancels"] += 1
            if self.random.random() < 0.7:
                await jobs.retry(job, step=steps_back)
                self.world.counts["retries from a step" if steps_back else "retries"] += 1

    async def fix(self):
        jobs = self.process().jobs
        for job in self.jobs:
            with suppress(InvalidRequest):  # it is done, or a job of a caller that died has its key
                await jobs.retry(job)
                if "last" not in self.history(self.statuses[job].call).signals:
                    await jobs.signal(job, name="last", value=b"0")

    # --- the verdict ------------------------------------------------------------------------------------

    def children_of(self, step):
        batch = id_of_named_batch(step.batch)
        return [it for it in self.statuses.values() if it.call.member and it.call.member.batch == batch]

    def check_waits(self):
        for job in self.jobs:
            status = self.statuses[job]
            history = self.history(status.call)
            if status.cancel_ms is not None and not status.is_final:
                raise Broken(CANCELS, job)
            for step in (it for it in history.steps.values() if it.state == "waiting"):
                if status.is_suspended and step.name in history.signals:
                    raise Broken(WOKEN, job, step.name)
                is_cancelled = status.phase == "cancelled" and step.batch
                if is_cancelled and not all(it.is_final for it in self.children_of(step)):
                    raise Broken(ORPHANS, job)

    def check_ends(self):
        for job in self.jobs:
            status = self.statuses[job]
            history = self.history(status.call)
            has_rival = any(
                it.call.key == status.call.key and not it.is_final for it in self.statuses.values()
            )
            if status.phase != "done":
                if status.is_final and status.call.key and has_rival:
                    continue
                raise Broken(ENDS, job, status)
            for value in () if history.generation else (b"1", b"2"):
                is_lost = bytes(status.result) != value and not self.is_replaced(status, value)
                if self.verdicts[job, "approved", value] and is_lost:
                    raise Broken(SIGNALS, job)
        children = sum(it.call.task == "child" for it in self.statuses.values())
        if children > 2 * sum(1 + it.generation for it in self.histories.values() if it.chunks):
            raise Broken(CHILDREN, children)

    def play(self):
        world = self.world
        for work in (self.hand_out(), self.meddle(), self.order(0), self.order(1)):
            world.start(work)
        world.run(FAULTS_MS)
        world.fault_rate = 0
        world.run(200_000)
        self.check_waits()
        self.is_fixed = True
        for _ in range(3):
            world.start(self.fix())
            world.run(120_000)
        self.check_ends()


def report_of(seed, trace=None):
    with closing(World(seed, trace)) as world:
        try:
            Run(world).play()
        except Broken as broken:
            return Report(seed, broken.args, world.counts)
        return Report(seed, (), world.counts)
