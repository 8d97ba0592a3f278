"""One run: minutes of calls, deploys, rollbacks and faults, then calm, and then two months in large steps."""

from __future__ import annotations

from contextlib import closing
from unittest.mock import patch

from millpond._jobs.owner import steps
from millpond.tasks._rules import batches, describing, listing, releases, schedules
from millpond.wire import job_catalog
from tests.sim.runner import Report
from tests.sim.tasks.actors import Caller, Worker
from tests.sim.tasks.judge import Broken, Judge
from tests.sim.tasks.programs import EVERY, LEVEL_10, LEVEL_11, app_of, rules_of
from tests.sim.tasks.world import Lease, Sleep, World

FAULTS_MS = 150_000
CALM_MS = 330_000
ACTS = ["enqueue", "enqueue", "enqueue", "meddle", "store", "edit", "batch", "batch"]
EARLIER_ACTS = {LEVEL_10: ("enqueue", "meddle", "batch"), LEVEL_11: ("enqueue", "meddle", "batch", "edit")}


class Run:
    def __init__(self, world):
        self.world, self.random, self.judge = world, world.random, Judge(world)
        self.earlier = self.random.choice([None, None, None, LEVEL_10, LEVEL_11, LEVEL_11])
        """The legacy millpond on which all processes begin, if any. They are killed before today's start."""
        self.legacy_processes = []
        self.judge.has_had_earlier = self.earlier is not None
        self.declares = self.random.random() < 0.35
        """Whether there are schedules. Runs without them are shorter, and have more calls."""
        self.acts = self.random.sample(ACTS, self.random.choice([1, 2, 3, 8])) + ["schedule"] * self.declares
        self.release, self.workers = "one", []

    def _start(self, kind, release):
        process = kind(self.world, self.judge, release, earlier=self.earlier)
        if self.earlier:
            self.legacy_processes.append(process)
        return process

    def _upgrade(self):
        self.earlier = None
        for process in self.legacy_processes:
            process.die()

    async def hand_out(self):
        world = self.world
        while True:
            world.produce_ticks()
            while (message := world.port.take()) is not None:
                if able := [it for it in self.workers if it.is_awake and it.queue == message.sent.lane]:
                    self.judge.leased(lease := Lease(worker := self.random.choice(able), message))
                    world.start(worker.handle(lease), worker)
                else:
                    world.port.move(message, "waiting", 3000)
            await Sleep(self.random.randrange(600 if world.fault_rate else 4000))

    async def supervise(self):
        """Keep two workers of the current release and one of the other kind, and end the rest by and by."""
        while True:
            self.workers = [it for it in self.workers if not it.is_dead]
            for release, wanted in (
                (self.release, 2 if self.world.fault_rate else 1),
                ("images", self.declares and not self.earlier),
            ):
                if sum(it.release == release and not it.is_stopping for it in self.workers) < wanted:
                    self.workers.append(worker := self._start(Worker, release))
                    if self.declares:
                        self.world.start(worker.live(), worker)
            for worker in self.workers:
                is_outdated = worker.release not in (self.release, "images")
                if is_outdated and (self.random.random() < 0.3 or not self.world.fault_rate):
                    worker.is_stopping = True
                    if self.random.random() < 0.3 or not self.declares:
                        worker.die()
            await Sleep(5000)

    async def use(self):
        world, purges = self.world, self.random.random() < 0.1
        while world.fault_rate:
            what, draw = self.random.choice(self.acts), self.random.random()
            what = "cancel_batch" if what == "batch" and draw > 0.85 else what
            what = "share_id" if what in ("enqueue", "store") and draw > 0.8 else what
            if self.earlier and what not in EARLIER_ACTS[self.earlier]:
                what = self.random.choice(EARLIER_ACTS[self.earlier])
            caller = self._start(Caller, "one" if self.earlier else self.random.choice(["one", "two"]))
            world.start(caller.act(what), caller)
            if draw < 0.1 and not self.earlier:
                self.release = "two" if self.release == "one" else "one"
                world.counts["deploys" if self.release == "two" else "rollbacks"] += 1
            elif draw < 0.2 and purges:
                self.judge.is_purged = True
                world.purge()
            elif draw < 0.3:
                world.lose_a_message()
            longest_ms = (30_000 if self.declares else 8000) * (3 if what == "batch" else 1)
            await Sleep(self.random.randrange(self.random.choice([50, 3000, longest_ms])))

    def _now(self, check):
        self.world.start(check)
        self.world.run(0)

    def _leap(self, ms, times):
        for _ in range(times):
            self.world.clock.now_ms += ms
            self.world.run(5000)
            while self.world.leases:
                self.world.run(5000)

    def play(self):
        world, judge = self.world, self.judge
        for work in (self.supervise(), self.hand_out(), self.use()):
            world.start(work)
        faults_ms = FAULTS_MS if self.declares else FAULTS_MS // 3
        legacy_ms = self.random.randrange(faults_ms) if self.earlier else 0
        world.run(legacy_ms)
        self._upgrade()
        world.run(faults_ms - legacy_ms)
        world.fault_rate = 0
        world.run(CALM_MS if self.declares else CALM_MS // 2)
        periodic = ["sweep", *(it for it in EVERY if it in app_of(self.release).tasks)]
        if self.declares:
            self._now(judge.check_schedules(periodic, world.clock.now_ms - 20_000))
        world.produce_ticks = lambda: None
        for worker in self.workers:
            worker.declares = False
        self._leap(1_800_000, 6)
        checking = judge.check_jobs()
        world.start(checking)
        while checking.cr_frame is not None:
            world.run(1000)
        for message in world.port.messages.values():  # dead letters go before their statuses do
            message.place = "settled" if message.place == "dead" else message.place
        self._leap(11 * 86_400_000, 7)
        judge.check_nothing_waits()


def run(seed, trace=None):
    with (
        patch.object(steps, "MEMBERS_PER_CHUNK", 2),
        patch.object(describing, "MEMBERS_PER_CHUNK", 2),
        patch.object(rules_of(None).members, "CHUNK", 2),
        patch.object(rules_of(LEVEL_10).members, "CHUNK", 2),
        patch.object(rules_of(LEVEL_11).members, "CHUNK", 2),
        patch.object(batches, "TOGETHER", 2),
        patch.object(job_catalog, "BLOCK_JOBS", 4),
        patch.object(listing, "DEAD_LETTERS_READ_MAX", seed % 2 * 1000),
        patch.object(schedules, "INDEX_KEYS", 1),
        patch.object(releases, "AGAIN_MS", 100_000),
        closing(World(seed, trace)) as world,
    ):
        try:
            Run(world).play()
        except Broken as broken:
            return Report(seed, broken.args, world.counts)
        except Exception as error:  # raised again, with its seed
            error.add_note(f"in seed {seed}")
            raise
        return Report(seed, (), world.counts)
