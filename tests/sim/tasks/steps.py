"""Orders with steps, among deaths between any two calls of the backend, stalls, errors and deploys.

The bodies drive the real `Pass`, as `tasks._steps` does, and all else is a worker's real code. In some runs,
workers and callers begin with the legacy millpond, and are all killed before today's start.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import closing, suppress
from functools import cache, partial

from msgspec import Raw, json

from millpond._jobs.history import Entry, JobHistory, run_of
from millpond._jobs.owner import steps as owner_steps
from millpond._jobs.owner.records import load
from millpond._jobs.status import JOB, decode_status
from millpond.errors import InvalidRequest, OperationTimeout
from millpond.tasks import App
from millpond.tasks._rules.attempts import AttemptOutcome
from millpond.tasks._rules.passes import Overtaken, Pass
from millpond.tasks.app import apps
from tests.sim.runner import Report
from tests.sim.tasks.judge import Broken, require
from tests.sim.tasks.programs import LEVEL_11, rules_of
from tests.sim.tasks.world import Lease, Process, Sleep, World

FAULTS_MS = 60_000
CALM_MS = 300_000
HEARD_MS = 1000
ENDS = "all jobs end"
ONCE = "no stored step runs again"
SIGNALS = "a signal counts, until a later one replaces it, if and only if its sender is told so"
ACCEPTED = "no signal replaces one that a wait has accepted"
FIRST_OR_SECOND = "the wait has got this signal or an earlier one"
DEADLINE = "no first signal counts after its deadline"
OVERLAP = "passes overlap only after a lost lease"
CHILDREN = "no child is doubled"
RELEASES = (
    ("charge", "nap", "approved", "children", "ship", "last"),
    ("new", "nap", "charge", "children", "approved", "last", "ship"),
)


@cache
def the_app(*, is_graceful=True):
    app = App("orders")
    apps.discard(app)

    def body(key: int = 0) -> None: ...

    unique = {"unique": "{key}"}
    graceful = unique | {"graceful_cancel": is_graceful and "explicit"}
    tasks = {"plain": {}, "unique": unique, "child": {}, "graceful": graceful}
    for name, options in tasks.items():
        app.task(name=name, retries=[1] * 50, **options)(body)
    app.task(name="once", retries=0)(body)
    return app


class Stopped(Exception):
    pass


class Run:
    def __init__(self, world):
        self.world, self.random, world.watch = world, world.random, self.watch
        self.app = the_app()
        self.workers, self.jobs, self.statuses = [], [], {}
        self.stored, self.lost, self.verdicts, self.passing = set(), set(), {}, {}
        self.signals_of = defaultdict(list)
        """For each run: the values of the signal "approved", in the order in which they were stored."""
        self.legacy_jobs = set()
        """The jobs that have had a legacy pass, which keeps a signal's first value."""
        self.histories = {}
        """What the owner has stored, by run."""
        self.legacy_until_ms = world.clock.now_ms + self.random.choice([0, 0, 10_000, 30_000])
        self.has_legacy = self.legacy_until_ms > world.clock.now_ms
        self.legacy_processes = []

    def process(self):
        self.world.counts["processes"] += 1
        process = Process(self.world, f"p{self.world.counts['processes']}")
        process.is_legacy = self.world.clock.now_ms < self.legacy_until_ms
        if process.is_legacy:
            self.legacy_processes.append(process)
        while self.legacy_processes and not process.is_legacy:
            self.legacy_processes.pop().die()
        process.rules = rules_of(LEVEL_11 if process.is_legacy else None)
        process.jobs = process.rules.jobs.Jobs(process)
        return process

    def history(self, call):
        return self.histories.setdefault(run_of(call), JobHistory(call))

    def call(self, port, task, key=0):
        info = the_app().find_task(task).info
        rules = port.rules.call
        call = rules.call_of(info, b'{"key":%d}' % key, rules.Options(), port.new_id(), port.now_ms())
        if task != "child":
            self.history(call)
        return call

    def watch(self, key, value):
        kind, run = key.split(":")[:2]
        if kind == "job" and value is None:
            self.statuses.pop(key.removeprefix(JOB), None)
        elif kind == "job":
            self.statuses[key.removeprefix(JOB)] = decode_status(value)
            self._read_chunks(key.removeprefix(JOB))
        elif kind == "steps" and value is not None:
            self._read_chunks(json.decode(value)["job"])
        elif kind == "step":  # a chunk of the legacy SDK
            self.stored |= {
                (run, it["name"]) for it in json.decode(value)["entries"] if it["state"] == "done"
            }

    def _read_chunks(self, job):
        """Note the chunks that the owner has added to a job's history, in whichever form it stores that."""
        change = self.world.port.owner.change()
        if (status := load(change, job)) is None or (
            history := self.histories.get(run_of(status.call))
        ) is None:
            return
        for chunk in owner_steps.Steps.of(change, status).page(status, history.chunks).slots:
            self._check_signals(history, entries := json.decode(chunk, type=list[Entry]))
            history.apply_chunks([chunk])
            sent = (it for it in entries if (it.name, it.state) == ("approved", "sent"))
            self.signals_of[history.run] += [bytes(it.value) for it in sent]
            self.stored |= {(history.run, it.name) for it in entries if it.state == "done"}

    def _check_signals(self, history, entries):
        for entry in entries if not self.has_legacy else ():
            wait = history.steps.get(entry.name)
            if entry.state == "sent" and entry.name in history.signals:
                self.world.counts["replaced signals"] += 1
                require(wait is None or wait.state != "done", ACCEPTED, entry.name)
            elif entry.state == "sent" and wait is not None:
                require(wait.until_ms is None or entry.at_ms < wait.until_ms, DEADLINE, entry.name)

    # --- workers ----------------------------------------------------------------------------------------

    async def hand_out(self):
        world = self.world
        while True:
            self.workers = [it for it in self.workers if not it.is_dead]
            if world.fault_rate and self.random.random() < 0.05:
                world.lose_a_message()
            while sum(it.is_awake for it in self.workers) < 2:
                self.workers.append(worker := self.process())
                worker.release = self.random.choice(RELEASES)
            while (message := world.port.take()) is not None:
                if message.failures:  # no body fails here
                    self.lost.add(json.decode(message.sent.value)["id"])
                worker = self.random.choice([it for it in self.workers if it.is_awake])
                world.start(self.handle(worker, Lease(worker, message)), worker)
            await Sleep(self.random.randrange(200 if world.fault_rate else 4000))

    async def handle(self, worker, lease):
        call, jobs = worker.rules.call.decode_call(lease.message.sent.value), worker.jobs
        attempts = worker.rules.attempts.Attempts(jobs, worker.name)

        async def run(_task, job, admission):
            return await self.body(jobs, lease, job, admission) if call.task != "child" else self.child(job)

        try:
            if call.kind != "job":
                await attempts.handle_other(call, lease, call.due_ms or 0)
                return
            ended = await worker.rules.handling.attempt(
                self.app, attempts, call, lease, run=run, report=None, now_ms=worker.now_ms
            )
        except OperationTimeout:
            lease.release(1.0)
            return
        if ended is not None and getattr(call, "order", "") and ended.outcome.kind == "done":
            ended = ended._replace(early_messages=self.world.variants.choice([0, 2, 8, 8]))
        while ended is not None and lease.outcome is None:
            with suppress(OperationTimeout):
                await attempts.finish([ended])
            await Sleep(0 if lease.outcome else 1000)

    def child(self, _job):
        return AttemptOutcome("done", b"1")

    async def body(self, jobs, lease, job, admission):
        """One pass of the body, with the real `Pass` of the worker's millpond."""
        port, is_redelivery = jobs.port, job.delivery > 0
        if port.is_legacy:
            rules = port.rules.passes.Pass(job.message, job.attempt, port.new_id(), has_rival=is_redelivery)
            self.legacy_jobs.add(job.message.id)
        else:
            rules = Pass(admission, job.attempt, is_redelivery=is_redelivery)
        self.world.counts["legacy passes" if port.is_legacy else "passes"] += 1

        async def with_retries(work, *given):
            while True:
                with suppress(OperationTimeout):
                    return await work(jobs, *given)

        try:
            await with_retries(rules.load)
            outcome = await self.job_body(rules, with_retries, lease, job)
            if port.is_legacy:
                await with_retries(partial(rules.finish, suspends=outcome.pause is not None))
                return outcome._replace(has_steps=True)
        except (Overtaken, port.rules.passes.Overtaken):
            self.world.counts["overtaken"] += 1
            return AttemptOutcome("snooze")
        rules.end_failures()
        return outcome._replace(has_steps=True, entries=tuple(rules.unstored))

    def pause_of(self, rules, port):
        return rules.pause() if port.is_legacy else rules.pause(port.now_ms())

    def history_of(self, rules, port):
        return rules.journal if port.is_legacy else rules.history

    async def job_body(self, rules, with_retries, lease, job):
        port, leases = lease.process, self.passing.setdefault(job.id, [])
        if any(it.is_valid for it in leases) and job.id not in self.lost:
            raise Broken(OVERLAP, job.id)
        leases.append(lease)
        try:
            for name in port.release:
                await self.step(rules, with_retries, name, lease)
        except Stopped:
            return AttemptOutcome("snooze", pause=self.pause_of(rules, port))
        finally:
            leases.remove(lease)
        signal = self.history_of(rules, port).signals.get("approved")
        return AttemptOutcome("done", b"null" if signal is None else bytes(signal.value))

    def check_unstored(self, rules, lease, name, *, is_stored):
        """A pass that has lost its lease may still begin a step within a second of its last word with the
        owner. Legacy passes are judged by their own release.
        """
        if is_stored and not lease.process.is_legacy:
            has_heard = lease.process.now_ms() - rules._heard_ms <= HEARD_MS
            if lease.is_valid or not has_heard:
                raise Broken(ONCE, name)

    async def step(self, rules, with_retries, name, lease):
        port = lease.process
        kind = {"nap": "sleep", "approved": "signal", "last": "signal", "children": "jobs"}.get(name, "step")
        if (known := rules.begin(name, kind)) is not None and known.is_outcome:
            return
        if kind == "step":
            await Sleep(self.random.choice([0, 0, 900]))  # the body's own code
            if port.world.random.random() < 4 * port.world.fault_rate:  # as when a proxy cuts its stream
                lease.end("nack", 0.0, "lost")
                await Sleep(self.random.randrange(self.random.choice([900, 5000])))
            await with_retries(rules.fence)
            history = self.history_of(rules, port)
            if name not in history.steps:
                self.check_unstored(rules, lease, name, is_stored=(history.run, name) in self.stored)
                await port.pause(may_raise=False)
                await Sleep(self.random.choice([10, 10, 3000]))
                rules.pending.append(Entry(name, "done", port.now_ms(), value=Raw(b"1")))
                await with_retries(rules.flush)
            return
        if kind == "jobs":
            outcome = await with_retries(rules.call, name, [self.call(port, "child") for _ in range(2)])
        else:
            until_ms = None if name == "last" else port.now_ms() + self.random.choice([100, 5000, 20_000])
            outcome = await with_retries(rules.sleep if kind == "sleep" else rules.wait, name, until_ms)
        if outcome is None:
            raise Stopped
        if not port.is_legacy:
            if outcome.state == "timed_out":
                outcome = await with_retries(rules.time_out, outcome)
            if outcome.state == "timed_out":
                return
            if kind == "signal":
                await with_retries(rules.accept, outcome)
            else:
                rules.add(outcome)

    # --- callers ----------------------------------------------------------------------------------------

    async def order(self, key):
        """One caller after another tries each call, until one has its answer."""
        ids = []

        async def enqueue(jobs):
            call = self.call(jobs.port, self.random.choice(["plain", "unique"]), key)
            ids.append((await jobs.enqueue(call, is_named=False)).id)

        async def signal(jobs, name, value):
            try:
                counts = await jobs.signal(ids[0], name=name, value=value)
            except InvalidRequest:
                counts = False
            if jobs.port.is_legacy and (ids[0], name, value) in self.verdicts:
                return  # it has stalled, and cannot see the repeat that a new caller has stored meanwhile
            # A legacy caller is not always told that its signal has come second: not after a lost lease,
            # and not if the job has ended before the caller's last step.
            has_ended = ids[0] in self.statuses and self.statuses[ids[0]].is_final
            is_in_doubt = counts and jobs.port.is_legacy and (ids[0] in self.lost or has_ended)
            self.verdicts[ids[0], name, value] = FIRST_OR_SECOND if is_in_doubt else counts
            self.world.counts[f"signals that {'count' if counts else 'do not'}"] += 1

        await self.insist(enqueue)
        self.jobs.append(ids[0])
        for name, value in (("approved", b"1"), ("approved", b"2"), ("last", b"0")):
            after_ms = self.random.randrange(self.random.choice([100, 10_000, 40_000]))
            self.world.start(self.insist(signal, name, value), None, after_ms)

    async def insist(self, work, *given):
        answered = []

        async def once(caller):
            with suppress(OperationTimeout):
                await work(caller.jobs, *given)
                answered.append(True)

        while not answered:
            self.world.start(once(caller := self.process()), caller)
            for _ in range(100):
                await Sleep(0 if answered else 100)

    def is_replaced(self, status, value):
        """Whether the job's result is a signal that the owner has stored after this one, or the first one
        if a legacy pass may have used that.
        """
        sent = self.signals_of[run_of(status.call)]
        if status.call.id in self.legacy_jobs and value in sent[1:] and sent[0] == bytes(status.result):
            return True
        return value in sent and value != sent[-1] == bytes(status.result)

    def play(self):
        world = self.world
        world.start(self.hand_out())
        for key in range(3):
            world.start(self.order(key), None, self.random.randrange(10_000))
        world.run(FAULTS_MS)
        world.fault_rate = 0
        world.run(CALM_MS)
        for job in self.jobs:
            status = self.statuses.get(job)
            if status is None or status.phase != "done":
                raise Broken(ENDS, job, status)
            result = bytes(status.result)
            for value in (b"1", b"2"):
                verdict = self.verdicts[job, "approved", value]
                is_right = verdict == (result == value) or self.is_replaced(status, value)
                is_right = result != b"null" if verdict == FIRST_OR_SECOND else is_right
                if not is_right:
                    raise Broken(SIGNALS, job)
        parents, children = (
            sum(
                (it.call.task == "child") is wanted and "wake" not in it.call.task
                for it in self.statuses.values()
            )
            for wanted in (False, True)
        )
        if not 2 * len(self.jobs) <= children <= 2 * parents:
            raise Broken(CHILDREN, children)


def report_of(seed, trace=None):
    with closing(World(seed, trace)) as world:
        try:
            Run(world).play()
        except Broken as broken:
            return Report(seed, broken.args, world.counts)
        return Report(seed, (), world.counts)
