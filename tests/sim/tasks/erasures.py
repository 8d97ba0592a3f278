"""Erases the jobs of one value of `ordered`, while they run and under its faults (rule J29).

The erasure is the real one, and starts again whenever its process dies. Each job returns a secret, or fails
with it, and a failure pauses its value. Some jobs call a child with each value, and so store their secrets.
"""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial
from itertools import count

from msgspec import json

from millpond._jobs.call import decode_call
from millpond._jobs.status import JOB, decode_status
from millpond.errors import OperationTimeout
from millpond.tasks._rules.attempts import AttemptOutcome
from millpond.tasks._rules.erasing import erase_jobs
from millpond.tasks._rules.erasure_search import Search, Wanted
from millpond.tasks._rules.pauses import skip_failure
from tests.sim.tasks import ordered
from tests.sim.tasks.judge import require
from tests.sim.tasks.steps import FAULTS_MS, Stopped
from tests.sim.tasks.world import Sleep

GONE = "once an erasure has succeeded, no record or message has the data of its jobs, then or later"
KEPT = "an erasure removes no key's latest record, and no job with another value"
ENDS = "an erasure succeeds once the faults have stopped"
STALLED_MS = 200_000
"""Longer than the erasing process can stall."""
EVERYONE = 2
"""The value of the jobs that call a child with each of the others."""


def key_of(call):
    return json.decode(call.arguments)["key"]


class Logs:
    """What a broker does for an erasure, on the run's own copy of the state log."""

    def __init__(self, run, process):
        self.run, self.process, self.read_to = run, process, 0

    async def read(self, search):
        await self.process.pause()
        for (lane, key), message in list(self.run.world.port.messages.items()):
            search.see_message(lane, key.encode(), message.sent.value)
        await self.process.pause()
        for offset, (partition, key, value) in list(self.run.log.items()):
            if offset >= self.read_to:
                search.see_state(partition, key.encode(), value)
                self.read_to = offset + 1

    async def state_ends(self):
        await self.process.pause()
        return dict.fromkeys(range(3), next(self.run.offsets))

    async def remove(self, found, state_ends):
        run, messages = self.run, self.run.world.port.messages
        for name in [(lane, key) for lane, keys in found.messages.items() for key in sorted(keys)]:
            if (message := messages.pop(name, None)) is not None:
                call = decode_call(message.sent.value)
                require(key_of(call) == 0, KEPT, name)
                message.place = "settled"
        await self.process.pause()
        latest = {key: offset for offset, (_, key, _) in run.log.items()}
        for offset, (partition, key, _) in list(run.log.items()):
            if (partition, key) in found.keys and offset < state_ends[partition]:
                require(latest[key] != offset, KEPT, key)
                del run.log[offset]
                run.world.counts["erased records"] += 1

    async def wait(self, _obstacles):
        await Sleep(1000)
        await self.process.pause()


class Run(ordered.Run):
    def __init__(self, world):
        super().__init__(world)
        self.app = ordered.the_app(on_failed="pause")
        self.child_keys = (0, 1)
        self.log, self.offsets = {}, count()
        """By offset: the partition, the key and the value of each record of the state topic."""
        self.wanted = set()
        """The jobs with the value 0 that have had a record."""
        self.erased = None
        """Those that had one when the successful erasure began."""

    def watch(self, key, value):
        self.log[next(self.offsets)] = self.world.port.owner.partition_of(key), key, value
        self.check_gone(key, value)
        if key.startswith(JOB) and value is not None:
            status = decode_status(value)
            if status.is_erased:
                require(status.call.id in self.wanted, KEPT, key)
                self.world.counts["markers"] += 1
            elif key_of(status.call) == 0:
                self.wanted.add(status.call.id)
        super().watch(key, value)

    def check_gone(self, name, value):
        if self.erased and value is not None:
            owners = re.findall(r'secret-(\w+)|"id":"(\w+)","task":"\w+","lane"', value.decode())
            require(self.erased.isdisjoint(map("".join, owners)), GONE, name, value)

    async def job_body(self, rules, with_retries, lease, job):
        if key_of(job.message) != EVERYONE:
            outcome = await super().job_body(rules, with_retries, lease, job)
            secret = f"secret-{job.id}"
            return outcome._replace(result=json.encode(secret), error=(outcome.error[0], secret, ""))
        known = rules.begin("children", "jobs")
        calls = [self.call(lease.process, "close", key, 2) for key in (0, 1)]
        with suppress(Stopped):
            if (known is not None and known.is_outcome) or await with_retries(rules.call, "children", calls):
                await self.step(rules, with_retries, "nap", lease)
                return AttemptOutcome("done")
        return AttemptOutcome("snooze", pause=rules.pause(lease.process.now_ms()))

    async def enqueue_locked(self, jobs):
        """Takes the place of the jobs with a limit."""
        await jobs.enqueue(self.call(jobs.port, "between", EVERYONE), is_named=False)

    async def erase(self, jobs):
        known = set(self.wanted)
        owners = {self.world.port.owner.partition_of(f"job:{it}"): str(it) for it in range(50)}
        with suppress(OperationTimeout):
            await erase_jobs(
                jobs, Search(Wanted((), ["key=0"])), Logs(self, jobs.port), [*map(owners.get, range(3))]
            )
            self.erased = known
            for _, key, value in self.log.values():
                self.check_gone(key, value)
            for name, message in self.world.port.messages.items():
                self.check_gone(name, message.sent.value)
        jobs.port.die()

    async def operate(self):
        await Sleep(self.random.randrange(FAULTS_MS))
        while self.erased is None:
            eraser = self.process()
            self.world.start(self.erase(eraser.jobs), eraser)
            while not eraser.is_dead:
                await Sleep(500)

    async def skip(self):
        """Failed jobs are skipped, except those with the value 0 until they are erased."""
        while True:
            await Sleep(10_000)
            is_left = self.erased is None and self.world.fault_rate
            for status in list(self.statuses.values()):
                if status.keeps_place and not (is_left and status.call.pause_label == "0"):
                    await self.insist(lambda jobs, it: skip_failure(jobs.port, it), status.failure_id)

    def play(self):
        for work in (self.operate(), self.skip()):
            self.world.start(work)
        super().play()
        self.world.run(STALLED_MS)
        require(self.erased is not None, ENDS)


report_of = partial(ordered.report_of, run=Run)
