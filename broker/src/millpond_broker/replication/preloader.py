"""Keeps the readers of a partition from waiting for the disk on the event loop (rule 70).

A reader asks before it changes anything. If what it needs is cold, a thread brings that into memory, and the
reader starts over. The answers are only advice: the read itself verifies, fails and reports as ever.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from typing import Final, Protocol

from millpond.wire.errors import BrokerNotReady
from millpond_broker.storage.log import Log
from millpond_broker.storage.page_cache import Cold, ColdIndex, ColdPages
from millpond_broker.storage.scan import CHUNK_BYTES
from millpond_broker.system import Blocking, Clock

FRESH_SECONDS: Final = 1.0
"""What a leader has appended counts as cached for at least so long, and at most twice as long."""
LOADING_MAX: Final = 8
"""For how many places of a partition `is_cached` has threads read. Further readers wait for one of those."""
TURN_PROBES: Final = 500
"""How many batches `wait_for_each` asks for before it lets other tasks run."""
LOADED_SECONDS: Final = 5.0
"""How long pages that a thread has read are taken to be in memory. Their reader may never have come back."""
WAIT_SECONDS_MAX: Final = 30.0
"""After this, a reader is refused. If it read all the same, a disk that hangs would stop the event loop."""

Job = Callable[[Blocking], Awaitable[None]]
Wake = Callable[[], object]
_Probe = Callable[[Log], Cold | None]


class ReadQueue(Protocol):
    """Runs jobs that read from the disk in other threads. `ColdReads` is the broker's."""

    def add(self, job: Job) -> None:
        """Run the job when its turn comes."""

    def discard(self, job: Job) -> None:
        """Drop the job, unless it has begun."""


class Preloader:
    """Answers for one partition. Anything may have changed after a wait, also who leads."""

    def __init__(self, log: Callable[[], Log | None], clock: Clock, reads: ReadQueue) -> None:
        """`log` returns the partition's log, or None while the log must not be touched."""
        self._log = log
        self._now = clock.monotonic
        self._reads = reads
        # The first offset and the time of the last two periods with appends.
        self._older = self._newer = 0, float("-inf")
        self._loading: dict[int, dict[Wake, None]] = {}
        # Sizes and times by offset. Each lets one read pass without a probe, which may stay cold if memory is
        # short.
        self._loaded: dict[int, tuple[int, float]] = {}
        self._for_retention: asyncio.Event | None = None
        # Who waits for look-ups by time, and whether the next of those may pass without a probe.
        self._wake_for_times: Wake | None = None
        self._has_loaded_times = False

    def note_append(self, offset: int, now: float) -> None:
        """A batch was appended at this offset."""
        if now - self._newer[1] >= FRESH_SECONDS:
            self._older = self._newer
            self._newer = (offset, now)

    def is_fresh(self, offset: int) -> bool:
        """Whether all from this offset on was appended so recently that it needs no probe."""
        first, since = self._newer if offset >= self._newer[0] else self._older
        return offset >= first and self._now() - since < 2 * FRESH_SECONDS

    def is_cached(self, offset: int, bytes_max: int = 1, wake: Wake | None = None) -> bool:
        """Whether to read now. If not, `wake` is called when it is time to ask again; equal ones once."""
        if self.is_fresh(offset) or (wake is not None and self._was_just_loaded(offset, bytes_max)):
            return True
        cold = None
        probe = partial(self._cold_part, offset, bytes_max)
        if offset not in self._loading and (cold := self._run_probe(probe)) is None:
            return True
        if wake is not None:
            if cold is not None and len(self._loading) < LOADING_MAX:
                self._loading[offset] = {}
                self._reads.add(partial(self._load, cold, probe, partial(self._on_loaded, offset, bytes_max)))
            self._loading[offset if offset in self._loading else next(iter(self._loading))][wake] = None
        return False

    def _was_just_loaded(self, offset: int, bytes_max: int) -> bool:
        """Whether a thread has just read this. Each of its reads answers once."""
        if offset not in self._loaded:
            return False
        size_bytes, at = self._loaded.pop(offset)
        return size_bytes >= bytes_max and self._now() - at < LOADED_SECONDS

    async def wait(self, offset: int, bytes_max: int = 1) -> bool:
        """Return when it is time to read, and whether other tasks have run. Raises BrokerNotReady."""
        return not self.is_fresh(offset) and await self._wait(partial(self._cold_part, offset, bytes_max))

    async def wait_for_each(self, offsets: Iterable[int]) -> None:
        """As `wait`, for the batches with these offsets."""
        end = probes = 0
        for offset in sorted(offsets):
            if offset >= end:
                if self.is_fresh(offset):
                    return
                if (probes := probes + 1) % TURN_PROBES == 0:
                    await asyncio.sleep(0)
                await self.wait(offset)
                end = 0 if (log := self._log()) is None else log.indexed_offset_after(offset)

    async def wait_for_time(self, timestamp: int) -> None:
        """As `wait`, for `Log.find_time`."""
        await self._wait(partial(self._cold_part_at_time, timestamp))

    def is_cached_for_times(self, timestamps: Iterable[int], wake: Wake) -> bool:
        """As `is_cached`, for `Log.find_time`. It has one reader, so only the latest `wake` is called."""
        if self._has_loaded_times:
            self._has_loaded_times = False
            return True
        if self._wake_for_times is None:
            probes_of_times = [partial(self._cold_part_at_time, timestamp) for timestamp in timestamps]
            if all(self._run_probe(probe) is None for probe in probes_of_times):
                return True
            self._reads.add(partial(self._load_times, probes_of_times))
        self._wake_for_times = wake
        return False

    async def _load_times(self, probes_of_times: Iterable[_Probe], disk: Blocking) -> None:
        for probe in probes_of_times:
            await self._load(self._run_probe(probe), probe, lambda: None, disk)
        wake = self._wake_for_times
        assert wake is not None, "it was set when this job was added"
        self._wake_for_times = None
        self._has_loaded_times = True
        wake()

    def _cold_part_at_time(self, timestamp: int, log: Log) -> Cold | None:
        return log.page_cache.lacks_at_time(timestamp, log.log_start, self._now())

    async def wait_for_retention(self, now_ms: int, seconds: float) -> bool:
        """Return within `seconds` whether it is time for `Log.retain`. If not, the read goes on, and the next
        call waits for the same one.
        """

        def probe(log: Log) -> Cold | None:
            return log.page_cache.lacks_for_retention(log.options, now_ms)

        if (done := self._for_retention) is None:
            if (cold := self._run_probe(probe)) is None:
                return True
            done = self._for_retention = asyncio.Event()
            self._reads.add(partial(self._load, cold, probe, done.set))
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await done.wait()
        if done.is_set():
            self._for_retention = None
        return done.is_set()

    def _cold_part(self, offset: int, bytes_max: int, log: Log) -> Cold | None:
        if offset < log.first_offset:
            return None
        # Twice the size, because a scan takes a second chunk if frames have filled a part of the first.
        ahead_bytes = CHUNK_BYTES if bytes_max > 1 else 0
        return log.page_cache.lacks(range(offset, log.log_end), 2 * bytes_max, self._now(), ahead_bytes)

    def _run_probe(self, probe: _Probe) -> Cold | None:
        if (log := self._log()) is None or log.failure is not None or log.corruption is not None:
            return None
        try:
            return probe(log)
        except OSError:
            return None

    async def _wait(self, probe: _Probe) -> bool:
        if (cold := self._run_probe(probe)) is None:
            return False
        done = asyncio.Event()
        self._reads.add(job := partial(self._load, cold, probe, done.set))
        try:
            async with asyncio.timeout(WAIT_SECONDS_MAX):
                await done.wait()
        except TimeoutError:
            raise BrokerNotReady(
                reason=f"its disk has not answered a read for {WAIT_SECONDS_MAX:g} s"
            ) from None
        finally:
            self._reads.discard(job)
        return True

    def _on_loaded(self, offset: int, bytes_max: int) -> None:
        self._loaded[offset] = bytes_max, self._now()
        if len(self._loaded) > LOADING_MAX:
            del self._loaded[next(iter(self._loaded))]
        for wake in self._loading.pop(offset):
            wake()

    async def _load(self, cold: Cold | None, probe: _Probe, then: Wake, disk: Blocking) -> None:
        """Bring the indexes, each at most once, and then the pages with their open files. Those are not
        probed again: a probe makes the kernel read its own pages, but not those in between.
        """
        tried = set()
        if isinstance(cold, ColdIndex):
            cold = self._run_probe(probe)  # the log may have changed while this waited for its turn
        while isinstance(cold, ColdIndex) and cold.segment not in tried and (log := self._log()) is not None:
            tried.add(cold.segment)
            generation = log.generation
            await disk.run(cold.run)
            if self._log() is log and log.generation == generation:
                log.page_cache.adopt(cold)
            cold = self._run_probe(probe)
        if isinstance(cold, ColdPages) and (log := self._log()) is not None:
            generation = log.generation
            with closing(cold):
                await disk.run(cold.run)
                if self._log() is log and log.generation == generation:
                    for cold_file, _, _ in cold.parts:
                        log.page_cache.adopt_file(cold_file)
        then()
