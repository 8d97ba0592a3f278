"""Keeps the readers of a partition from waiting for the disk on the event loop (rule 70).

Before a reader changes anything, it asks whether what it is about to read is in memory. The answer comes from
a *probe* of the page cache. If something is *cold*, a thread of `cold_reads` loads it, and the reader starts
over. The answers are only advice: the read itself verifies, fails and reports as ever.

Each `Partition` has one preloader.

The event loop still looks up the names and times of segments, and opens these files itself:

- A log's next segment, and its last one when that is first written. An append gets its offsets and is written
  in one step, so a thread would hold up every later batch.
- A compacted segment and its indexes, as they replace the old ones.
- A segment that was closed again just after its use, each beyond the eighth of a request, and the one after a
  segment that compaction is replacing. A reader that waited for a thread again might never advance.
- The files of a damaged log, since only the log's own read can confirm the damage.

Data in a file system's own cache, as with ZFS, may always look cold.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from typing import Final, NamedTuple, Protocol

from millpond.wire.errors import BrokerNotReady
from millpond_broker.storage.log import Log
from millpond_broker.storage.page_cache import Cold, ColdIndex, ColdPages
from millpond_broker.storage.scan import CHUNK_BYTES
from millpond_broker.system import Blocking, Clock

FRESH_SECONDS: Final = 1.0
"""What a leader has appended counts as cached for at least so long, and at most twice as long."""
LOADING_MAX: Final = 8
"""How many offsets of a partition `is_cached` has loaded at a time. Further readers wait for one of those
loads, and then ask again."""
TURN_PROBES: Final = 500
"""How many probes `wait_for_each` makes before it lets other tasks run."""
LOADED_SECONDS: Final = 5.0
"""For how long pages that a thread has loaded are taken to be in memory. The limit matters if the reader that
they were loaded for has never come back."""
WAIT_SECONDS_MAX: Final = 30.0
"""How long a reader waits before it is refused. If it read all the same, a disk that hangs would stop the
event loop."""

Job = Callable[[Blocking], Awaitable[None]]
"""A read that is done with the given threads."""
Wake = Callable[[], object]
"""Tells a reader to ask again."""
_Probe = Callable[[Log], Cold | None]
"""Returns the index or the pages that a read would have to wait for; None if all is in memory."""


class _Loaded(NamedTuple):
    """How much a thread has loaded from some offset on, and the monotonic time of that."""

    size_bytes: int
    at: float


class ReadQueue(Protocol):
    """Runs jobs that read from the disk in other threads. `ColdReads` is the broker's."""

    def add(self, job: Job) -> None:
        """Run the job when its turn comes."""

    def discard(self, job: Job) -> None:
        """Drop the job, unless it has begun."""


class Preloader:
    """Loads the cold parts of one partition's log. After a wait, anything may have changed, even its role."""

    def __init__(self, log: Callable[[], Log | None], clock: Clock, reads: ReadQueue) -> None:
        """`log` returns the partition's log, or None while the log must not be touched."""
        self._log = log
        self._now = clock.monotonic
        self._reads = reads
        # Appends are grouped into periods of FRESH_SECONDS. These are the first offsets and the monotonic
        # start times of the last two periods.
        self._newer_offset = 0
        self._newer_since = -math.inf
        self._older_offset = 0
        self._older_since = -math.inf
        # The offsets that threads are loading, each with the readers to wake.
        self._loading: dict[int, dict[Wake, None]] = {}
        # The latest loads, by offset. Each lets one read pass without a probe. If memory is short, a probe
        # might find the pages cold again, and the reader would never advance.
        self._loaded: dict[int, _Loaded] = {}
        # Set when the load for `wait_for_retention` has ended; None if there is no such load.
        self._for_retention: asyncio.Event | None = None
        # The reader that waits in `is_cached_for_times`, and whether its next call passes without a probe.
        self._wake_for_times: Wake | None = None
        self._has_loaded_times = False

    def note_append(self, offset: int, now: float) -> None:
        """Note that a batch was appended at this offset and this monotonic time."""
        if now - self._newer_since >= FRESH_SECONDS:
            self._older_offset = self._newer_offset
            self._older_since = self._newer_since
            self._newer_offset = offset
            self._newer_since = now

    def is_fresh(self, offset: int) -> bool:
        """Whether everything from this offset on was appended so recently that it needs no probe."""
        if offset >= self._newer_offset:
            since = self._newer_since
        elif offset >= self._older_offset:
            since = self._older_since
        else:
            return False
        return self._now() - since < 2 * FRESH_SECONDS

    def is_cached(self, offset: int, bytes_max: int = 1, wake: Wake | None = None) -> bool:
        """Return whether a read from this offset would not wait for the disk.

        If it would and `wake` is given, a load is begun, and `wake` is called when it is time to ask again.
        Callbacks that are equal are called once. Without `wake`, this only probes.
        """
        if self.is_fresh(offset):
            return True
        if wake is not None and self._was_just_loaded(offset, bytes_max):
            return True
        if offset not in self._loading:
            probe = partial(self._cold_part, offset, bytes_max)
            cold = self._run_probe(probe)
            if cold is None:
                return True
            if wake is not None and len(self._loading) < LOADING_MAX:
                self._loading[offset] = {}
                self._reads.add(partial(self._load, cold, probe, partial(self._on_loaded, offset, bytes_max)))
        if wake is not None:
            readers = self._loading.get(offset)
            if readers is None:  # too many loads are running, so the reader waits for the oldest
                readers = next(iter(self._loading.values()))
            readers[wake] = None
        return False

    def _was_just_loaded(self, offset: int, bytes_max: int) -> bool:
        """Whether a thread has just loaded these bytes. Each load counts only once."""
        if offset not in self._loaded:
            return False
        loaded = self._loaded.pop(offset)
        return loaded.size_bytes >= bytes_max and self._now() - loaded.at < LOADED_SECONDS

    async def wait(self, offset: int, bytes_max: int = 1) -> bool:
        """Wait until a read from this offset would not wait for the disk. Return whether there was a wait, in
        which other tasks have run. Raises BrokerNotReady after WAIT_SECONDS_MAX.
        """
        if self.is_fresh(offset):
            return False
        return await self._wait(partial(self._cold_part, offset, bytes_max))

    async def wait_for_each(self, offsets: Iterable[int]) -> None:
        """As `wait`, for the batches with these offsets."""
        covered_end = 0  # one wait covers all offsets up to the next entry of the index
        probes = 0
        for offset in sorted(offsets):
            if offset < covered_end:
                continue
            if self.is_fresh(offset):
                return
            probes += 1
            if probes % TURN_PROBES == 0:
                await asyncio.sleep(0)
            await self.wait(offset)
            log = self._log()
            covered_end = 0 if log is None else log.indexed_offset_after(offset)

    async def wait_for_time(self, timestamp: int) -> None:
        """As `wait`, for `Log.find_time`."""
        await self._wait(partial(self._cold_part_at_time, timestamp))

    def is_cached_for_times(self, timestamps: Iterable[int], wake: Wake) -> bool:
        """As `is_cached`, for `Log.find_time`. This method serves one reader at a time, so only the latest
        `wake` is called.
        """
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
        """Wait at most `seconds` for what `Log.retain` has to read, and return whether that is in memory. If
        not, the load goes on, and the next call waits for the same load.
        """

        def probe(log: Log) -> Cold | None:
            return log.page_cache.lacks_for_retention(log.options, now_ms)

        done = self._for_retention
        if done is None:
            cold = self._run_probe(probe)
            if cold is None:
                return True
            done = asyncio.Event()
            self._for_retention = done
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
        size_bytes = 2 * bytes_max
        ahead_bytes = CHUNK_BYTES if bytes_max > 1 else 0
        return log.page_cache.lacks(range(offset, log.log_end), size_bytes, self._now(), ahead_bytes)

    def _run_probe(self, probe: _Probe) -> Cold | None:
        """Return what is cold. A log with a problem counts as cached, so that the read meets the problem."""
        log = self._log()
        if log is None:
            return None
        if log.failure is not None or log.corruption is not None:
            return None
        try:
            return probe(log)
        except OSError:
            return None

    async def _wait(self, probe: _Probe) -> bool:
        if (cold := self._run_probe(probe)) is None:
            return False
        done = asyncio.Event()
        await self._wait_for_job(partial(self._load, cold, probe, done.set), done)
        return True

    async def run_in_turn(self, read: Callable[[], None]) -> None:
        """Run a read in another thread, in its turn among the cold reads. Raises as `wait`."""
        done = asyncio.Event()

        async def job(disk: Blocking) -> None:
            await disk.run(read)
            done.set()

        await self._wait_for_job(job, done)

    async def _wait_for_job(self, job: Job, done: asyncio.Event) -> None:
        self._reads.add(job)
        try:
            async with asyncio.timeout(WAIT_SECONDS_MAX):
                await done.wait()
        except TimeoutError:
            raise BrokerNotReady(
                reason=f"its disk has not answered a read for {WAIT_SECONDS_MAX:g} s"
            ) from None
        finally:
            self._reads.discard(job)

    def _on_loaded(self, offset: int, bytes_max: int) -> None:
        self._loaded[offset] = _Loaded(bytes_max, self._now())
        if len(self._loaded) > LOADING_MAX:
            del self._loaded[next(iter(self._loaded))]
        for wake in self._loading.pop(offset):
            wake()

    async def _load(self, cold: Cold | None, probe: _Probe, then: Wake, disk: Blocking) -> None:
        """Load the cold indexes, each at most once, and then the cold pages. Then call `then`.

        The pages are not probed again before they are loaded: the first probe has made the kernel read the
        pages that it touched, but not those in between. The log adopts a loaded index or an opened file only
        if it was not truncated or taken away meanwhile.
        """
        tried_segments = set()
        if isinstance(cold, ColdIndex):
            cold = self._run_probe(probe)  # the log may have changed while this job waited for its turn
        while isinstance(cold, ColdIndex) and cold.segment not in tried_segments:
            log = self._log()
            if log is None:
                break
            tried_segments.add(cold.segment)
            generation = log.generation
            await disk.run(cold.run)
            if self._log() is log and log.generation == generation:
                log.page_cache.adopt(cold)
            cold = self._run_probe(probe)
        log = self._log()
        if isinstance(cold, ColdPages) and log is not None:
            generation = log.generation
            with closing(cold):
                await disk.run(cold.run)
                if self._log() is log and log.generation == generation:
                    for cold_file, _, _ in cold.parts:
                        log.page_cache.adopt_file(cold_file)
        then()
