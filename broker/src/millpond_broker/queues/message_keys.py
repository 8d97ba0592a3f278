"""Looks up the keys of messages in a queue with an order, without waiting for the disk (rule 70).

The lease table needs keys when a worker dies, and `core/queues/administration.py` needs them for
descriptions. Both are synchronous. So a key that is not cached is reported as *cold*, and is fetched in the
background; the caller then repeats its step.

The dispatcher owns one `MessageKeys` for its partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

from millpond.wire.errors import BrokerNotReady, MillpondError
from millpond.wire.records.batch import decode_batch
from millpond_broker.core.keys.index import digest_of
from millpond_broker.core.queues.order import COLD_KEY
from millpond_broker.replication.partition import Partition

KEEP_SECONDS: Final = 5.0
"""The key of a message that has been needed for this long is fetched ahead, so that few keys are cold."""

T = TypeVar("T")


class MessageKeys:
    """Looks up the keys of a partition's records, and keeps those that are needed. `keep` is its task."""

    def __init__(self, partition: Partition) -> None:
        self._partition = partition
        self._batch: dict[int, bytes | None] = {}
        """The keys of the batch that was decoded last, by offset."""
        self._kept: dict[int, bytes | None] = {}
        """The digests of the keys that were looked up and may be needed again, by offset."""
        self._unreadable: set[int] = set()
        """The offsets whose last read has failed. They are not called cold, so no step waits for them."""
        self._missed: set[int] = set()
        """The offsets that were found cold, until they are fetched."""
        self._misses = 0
        """How often `find` has returned COLD_KEY."""
        self._has_missed = asyncio.Event()

    def find(self, offset: int) -> object:
        """Return the digest of a record's key.

        Returns None if the record has no key or cannot be read, and COLD_KEY if reading would wait for the
        disk.
        """
        if offset in self._kept:
            return self._kept[offset]
        is_at_hand = offset in self._batch
        # A step that lacks one key may lack thousands. So after a miss, the page cache is not probed again.
        if not is_at_hand and not self._missed:
            is_at_hand = self._partition.is_cached(offset)
        if is_at_hand:
            self._read(offset)
        elif offset not in self._unreadable:
            self._missed.add(offset)
            self._misses += 1
            self._has_missed.set()
            return COLD_KEY
        return self._kept.get(offset)

    async def answer(self, question: Callable[[], T]) -> T:
        """Return the result of `question`, which looks up keys and must change nothing.

        If it finds keys cold, they are fetched and it is called again. That happens only once, because a busy
        queue could have new cold keys every time. Raises BrokerNotReady if the disk hangs.
        """
        misses = self._misses
        answer = question()
        if self._misses == misses:
            return answer
        await self._fetch(self._missed)
        return question()

    async def keep(self, needed: Callable[[], set[int]]) -> None:
        """Fetch the keys that are wanted and drop the others, until cancelled.

        A key is fetched if it was found cold, or if `needed` returns it twice in a row. It is dropped once
        `needed` does not return it. So the bound on open messages (rule Q13) also bounds the keys, and the
        lease table takes more memory for a message than its key does.
        """
        needed_before: set[int] = set()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(KEEP_SECONDS):
                    await self._has_missed.wait()
            self._has_missed.clear()
            needed_now = needed()
            staying = needed_now & needed_before
            needed_before = needed_now
            self._kept = {offset: key for offset, key in self._kept.items() if offset in needed_now}
            self._unreadable &= needed_now
            with suppress(BrokerNotReady):  # the next round tries again
                await self._fetch(self._missed | (staying - self._kept.keys()))

    async def _fetch(self, offsets: set[int]) -> None:
        """Get these keys through the reading threads. Raises BrokerNotReady if the disk hangs."""
        for offset in sorted(offsets):
            if offset not in self._kept:
                if offset not in self._batch:
                    await asyncio.sleep(0)
                    await self._partition.preloader.wait(offset)
                self._read(offset)
            self._missed.discard(offset)

    def _read(self, offset: int) -> None:
        """Keep a record's key, or note that it is unreadable."""
        if offset not in self._batch:
            try:
                batch = decode_batch(self._partition.read(offset, 1)[0].batch)
            except (MillpondError, IndexError):
                self._unreadable.add(offset)
                return
            self._batch = dict.fromkeys((offset, *batch.offsets))
            if batch.keys is not None:
                self._batch.update(zip(batch.offsets, batch.keys, strict=True))
        key = self._batch[offset]
        self._kept[offset] = None if key is None else digest_of(key)
