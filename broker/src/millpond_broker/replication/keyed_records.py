"""Finds out whether a replica holds a keyed record, before its topic gets more partitions (rule 82).

Batch headers tell, in the data of every release, so producing records keeps no account of it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final
from weakref import WeakKeyDictionary

from millpond.wire.errors import BrokerNotReady
from millpond.wire.records.header import Attributes
from millpond_broker.replication.partition import Partition
from millpond_broker.storage.log import Log

STEP_BYTES: Final = 128 << 10
"""How much is read before other tasks get a turn."""
SEARCH_SECONDS: Final = 1.0
"""How long one request searches. It is less than the time that another broker waits for the response."""


class KeySearch:
    """Searches logs for keyed records. A repeated request continues where the previous one has stopped."""

    def __init__(self) -> None:
        # For each log, its generation and the offset before which it has no keyed record.
        self._searched: WeakKeyDictionary[Log, tuple[int, int]] = WeakKeyDictionary()

    async def has_keys(self, partition: Partition) -> bool:
        """Whether the replica has a keyed record. Raises BrokerNotReady if the search has to be continued,
        and the errors of `Log.read`.
        """
        log = partition.log
        end = 0 if log is None else log.log_end
        with suppress(TimeoutError):
            async with asyncio.timeout(SEARCH_SECONDS):
                while log is not None:
                    await asyncio.sleep(0)
                    await partition.preloader.wait(self._position(log), STEP_BYTES)
                    if partition.log is not log:
                        break
                    batches = log.read(self._position(log), STEP_BYTES, end)
                    if not batches:
                        return False
                    for stored in batches:
                        attributes = stored.batch.header.attributes
                        if attributes & Attributes.KEYS and not attributes & Attributes.CONTROL:
                            return True
                    self._searched[log] = log.generation, batches[-1].batch.header.next_offset
        raise BrokerNotReady(
            reason=f"{partition.name.topic}-{partition.name.partition} is still being searched for keyed"
            " records; repeat the call to continue, or pass --reorder-keys if their order does not matter"
        )

    def _position(self, log: Log) -> int:
        generation, offset = self._searched.get(log, (None, 0))
        return max(log.log_start, offset if generation == log.generation else 0)
