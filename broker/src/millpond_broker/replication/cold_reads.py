"""Reads in other threads what is not in the page cache, so that a replay of old records delays nobody.

`ColdReads` is the broker's one queue of such reads (rule 70). Each consumer's stream has a `ReadAhead`, which
gets its batches from that queue.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from typing import Final, Protocol

from millpond_broker.replication.partition import Partition, Watcher
from millpond_broker.replication.preloader import Job
from millpond_broker.storage.cold import ColdRead
from millpond_broker.storage.log import Log
from millpond_broker.storage.page_cache import ColdIndex
from millpond_broker.storage.scan import StoredBatch
from millpond_broker.system import Blocking, Clock

AT_ONCE: Final = 4
"""How many of the threads for logs read at once. The rest stay free, so that a fail-over can still truncate
and open logs."""
PER_STREAM: Final = 2
"""How many chunks one stream may have, in memory or on their way from the disk."""


class Reader(Watcher, Protocol):
    """Reads one partition, and is woken when its chunk has come."""

    partition: Partition


@dataclass(eq=False, slots=True)
class _Chunk:
    """The batches of one cold read for one reader. It is also the job that reads them."""

    log: Log
    plan: ColdRead
    reader: Reader
    batches: deque[StoredBatch] | None = None
    """None until they are read."""

    async def __call__(self, disk: Blocking) -> None:
        log = self.log
        plan = self.plan
        with closing(plan.file):
            self.batches = deque(await disk.run(plan.run))
            # The log gets the open file now, and not in `take`: a reader without credit takes nothing, and
            # would hold the descriptor meanwhile.
            if self.reader.partition.log is log and log.generation == plan.generation:
                log.page_cache.adopt_file(plan.file)
        self.reader.wake()


class ColdReads:
    """The reads of all streams and partitions, in the order of their arrival. `run` is its task."""

    def __init__(self, disk: Blocking, clock: Clock) -> None:
        self.clock: Final = clock
        self._disk = disk
        # Up to PER_STREAM for each stream, LOADING_MAX + 1 for each partition, and one for each waiting task.
        self._due: dict[Job, None] = {}
        self._wake = asyncio.Event()

    def add(self, job: Job) -> None:
        """Do a read when its turn comes."""
        self._due[job] = None
        self._wake.set()

    def discard(self, job: Job) -> None:
        """Do not begin a read."""
        self._due.pop(job, None)

    async def run(self) -> None:
        """Read until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for number in range(AT_ONCE):
                tasks.create_task(self._work(), name=f"cold reads {number}")

    async def _work(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._due:
                job = next(iter(self._due))
                del self._due[job]
                await job(self._disk)


class ReadAhead:
    """The cold reads of one stream. Its readers take turns."""

    def __init__(self, reads: ColdReads) -> None:
        self._reads = reads
        # At most one chunk for each subscription, oldest first. Only the first PER_STREAM are read; the
        # others wait for their turn.
        self.chunks: dict[Watcher, _Chunk] = {}

    @property
    def size_bytes(self) -> int:
        """The size of the chunks that are being read, or wait to be taken."""
        if not self.chunks:
            return 0
        size_bytes = 0
        for chunk in islice(self.chunks.values(), PER_STREAM):
            chunk_bytes = chunk.plan.bytes_max
            if chunk.batches:  # a single batch may be larger than the planned size
                chunk_bytes = max(chunk_bytes, chunk.batches[0].batch.header.size_bytes)
            size_bytes += chunk_bytes
        return size_bytes

    @property
    def has_batches(self) -> bool:
        """Whether a chunk waits for its reader, and no longer for the disk."""
        return any(chunk.batches is not None for chunk in islice(self.chunks.values(), PER_STREAM))

    def start_over(self) -> None:
        """Drop all chunks, and wake their readers."""
        readers = list(self.chunks)
        self.close()
        for reader in readers:
            reader.wake()

    def has(self, reader: Watcher) -> bool:
        """Whether a chunk was planned for this reader."""
        return reader in self.chunks

    def take(
        self,
        reader: Reader,
        log: Log,
        offsets: range,
        bytes_max: int,
        batches_max: int,
        *,
        is_cold: bool = False,
    ) -> list[StoredBatch] | None:
        """Return batches that a thread has read, from the first of `offsets` on. That must be where the
        reader's last call has ended.

        An empty list means that the reader is to read the log itself. None means that it has to wait, and is
        woken. With `is_cold`, the caller knows that pages are missing, whatever a probe says.
        """
        chunk = self.chunks.get(reader)
        if chunk is not None and chunk.batches is not None:
            is_outdated = not log.still_has(chunk.plan, offsets.start)
            if is_outdated:
                self.forget(reader)
                chunk = None
        if chunk is None:
            now = self._reads.clock.monotonic()
            plan = log.plan_cold_read(offsets, bytes_max, now, is_cold=is_cold)
            if plan is None:
                return []
            chunk = self.chunks[reader] = _Chunk(log, plan, reader)
            if len(self.chunks) <= PER_STREAM:
                self._reads.add(chunk)
        if chunk.batches is None:
            return None
        if isinstance(chunk.plan.entry, ColdIndex):
            log.page_cache.adopt(chunk.plan.entry)
        taken: list[StoredBatch] = []
        while chunk.batches:
            header = chunk.batches[0].batch.header
            if header.base_offset >= offsets.stop:
                break
            bytes_max -= header.size_bytes
            if taken and (bytes_max < 0 or len(taken) >= batches_max):
                return taken  # the rest of the chunk stays for the next call
            taken.append(chunk.batches.popleft())
        self.forget(reader)
        return taken

    def forget(self, reader: Watcher) -> None:
        """Drop what was read for a reader, and give its turn to the next."""
        if reader not in self.chunks:
            return
        oldest = list(islice(self.chunks.values(), PER_STREAM + 1))
        chunk = self.chunks.pop(reader)
        self._reads.discard(chunk)
        had_turn = chunk in oldest[:PER_STREAM]
        if had_turn and len(oldest) > PER_STREAM:
            self._reads.add(oldest[PER_STREAM])

    def close(self) -> None:
        """Drop all chunks, without waking their readers."""
        while self.chunks:
            _, chunk = self.chunks.popitem()
            self._reads.discard(chunk)
