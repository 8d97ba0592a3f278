"""The orders of `steps`, with parallel waits, failing steps and children, and people who cancel, retry and
purge. When the faults are over, a person retries what has not been done, and gives the missing signals.
"""

from __future__ import annotations

from contextlib import closing, suppress
from functools import partial

from msgspec import Raw, json

from millpond._core.tasks.attempts import Ending
from millpond._core.tasks.ids import id_of_named_batch
from millpond._core.tasks.jobs import Jobs
from millpond._core.tasks.journal import Entry, Journal, Overtaken, Raised, Slot, run_of
from millpond._core.tasks.passes import Pass
from millpond._core.tasks.port import ABSENT
from millpond.errors import InvalidRequest, OperationTimeout, UnknownJob
from tests.sim.tasks import steps
from tests.sim.tasks.judge import Broken
from tests.sim.tasks.run import Report
from tests.sim.tasks.steps import CHILDREN, ENDS, FAULTS_MS, ONCE, SIGNALS
from tests.sim.tasks.world import Sleep, World

WOKEN = "no job waits for a signal that it has"
ORPHANS = "a cancelled job leaves no child running"
CANCELS = "no job stays half cancelled"
SIGNAL_NAMES = ("approved", "last")


class Run(steps.Run):
    def __init__(self, world):
        super().__init__(world)
        self.journals = {}
        self.is_purged = self.is_mended = False

    def journal(self, call):
        return self.journals.setdefault(run_of(call), Journal(call))

    def watch(self, key, value):
        if not key.startswith("step:"):
            super().watch(key, value)
            return
        _, run, number, _ = key.split(":")
        if (journal := self.journals.get(run)) is not None and int(number) == len(journal.slots):
            journal._apply(json.decode(value, type=Slot), ABSENT, "")

    # --- bodies -----------------------------------------------------------------------------------------

    def child(self, job):
        if job.id[-1] in "0123" and not self.is_mended:  # it is slow, and so outlives a parent
            return Ending("snooze", seconds=30)
        return Ending("fail", error=("Error", "", "")) if self.random.random() < 0.2 else Ending("done", b"1")

    async def body(self, jobs, lease, job):
        rules = Pass(job.message, job.attempt, jobs.port.new_id(), has_rival=job.delivery > 0)

        async def patiently(work, *given):
            while True:
                with suppress(OperationTimeout):
                    return await work(jobs, *given)

        try:
            await patiently(rules.load)
            ending = await self.story(rules, patiently, lease)
            await patiently(partial(rules.finish, suspends=ending.pause is not None))
        except Overtaken:
            return Ending("snooze")
        return ending._replace(has_steps=True)

    async def story(self, rules, patiently, lease):
        port = lease.process
        if not await self.compute(rules, patiently, lease, "charge"):
            await self.compute(rules, patiently, lease, "apologize", may_fail=False)
        for name in self.random.sample(["nap", "children", *SIGNAL_NAMES], 4):
            rules.bind(list(rules.failures))
            with suppress(steps.Stopped):
                if not lease.is_cancelled:
                    await self.step(rules, patiently, name, lease, 0)
            if name == "nap" and not await self.compute(rules, patiently, lease, "ship"):
                kind = "fail" if "ship" not in rules.failures else self.random.choice(["error", "fail"])
                return Ending(kind, error=("Error", "", ""), started_ms=port.now_ms())
        if rules.waits or lease.is_cancelled:
            return Ending("snooze", pause=None if lease.is_cancelled else rules.pause())
        signal = rules.journal.signals.get("approved")
        return Ending("done", b"null" if signal is None else bytes(signal.value))

    async def compute(self, rules, patiently, lease, name, *, may_fail=True):
        """Returns whether the step has a result."""
        port = lease.process
        if (known := rules.begin(name, "step")) is None:
            await patiently(rules.fence)
            known = rules.journal.steps.get(name)
        if known is not None and known.is_outcome:
            return known.error is None
        if (stored := self.journal(rules._call).steps.get(name)) is not None and stored.is_outcome:
            raise Broken(ONCE, name)
        await port.pause(may_raise=False)
        await Sleep(self.random.choice([10, 10, 3000]))
        if may_fail and self.world.fault_rate and self.random.random() < 0.4:
            rules.failures[name] = Entry(name, "failed", port.now_ms(), error=Raised("Error", ""))
            return False
        rules.bind(list(rules.failures))
        rules.pending.append(Entry(name, "done", port.now_ms(), value=Raw(b"1")))
        await patiently(rules.flush)
        return True

    # --- people -----------------------------------------------------------------------------------------

    def call(self, port, task, key=0):
        call = super().call(port, task, key)
        if task != "child":
            self.journal(call)
        return call

    async def meddle(self):
        world, purges = self.world, self.random.random() < 0.2
        while world.fault_rate:
            if purges and self.random.random() < 0.15:
                self.is_purged = True
                world.note("purge")
                for message in world.port.messages.values():
                    message.place = "settled" if message.place in ("ready", "waiting") else message.place
            elif self.jobs:
                world.start(self.act(person := self.process(), self.random.choice(self.jobs)), person)
            await Sleep(self.random.randrange(self.random.choice([100, 5000])))

    async def act(self, person, job):
        jobs, steps_back = Jobs(person), self.random.choice([None, "charge", "ship", "children", "approved"])
        with suppress(OperationTimeout, InvalidRequest, UnknownJob):
            if self.random.random() < 0.35:
                await jobs.cancel(job)
                self.world.counts["cancels"] += 1
            if self.random.random() < 0.7:
                await jobs.retry_from(job, step=steps_back)
                self.world.counts["retries from a step" if steps_back else "retries"] += 1

    async def look(self):
        for job in self.jobs:
            await Jobs(self.process()).look(job)

    async def mend(self):
        jobs = Jobs(self.process())
        for job in self.jobs:
            with suppress(InvalidRequest):  # it is done, or a job of a caller that died has its key
                await jobs.retry(job)
                if "last" not in self.journal(self.statuses[job].call).signals or self.is_purged:
                    await jobs.signal(job, name="last", value=b"0")

    # --- the verdict ------------------------------------------------------------------------------------

    def children_of(self, step):
        batch = id_of_named_batch(step.batch)
        return [it for it in self.statuses.values() if it.call.member and it.call.member.batch == batch]

    def check_waits(self):
        for job in self.jobs:
            status = self.statuses[job]
            journal = self.journal(status.call)
            if status.cancel_ms is not None and status.call.pause and not (status.is_final or self.is_purged):
                raise Broken(CANCELS, job)
            for step in (it for it in journal.steps.values() if it.state == "waiting"):
                is_told = any(it[:2] == (job, step.name) for it in self.verdicts) and not journal.generation
                is_waiting = status.is_suspended and (is_told or not self.is_purged)
                if is_waiting and step.name in journal.signals:
                    raise Broken(WOKEN, job, step.name)
                is_cancelled = status.phase == "cancelled" and step.batch and not self.is_purged
                if is_cancelled and not all(it.is_final for it in self.children_of(step)):
                    raise Broken(ORPHANS, job)

    def check_ends(self):
        for job in self.jobs:
            status = self.statuses[job]
            journal = self.journal(status.call)
            has_rival = any(
                it.call.key == status.call.key and not it.is_final for it in self.statuses.values()
            )
            if status.phase != "done":
                if status.is_final and status.call.key and has_rival:
                    continue
                raise Broken(ENDS, job, status)
            for value in () if journal.generation else (b"1", b"2"):
                if self.verdicts[job, "approved", value] and bytes(status.result) != value:
                    raise Broken(SIGNALS, job)
        children = sum(it.call.task == "child" for it in self.statuses.values())
        if children > 2 * sum(1 + it.generation for it in self.journals.values() if it.slots):
            raise Broken(CHILDREN, children)

    def play(self):
        world = self.world
        for work in (self.hand_out(), self.meddle(), self.order(0), self.order(1)):
            world.start(work)
        world.run(FAULTS_MS)
        world.fault_rate = 0
        world.run(200_000)
        world.start(self.look())
        world.run(60_000)
        self.check_waits()
        self.is_mended = True
        for _ in range(3):  # a job looks at its children each hour
            world.start(self.mend())
            world.run(60_000)
            while world.leases:
                world.run(1000)
            world.clock.now_ms += 3_600_000
            world.run(60_000)
        self.check_ends()


def report_of(seed, trace=None):
    with closing(World(seed, trace)) as world:
        try:
            Run(world).play()
        except Broken as broken:
            return Report(seed, broken.args, world.counts)
        return Report(seed, (), world.counts)
