"""Orders with steps, among deaths between any two calls of the backend, stalls, errors and deploys.

The bodies drive the real `Pass`, as `tasks._steps` does, and all else is a worker's real code.
"""

from __future__ import annotations

from contextlib import closing, suppress
from functools import cache, partial

from msgspec import Raw, json

from millpond._core.tasks.attempts import Attempts, Ending
from millpond._core.tasks.call import Options, call_of, decode_call
from millpond._core.tasks.jobs import Jobs
from millpond._core.tasks.journal import Entry, Overtaken
from millpond._core.tasks.passes import Pass
from millpond._core.tasks.status import JOB, decode_status
from millpond.errors import InvalidRequest, OperationTimeout
from millpond.tasks import App
from millpond.tasks.app import apps
from millpond.tasks.handling import attempt
from tests.sim.tasks.judge import Broken
from tests.sim.tasks.run import Report
from tests.sim.tasks.world import Lease, Process, Sleep, World

FAULTS_MS = 60_000
CALM_MS = 900_000
"""Far less than the longest pause, so that a lost wake-up shows."""
ENDS = "all jobs end"
ONCE = "no stored step runs again"
SIGNALS = "a signal counts if, and only if, its sender is told so"
OVERLAP = "passes overlap only after a lost lease"
CHILDREN = "no child is doubled"
RELEASES = (
    ("charge", "nap", "approved", "children", "ship", "last"),
    ("new", "nap", "charge", "children", "approved", "last", "ship"),
)


@cache
def the_app():
    app = App("orders")
    apps.discard(app)

    def body(key: int = 0) -> None: ...

    for name, options in {"plain": {}, "unique": {"unique": "{key}"}, "child": {}}.items():
        app.task(name=name, retries=[1] * 50, **options)(body)
    return app


class Stopped(Exception):
    pass


class Run:
    def __init__(self, world):
        self.world, self.random, world.watch = world, world.random, self.watch
        self.workers, self.jobs, self.statuses = [], [], {}
        self.stored, self.lost, self.verdicts, self.passing = set(), set(), {}, {}
        self.computing, self.superseded = {}, set()
        """By step, the passes that have begun its function, and when; and those that must lose."""

    def process(self):
        self.world.counts["processes"] += 1
        return Process(self.world, f"p{self.world.counts['processes']}")

    def call(self, port, task, key=0):
        info = the_app().find_task(task).info
        return call_of(info, b'{"key":%d}' % key, Options(), port.new_id(), port.now_ms())

    def watch(self, key, value):
        if key.startswith(JOB):
            self.statuses[key.removeprefix(JOB)] = decode_status(value)
        elif key.startswith("step:"):
            done = (it["name"] for it in json.decode(value)["entries"] if it["state"] == "done")
            for name in done:
                self.stored.add((key.split(":")[1], name))

    # --- workers ----------------------------------------------------------------------------------------

    async def hand_out(self):
        world = self.world
        while True:
            self.workers = [it for it in self.workers if not it.is_dead]
            if sum(it.is_awake for it in self.workers) < 2:
                self.workers.append(worker := self.process())
                worker.release = self.random.choice(RELEASES)
            while (message := world.port.take()) is not None:
                if message.failures:  # no body fails here
                    self.lost.add(decode_call(message.sent.value).id)
                worker = self.random.choice([it for it in self.workers if it.is_awake])
                world.start(self.handle(worker, Lease(worker, message)), worker)
            await Sleep(self.random.randrange(200 if world.fault_rate else 4000))

    async def handle(self, worker, lease):
        call, jobs = decode_call(lease.message.sent.value), Jobs(worker)
        attempts = Attempts(jobs, worker.name)

        async def run(_task, job, _call):
            return await self.body(jobs, lease, job) if call.task != "child" else self.child(job)

        try:
            if call.kind != "job":
                await attempts.handle_other(call, lease, call.due_ms or 0)
                return
            ended = await attempt(
                the_app(), attempts, call, lease, run=run, report=None, now_ms=worker.now_ms
            )
        except OperationTimeout:
            lease.release(1.0)
            return
        while ended is not None and lease.outcome is None:
            with suppress(OperationTimeout):
                await attempts.finish([ended])

    def child(self, _job):
        return Ending("done", b"1")

    async def body(self, jobs, lease, job):
        port, leases = jobs.port, self.passing.setdefault(job.id, [])
        rules = Pass(job.message, job.attempt, port.new_id(), has_rival=job.delivery > 0)
        if any(it.is_valid for it in leases) and job.id not in self.lost:
            raise Broken(OVERLAP, job.id)
        leases.append(lease)
        began_ms = self.world.clock.now_ms
        self.world.counts["passes"] += 1

        async def patiently(work, *given):
            while True:
                with suppress(OperationTimeout):
                    return await work(jobs, *given)

        try:
            await patiently(rules.load)
            for name in port.release:
                await self.step(rules, patiently, name, lease, began_ms)
            signal = rules.journal.signals.get("approved")
            ending = Ending("done", b"null" if signal is None else bytes(signal.value))
        except Stopped:
            ending = Ending("snooze", pause=rules.pause())
        except Overtaken:
            self.world.counts["overtaken"] += 1
            return Ending("snooze")
        finally:
            leases.remove(lease)
        try:
            await patiently(partial(rules.finish, suspends=ending.pause is not None))
        except Overtaken:
            return Ending("snooze")
        return ending._replace(has_steps=True)

    async def step(self, rules, patiently, name, lease, began_ms):
        port = lease.process
        kind = {"nap": "sleep", "approved": "signal", "last": "signal", "children": "jobs"}.get(name, "step")
        if (known := rules.begin(name, kind)) is not None and known.is_outcome:
            return
        if kind == "step":
            await Sleep(self.random.choice([0, 0, 900]))  # the body's own code
            if port.world.random.random() < 4 * port.world.fault_rate:  # as when a proxy cuts its stream
                lease.end("nack", 0.0, "lost")
                await Sleep(self.random.randrange(900))
            await patiently(rules.fence)
            if name not in rules.journal.steps:
                is_successor = lease.is_valid and lease.attempt > 1
                if (rules.journal.run, name) in self.stored:
                    raise Broken(ONCE, name)
                others = self.computing.setdefault((rules.journal.run, name), {})
                self.superseded |= {(it, name) for it, ms in others.items() if is_successor and ms < began_ms}
                others[rules] = self.world.clock.now_ms
                await port.pause(may_raise=False)
                await Sleep(self.random.choice([10, 10, 3000]))
                rules.pending.append(Entry(name, "done", port.now_ms(), value=Raw(b"1")))
                await patiently(rules.flush)
                if (rules, name) in self.superseded:  # it was stored while its successor ran it
                    raise Broken(ONCE, name)
            return
        if kind == "jobs":
            outcome = await patiently(rules.call, name, [self.call(port, "child") for _ in range(2)])
        else:
            until_ms = None if name == "last" else port.now_ms() + self.random.choice([100, 5000, 20_000])
            outcome = await patiently(rules.sleep if kind == "sleep" else rules.wait, name, until_ms)
        if outcome is None:
            raise Stopped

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
            self.verdicts[ids[0], name, value] = counts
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
                await work(Jobs(caller), *given)
                answered.append(True)

        while not answered:
            self.world.start(once(caller := self.process()), caller)
            for _ in range(100):
                await Sleep(0 if answered else 100)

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
            for value in (b"1", b"2"):
                if self.verdicts[job, "approved", value] != (bytes(status.result) == value):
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
