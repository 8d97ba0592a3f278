"""Chats that end when they are idle, while people send them messages (`on_unread="run_again"`, rule J14).

The faults are those of `steps`. A person enqueues the chat and sends, and begins again if that is too late.
In some runs, the chats do not run again, and their unread messages are kept as failed jobs (rule J19).
"""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import count

from msgspec import json

from millpond.errors import InvalidRequest
from millpond.tasks._rules.attempts import AttemptOutcome
from millpond.tasks._rules.leftovers import UNREAD_MESSAGE
from tests.sim.runner import Report
from tests.sim.tasks import steps
from tests.sim.tasks.judge import Broken, require
from tests.sim.tasks.steps import CALM_MS, FAULTS_MS
from tests.sim.tasks.world import Sleep, World

READ = "each message that was acknowledged is taken by a run"
KEPT = "each message that a done job has not read is kept"
IDLE_MS = 2000
FAILED = ("failing", "failed")


class Run(steps.Run):
    def __init__(self, world):
        super().__init__(world)
        self.legacy_until_ms, self.has_legacy = 0, False
        self.sent, self.heard = set(), set()
        self.runs_again = self.random.random() < 0.5

    async def job_body(self, rules, with_retries, lease, _job):
        for turn in count():
            name = f"message {turn}"
            entry = rules.begin(name, "message")
            if entry is None or not entry.is_outcome:
                until_ms = lease.process.now_ms() + IDLE_MS if turn else None
                if (entry := await with_retries(rules.receive, name, "chat", until_ms)) is None:
                    return AttemptOutcome("snooze", pause=rules.pause(lease.process.now_ms()))
                rules.add(entry)
            if entry.state != "done":
                break
            self.heard.add(json.decode(entry.value))
        await Sleep(self.random.choice([10, 1500]))  # the last step
        return AttemptOutcome("done", b"1", runs_again=self.runs_again and rules.has_taken_message)

    async def person(self, key):
        async def say(jobs, text):
            while text not in self.sent:
                job = await jobs.enqueue(self.call(jobs.port, "unique", key), is_named=False)
                with suppress(InvalidRequest):
                    value, request = b'"%b"' % text.encode(), jobs.port.new_id()
                    await jobs.send_message(
                        job.id, channel="chat", value=value, request=request, idempotency_key=text
                    )
                    self.sent.add(text)

        for number in range(10):
            await Sleep(IDLE_MS + self.random.randrange(-500, 2000))
            await self.insist(say, f"{key} {number}")

    def play(self):
        world = self.world
        for work in (self.hand_out(), self.person(0), self.person(1)):
            world.start(work)
        world.run(FAULTS_MS)
        world.fault_rate = 0
        world.run(CALM_MS)
        world.counts["messages to chats"] += len(self.sent)
        leftovers = [it for it in self.statuses.values() if it.call.task == UNREAD_MESSAGE]
        kept = {json.decode(it.call.arguments)["value"] for it in leftovers if it.phase in FAILED}
        world.counts["kept messages"] += len(kept)
        lost = self.sent - self.heard - (set() if self.runs_again else kept)
        require(len(self.sent) == 20 and not lost, READ if self.runs_again else KEPT, lost)


def report_of(seed, trace=None):
    with closing(World(seed, trace)) as world:
        try:
            Run(world).play()
        except Broken as broken:
            return Report(seed, broken.args, world.counts)
        return Report(seed, (), world.counts)
