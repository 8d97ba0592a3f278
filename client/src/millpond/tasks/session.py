"""The way from a caller, in any thread or event loop, to the backend of its app.

A caller wraps what it wants done in a `Work`: a coroutine function that gets the app's `Jobs`. The app's
session runs it where the backend lives, and returns its result.

`backends.thread.ThreadSession` is the session for a cluster or a directory, and `millpond.testing.tasks` has
one for memory.
"""

from __future__ import annotations

import math
import os
import socket
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from functools import cached_property, lru_cache
from itertools import count
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from millpond._jobs.ids import STATE_PARTITIONS, placed
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._working.slow_steps import SlowSteps
from millpond.wire.durations import Duration
from millpond.wire.timestamps import seconds

if TYPE_CHECKING:
    from asyncio import Future

    from millpond._jobs.call import TaskCall
    from millpond._platform.background import Tasks
    from millpond.tasks._rules.jobs import Enqueued
    from millpond.tasks.app import App
    from millpond.tasks.backends._fast_path import FastPath
    from millpond.tasks.outbox import Outbox

T = TypeVar("T")

Work: TypeAlias = Callable[[Jobs], Coroutine[Any, Any, T]]

TURN_MS: Final = 20
"""For this long, all new jobs go to the same partition. Then it is the next partition's turn."""
STATE_TURN_MS: Final = 250
STATE_TURN_IDS: Final = 100
"""The same for the records of jobs. It is longer, so that the steps of jobs that run side by side share
appends too. A process that makes this many ids within a turn moves on, so that all owners share a burst.
"""
IDS_DRAWN_TOGETHER: Final = 32

in_tests: Callable[[App], AppSession] | None = None
"""While the fixture `millpond_tasks` is in use: gives each app its session in memory."""
of_adapter: Callable[[App], AppSession | None] | None = None
"""Set by the adapter for Django: gives an app a session in memory during that framework's tests."""


def now_ms() -> int:
    """The time in ms since 1970."""
    return time.time_ns() // 1_000_000


def partition_in_turn(partitions: int) -> int:
    """Return the partition for jobs that are made now. An append costs far more than a record in it, so jobs
    of the same moment should share one. Any other partition would be correct too.
    """
    return now_ms() // TURN_MS % partitions


@lru_cache(maxsize=1)
def _ids_in_turn(_turn: int) -> Iterator[int]:
    return count()


@lru_cache(maxsize=1)
def _unused_digits(_pid: int, _turn: int) -> list[str]:
    """The list lasts for one turn of one process, so a fork or a restored snapshot draws its own digits."""
    return []


def _random_digits(turn: int) -> str:
    """Return 14 hexadecimal digits. Each call of `urandom` lets another thread take the GIL, so one call
    serves many ids.
    """
    unused = _unused_digits(os.getpid(), turn)
    try:
        return unused.pop()
    except IndexError:
        digits, *others = os.urandom(7 * IDS_DRAWN_TOGETHER).hex(" ", 7).split()
        unused += others
        return digits


def new_id() -> str:
    """Return 32 hexadecimal digits: the time, so that ids sort by it, 56 random bits, and two more digits.

    The last two digits place the job's status in the partition whose turn it is.
    """
    now_ns = time.time_ns()
    turn = now_ns // (STATE_TURN_MS * 1_000_000)
    turn += next(_ids_in_turn(turn)) // STATE_TURN_IDS
    return placed(f"{now_ns:016x}{_random_digits(turn)}", turn % STATE_PARTITIONS)


def worker_name() -> str:
    """How this process is named as the worker of a job."""
    return f"{socket.gethostname()}-{os.getpid()}"


class AppSession:
    """An app's connection to its backend. It runs the rules of tasks against that backend."""

    has_real_time = True
    """False in tests, where a job's waits take no time."""
    replays_steps = False
    """Whether a body is replayed after each step, as in tests."""

    @cached_property
    def slow_steps(self) -> SlowSteps:
        return SlowSteps(self)

    def new_lock(self) -> AbstractAsyncContextManager[object]:
        """Return a lock that coroutines can hold while this session runs them as works."""
        import asyncio  # noqa: PLC0415 - a program that only enqueues does not load it

        return asyncio.Lock()

    def call(self, work: Work[T], *, repeats: bool = False) -> T:
        """Run `work`, and block until it has ended. `repeats`: the work is safe to repeat, so it begins again
        if the session is closed meanwhile, as before a fork.
        """
        raise NotImplementedError

    async def acall(self, work: Work[T], *, repeats: bool = False) -> T:
        """The same as `call`, in a coroutine."""
        raise NotImplementedError

    def submit(self, work: Work[T], tasks: Tasks) -> Future[T]:
        """Begin `acall` apart from the calling task. If that takes a task on this loop, `tasks` owns it."""

        async def run() -> None:
            try:
                ended.set_result(await self.acall(work))
            except Exception as error:  # the caller gets it
                ended.set_exception(error)

        task = tasks.start(run(), "step")
        ended: Future[T] = task.get_loop().create_future()
        task.add_done_callback(lambda _: ended.cancel())
        return ended

    def start(self, work: Work[None], on_interrupt: Callable[[], None]) -> None:
        """Run `work` in the background, if the session `has_real_time`. The session's end cancels it, and
        calls `on_interrupt`.
        """
        raise NotImplementedError

    def enqueue(self, _call: TaskCall, work: Work[Enqueued]) -> Enqueued:
        """Enqueue a job without a chosen id: on the fast path if there is one, or else by `work`."""
        return self.call(work)

    async def aenqueue(self, _call: TaskCall, work: Work[Enqueued]) -> Enqueued:
        """The same as `enqueue`, in a coroutine."""
        return await self.acall(work)

    def wait(self, work: Work[T], timeout: Duration | None, spent_s: float = 0.0) -> T:
        """Run a `work` that waits for up to `timeout`, of which `spent_s` have passed. The call ends at that
        timeout even if the backend does not answer.
        """
        return self.call(work, repeats=True)

    async def await_(self, work: Work[T], timeout: Duration | None, spent_s: float = 0.0) -> T:
        """The same as `wait`, in a coroutine."""
        return await self.acall(work, repeats=True)

    @property
    def fast_path(self) -> FastPath | None:
        """The fast path for reading and storing results (rule N6), if this session is open on a cluster."""
        return None

    def close(self) -> None:
        """Release what is open. The next call opens it again."""

    def expect(self, outboxes: Sequence[Outbox], *, at_commit: bool = False) -> None:
        """Note that a job is put in one of these outboxes. The session of a test then relays them, since no
        worker does. `at_commit`: before the test's next call, since a test's transaction never commits.
        """

    def now_ms(self) -> int:
        return now_ms()

    def seconds_of(self, timeout: Duration | None) -> float | None:
        """Convert the timeout of a wait; None if it has no end. Raises TypeError and ValueError."""
        if timeout is None:
            return None
        timeout_s = seconds(timeout, "timeout")
        if timeout_s == math.inf:
            return None
        if not timeout_s >= 0:  # also refuses NaN
            raise ValueError(f"timeout must be at least 0, not {timeout}")
        return timeout_s

    async def skip_sleeps(self, _jobs: Sequence[str]) -> int | None:
        """Return when a wait without a timeout ends; None for never. In tests, first move the clock past the
        sleeps of these jobs.
        """
        return None

    def until_ms(self, timeout: Duration | None) -> int | None:
        """Return when a wait with this timeout ends if it begins now; None for never."""
        timeout_s = self.seconds_of(timeout)
        if timeout_s is None:
            return None
        return self.now_ms() + math.ceil(timeout_s * 1000)
