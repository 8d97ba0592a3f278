"""Processes that take turns on one port in memory, with leases that they can lose."""

from __future__ import annotations

import inspect
import random
from collections import Counter
from functools import partial
from heapq import heappop, heappush
from itertools import count
from unittest.mock import patch

from millpond._jobs.backend_types import ABSENT
from millpond._jobs.call import encode
from millpond._jobs.owner import steps
from millpond._jobs.owner.commands import decode_client_command
from millpond.errors import LeaseLost, OperationTimeout
from millpond.tasks._rules.port import Port, page_of
from millpond.tasks.backends.memory import Clock, MemoryPort
from tests.sim.tasks.owner import Owners, Sleep

START_MS = 1_800_000_000_000
LEASE_MS = 10_000
READ_TURNS = 150
CALLS = [
    name
    for name, it in vars(Port).items()
    if inspect.iscoroutinefunction(it) and name not in ("together", "page", "queue_conditions", "ask")
]


class World:
    """`watch` is told of each write of a key. With a `trace`, all calls are appended to it."""

    def __init__(self, seed, trace=None):
        self.random = random.Random(seed)
        self.variants = random.Random(f"variants {seed}")
        """Chooses among the paths that the product has for the same work."""
        self.clock = Clock(START_MS)
        self.port = MemoryPort(self.clock, None)
        self.fault_rate = self.random.choice([0.004, 0.015, 0.04])
        self.leases = []
        """The valid ones."""
        self.redrives = Counter()
        """By the key of the message."""
        self.counts = Counter()
        self.lost_tokens = set()
        """Of the messages that the queue has forgotten. Their jobs rightly get another."""
        self.watch = None
        self.trace = trace
        self._due, self._numbers = [], count()
        self.port.new_id = self.new_id
        self.port.owner = Owners(self)
        self._small_histories = patch.object(steps, "SMALL_BYTES", self.random.choice([0, 600, 4096]))
        self._small_histories.start()

    def new_id(self):
        return f"1{self.random.getrandbits(124):031x}"

    def redrive(self, lane, key):
        """Hand out a dead letter again, as an operator or a legacy SDK does."""
        message = self.port.messages.get((lane, key))
        if is_dead := message is not None and message.place == "dead":
            message.failures, message.is_redriven = 0, True
            self.port.move(message, "ready")
            self.redrives[key] += 1
        return is_dead

    def purge(self):
        self.note("purge")
        for message in self.port.messages.values():
            message.place = "settled" if message.place in ("ready", "waiting") else message.place

    def lose_a_message(self):
        """Forget a waiting message of an owner, as a restore can."""
        owned = [name for name, it in self.port.messages.items() if b'"token":"*' in it.sent.value]
        if waiting := [it for it in owned if self.port.messages[it].place == "ready"]:
            message = self.port.messages.pop(self.random.choice(waiting))
            self.note("lost", message.sent.key)
            self.lost_tokens.add(message.sent.key)
            self.counts["lost messages"] += 1

    def note(self, *words):
        if self.trace is not None:
            self.trace.append(" ".join(map(str, ((self.clock.now_ms - START_MS) / 1000, *words))))

    def start(self, work, process=None, after_ms=0):
        heappush(self._due, (self.clock.now_ms + after_ms, next(self._numbers), work, process))

    def run(self, ms):
        until_ms = self.clock.now_ms + ms
        while self._due and self._due[0][0] <= until_ms:
            at_ms, _, work, process = heappop(self._due)
            self.clock.now_ms = max(at_ms, self.clock.now_ms)
            if process is not None and process.is_dead:
                work.close()
            elif process is not None and process.wakes_ms > self.clock.now_ms:
                self.start(work, process, process.wakes_ms - self.clock.now_ms)
            else:
                try:
                    self.start(work, process, work.send(None))
                except StopIteration:
                    continue
        self.clock.now_ms = until_ms

    def close(self):
        self._small_histories.stop()
        for _, _, work, _ in self._due:
            work.close()

    def produce_ticks(self):
        for message, due_ms in self.port.ticks():
            message.sent = message.sent._replace(key=f"{message.sent.key} {due_ms}")
            message.planned_ms = due_ms
            self.port.messages[message.sent.lane, message.sent.key] = message
            self.port.move(message, "ready")


class Process:
    """A caller or a worker. It is its own port: others run before and after each call, and faults come."""

    def __init__(self, world, name):
        self.world, self.name = world, name
        self.is_dead, self.wakes_ms = False, 0
        self._skew_ms = world.random.choice([0, 0, -700, 700])
        for call in CALLS:
            setattr(self, call, partial(self._call, call))

    @property
    def is_awake(self):
        return not self.is_dead and self.wakes_ms <= self.world.clock.now_ms

    def now_ms(self):
        return self.world.clock.now_ms + self._skew_ms

    def skew_ms(self):
        return self._skew_ms

    def new_id(self):
        return self.world.new_id()

    def trace(self):
        return None

    async def ask(self, commands):
        await self.pause()
        answers = [
            encode(await self.world.port.owner.answer(decode_client_command(it))) for _, it in commands
        ]
        await self.pause()
        return answers

    async def sleep(self, seconds):
        """This and the next two are calls of legacy SDKs."""
        await Sleep(round(1000 * seconds))

    async def put_both(self, first, _second):
        return [*await self.put([first]), ABSENT]

    async def redrive(self, lane, key):
        await self.pause()
        return self.world.redrive(lane, key)

    async def together(self, works):
        order = self.world.random.sample(range(len(works)), len(works))
        results = dict(zip(order, await self.world.port.together([works[at] for at in order]), strict=True))
        return [results[at] for at in sorted(results)]

    async def page(self, lane, place, _cursor):
        return page_of(self, lane, await self.peek(lane, place, 10_000))

    async def _call(self, name, *given):
        world = self.world
        await self.pause()
        if name == "get":
            await self._until_decided(given[0])
        if name == "put":  # each on its own, so that a refusal comes after the writes before it
            result = [self._put(write) for write in given[0]]
        else:
            result = await getattr(world.port, name)(*given)
        world.note(self.name, name, *given, "->", result)
        await self.pause()
        return result

    async def _until_decided(self, names):
        """A leader holds back the read of a tentative record."""
        keys = self.world.port.owner.keys
        for _ in range(READ_TURNS):
            if not any(keys.get(name).version in keys.index.tentative for name in names):
                return
            await Sleep(200)
        raise OperationTimeout(what="a read", timeout=30)

    def _put(self, write):
        keys = self.world.port.owner.keys
        version = keys.version
        keys.put(write)
        if keys.version != version:
            self.world.watch(write.key, write.value)
        return keys.get(write.key)

    def pause(self, *, may_raise=True):
        world, draw = self.world, self.world.random.random()
        if draw < world.fault_rate:
            fault = world.random.choice(["death", "stall", "stall", "lag", "lag", "error", "error"])
            world.counts[fault] += 1
            world.note(self.name, fault)
            if fault == "error" and may_raise:
                raise OperationTimeout(what="a call", timeout=4)
            if fault == "death":
                self.die()
            elif fault == "stall":
                self.wakes_ms = world.clock.now_ms + world.random.choice(
                    [3000, 12_000, 14_000, 30_000, 140_000]
                )
                world.start(self._lose_leases(), None, LEASE_MS)
            return Sleep(world.random.randrange(4000))
        return Sleep(int(draw * 40))

    def die(self):
        self.is_dead = True
        self.world.start(self._lose_leases(), None, self.world.random.choice([100, LEASE_MS]))

    async def _lose_leases(self):
        for lease in [it for it in self.world.leases if it.process is self and not self.is_awake]:
            self.world.counts["lost leases"] += 1
            lease.end("nack", 1.0, "lost")


class Lease:
    """A message at a worker, which is never told that it has lost it. An outcome may not arrive."""

    def __init__(self, process, message):
        self.process, self.message, self._world = process, message, process.world
        self.attempt, self.may_have_run, self.is_redriven = (
            message.attempt,
            message.may_have_run,
            message.is_redriven,
        )
        self.redrives = self._world.redrives[message.sent.key]
        self.outcome = self.slot = None
        self._world.leases.append(self)
        self._world.note(process.name, "leases", message.sent.key, self.attempt)

    @property
    def is_valid(self):
        return self in self._world.leases

    @property
    def is_cancelled(self):
        return self.is_valid and self.message.is_cancelled

    def end(self, outcome, *given):
        if self.is_valid:
            self._world.leases.remove(self)
            self._world.note(self.process.name, outcome, self.message.sent.key, *given)
            getattr(self.message, outcome)(*given)

    def _settle(self, outcome, *given):
        async def send():
            await self.process.pause(may_raise=False)
            self.end(outcome, *given)

        if self.outcome is None:
            self.outcome = outcome
            self._world.start(send(), self.process)

    def take_slot(self, limit, key, _rate=None):
        if sum(each.slot == key for each in self._world.leases) >= limit:
            self.release(2.0)
            return False
        self.slot = key
        return True

    def ack(self):
        self._settle("ack")

    def expire(self):
        self._settle("expire")

    def nack(self, delay, reason):
        self._settle("nack", delay, reason)

    def release(self, delay):
        self._settle("release", max(delay, 4.0))  # polling less often makes runs quicker

    async def reject(self, reason):
        self.outcome = "reject"
        await self.process.pause(may_raise=False)
        if not self.is_valid:
            raise LeaseLost(id=self.message.sent.key)
        self.end("reject", reason)
