"""Jobs with an order or a limit of 1 (rules J21 to J23, and J30), under the faults of `steps`.

The jobs fail, sleep, begin new runs, and call children with their own value or another. Callers enqueue them
singly and in batches, some without knowing of the order, and cancel, retry, redrive and purge them.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import closing, suppress
from functools import cache

from msgspec import json
from msgspec.structs import replace

from millpond._jobs.call import Options, call_of
from millpond._jobs.owner.commands import decode_client_command
from millpond._jobs.owner.records import load
from millpond._jobs.status import DEADLOCK, JOB
from millpond.errors import InvalidRequest, UnknownJob
from millpond.tasks import App
from millpond.tasks._rules import batches
from millpond.tasks._rules.attempts import AttemptOutcome, NextRun
from millpond.tasks.app import apps
from tests.sim.runner import Report
from tests.sim.tasks import steps
from tests.sim.tasks.judge import Broken, require
from tests.sim.tasks.steps import FAULTS_MS, Stopped
from tests.sim.tasks.world import Sleep, World

ALONE = "no job begins while another with its value is begun and unfinished, unless one waits for the other"
IN_ORDER = "no job begins before an unfinished one with its value that was enqueued earlier"
LENT = "a ticket stays in its FIFO while descendants of its job use its turn"
ENDS = "all jobs with an order end"
NO_CYCLE = "no child is cancelled for a deadlock if all jobs take the values in the same order"
EMPTY = "a FIFO leaves no key behind"
LOCKED = "no job with a limit of 1 begins while another one waits in a step"
CALM_MS = 1_500_000
KEYS = ("order:", "ticket:", "paused:")


@cache
def the_app(**options):
    app = App("hooks")
    apps.discard(app)

    def body(key: int = 0, depth: int = 0) -> None: ...

    for name in ("send", "close"):
        app.task(name=name, order="{key}", retries=[1, 3, 1, 1], graceful_cancel=False, **options)(body)
    app.task(name="between", retries=[1] * 50, graceful_cancel=False)(body)
    app.task(name="locked", limit=1, retries=[1] * 50, graceful_cancel=False)(body)
    return app


class Run(steps.Run):
    def __init__(self, world):
        super().__init__(world)
        self.app = the_app()
        self.legacy_until_ms, self.has_legacy = 0, False
        self.begun = set()
        """The jobs whose bodies have begun since they last ended."""
        self.acknowledged = defaultdict(list)
        """By value: the jobs whose enqueues were acknowledged, in that order."""
        self.ended, self.parents = set(), {}
        self.early_tokens = set()
        self.child_keys = self.random.choice([(0, 1), (1, 1), (1, 0), (1, 0)])
        """For each value: that of its jobs' descendants. Only the last choice can make a cycle."""

    def process(self):
        """Owners decide the commands of one request in any order, or start on all of them together."""
        process = super().process()
        ask = process.ask

        async def ask_in_any_order(commands):
            if len(commands) > 1 and self.world.variants.random() < 0.7:
                await process.pause()
                for _, command in commands:
                    self.world.port.owner.decide(decode_client_command(command))
            return [answer for (answer,) in await process.together([ask([it]) for it in commands])]

        process.ask = ask_in_any_order
        return process

    def call(self, port, task, key=0, depth=0, **options):
        arguments = b'{"key":%d,"depth":%d}' % (key, depth)
        return call_of(
            self.app.find_task(task).info, arguments, Options(**options), port.new_id(), port.now_ms()
        )

    def watch(self, key, value):
        super().watch(key, value)
        if key.startswith("ticket:") and value is None:
            self.check_left(key.removeprefix("ticket:"))
        status = self.statuses.get(key.removeprefix(JOB))
        if status is not None and status.is_final:
            if status.fatal_error is not None and status.fatal_error.type == DEADLOCK:
                self.world.counts["writes of deadlocked children"] += 1
                require(self.child_keys == (1, 0), NO_CYCLE, status.call.id)
            self.begun.discard(status.call.id)
            self.ended.add(status.call.id)
        elif status is not None and status.owned is not None:
            if status.has_early_message:
                self.early_tokens.add(status.owned.token)
            for watcher in status.owned.watchers:
                self.parents[status.call.id] = watcher.job

    def check_left(self, ticket):
        change = self.world.port.owner.change()
        for job in self.statuses:
            status = load(change, job)
            spent = status.owned.spent_tickets if status and status.owned else ()
            require(not any(it.id == ticket and it.state == "lent" for it in spent), LENT, job, ticket)

    def family_of(self, job):
        """Return a job and its ancestors. None if one of them has ended, and no longer waits for it."""
        family = [job]
        while family[-1] in self.parents:
            family.append(self.parents[family[-1]])
        return None if len(family) > 1 and self.ended.intersection(family) else family

    def check_start(self, call, key):
        self.world.counts["ordered passes"] += 1
        self.world.counts["passes with early messages"] += call.token in self.early_tokens
        family = self.family_of(call.id)
        if family is None:
            return
        for other in self.begun - set(family):
            relatives = self.family_of(other)
            is_unrelated = relatives is not None and call.id not in relatives
            is_rival = is_unrelated and self.statuses[other].call.order == call.order
            require(not is_rival, ALONE, call.id, other)
        self.begun.add(call.id)
        waiting = [job for job in self.acknowledged[key] if job not in self.ended]
        require(call.id not in waiting[1:], IN_ORDER, call.id, waiting)

    async def job_body(self, rules, with_retries, lease, job):
        port, call = lease.process, job.message
        key, depth = json.decode(call.arguments).values()
        status = self.statuses.get(call.id)
        is_current = status is not None and status.phase == "open" and status.call.token == call.token
        if call.task == "locked":
            return await self.locked_body(rules, with_retries, lease, is_current=is_current)
        if call.task != "between" and lease.is_valid and is_current:
            self.check_start(call, key)
        await Sleep(self.random.choice([10, 10, 1500]))
        draw = self.random.random()
        if draw < 0.15:
            return AttemptOutcome("error" if draw < 0.11 else "fail", error=("Error", "", ""))
        plan = sum(call.id.encode()) % 6  # the same in each pass
        try:
            if plan == 0:
                await self.step(rules, with_retries, "nap", lease)
            elif plan == 3 and call.task == "between":  # a child joins a FIFO in a new run
                successor = self.call(port, "close", key, depth + 1)
                return AttemptOutcome("snooze", next_run=NextRun(successor, (), 0))
            elif (plan == 1 and depth < 2) or call.task == "between":
                await self.call_children(rules, with_retries, port, call)
        except Stopped:
            return AttemptOutcome("snooze", pause=rules.pause(port.now_ms()))
        if plan == 2 and call.task == "send":
            successor = self.call(port, "close", key, depth, delay=1)
            return AttemptOutcome("snooze", next_run=NextRun(successor, (), 0))
        return AttemptOutcome("done")

    async def locked_body(self, rules, with_retries, lease, *, is_current):
        sleepers = [job for job, it in self.statuses.items() if it.call.task == "locked" and it.is_suspended]
        if lease.is_valid and is_current:
            self.world.counts["passes with a lock"] += 1
            require(not set(sleepers) - self.ended, LOCKED, sleepers)
        try:
            await self.step(rules, with_retries, "nap", lease)
        except Stopped:
            return AttemptOutcome("snooze", pause=rules.pause(lease.process.now_ms()))
        return AttemptOutcome("done")

    async def enqueue_locked(self, jobs):
        await jobs.enqueue(self.call(jobs.port, "locked"), is_named=False)

    async def call_children(self, rules, with_retries, port, parent):
        key, depth = json.decode(parent.arguments).values()
        known = rules.begin("children", "jobs")
        if known is None or not known.is_outcome:
            is_direct = sum(parent.id.encode()) % 5 < 2
            tasks = ["send", "send"] if depth or is_direct else ["between"]
            key = key if depth else self.child_keys[key]
            calls = [self.call(port, task, key, depth + 1) for task in tasks]
            if await with_retries(rules.call, "children", calls) is None:
                raise Stopped

    # --- callers ----------------------------------------------------------------------------------------

    async def customer(self, key):
        """Enqueues one call after another."""

        async def enqueue(jobs, number, kind):
            if number != self.numbers[key]:  # it has stalled, and another caller has done this
                return
            ttl = 10 if kind == "brief" else None
            calls = [self.call(jobs.port, "send", key, ttl=ttl) for _ in range(3 if kind == "batch" else 1)]
            if kind == "unaware":
                await jobs.enqueue(replace(calls[0], order="", pause_label=None), is_named=False)
                return
            if kind == "batch":
                planned = batches.plan(
                    calls, None, name="", collects=False, token=jobs.port.new_id(), now_ms=jobs.port.now_ms()
                )
                _, found = await batches.enqueue_batch(jobs, planned)
            else:
                found = [await jobs.enqueue(calls[0], is_named=False)]
            if number == self.numbers[key]:
                self.numbers[key] += 1
                self.acknowledged[key] += [it.id for it in found]

        for _ in range(5):
            kind = self.random.choice(["one", "one", "one", "batch", "batch", "brief", "unaware"])
            await self.insist(enqueue, self.numbers[key], kind)
            await Sleep(self.random.choice([0, 0, 500, 8000]))

    async def meddle(self):
        async def act(jobs, what, job):
            with suppress(UnknownJob, InvalidRequest):
                await getattr(jobs, what)(job)

        world = self.world
        while True:
            await Sleep(self.random.randrange(10_000))
            if not world.fault_rate:
                return
            what = self.random.choice(["cancel", "cancel", "retry", "retry", "redrive", "purge", "restore"])
            wanted = [it for it in self.statuses.values() if it.is_final == (what != "cancel")]
            if what == "purge":
                world.purge()
            elif what == "restore":  # the records are in another topic from now on
                world.port.owner.keys.home += "+"
            elif wanted and what == "redrive":
                call = self.random.choice(wanted).call
                world.redrive(call.lane, call.message_key)
            elif wanted:
                world.start(self.insist(act, what, self.random.choice(wanted).call.id))

    def play(self):
        world = self.world
        self.numbers = [0, 0]
        for work in (self.hand_out(), self.meddle(), self.customer(0), self.customer(1)):
            world.start(work)
        for _ in range(3):
            world.start(self.insist(self.enqueue_locked), None, self.random.randrange(20_000))
        world.run(FAULTS_MS)
        world.fault_rate = 0
        for _ in range(CALM_MS // FAULTS_MS):
            world.run(FAULTS_MS)
            unfinished = [job for job, status in self.statuses.items() if not status.is_final]
            keys = [key for key in world.port.owner.keys.names() if key.startswith(KEYS)]
            if not (unfinished or keys):
                break
            for job in unfinished:
                if self.statuses[job].is_plain:  # only a reader notices that it was purged (rule J7)
                    world.start(self.insist(lambda jobs, job: jobs.inspect(job), job))
        require(not unfinished, ENDS, unfinished)
        require(not keys, EMPTY, keys)


def report_of(seed, trace=None, run=Run):
    with closing(World(seed, trace)) as world:
        try:
            run(world).play()
        except Broken as broken:
            return Report(seed, broken.args, world.counts)
        return Report(seed, (), world.counts)
