"""The keys of an app in memory, and the owner of its jobs, for tests.

The owner's rules are the real ones, from `_jobs.owner`. Unlike a broker, this owner has no background
work: it performs all effects of a command before it answers. `memory.MemoryPort` is the caller.
"""

from __future__ import annotations

from collections.abc import Coroutine, Iterator, Sequence
from itertools import count, takewhile
from typing import TYPE_CHECKING, Any, Final, TypeVar

from millpond._jobs.backend_types import ABSENT, Put, Stored, Withdrawal
from millpond._jobs.call import TaskCall
from millpond._jobs.owner.change import Change, KeyValue, LogSlice, Write
from millpond._jobs.owner.commands import Answer, Command, CountJobs, Later, ListJobs, Sighting, sighting_of
from millpond._jobs.owner.effects import Effect, Produce
from millpond._jobs.owner.machine import Input, Performed, Tick, checks_for, decide, effects_for
from millpond._jobs.owner.performing import perform
from millpond._jobs.ownership import MessageName
from millpond._jobs.status import JOB
from millpond.wire.errors import OperationTimeout
from millpond.wire.job_index import JobIndex
from millpond.wire.jobs import NEVER_MS, OWNED_VERSION, owned_job_error
from millpond.wire.needs import Need

if TYPE_CHECKING:
    from millpond.tasks.backends.memory import MemoryPort

T = TypeVar("T")

CHECK_MS: Final = 10_000
"""By how much the test's clock has to move before the owner compares all jobs with their queues again."""
ROUNDS_MAX: Final = 100
"""How often a command is decided at most. No answer takes more than a few effects, or needs time to pass."""


class MemoryKeys:
    """Keys with versions and expiry. Implements the owner's `Partition`."""

    def __init__(self, port: MemoryPort) -> None:
        self.index = JobIndex()
        self.home = ""
        self.version = 0
        """The version of the latest write."""
        self._port = port
        self._values: dict[str, tuple[Stored, int]] = {}
        """By key: its value and version, and when it expires."""
        self._keys: dict[int, str] = {}
        """The key that has each version, in ascending order of versions."""
        self._versions = count(1)

    def names(self) -> Iterator[str]:
        return iter(list(self._values))

    def get(self, key: str) -> Stored:
        stored, expires_ms = self._values.get(key, (ABSENT, NEVER_MS))
        return stored if self._port.now_ms() < expires_ms else ABSENT

    def put(self, put: Put) -> None:
        """Write a key as a client does. Raises Forbidden."""
        version = self.get(put.key).version
        is_met = put.if_version in (None, version)
        is_protected = is_met and self.index.is_protected(version)
        if put.if_version == OWNED_VERSION or is_protected:
            raise owned_job_error()
        if is_met:
            self.write(Write(put.key, put.value, put.ttl_ms))

    def write(self, write: Write) -> None:
        """Write or delete a key as the owner does, without any condition."""
        before, _ = self._values.get(write.key, (ABSENT, 0))
        self.index.remove(before.version)
        self._keys.pop(before.version, None)
        self.version = version = next(self._versions)
        if write.value is None:
            self._values.pop(write.key, None)
            return
        expires_ms = NEVER_MS if write.ttl_ms is None else self._port.now_ms() + write.ttl_ms
        self._values[write.key] = Stored(write.value, version), expires_ms
        self._keys[version] = write.key
        if write.mark is not None:
            self.index.add(version, write.mark)

    def read(self, key: str) -> KeyValue | None:
        value, version = self.get(key)
        if value is None:
            return None
        return KeyValue(value, self.index.is_protected(version), version)

    def has(self, key: str) -> bool:
        return self.get(key).value is not None

    def key_at(self, version: int) -> str | None:
        return self._keys.get(version)

    def expire(self) -> None:
        """Delete the keys whose time to live has passed, as a leader does in the background."""
        for key in [key for key in self._values if not self.has(key)]:
            self.write(Write(key, None))

    def jobs_after(self, version: int) -> LogSlice:
        newest_first = list(takewhile(lambda written: written > version, reversed(self._keys)))
        keys = [self._keys[written] for written in reversed(newest_first)]
        statuses = [self.get(key) for key in keys if key.startswith(JOB)]
        records = [(stored.version, stored.value) for stored in statuses if stored.value is not None]
        return LogSlice(records, self.version, is_last=True)

    def value_bytes_max(self) -> int:
        return self._port.value_bytes_max

    def is_local(self, _key: str) -> bool:
        return True

    def may_reject(self, _call: TaskCall) -> bool:
        return True  # nothing is gained by responding before the message is in its queue

    def check_space(self, size_bytes: int, need: Need) -> None:
        """Memory has no reserve."""

    def check_room(self, share: float = 1.0) -> None:
        pass  # memory is the only bound


class MemoryOwner:
    """The owner of all jobs of one app. Implements `EffectBackend`."""

    def __init__(self, port: MemoryPort) -> None:
        self.keys = MemoryKeys(port)
        self.lanes: set[str] = set()
        """The lanes of jobs that may not have had a message yet."""
        self._port = port
        self._is_at_work = False
        """Whether `catch_up` is running. Its effects use the port, which calls `catch_up` again."""
        self._checked_ms = port.now_ms()

    def change(self) -> Change:
        return Change(self.keys, self._port.now_ms(), self._port.new_id)

    def decide(self, given: Input) -> Answer:
        """Decide one command or event, and apply its writes."""
        change = self.change()
        answer = decide(change, given, lambda _right, call: self.lanes.add(call.lane))
        for write in change.writes():
            self.keys.write(write)
        return answer

    def ask(self, command: Command) -> Answer:
        """Return the final answer to a command."""
        self.catch_up()
        if isinstance(command, CountJobs | ListJobs):
            self.keys.expire()
        for _ in range(ROUNDS_MAX):
            answer = self.decide(command)
            while answer == Later(is_reading=True):
                answer = self.decide(command)
            self.catch_up()
            if not isinstance(answer, Later):
                return answer
        raise OperationTimeout(what=f"a command about job {command.job}", timeout=0.0)

    def next_timer(self) -> list[int]:
        """Return when the next record may be due, as a list with that time, or an empty one."""
        due_ms = self.keys.index.next_due_ms
        return [due_ms] if self._port.now_ms() < due_ms < NEVER_MS else []

    def catch_up(self) -> None:
        """Fire the timers and perform the effects that are due by the test's clock, until no key changes."""
        now_ms = self._port.now_ms()
        keys = self.keys
        must_check = now_ms >= self._checked_ms + CHECK_MS
        if self._is_at_work:
            return
        if keys.index.next_due_ms > now_ms and not must_check:
            return
        self._is_at_work = True
        if must_check:
            self._checked_ms = now_ms
        try:
            version = -1
            while version != keys.version:
                version = keys.version
                for key in map(keys.key_at, keys.index.due(now_ms, keys.index.count)):
                    if key is not None:
                        self.decide(Tick(key))
                        self._perform(key, effects_for(self.change(), key))
                if must_check:
                    for key in map(keys.key_at, keys.index.checked_after(0, keys.index.count)):
                        if key is not None:
                            self._perform(key, checks_for(self.change(), key))
        finally:
            self._is_at_work = False

    def _perform(self, key: str, effects: Sequence[Effect]) -> None:
        for effect in effects:
            outcome = driven(perform(self, effect))
            if not isinstance(outcome, Later):
                self.decide(Performed(key, effect, outcome))

    # --- effects ----------------------------------------------------------------------------------------

    async def produce(self, request: Produce) -> str:
        await self._port.append([request.message])
        return ""

    async def find(self, message: MessageName) -> Sighting | None:
        found = await self._port.find(message.lane, message.key)
        if found is not None and found.place == "scheduled":
            return None
        return sighting_of(found)

    async def withdraw(self, message: MessageName) -> Withdrawal:
        return await self._port.withdraw(message.lane, message.key)

    async def discard(self, message: MessageName) -> None:
        await self._port.discard(message.lane, message.key)

    async def send(self, commands: Sequence[Command]) -> list[Answer]:
        return [self.decide(command) for command in commands]


def driven(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never waits, without an event loop, and return its result."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("nothing in memory waits")
