"""The backend in memory, for tests. Nothing runs by itself, and time passes only when the test says so.

No method of the port ever waits, so the rules run in the caller's thread without an event loop.

The fixture in `millpond.testing.tasks` makes a `MemoryPort` for each app, and acts as its worker.
`_memory_owner` has the keys, and the owner of the jobs.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final, NamedTuple, TypeVar

from millpond._jobs.backend_types import Found, Outgoing, Place, Put, Stored, Withdrawal
from millpond._jobs.call import encode
from millpond._jobs.owner.commands import decode_client_command
from millpond._jobs.sizes import VALUE_BYTES_MAX
from millpond._jobs.status import JOB, Status, status_in
from millpond.tasks import session
from millpond.tasks._rules.port import (
    Page,
    QueueConditions,
    Repeated,
    Written,
    page_of,
    peeked_queue_conditions,
)
from millpond.tasks._rules.ticks import next_run
from millpond.tasks.backends._memory_owner import MemoryOwner
from millpond.wire.companions import PRIORITIES
from millpond.wire.trace_context import TraceContext

T = TypeVar("T")

RUNS_MAX: Final = 1000
"""The most runs of one schedule that a single step of the clock makes."""


@dataclass
class Clock:
    """The time of a test, in ms since 1970."""

    now_ms: int


class _Repeat(NamedTuple):
    """A message that repeats, and when it is due next."""

    message: Outgoing
    when: Repeated
    due_ms: int


class _Done:
    """What `reject` returns. Awaiting it ends at once, since there is nothing to make durable."""

    def __await__(self) -> Generator[None, None, None]:
        yield from ()


class MemoryMessage:
    """A message, which is its own lease."""

    def __init__(self, port: MemoryPort, sent: Outgoing, number: int) -> None:
        self._port = port
        self.sent = sent
        self.number = number
        self.written_ms = port.now_ms()
        self.place: Place = "ready"
        self.due_ms = 0
        self.failures = 0
        self.reason = ""
        self.outcome: str | None = None
        self.may_have_run = False
        self.is_redriven = False
        self.is_cancelled = False

    @property
    def attempt(self) -> int:
        return self.failures + 1

    @property
    def found(self) -> Found:
        due_ms = self.due_ms if self.place == "waiting" else None
        is_leased = self.place == "leased"
        return Found(self.place, self.sent.value, self.failures, self.reason, due_ms, "test", is_leased)

    def lease(self) -> None:
        self.place = "leased"
        self.outcome = None

    def take_slot(self, _limit: int, _key: str) -> bool:
        return True  # one job runs at a time

    def take_token(self, _rate: float, _key: str, _limit: int | None) -> bool:
        return True  # rates have no effect in memory

    def ack(self) -> None:
        self._settle("ack", "settled")

    def expire(self) -> None:
        self._settle("expire", "settled")

    def nack(self, delay: float, reason: str) -> None:
        self.failures = self.failures + 1
        self.reason = reason
        self._settle("nack", "waiting", delay)

    def reject(self, reason: str) -> _Done:
        self.failures = self.failures + 1
        self.reason = reason
        self._settle("reject", "dead")
        return _Done()

    def release(self, delay: float) -> None:
        self._settle("release", "waiting", delay)

    def _settle(self, outcome: str, place: Place, delay: float = 0.0) -> None:
        if self.outcome is None:
            self.outcome = outcome
            self.may_have_run = True
            if self.is_cancelled:  # it is neither retried nor a dead letter
                place = "settled"
            self._port.move(self, place, round(delay * 1000))


class MemoryPort:
    """The port of one app. `work` runs jobs while a caller waits, until a condition holds."""

    def __init__(
        self,
        clock: Clock,
        work: Callable[[Callable[[], bool]], Coroutine[Any, Any, object]],
        value_bytes_max: int = VALUE_BYTES_MAX,
    ) -> None:
        self.value_bytes_max = value_bytes_max
        self.clock = clock
        self.work = work
        self.messages: dict[tuple[str, str], MemoryMessage] = {}
        """By name. A message's name is its lane and its key."""
        self._ready: list[tuple[int, int, tuple[str, str]]] = []
        """A heap of the ready messages: the rank of the priority, a serial number, and the name. An entry
        stays when its message moves on, so readers check the message's place.
        """
        self._timers: list[tuple[int, int, tuple[str, str]]] = []
        """The same for scheduled and waiting messages: the due time, the message's number, and the name."""
        self._repeated: dict[tuple[str, str], _Repeat] = {}
        self._numbers = count(1)
        self._lock = threading.RLock()
        """The threads of a body call side by side, and the owner does one thing at a time."""
        self.owner = MemoryOwner(self)

    def now_ms(self) -> int:
        return self.clock.now_ms

    def skew_ms(self) -> int:
        return 0

    def new_id(self) -> str:
        return session.new_id()

    def trace(self) -> TraceContext | None:
        return None

    async def together(self, works: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
        try:
            return [await work for work in works]
        finally:
            for work in works:
                work.close()

    # --- for the test's worker --------------------------------------------------------------------------

    def move(self, message: MemoryMessage, place: Place, delay_ms: int = 0) -> None:
        """Put a message in a place. A scheduled or waiting one becomes ready after `delay_ms`."""
        name = message.sent.lane, message.sent.key
        message.place = place
        message.due_ms = self.now_ms() + delay_ms
        if place == "ready":
            heappush(self._ready, (PRIORITIES.index(message.sent.priority), next(self._numbers), name))
        elif place in ("scheduled", "waiting"):
            heappush(self._timers, (message.due_ms, message.number, name))

    def _release_due(self) -> None:
        """Let the owner catch up with the clock, and make the messages ready that have become due."""
        with self._lock:
            self.owner.catch_up()
            while self._timers:
                due_ms, _, _ = self._timers[0]
                if due_ms > self.now_ms():
                    break
                _, _, name = heappop(self._timers)
                message = self.messages.get(name)
                if (
                    message is not None
                    and message.place in ("scheduled", "waiting")
                    and message.due_ms <= due_ms
                ):
                    self.move(message, "ready")

    def next_timer_ms(self) -> int | None:
        """Return when the next message may become due, or the next job may wake."""
        self._release_due()
        times = [at_ms for at_ms, *_ in self._timers[:1]] + self.owner.next_timer()
        return min(times, default=None)

    def take(self) -> MemoryMessage | None:
        """Lease the most urgent message that is due."""
        self._release_due()
        while self._ready:
            _, _, name = heappop(self._ready)
            message = self.messages.get(name)
            if message is not None and message.place == "ready":
                message.lease()
                return message
        return None

    def ready(self) -> Iterator[MemoryMessage]:
        """Yield the messages that are due, the most urgent first."""
        for _, _, name in sorted(self._ready):
            message = self.messages.get(name)
            if message is not None and message.place == "ready":
                yield message

    def ticks(self) -> list[tuple[MemoryMessage, int]]:
        """Return the runs of schedules that have become due, each with its time."""
        runs = []
        for name, (sent, when, first_ms) in self._repeated.items():
            due_ms = first_ms
            for _ in range(RUNS_MAX):
                if due_ms > self.now_ms():
                    break
                runs.append((MemoryMessage(self, sent, 0), due_ms))
                due_ms = next_run(when, due_ms)
            if due_ms <= self.now_ms():  # skip the runs beyond `RUNS_MAX`
                due_ms = next_run(when, self.now_ms())
            self._repeated[name] = _Repeat(sent, when, due_ms)
        return sorted(runs, key=lambda run: run[1])

    # --- queues -----------------------------------------------------------------------------------------

    async def append(self, messages: list[Outgoing]) -> None:
        for sent in messages:
            message = self.messages[sent.lane, sent.key] = MemoryMessage(self, sent, next(self._numbers))
            self.move(message, "scheduled" if sent.delay_ms else "ready", sent.delay_ms)

    async def repeat(self, message: Outgoing, when: Repeated) -> None:
        known = self._repeated.get((message.lane, message.key))
        if known is not None and known.when == when:
            due_ms = known.due_ms
        else:
            due_ms = next_run(when, self.now_ms())
        self._repeated[message.lane, message.key] = _Repeat(message, when, due_ms)

    async def unschedule(self, lane: str, key: str) -> bool:
        found = await self.find(lane, key)
        if found is not None and found.place == "scheduled":
            del self.messages[lane, key]
            return True
        return self._repeated.pop((lane, key), None) is not None

    async def unschedule_many(self, lane: str, keys: list[str]) -> list[str]:
        return [key for key in keys if await self.unschedule(lane, key)]

    async def find(self, lane: str, key: str) -> Found | None:
        self._release_due()
        message = self.messages.get((lane, key))
        return None if message is None else message.found

    async def withdraw(self, lane: str, key: str) -> Withdrawal:
        message = self.messages.get((lane, key))
        if message is None or message.place in ("dead", "settled"):
            return Withdrawal(is_cancelled=False, may_have_run=True)
        message.is_cancelled = True
        if message.place == "leased":  # the job has cancelled itself
            return Withdrawal(is_cancelled=False, may_have_run=True)
        message.place = "settled"
        return Withdrawal(is_cancelled=True, may_have_run=message.may_have_run)

    async def discard(self, lane: str, key: str) -> None:
        """Cancel a message, or remove its dead letter."""
        await self.withdraw(lane, key)
        message = self.messages.get((lane, key))
        if message is not None and message.place == "dead":
            message.place = "settled"

    async def retry_now(self, lane: str, key: str) -> None:
        message = self.messages.get((lane, key))
        if message is not None and message.found.is_put_off:
            self.move(message, "ready")

    async def purge(self, lane: str) -> int:
        dead = self._messages_in(lane, "dead")
        for message in dead:
            message.place = "settled"
        return len(dead)

    def _messages_in(self, lane: str, place: Place) -> list[MemoryMessage]:
        return [
            message
            for message in list(self.messages.values())
            if (message.sent.lane, message.place) == (lane, place)
        ]

    async def lanes(self) -> list[str]:
        return sorted({lane for lane, _ in list(self.messages)} | self.owner.lanes)

    async def peek(self, lane: str, place: Place, limit: int) -> list[Found]:
        self._release_due()
        return [message.found for message in self._messages_in(lane, place)[:limit]]

    async def page(self, lane: str, place: Place, _cursor: object) -> Page:
        return page_of(self, lane, await self.peek(lane, place, len(self.messages) + 1))

    async def recent(
        self, lane: str, place: Place, _cursor: object, since_ms: int
    ) -> tuple[list[Written], None]:
        self._release_due()
        messages = self._messages_in(lane, place)
        return [(each.found, each.written_ms) for each in messages if each.written_ms >= since_ms], None

    async def written_ms(self, lane: str, key: str) -> int:
        message = self.messages.get((lane, key))
        return 0 if message is None else message.written_ms

    async def count(self, lane: str) -> dict[Place, int]:
        places: tuple[Place, ...] = ("ready", "leased", "waiting", "dead")
        return {place: len(await self.peek(lane, place, len(self.messages))) for place in places}

    async def queue_conditions(self, lane: str, key: str, /) -> QueueConditions:
        return await peeked_queue_conditions(self, lane, key)

    # --- keys -------------------------------------------------------------------------------------------

    def stored(self, key: str) -> Stored:
        return self.owner.keys.get(key)

    def statuses(self) -> list[Status]:
        """Return the statuses of all jobs that have one."""
        statuses = (status_in(self.stored(key)) for key in self.owner.keys.names() if key.startswith(JOB))
        return [status for status in statuses if status is not None]

    async def get(self, keys: list[str]) -> list[Stored]:
        with self._lock:
            self.owner.catch_up()
            return [self.stored(key) for key in keys]

    async def put(self, writes: list[Put]) -> list[Stored]:
        with self._lock:
            for write in writes:
                self.owner.keys.put(write)
            return [self.stored(write.key) for write in writes]

    async def ask(self, commands: list[tuple[str, bytes]]) -> list[bytes]:
        with self._lock:
            return [encode(self.owner.ask(decode_client_command(command))) for _, command in commands]

    async def wait_for_end(self, key: str, version: int, seconds: float) -> Stored | None:
        return await self.wait(key, version, seconds)

    async def wait(self, key: str, version: int, seconds: float) -> Stored | None:
        """Run jobs, and let time pass, until the key changes."""
        until_ms = self.now_ms() + round(seconds * 1000)
        while True:
            await self.work(lambda: self.stored(key).version != version)
            if self.stored(key).version != version:
                return self.stored(key)
            if self.now_ms() >= until_ms:
                return None
            self.clock.now_ms = min(until_ms, self.next_timer_ms() or until_ms)

    async def owners(self) -> list[str]:
        return ["any"]  # there is one owner, so any id belongs to it
