"""The owners of jobs in the simulation: the real machine, in three partitions, with every effect on its own.

Effects take time, fail and lose their answers. A fail-over forgets which tokens were never produced, and
leaves the old leader's effects under way. Commands arrive twice, and late.
"""

from __future__ import annotations

import re
import zlib

from millpond._jobs.owner.commands import CountJobs, Later
from millpond._jobs.owner.effects import Produce
from millpond._jobs.owner.machine import Performed, Tick, Unsure, checks_for, decide, effects_for
from millpond._jobs.owner.performing import perform
from millpond._jobs.selection import Selection
from millpond._jobs.status import JOB, decode_status
from millpond.errors import OperationTimeout
from millpond.tasks.backends._memory_owner import MemoryOwner

PARTITIONS = 3
CHECK_MS = 5000
ASKED_MAX = 40
"""How often a command is sent before its caller gives up."""


def text_of(value):
    """Describe a value without the addresses of its raw parts, which differ between two runs of a seed."""
    return re.sub(r" object at 0x\w+", "", repr(value))


class Sleep:
    def __init__(self, ms):
        self.ms = ms

    def __await__(self):
        yield self.ms


class Owners(MemoryOwner):
    def __init__(self, world):
        super().__init__(world.port)
        self._world, self._partition = world, 0
        self._fresh, self._under_way, self._epoch = set(), set(), 0
        partitions = world.random.choice([1, PARTITIONS, PARTITIONS])
        self.partition_of = lambda key: zlib.crc32(key.encode()) % partitions
        self.keys.is_local = lambda key: self.partition_of(key) == self._partition
        has_depth = world.variants.random() < 0.3
        self.keys.may_reject = lambda _call: has_depth
        world.start(self._keep_time())

    def catch_up(self):
        """Nothing happens between the steps of the world."""

    def _strikes(self, fault, times=1.0):
        if is_struck := self._world.random.random() < times * self._world.fault_rate:
            self._world.counts[fault] += 1
        return is_struck

    def _delay(self):
        return Sleep(self._world.random.randrange(6000 if self._strikes("slow owners") else 30))

    # --- commands ---------------------------------------------------------------------------------------

    def decide(self, given):
        world, change, self._partition = self._world, self.change(), self.partition_of(given.key)
        answer, writes = decide(change, given), change.writes()
        if writes or not isinstance(given, Tick):
            world.note("owner", text_of(given), "->", text_of(answer))
        for write in writes:
            self.keys.write(write)
        for write in sorted(writes, key=_is_unfinished):  # they are one step, in which a key can change hands
            world.watch(write.key, write.value)
        self._fresh.update(change.tokens.values())
        for write in writes:
            self._begin(write.key, effects_for(change, write.key))
        return answer

    async def answer(self, command):
        """Decide a command until it has a final answer, as the client's router does."""
        if self._strikes("late commands", 2):
            self._world.start(self._decide_late(command), None, self._world.random.randrange(3000))
        for _ in range(ASKED_MAX):
            if not (isinstance(answer := self.decide(command), Later) or self._strikes("lost answers", 2)):
                return answer
            await Sleep(self._world.random.randrange(200))
        raise OperationTimeout(what="a command", timeout=4)

    async def _decide_late(self, command):
        if type(command).__name__ not in ("Cancel", "Retry", "Enqueue", "Hold"):  # those would be new calls
            self.decide(command)

    async def send(self, commands):
        answers = []
        for command in commands:
            await self._delay()
            if self._strikes("late commands"):
                self._world.start(self._decide_late(command), None, self._world.random.randrange(3000))
            answers.append(self.decide(command))
        return answers

    # --- effects ----------------------------------------------------------------------------------------

    def _begin(self, key, effects):
        for effect in effects:
            if (name := (key, text_of(effect), self._epoch)) not in self._under_way:
                self._under_way.add(name)
                self._world.start(self._do(name, effect))

    async def _do(self, name, effect):
        key, _, epoch = name
        is_fresh = isinstance(effect, Produce) and effect.message.key in self._fresh
        self._fresh.discard(effect.message.key if is_fresh else None)
        await self._delay()
        if isinstance(effect, Produce) and not (is_fresh and not self._strikes("lost produces")):
            outcome = Unsure()
        else:
            outcome = await perform(self, effect)
        await self._delay()
        if self._strikes("lost outcomes"):
            outcome = Unsure() if isinstance(effect, Produce) else Later()
        self._under_way.discard(name)
        if epoch == self._epoch and not isinstance(outcome, Later):
            self.decide(Performed(key, effect, outcome))

    async def _keep_time(self):
        world, keys, checked_ms = self._world, self.keys, 0
        while True:
            await Sleep(500 if world.fault_rate else 2000)
            if self._strikes("fail-overs", 2):
                self._epoch += 1
                self._fresh.clear()
            now_ms = world.clock.now_ms
            for key in map(
                keys.key_at, keys.index.due(now_ms, 100) if keys.index.next_due_ms <= now_ms else ()
            ):
                if key is not None:
                    self.decide(Tick(key))
                    self._begin(key, effects_for(self.change(), key))
            if now_ms >= checked_ms + (CHECK_MS if world.fault_rate else 4 * CHECK_MS):
                checked_ms = now_ms
                decide(self.change(), CountJobs("any", Selection(())))  # so the catalog follows each change
                for key in map(keys.key_at, keys.index.checked_after(0, 100)):
                    self._begin(key, checks_for(self.change(), key))


def _is_unfinished(write):
    return write.key.startswith(JOB) and write.value is not None and not decode_status(write.value).is_final
