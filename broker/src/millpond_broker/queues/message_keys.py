"""The keys of messages in a queue with an order. Its table needs them at once, when a worker dies and for
descriptions, so those of messages that stay for long are kept in memory (rule 70).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import chain, repeat
from typing import Final

from millpond.wire.batch import decode_batch
from millpond.wire.errors import MillpondError
from millpond_broker.core.keys.index import digest_of
from millpond_broker.replication.partition import Partition

KEEP_SECONDS: Final = 5.0
"""A key is kept once its message has stayed for so long. Until then, its batch was read recently."""
FIRST_PAUSES: Final = (0.5,) * 24
"""The pauses while workers may still name messages of an earlier leader, which this one has never read."""


class MessageKeys:
    """Looks up the keys of a partition's records. The last decoded batch is cached."""

    def __init__(self, partition: Partition) -> None:
        self._partition = partition
        self._batch: dict[int, bytes | None] = {}
        self._kept: dict[int, bytes | None] = {}

    def find(self, offset: int) -> bytes | None:
        """Return the digest of a record's key; None if it has none or cannot be read."""
        if offset in self._kept:
            return self._kept[offset]
        try:
            return self._read(offset)
        except (MillpondError, IndexError):
            return None

    def _read(self, offset: int) -> bytes | None:
        if offset not in self._batch:
            batch = decode_batch(self._partition.read(offset, 1)[0].batch)
            self._batch = dict.fromkeys((offset, *batch.offsets))
            if batch.keys is not None:
                self._batch.update(zip(batch.offsets, batch.keys, strict=True))
        return None if (key := self._batch[offset]) is None else digest_of(key)

    async def keep(self, needed: Callable[[], set[int]]) -> None:
        """Until cancelled, keep the keys of the offsets that are `needed` twice in a row.

        The table bounds their number (rule Q13), and takes more memory for each of them than its key does.
        """
        before: set[int] = set()
        for seconds in chain(FIRST_PAUSES, repeat(KEEP_SECONDS)):
            await asyncio.sleep(seconds)
            now = needed()
            staying = sorted(now & before)
            before = now
            self._kept = {offset: self._kept[offset] for offset in staying if offset in self._kept}
            for offset in [offset for offset in staying if offset not in self._kept]:
                with suppress(MillpondError, IndexError):  # the next round tries again
                    if offset not in self._batch:
                        await asyncio.sleep(0)
                        await self._partition.warmth.wait(offset)
                    self._kept[offset] = self._read(offset)
