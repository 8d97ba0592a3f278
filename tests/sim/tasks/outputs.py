"""Jobs that emit, and readers that reconnect from their cursors, among deaths and stalls at any call,
failures, cancellations, retries and purges (rule J15).

The bodies drive the real `Pass`, and the readers are real. Heads and chunks are tiny, so every run merges.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import closing, suppress
from functools import partial
from unittest.mock import patch

from msgspec import Raw, json

from millpond._jobs.history import Entry
from millpond._jobs.output.encoding import Note, parse_cursor
from millpond._jobs.output.stored import CHUNK, OUTPUT
from millpond._jobs.owner import output
from millpond.errors import InvalidRequest, MillpondError, OperationTimeout
from millpond.tasks._rules import output_writing as writing
from millpond.tasks._rules.attempts import AttemptOutcome
from millpond.tasks._rules.output_reading import OutputReader, all_lines
from millpond.tasks._rules.output_writing import Called, Emitted, Tried
from millpond.tasks._rules.passes import Overtaken, Pass
from tests.sim.runner import Report
from tests.sim.tasks import steps
from tests.sim.tasks.judge import Broken, require
from tests.sim.tasks.world import Sleep, World
from tests.support.output import shown

ENDS = "jobs that emit end, and so do their readers"
EXACT = "a reader ends with exactly the stored output"
SHOWN = "the output of a job that is done shows the work that counts, once"
GONE = "an output goes with its job"
WORDS = 5
"""How many items a step or a stretch of the body emits."""
CALM_MS = 200_000


def words_of(place, author):
    return [f"{place} {author} {number}" for number in range(WORDS)]


async def wait_for_key(process, key, version, seconds):
    """The port's own `wait` would move the clock."""
    port = process.world.port
    until_ms = port.now_ms() + 1000 * seconds
    while port.stored(key).version == version:
        if port.now_ms() >= until_ms:
            return None
        await Sleep(process.world.random.randrange(1, 600))
    (stored,) = await process.get([key])
    return stored


class Reading:
    """What one user has got of an output, in all of its processes."""

    def __init__(self, job):
        self.job = job
        self.items = []
        self.state = None


class Run(steps.Run):
    def __init__(self, world):
        super().__init__(world)
        self.legacy_until_ms = 0
        self.has_legacy = False
        self.readings = []
        self.retried = set()
        self.purges = self.random.random() < 0.3

    # --- workers ----------------------------------------------------------------------------------------

    async def body(self, jobs, lease, job, admission):
        """The job's key says how many steps it has. Its result is what a reader has to show."""
        rules = Pass(admission, job.attempt, is_redelivery=job.delivery > 0)

        async def with_retries(work, *given):
            while True:
                with suppress(OperationTimeout):
                    return await work(jobs, *given)

        try:
            outcome = await self._emit_all(rules, with_retries, lease.process, job)
            await with_retries(rules.flush_output)
        except Overtaken:
            self.world.counts["overtaken"] += 1
            return AttemptOutcome("snooze")
        return outcome._replace(has_steps=True, entries=tuple(rules.unstored))

    async def _emit_all(self, rules, with_retries, port, job):
        events = rules.output.events
        names = ["draft", "nap", "polish"][: json.decode(job.message.arguments)["key"]]
        wanted = []
        after = ""

        async def emit(words, step):
            for word in words:
                events.append(Emitted(json.encode(word), step, None if step else after))
                if self.random.random() < 0.6:  # the writer in the background
                    await with_retries(rules.flush_output)
                await Sleep(self.random.choice([0, 50, 700]))

        for name in names:
            wanted += words_of(f"before {name}", "anybody")
            await emit(wanted[-WORDS:], "")
            events.append(Called(name, after))
            after = name
            await with_retries(rules.load)
            known = rules.begin(name, "sleep" if name == "nap" else "step")
            is_new = known is None or not known.is_outcome
            if name == "nap":
                if is_new and not await self._has_slept(rules, with_retries, port):
                    return AttemptOutcome("snooze", pause=rules.pause(port.now_ms()))
                continue
            if is_new:
                events.append(Tried(name))
                words = words_of(name, port.new_id()[-6:])
                await emit(words, name)
                rules.pending.append(Entry(name, "done", port.now_ms(), value=Raw(json.encode(words))))
                await with_retries(rules.flush)
            wanted += json.decode(rules.history.steps[name].value)
        wanted += words_of("last", port.new_id()[-6:])
        await emit(wanted[-WORDS:], "")
        kind = self.random.choice(["done", "done", "done", "error", "snooze", "fail"])
        if kind == "done":
            return AttemptOutcome("done", json.encode(wanted))
        return AttemptOutcome(kind, error=("Error", "", ""))

    async def _has_slept(self, rules, with_retries, port):
        outcome = await with_retries(rules.sleep, "nap", port.now_ms() + 2000)
        if outcome is not None:
            rules.add(outcome)
        return outcome is not None

    # --- callers and readers ----------------------------------------------------------------------------

    async def order(self, key):
        ids = []

        async def enqueue(jobs):
            call = self.call(jobs.port, self.random.choice(["plain", "plain", "unique"]), key)
            ids.append((await jobs.enqueue(call, is_named=False)).id)

        async def meddle(jobs, what):
            if what == "retry":
                self.retried.add(ids[0])
            with suppress(InvalidRequest):
                await getattr(jobs, what)(ids[0], "default")

        await self.insist(enqueue)
        self.jobs.append(ids[0])
        for after_ms in (0, self.random.randrange(40_000)):
            self.readings.append(Reading(ids[0]))
            self.world.start(self.follow(self.readings[-1]), None, after_ms)
        for what in ("cancel", "retry"):
            if self.random.random() < 0.25:
                self.world.start(self.insist(meddle, what), None, self.random.randrange(30_000))

    async def follow(self, reading):
        """One process after another goes on from the latest cursor."""
        while reading.state is None:
            process = self.process()
            process.wait = partial(wait_for_key, process)
            self.world.start(self._read(process, reading), process)
            while not process.is_dead:
                await Sleep(500)

    async def _read(self, process, reading):
        cursor = parse_cursor(reading.items[-1].cursor) if reading.items else None
        reader = OutputReader(reading.job, "default", cursor)
        self.world.counts["connections"] += 1
        while reading.state is None and self.random.random() < 0.9:
            try:
                await reader.read(process.jobs, process.now_ms() + 8000)
            except OperationTimeout:
                continue
            except MillpondError as error:
                raise Broken(EXACT, reading.job, repr(error)) from None
            reading.items += reader.items
            reader.items.clear()
            reading.state = reader.state
        process.die()

    # --- the end ----------------------------------------------------------------------------------------

    async def _check(self, job, readings):
        status = self.statuses[job]
        require(status.is_final and all(it.state for it in readings), ENDS, job, status.phase)
        stored = []
        for line in await all_lines(self.world.port, job):
            if not isinstance(line, Note):
                stored.append((line[0], json.decode(line[1]), ()))
            elif line.withdrawn:
                stored.append((0, None, line.withdrawn))
        for reading in readings:
            got = [(item.part, item.value, item.withdrawn) for item in reading.items]
            has_ended_before_retry = job in self.retried and reading.state != "done"
            require(
                got == (stored[: len(got)] if has_ended_before_retry else stored), EXACT, job, got, stored
            )
            if reading.state == "done":
                require(shown(reading.items) == json.decode(status.result), SHOWN, job, got)
            self.world.counts[f"readers of jobs that are {reading.state}"] += 1
            self.world.counts.update("marks" if item.is_restart else "items" for item in reading.items)

    def play(self):
        world = self.world
        world.start(self.hand_out())
        for key in (0, 0, 1, 3):
            world.start(self.order(key), None, self.random.randrange(10_000))
        world.run(steps.FAULTS_MS // 4)
        if self.purges:
            world.purge()
        world.run(steps.FAULTS_MS // 2)
        world.fault_rate = 0
        for _ in range(5):
            world.run(CALM_MS // 5)
        readings = defaultdict(list)
        for reading in self.readings:
            readings[reading.job].append(reading)
        for job, its_readings in readings.items():
            world.start(self._check(job, its_readings))
        world.run(0)

        for message in world.port.messages.values():  # dead letters go before their statuses do
            message.place = "settled" if message.place == "dead" else message.place
        for _ in range(7):
            world.clock.now_ms += 11 * 86_400_000
            world.run(5000)
        left = [key for key in world.port.owner.keys.names() if key.startswith((OUTPUT, CHUNK))]
        require(not left, GONE, left)


def report_of(seed, trace=None):
    with (
        closing(World(seed, trace)) as world,
        patch.object(output, "HEAD_BYTES", 60),
        patch.object(output, "CHUNK_BYTES", 500),
        patch.object(output, "SMALL_BYTES", world.random.choice([0, 600, 64 << 10])),
        patch.object(writing, "WRITE_BYTES", world.random.choice([50, 1000])),
    ):
        try:
            Run(world).play()
        except Broken as broken:
            return Report(seed, broken.args, world.counts)
        return Report(seed, (), world.counts)
