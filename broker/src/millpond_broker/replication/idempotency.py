"""Expires the idempotency keys of a broker's replicas, bounds their sum, and warns if they last less than a
day (rule 71).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Final

from millpond_broker.core.storage.idempotency_keys import WINDOW_MS, share_memory
from millpond_broker.observe.logs import event
from millpond_broker.replication.partition import Partition
from millpond_broker.system import ClusterClock

_log: Final = logging.getLogger(__name__)

IDEMPOTENCY_BYTES_MAX: Final = 256 << 20
"""The default for all replicas together: seven million keys."""
RETRIES_MS: Final = 900_000
"""A producer that wrote this recently may still be retrying."""
WARNING_SECONDS: Final = 3600.0
"""How long a warning about a topic is not repeated."""


class KeyWindows:
    """The part of the upkeep that concerns idempotency keys."""

    def __init__(
        self,
        clock: ClusterClock,
        bytes_max: int,
        is_in_sync: Callable[[Partition], bool],
        fetch_keys: Callable[[Partition], None],
    ) -> None:
        self._fetch_keys = fetch_keys
        self._is_in_sync = is_in_sync
        self._clock = clock
        self._bytes_max = bytes_max
        self._warned_at: dict[str, float] = {}  # by topic, within WARNING_SECONDS

    def tend(self, partitions: Iterable[Partition]) -> None:
        """Do one round over all replicas of this broker."""
        now_ms = self._clock.now_ms()
        is_in_doubt = self._clock.is_in_doubt()
        logs = []
        for partition in partitions:
            if (log := partition.log) is None:
                continue
            keys = log.producers.keys
            keys.note_time(
                now_ms, is_current=self._is_in_sync(partition) and not partition.options.is_restoring
            )
            if (active_ms := log.producers.take_displaced_ms()) and now_ms - active_ms < RETRIES_MS:
                silent_seconds = max(now_ms - active_ms, 0) // 1000
                event(
                    _log,
                    logging.WARNING,
                    "producers_forgotten",
                    log=str(log.partition),
                    silent_seconds=silent_seconds,
                )
            # Nobody tells a leader whether there are keys or producers where it lacks them, so it asks.
            # A follower may have been told before its feature level allowed it to fetch keys.
            leads_without_keys = keys.lacks_below > 0 and partition.leader is not None
            if keys.is_incomplete or log.producers.lacks_below or leads_without_keys:
                self._fetch_keys(partition)
            if not keys.is_blank:
                logs.append(log)
                if not is_in_doubt:
                    keys.expire(now_ms)
        share_memory([log.producers.keys for log in logs], self._bytes_max)
        now = self._clock.monotonic()
        self._warned_at = {topic: at for topic, at in self._warned_at.items() if now - at < WARNING_SECONDS}
        for log in logs:
            keys = log.producers.keys
            if (
                window_ms := keys.window_ms(now_ms)
            ) < WINDOW_MS and log.partition.topic not in self._warned_at:
                self._warned_at[log.partition.topic] = now
                event(
                    _log,
                    logging.WARNING,
                    "idempotency_window_short",
                    log=str(log.partition),
                    window_seconds=window_ms // 1000,
                    keys=keys.count,
                    idempotency_keys_max=log.options.idempotency_keys_max,
                )
