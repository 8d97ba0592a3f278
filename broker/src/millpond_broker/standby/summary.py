"""What a mirror says about a standby in the key of each head, and the metrics that follow from it (rule M2).

`features` runs `StandbyGauges`, and `rpc/standby.py` answers with the summary itself.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from google.protobuf.message import DecodeError

from millpond.v1.backup_pb2 import StandbySummary
from millpond.wire.errors import CorruptBatch, MillpondError
from millpond.wire.standby import HEADS_PARTITION, ROLES, STANDBY_TOPIC
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.observe.metrics import Gauge
from millpond_broker.standby.staging import StagedRecord, Staging, read_last
from millpond_broker.system import Clock
from millpond_broker.ticks import next_tick

POLL_SECONDS: Final = 1.0
"""How often a standby's brokers look for a new head."""


def decode_summary(head: StagedRecord | None) -> StandbySummary:
    """Return the summary of a head, or an empty one if there is no head. Raises CorruptBatch."""
    if head is None:
        return StandbySummary()
    try:
        return StandbySummary.FromString(head.key)
    except DecodeError:
        raise CorruptBatch(reason=f"the last head in {STANDBY_TOPIC} has no summary as its key") from None


class StandbyGauges:
    """Follows the heads while this broker leads them. `run` is its task."""

    def __init__(self, metadata: Metadata, staging: Staging, clock: Clock) -> None:
        self._metadata = metadata
        self._staging = staging
        self._clock = clock
        self._summary: StandbySummary | None = None
        """That of the last head that was read; None unless this broker leads the heads."""
        self._read_at: tuple[object, int] | None = None
        """The leadership and the high watermark that `_summary` belongs to."""

    async def run(self) -> None:
        """Read each new head, until cancelled."""
        while True:
            with suppress(MillpondError):  # the last summary stays, and grows old
                await self._refresh()
            if self._metadata.image.role.is_standby:
                await next_tick(POLL_SECONDS)
            else:
                await self._metadata.wait(lambda image: image.role.is_standby)

    async def _refresh(self) -> None:
        try:
            heads = self._staging.partition(HEADS_PARTITION)
            _, leader = heads.leading()
        except MillpondError:  # another broker reports, or the cluster is no standby
            self._summary = None
            self._read_at = None
            return
        position = leader, leader.high_watermark
        if position != self._read_at:
            self._summary = decode_summary(await read_last(heads))
            self._read_at = position

    def gauges(self) -> Iterator[Gauge]:
        """Yield the metrics that are computed when they are scraped."""
        role = self._metadata.image.role
        for name in ROLES:
            yield "cluster_role", {"role": name}, int(name == role.name)
        if self._summary is None or not role.is_standby:
            return
        # Without a complete moment, a promotion would lose everything. That must trip any alert.
        age_seconds = math.inf
        if self._summary.moment_ms:
            age_seconds = max(0, self._clock.now_ms() - self._summary.moment_ms) / 1000
        yield "standby_moment_age_seconds", {}, age_seconds
        yield "standby_gaps", {}, self._summary.gaps
        yield "standby_source_gone_back", {}, int(bool(self._summary.loss))
