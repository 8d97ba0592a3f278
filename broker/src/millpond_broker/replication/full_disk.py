"""Removes replicas that cannot write from service, so that the others can continue (rule 40).

A replica that lacks space or descriptors resigns if it leads, and leaves the ISR at once if it follows,
provided that enough others are in sync to go on without it. Then it stays out for a while. Otherwise it would
be in sync again, and the preferred leader, before the next record shows that it still cannot write.
Afterwards it follows like any replica that lags: it trims its log with the leader, and joins the ISR when it
has caught up.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from millpond_broker.core.metadata.apply import PartitionImage, TopicImage
from millpond_broker.observe.logs import event
from millpond_broker.replication.partition import Partition
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

OUT_SECONDS: Final = 3.0
"""How long such a replica stays out: longer than producers wait before they send again."""
OFFER_SECONDS: Final = 300.0
"""Between two times that a replica steps aside because of the reserve (rule 73)."""


class FullDisk:
    """Keeps replicas that cannot write out of service for a while. Call `tick` several times a second.
    `follow_again` is called for each replica whose OUT_SECONDS have passed.
    """

    def __init__(
        self, clock: Clock, resign: Callable[[Partition], None], follow_again: Callable[[Partition], None]
    ) -> None:
        self._clock = clock
        self._resign = resign
        self._follow_again = follow_again
        self._out_until: dict[Partition, float] = {}  # at most the partitions of this broker
        self._offered_until: dict[Partition, float] = {}

    def suspend_replica(self, partition: Partition, topic: TopicImage, state: PartitionImage) -> None:
        """Take a member of the ISR that could not write out of service. If the others are too few to accept
        records, it stays: clients then learn the true cause, and its log can still be read and trimmed.
        """
        if len(state.isr) <= topic.min_insync_of(len(state.replicas)):
            return
        if partition not in self._out_until:
            event(_log, logging.WARNING, "stepped_aside", log=str(partition.name))
        self._out_until[partition] = self._clock.monotonic() + OUT_SECONDS
        if partition.following is not None:
            partition.following.withdraw()
        else:
            self._resign(partition)

    def should_offer(self, partition: Partition, *, is_urgent: bool) -> bool:
        """Whether a leader whose disk is down to its reserve is to let another replica try. The others may be
        as full, so it does that only now and then, unless it has hardly any space left.
        """
        now = self._clock.monotonic()
        if not is_urgent and now < self._offered_until.get(partition, now):
            return False
        self._offered_until[partition] = now + OFFER_SECONDS
        return True

    def is_out(self, partition: Partition) -> bool:
        """Whether the replica is suspended after a failed write, and must not follow yet."""
        return partition in self._out_until

    def tick(self) -> None:
        """Let the replicas whose OUT_SECONDS have passed follow again."""
        now = self._clock.monotonic()
        if self._offered_until:
            self._offered_until = {at: until for at, until in self._offered_until.items() if until > now}
        for partition in [at for at, until in self._out_until.items() if until <= now]:
            del self._out_until[partition]
            self._follow_again(partition)
