"""Keeps a follower from deleting records that have expired only by other brokers' clocks (rule 45).

A follower normally adopts its leader's log start (rule 7). But if the other clocks have jumped ahead, the
leader's retention deletes young records, and this replica may then have the last copy of them.

Each `Partition` has one guard, which outlasts changes of the leader. `follower` asks the guard before it
adopts a log start.
"""

from __future__ import annotations

import logging
from typing import Final

from millpond.wire.errors import MillpondError
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.cluster.clocks import SKEW_MS_MAX
from millpond_broker.observe.logs import event
from millpond_broker.replication.preloader import Preloader, Wake
from millpond_broker.storage.log import Log
from millpond_broker.system import ClusterClock

_log: Final = logging.getLogger(__name__)


class DeletionGuard:
    """Decides how far one replica follows its leader's deletions."""

    def __init__(self, clock: ClusterClock, preloader: Preloader) -> None:
        self._clock = clock
        self._preloader = preloader
        # A leader has deleted the records before this offset for their age, which this machine's clock
        # contradicts.
        self._contradicted_start = 0

    def log_start_to_follow(self, name: TopicPartition, log: Log, leaders_start: int, ask_again: Wake) -> int:
        """Return the offset before which this follower deletes its records.

        Normally that is `leaders_start`, the leader's log start. If only other brokers' clocks say that the
        records have expired, the follower keeps them, and an earlier offset is returned. The follower also
        keeps them while their timestamps are being read from the disk; `ask_again` is called after that read.
        """
        age_ms_max = log.options.retention_ms
        own_ms = self._clock.own_ms()
        cluster_ms = self._clock.now_ms()
        if age_ms_max is None:
            return leaders_start
        is_own_clock_behind = cluster_ms - own_ms > SKEW_MS_MAX
        was_contradicted = leaders_start <= self._contradicted_start
        if not is_own_clock_behind and not was_contradicted:
            return leaders_start

        # Records before these times have expired by this machine's clock, and may have by the leader's.
        own_limit_ms = own_ms - age_ms_max
        others_limit_ms = cluster_ms + SKEW_MS_MAX - age_ms_max
        wake = ask_again
        if was_contradicted:  # nobody waits for the answer then, and the next push asks again anyway
            wake = _do_nothing
        if not self._preloader.is_cached_for_times((own_limit_ms, others_limit_ms), wake):
            return log.log_start
        try:
            first_young = log.find_time(own_limit_ms, leaders_start)
            if first_young is None:
                return leaders_start  # the records are old by every clock
            if not was_contradicted and log.find_time(others_limit_ms, leaders_start) is not None:
                return leaders_start  # some are young by every clock, so their age was not the reason
        except MillpondError:  # a log that cannot be read is repaired, and the guard is asked again then
            return log.log_start

        kept_from, _ = first_young
        if not was_contradicted:
            self._contradicted_start = leaders_start
            fields = {"from_offset": kept_from, "next_offset": leaders_start}
            event(_log, logging.ERROR, "deletion_not_followed", log=str(name), **fields)
        return kept_from


def _do_nothing() -> None:
    pass
