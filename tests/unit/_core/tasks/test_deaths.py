"""Callers and workers take turns at random, and die before or after any call of the port."""

from __future__ import annotations

import inspect
import random
from collections import Counter

import pytest

from millpond._core.tasks import members
from millpond._core.tasks.attempts import Attempts, Ended, Ending, needs_status
from millpond._core.tasks.call import Options, TaskInfo, call_of, decode_call
from millpond._core.tasks.jobs import UNKNOWN, Jobs
from millpond._core.tasks.status import JOB, decode_status
from millpond.errors import UnknownJob
from millpond.tasks.backends.memory import Clock, MemoryPort
from tests.support.seeds import seeds

pytestmark = pytest.mark.search

PLAIN = TaskInfo(name="plain", queue="q", keep=86_400)
UNIQUE = TaskInfo(name="unique", queue="q", keep=86_400, unique="*")
THEN = TaskInfo(name="then", queue="q", keep=86_400)


class Turn:
    def __await__(self):
        yield


class Slow:
    """A port that lets others run before and after each call."""

    def __init__(self, port):
        self._port = port

    def __getattr__(self, name):
        method = getattr(self._port, name)
        if not inspect.iscoroutinefunction(method) or name == "together":
            return method

        async def call(*given):
            await Turn()
            result = await method(*given)
            await Turn()
            return result

        return call


class World:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.clock = Clock(1_800_000_000_000)
        self.port = MemoryPort(self.clock, None)
        self.port.new_id = lambda: f"{self.random.getrandbits(64):x}"
        self.jobs = Jobs(Slow(self.port))
        self.actors = {}
        """Each coroutine, and the message that it holds."""
        self.finals, self.begun, self.tokens = {}, Counter(), {}
        self.told, self.batches = [], []
        """The jobs and the batches that callers have been given."""

    def call(self, task, **options):
        arguments = b'{"key":%d}' % self.random.randrange(2)
        return call_of(task, arguments, Options(**options), self.port.new_id(), self.clock.now_ms)

    def status(self, job):
        value = self.port._stored(JOB + job).value
        return None if value is None else decode_status(value)

    async def enqueue(self):
        options = self.random.choice([{}, {}, {"delay": 1}, {"debounce": 1}, {"id": "named"}, {"ttl": 1}])
        call = self.call(self.random.choice([PLAIN, UNIQUE]), **options)
        self.told.append((await self.jobs.enqueue(call, is_named="id" in options)).id)

    async def enqueue_batch(self):
        then, collects = self.call(THEN), self.random.random() < 0.5
        calls = [self.call(self.random.choice([PLAIN, PLAIN, UNIQUE])) for _ in range(5)]
        ids = [job.id for job in await self.jobs.enqueue_batch(calls, then, collects=collects)]
        self.told += ids
        self.batches.append((then.id, ids, collects))

    async def ask(self):
        if self.told:
            await self.random.choice([self.jobs.cancel, self.jobs.look])(self.random.choice(self.told[-8:]))

    async def work(self, message):
        attempts, call = Attempts(self.jobs, "w"), decode_call(message.sent.value)
        if call.kind != "job":
            return await attempts.handle_other(call, message, 0)
        known = await attempts.admit(call, message) if needs_status(call, message) else UNKNOWN
        if known is None:
            return None
        kind, started_ms = "cancelled", None
        if not message.is_cancelled:
            assert self.finals.get(call.id) != "done", "a done job runs again"
            assert self.tokens.setdefault(call.id, call.token) == call.token, "two messages of a job run"
            self.begun[call.id] += 1
            await Turn()
            kind, started_ms = self.random.choice(["done"] * 4 + ["error", "fail"]), self.clock.now_ms
        ending = Ending("cancelled" if message.is_cancelled else kind, started_ms=started_ms)
        return await attempts.finish([Ended(call, message, known, ending, 0.5, self.clock.now_ms)])

    def step(self, *, is_calm):
        self.clock.now_ms += self.random.randrange(40)
        if not is_calm and self.random.random() < 0.05:
            start = self.random.choice([self.enqueue] * 4 + [self.ask] * 3 + [self.enqueue_batch])
            self.actors[start()] = None
        if sum(map(bool, self.actors.values())) < 3 and (message := self.port.take()) is not None:
            self.actors[self.work(message)] = message
        if not self.actors:
            return
        actor = self.random.choice(list(self.actors))
        try:
            actor.send(None)
        except StopIteration:
            del self.actors[actor]
        else:
            message = self.actors[actor]
            if message is not None and message.outcome is not None:
                self.actors[actor] = None  # another worker may have it by now
            if not is_calm and self.random.random() < 0.04:
                actor.close()
                if (message := self.actors.pop(actor)) is not None:
                    message.nack(0.1, "lost")
        self.check()

    def check(self):
        statuses = [self.status(key[len(JOB) :]) for key in self.port._keys if key.startswith(JOB)]
        for each in filter(None, statuses):
            if each.is_final:
                assert self.finals.setdefault(each.call.id, each.phase) == each.phase
            else:
                assert each.call.id not in self.finals
            if each.phase == "cancelled" and not each.attempts:
                assert not self.begun[each.call.id], "it was cancelled before its start, and ran"
        keys = [each.call.key for each in statuses if each and each.call.is_unique and not each.is_final]
        assert len(keys) == len(set(keys)), "a unique key has two unfinished jobs"
        for then, ids, collects in self.batches:
            if self.begun[then]:
                assert all(self.finals.get(job) == "done" or (collects and job in self.finals) for job in ids)

    def finish(self, work):
        self.actors[work] = None
        while work in self.actors:
            self.step(is_calm=True)


@pytest.mark.parametrize("seed", seeds(25, in_search=1000))
def test_every_promise_holds_whoever_dies_when(seed, monkeypatch):
    monkeypatch.setattr(members, "CHUNK", 2)
    world = World(seed)
    for _ in range(700):
        world.step(is_calm=False)
    for _ in range(10):  # retries, delays and reminders become due
        world.step(is_calm=True)
        while world.actors:
            world.step(is_calm=True)
        world.clock.now_ms += 10_000

    async def look(job):
        try:
            await world.jobs.look(job)
        except UnknownJob:
            pytest.fail(f"a caller was given job {job}, which does not exist")

    for then, ids, collects in world.batches:  # before anybody looks, which could help
        is_complete = collects or all(world.finals.get(job) == "done" for job in ids)
        assert (world.status(then).phase != "held") == is_complete
    for job in world.told:
        world.finish(look(job))
        assert job in world.finals
    assert all(
        each.place in ("dead", "settled") or b"reminder" in each.sent.value
        for each in world.port.messages.values()
    )


@pytest.mark.parametrize("steps", range(8))
def test_who_looks_after_a_redrive_never_sees_the_old_failure(steps):
    """The job runs to its end after the reader has done so many steps."""
    world, seen = World(0), []
    call, attempts = world.call(PLAIN), Attempts(world.jobs, "w")

    def run(work):
        for _ in work.__await__():
            pass

    async def attempt(kind):
        message = world.port.take()
        known = await attempts.admit(call, message)
        await attempts.finish([Ended(call, message, known, Ending(kind), None, world.clock.now_ms)])

    async def look():
        seen.append((await world.jobs.look(call.id)).state)

    run(world.jobs.send([call]))
    run(attempt("fail"))
    run(world.port.redrive(call.lane, call.message_key))
    looking = look()
    for _ in range(steps):
        looking.send(None)
    run(attempt("done"))
    run(looking)
    assert seen == ["done"]
