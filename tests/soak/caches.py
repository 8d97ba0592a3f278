"""The caches that are still filling after a short soak's warm-up: their memory, and how full they are.

The soak subtracts their memory before it looks for a leak. An overestimate would hide one, so the sizes of
entries are rounded down. Entries are counted, since a cache's own counter could be the bug.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from millpond_broker.observe import recent_batches
from millpond_broker.replication import latest_batches
from millpond_gateway.mqtt.routing import log as mqtt_log

STORED_BATCH_BYTES: Final = 130
"""The objects of one entry in `LatestBatches`, without its data."""
WRITTEN_BATCH_BYTES: Final = 200
"""One entry in `RecentBatches`."""
MQTT_BATCH_BYTES: Final = 1700
"""A batch with one small message in the gateway's `Log`."""
PARTITIONS_MAX: Final = 200
"""More than the soak's topics have. Each has one `LatestBatches`, so further ones are leaked."""


class Fill(NamedTuple):
    """All caches of one kind in a process."""

    memory_bytes: int
    share: float
    """The fraction of the bound that is used."""


def latest_batches_fill(caches: Sequence[latest_batches.LatestBatches]) -> Fill:
    """Each partition has its own bound. It may be exceeded by the newest batch, which is added first."""
    sizes = [[len(framed) for *_, framed in cache._batches.copy()] for cache in caches]
    memory_bytes = sum(sum(each) + STORED_BATCH_BYTES * len(each) for each in sizes)
    fullest_bytes = max((sum(each[1:]) for each in sizes), default=0)
    in_use = sum(map(bool, sizes))
    return Fill(memory_bytes, max(fullest_bytes / latest_batches.BYTES_MAX, in_use / PARTITIONS_MAX))


def recent_batches_fill(caches: Sequence[recent_batches.RecentBatches]) -> Fill:
    """A broker has one, with two queues. A query adds a batch to the second before it evicts one."""
    new = sum(len(cache._new) for cache in caches)
    known = sum(len(cache._known) for cache in caches)
    return Fill((new + known) * WRITTEN_BATCH_BYTES, max(new, known - 1) / recent_batches.BATCHES_MAX)


def mqtt_fill(logs: Sequence[mqtt_log.Log]) -> Fill:
    """The soak's gateway has one, since all its clients are anonymous."""
    batches = sum(len(partition) for log in logs for partition in log._recent)
    counted_bytes = batches * (mqtt_log.BATCH_BYTES + mqtt_log.RECORD_BYTES)
    return Fill(batches * MQTT_BATCH_BYTES, counted_bytes / mqtt_log.RECENT_BYTES_MAX)


CACHES: Final[dict[str, tuple[type, Callable[[Any], Fill]]]] = {
    "latest batches": (latest_batches.LatestBatches, latest_batches_fill),
    "recent batches": (recent_batches.RecentBatches, recent_batches_fill),
    "MQTT messages": (mqtt_log.Log, mqtt_fill),
}
