"""What a simulated process has instead of a system: files, threads that block, clocks."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, Final, TypeVar

from millpond_broker.storage.files import File, FileSystem, Lock
from millpond_broker.system import DiskThread
from tests.sim.disk import SimFiles, SimulatedCrash
from tests.sim.loop import Owner, SimLoop

T = TypeVar("T")

EPOCH_MS: Final = 1_790_000_000_000
"""When worlds begin, by the clocks that people read."""


class ProcessFiles:
    """A machine's disk as one of its processes sees it: with the process dead, there is none."""

    def __init__(self, disk: SimFiles, owner: Owner) -> None:
        self._disk = disk
        self._owner = owner

    def _alive(self) -> SimFiles:
        if self._owner.is_dead:
            raise SimulatedCrash
        return self._disk

    def open(self, path: Path, *, create: bool = False) -> File:
        return self._alive().open(path, create=create)

    def list(self, directory: Path) -> dict[str, int]:
        return self._alive().list(directory)

    def exists(self, path: Path) -> bool:
        return self._alive().exists(path)

    def copy_permissions(self, source: Path, target: Path) -> None:
        self._alive().copy_permissions(source, target)

    def make_directory(self, path: Path, mode: int = 0o777) -> None:
        self._alive().make_directory(path, mode)

    def rename(self, source: Path, target: Path) -> None:
        self._alive().rename(source, target)

    def unlink(self, path: Path) -> None:
        self._alive().unlink(path)

    def remove_directory(self, path: Path) -> None:
        self._alive().remove_directory(path)

    def sync_directory(self, path: Path) -> None:
        self._alive().sync_directory(path)

    def written_ms(self, path: Path) -> int:
        return self._alive().written_ms(path)

    def set_written_ms(self, path: Path, written_ms: int) -> None:
        self._alive().set_written_ms(path, written_ms)

    def device(self, path: Path) -> int:
        return self._alive().device(path)

    def file_system(self, path: Path) -> FileSystem | None:
        return self._alive().file_system(path)

    def free_bytes(self, path: Path) -> int:
        return self._alive().free_bytes(path)

    def lock(self, path: Path) -> Lock:
        return self._alive().lock(path)


@dataclass
class DiskSpeed:
    """How long a call takes, in seconds: between the two, and `stall` more."""

    least: float = 0.0002
    most: float = 0.003
    stall: float = 0.0


class SimBlocking:
    """`Blocking`, as by threads of its own: in each, one call after another, at some instant of its time."""

    def __init__(
        self, loop: SimLoop, owner: Owner, random: Random, speed: DiskSpeed, threads: int = 1
    ) -> None:
        self._loop = loop
        self._owner = owner
        self._random = random
        self._speed = speed
        self._free_at = [0.0] * threads

    async def run(self, call: Callable[[], T]) -> T:
        if self._owner.is_dead:
            raise SimulatedCrash
        future: asyncio.Future[T] = self._loop.create_future()
        began = max(self._loop.time(), self._free_at[0])
        takes = self._random.uniform(self._speed.least, self._speed.most) + self._speed.stall
        heapq.heapreplace(self._free_at, began + takes)
        acts_at = began + takes * self._random.random()
        self._loop.call_at(acts_at, self._act, call, future, began + takes, context=self._owner.context)
        try:
            await asyncio.wait([future])  # not `shield`, which from Python 3.14 on logs an abandoned error
            return future.result()
        except asyncio.CancelledError:
            await asyncio.wait([future])
            if not future.cancelled():
                future.exception()  # looked at, so that nobody calls it forgotten
            raise

    def _act(self, call: Callable[[], T], future: asyncio.Future[T], ends_at: float) -> None:
        self._owner.is_in_thread = True
        try:
            if self._owner.is_dead:
                raise SimulatedCrash
            result = call()
        except BaseException as error:  # whatever it was is for the caller to have
            self._loop.call_at(ends_at, self._fail, future, error, context=self._owner.context)
        else:
            self._loop.call_at(ends_at, self._succeed, future, result, context=self._owner.context)
        self._owner.is_in_thread = False

    def _succeed(self, future: asyncio.Future[T], result: T) -> None:
        if not future.done():
            future.set_result(result)

    def _fail(self, future: asyncio.Future[T], error: BaseException) -> None:
        if not future.done():
            future.set_exception(error)

    def close(self) -> None:
        """As of a thread."""


class SimDiskThread(SimBlocking, DiskThread):
    """As a real broker's threads for syncs: the event loop waits for a quick one, and handles its result
    before `start` returns. `on_wait` is called each time.
    """

    on_wait: Callable[[], None]

    def start(
        self, call: Callable[[], object], then: Callable[[Any], None], block_seconds: float = 0.0
    ) -> Any:
        takes = self._random.uniform(self._speed.least, self._speed.most) + self._speed.stall
        began = max(self._loop.time(), self._free_at[0])
        ends_at = began + takes
        heapq.heapreplace(self._free_at, ends_at)
        made = SimpleNamespace(result=None, error=None)
        if ends_at <= self._loop.time() + block_seconds:
            self._make(call, made)
            self._loop.block(self._owner, ends_at - self._loop.time())
            self.on_wait()
            then(made)
        else:
            context = self._owner.context
            self._loop.call_at(began + takes * self._random.random(), self._make, call, made, context=context)
            self._loop.call_at(ends_at, then, made, context=context)
        return made

    def _make(self, call: Callable[[], object], made: SimpleNamespace) -> None:
        self._owner.is_in_thread = True
        try:
            if self._owner.is_dead:
                raise SimulatedCrash
            made.result = call()
        except BaseException as error:  # whatever it was is for the caller to have
            made.error = error
        self._owner.is_in_thread = False


class SimClock:
    """A machine's clocks. The one that goes forward may run a little fast or slow; the other may jump."""

    def __init__(self, loop: SimLoop, *, rate: float = 1.0, skew_ms: int = 0) -> None:
        self._loop = loop
        self.rate = rate
        self.skew_ms = skew_ms
        self.wrong_ms = 0
        """A fault, beyond the usual skew."""
        self.awake_s = 0
        self.asleep_s = 0
        """These two have passed without the loop's timers: see `World.skip`."""

    def now_ms(self) -> int:
        skipped_ms = 1000 * (self.awake_s + self.asleep_s)
        return EPOCH_MS + int(self._loop.time() * 1000) + skipped_ms + self.skew_ms + self.wrong_ms

    def monotonic(self) -> float:
        return self._loop.time() * self.rate + self.awake_s

    def boottime(self) -> float:
        return self.monotonic() + self.asleep_s
