"""The jobs of `ordered` with `on_failed="pause"`, while values are paused and resumed (rule J28).

Operators skip failures that they saw at any time, and retry jobs that snooze for longer than the run.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from millpond._jobs.call import ALL_WAKES, Pause, digest_of_order
from millpond._jobs.owner.commands import Admitted, Begin, Done, SetPaused, Skip
from millpond._jobs.owner.records import load
from millpond.errors import InvalidRequest, UnknownJob
from millpond.tasks._rules.attempts import AttemptOutcome
from millpond.tasks._rules.pauses import pause_order, paused_orders, resume_order, skip_failure
from tests.sim.tasks import ordered
from tests.sim.tasks.judge import require
from tests.sim.tasks.world import Sleep

NO_GAP = "no job begins while an earlier one with its value has failed, and is neither done nor skipped"
STOPPED = "no attempt begins between the response to a pause and the resume of its value"
LISTED = "each value that a request or a failure has paused is listed"
VALUES = ("0", "1")
SETTLED_MS = 60_000
SNOOZE_MS = 86_400_000


class Run(ordered.Run):
    def __init__(self, world):
        super().__init__(world)
        self.app = ordered.the_app(on_failed="pause")
        self.paused = set()
        """The FIFOs whose pause an owner has confirmed."""
        self.released = set()
        """The jobs that later ones need not wait for, since they were done, cancelled or skipped."""
        self.failures = {}
        """By ID: the job of each failure so far, and when it ended."""
        self.named = set()
        """The failures that an operator has asked to skip."""
        self.admitted = set()
        self.decide, world.port.owner.decide = world.port.owner.decide, self.judged

    def judged(self, given):
        """Decide an input of an owner, and judge the answer."""
        if isinstance(given, Skip):
            status = load(self.world.port.owner.change(), given.job)
            is_named = status is not None and (given.job, status.finished_ms) in self.named
            if is_named and status.keeps_place:
                self.released.add(given.job)
            else:
                self.world.counts["outdated skips"] += 1
        elif isinstance(given, SetPaused) and given.label is None:
            self.paused.discard(given.job)
        answer = self.decide(given)
        if isinstance(given, SetPaused) and given.label is not None and answer == Done():
            self.world.counts["pauses"] += 1
            self.paused.add(given.job)
        if (
            isinstance(given, Begin)
            and isinstance(answer, Admitted)
            and given.delivery.id not in self.admitted
        ):
            self.admitted.add(given.delivery.id)
            self.check_admitted(load(self.world.port.owner.change(), given.job))
        return answer

    def watch(self, key, value):
        super().watch(key, value)
        status = self.statuses.get(key.removeprefix("job:"))
        if status is not None and status.phase in ("done", "cancelled"):
            self.released.add(status.call.id)
        if status is not None and status.keeps_place:
            self.world.counts["writes of jobs that keep their place"] += 1
            self.failures[status.failure_id] = (status.call.id, status.finished_ms)

    async def job_body(self, rules, with_retries, lease, job):
        if self.world.fault_rate and self.random.random() < 0.05:
            self.world.counts["snoozes"] += 1
            until_ms = lease.process.now_ms() + SNOOZE_MS
            return AttemptOutcome("snooze", pause=Pause("sleep", "snooze", until_ms, until_ms, ALL_WAKES, ""))
        return await super().job_body(rules, with_retries, lease, job)

    async def skip(self, jobs, failure_id):
        self.named.add(self.failures[failure_id])
        await skip_failure(jobs.port, failure_id)

    async def end_snoozes(self, jobs):
        for job in [job for job, status in self.statuses.items() if status.is_snoozing]:
            with suppress(InvalidRequest, UnknownJob):
                await jobs.retry(job)

    def check_admitted(self, status):
        if status is None or not status.call.order:
            return
        job = status.call.id
        require(status.owned.ticket.fifo not in self.paused, STOPPED, job)
        for jobs in self.acknowledged.values():
            earlier = jobs[: jobs.index(job)] if job in jobs else []
            require(self.released.issuperset(earlier), NO_GAP, job, earlier)

    async def enqueue_locked(self, _jobs):
        """Jobs with a limit have no order value to pause."""

    async def check_list(self, jobs):
        async def owners():  # the world's port has one, since all partitions share its catalog
            return {self.world.port.owner.partition_of(f"job:{it}"): str(it) for it in range(50)}.values()

        jobs.port.owners = owners
        listed = {digest_of_order(it.order) for it in await paused_orders(jobs.port, 10)}
        first = {
            next((job for job in acknowledged if job not in self.released), None)
            for acknowledged in self.acknowledged.values()
        }
        fifos = self.world.port.owner.keys.get
        failed = {
            status.call.order
            for job, status in self.statuses.items()
            if job in first and status.is_final and job.encode() in fifos(f"order:{status.call.order}").value
        }
        require(listed >= self.paused | failed, LISTED, listed, self.paused, failed)

    async def operate(self):
        async def act(jobs, change, value):
            await change(jobs.port, value)

        while self.world.fault_rate:
            await Sleep(self.random.randrange(6000))
            change = self.random.choice([pause_order, resume_order, resume_order])
            self.world.start(self.insist(act, change, self.random.choice(VALUES)))
            self.world.start(self.insist(self.end_snoozes))
            if self.failures and self.random.random() < 0.6:
                self.world.start(self.insist(self.skip, self.random.choice([*self.failures][-3:])))
        await Sleep(SETTLED_MS)
        await self.insist(self.check_list)
        while True:
            for value in VALUES:
                await self.insist(act, resume_order, value)
            await self.insist(self.end_snoozes)
            for failure_id in [it.failure_id for it in self.statuses.values() if it.keeps_place]:
                await self.insist(self.skip, failure_id)
            await Sleep(5000)

    def play(self):
        self.world.start(self.operate())
        super().play()


report_of = partial(ordered.report_of, run=Run)
