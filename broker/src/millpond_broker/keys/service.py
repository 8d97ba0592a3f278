"""The key indexes of the partitions that this broker leads, and the task that builds them and expires keys.

`features` runs the task. `keys.stream` and `jobs.service` find a partition's index here.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Final

from millpond.wire.errors import InvalidConfig, MillpondError
from millpond_broker.core.cluster.early_warnings import Use
from millpond_broker.core.cluster.internal_topics import check_not_internal
from millpond_broker.core.keys.ages import Arrivals
from millpond_broker.keys.leader import PartitionKeys
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import Gauge
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import ClusterClock
from millpond_broker.ticks import event_or_tick

_log: Final = logging.getLogger(__name__)

EXPIRY_SECONDS: Final = 0.25
"""How often expired keys that nobody asks for get their tombstones."""
REPLICAS_SECONDS: Final = 2.0
"""How often all replicas are searched for those of topics with an index."""
_UNREAD: Final = attrgetter("unread")


class Keys:
    """Finds the `PartitionKeys` of a partition. `run` is its task."""

    def __init__(self, partitions: ReplicaManager, clock: ClusterClock) -> None:
        self.waiting = 0
        """How many reads wait, on all streams. A read with a long key counts several times."""
        self.on_index: Callable[[PartitionKeys], None] = lambda _: None
        """Called with each new `PartitionKeys`, as a leadership begins."""
        self._partitions = partitions
        self._clock = clock
        self._led: dict[Partition, PartitionKeys] = {}
        # The code of each index's last error in the background, so that a repeated error is logged once.
        self._last_error_codes: dict[PartitionKeys, str] = {}
        self._added = asyncio.Event()  # set when there is a new index, or the disk has read what one needs
        # For all replicas of topics with an index. Followers note arrivals too, since they may lead next
        # (rule K5).
        self._arrivals: dict[Partition, Arrivals] = {}
        self._search_at = 0.0
        """When `_note_arrivals` next searches all replicas for those of topics with an index."""
        partitions.on_key_index = self._add

    def _add(self, partition: Partition) -> None:
        assert partition.keys is not None, "it has just got its index"
        arrivals = self._arrivals.setdefault(partition, Arrivals())
        self._led[partition] = PartitionKeys(
            partition, partition.keys, self._clock, arrivals, self._added.set
        )
        self._added.set()
        self.on_index(self._led[partition])

    def find(self, topic_id: bytes, number: int) -> PartitionKeys:
        """Return the keys of a partition that this broker leads.

        Raises as `ReplicaManager.find` and `Partition.leading`, and InvalidConfig if the topic has no index.
        """
        check_not_internal(topic_id)
        partition = self._partitions.find(topic_id, number)
        if partition.keys is None:
            partition.leading()
            partition.check_restored()
            raise InvalidConfig(key="key_index", reason=f"is not set for topic {partition.name.topic!r}")
        return self._led[partition]

    async def run(self) -> None:
        """Build the indexes and expire keys, until cancelled. The indexes take turns, and each step is
        followed by a turn of the event loop.

        Of those that are being built, only the one with the least to read has turns, unless it waits for the
        disk. So each serves as early as it can, and its table stays in the processor's cache.
        """
        while True:
            self._added.clear()
            self._note_arrivals()
            self._led = {partition: keys for partition, keys in self._led.items() if not keys.has_ended}
            self._last_error_codes = {
                keys: code for keys, code in self._last_error_codes.items() if not keys.has_ended
            }
            later = sorted(filter(_UNREAD, self._led.values()), key=_UNREAD, reverse=True)
            busy = [keys for keys in self._led.values() if not keys.unread]
            until = self._clock.monotonic() + EXPIRY_SECONDS
            while (busy or later) and self._clock.monotonic() < until and not self._added.is_set():
                if later and not any(map(_UNREAD, busy)):
                    busy.append(later.pop())
                busy = [keys for keys in busy if await self._step(keys)]
            if not (busy or later):
                await event_or_tick(self._added, EXPIRY_SECONDS if self._arrivals else REPLICAS_SECONDS)

    def _note_arrivals(self) -> None:
        if (now := self._clock.monotonic()) >= self._search_at:
            self._search_at = now + REPLICAS_SECONDS
            indexed = (each for each in self._partitions if each.options.keys is not None)
            self._arrivals = {each: self._arrivals.get(each) or Arrivals() for each in indexed}
        for partition, arrivals in self._arrivals.items():
            arrivals.note(partition.high_watermark, self._clock.steady_ms())

    async def _step(self, keys: PartitionKeys) -> bool:
        """Do one step of an index's background work, and return whether it has more to do now."""
        try:
            has_more = keys.work()
        except MillpondError as error:
            if not keys.has_ended and self._last_error_codes.get(keys) != error.code:
                self._last_error_codes[keys] = error.code
                name = str(keys.partition.name)
                event(_log, logging.WARNING, "key_index_held_up", log=name, error=str(error))
            return False
        if has_more:
            await asyncio.sleep(0)
        return has_more

    def uses(self) -> Iterator[Use]:
        """Yield how full each index is."""
        for partition, keys in self._led.items():
            if not keys.has_ended and (rules := partition.options.keys) is not None:
                topic, number = partition.name
                yield Use(f"keys_max of {topic}-{number}", keys.index.weight, rules.keys_max)

    def gauges(self) -> Iterator[Gauge]:
        """Yield the metrics that are computed when they are scraped."""
        counts = Counter[str]()
        for partition, keys in self._led.items():
            if not keys.has_ended:
                counts[partition.name.topic] += keys.index.entries.count
        for topic, count in counts.items():
            yield "indexed_keys", {"topic": topic}, count
        yield "key_waits", {}, self.waiting
