"""Stops a mirror whose source has lost data, until an operator has decided (rule M3).

The standby may then be the only place that has the lost records. The head keeps the loss, so the mirror stays
stopped also when the source no longer shows it.
"""

from __future__ import annotations

import asyncio
import hashlib
from typing import Final, NoReturn

from millpond._core.mirror.head import Loss, SourceMetadata, has_forked
from millpond._transport.admin.metadata import BEHIND_SECONDS, newest
from millpond._transport.connection.channel import NOTHING
from millpond._transport.connection.connection import Connection
from millpond.mirror._staging import Staging
from millpond.wire.errors import BrokerNotReady, InvalidRequest

LOST_DATA: Final = "the source has lost data"


class LossGuard:
    """Guards one standby. `accepted` is the id of a loss that the operator has accepted."""

    def __init__(self, source: Connection, staging: Staging, accepted: str | None) -> None:
        self._source = source
        self._staging = staging
        self._accepted = accepted

    @property
    def is_accepted(self) -> bool:
        """Whether the next moment is to replace what the source has lost."""
        loss = self._staging.head.loss
        return loss is not None and loss.id == self._accepted

    async def check(self) -> SourceMetadata:
        """Raise InvalidRequest for a loss that is stored, or that the source's metadata show."""
        head = self._staging.head
        if head.loss is not None and not self.is_accepted:
            await self._stop(head.loss)
        is_same_cluster = self._source.view.cluster_id.hex() == head.source
        seen_version = max(head.source_version, self._source.view.version) if is_same_cluster else 0
        metadata = await self._read_metadata(seen_version)
        if metadata.version < seen_version and not self.is_accepted:
            await asyncio.sleep(BEHIND_SECONDS)  # a broker that only lags catches up, or loses contact
            metadata = await self._read_metadata(seen_version)
        is_older = metadata.cluster == head.source and metadata.version < seen_version
        if is_older or has_forked(head, metadata):
            await self.found("its metadata have lost changes that the mirror has seen")
        return metadata

    async def _read_metadata(self, seen_version: int) -> SourceMetadata:
        found, _ = await newest(self._source, NOTHING, self._source.deadline(None))
        if found.version < seen_version and found.out_of_touch:
            raise BrokerNotReady(reason="the source's broker that answers has no contact with a controller")
        starts = {broker.start: broker.epoch for broker in found.brokers if broker.start}
        return SourceMetadata(found.cluster_id.hex(), found.version, starts)

    async def found(self, evidence: str) -> None:
        """Store a loss and raise InvalidRequest, unless it is accepted or there is no moment to protect."""
        head = self._staging.head
        if head.complete is None or self.is_accepted:
            return
        # Each loss has another id, so a flag that is left in a service's command accepts no later one.
        loss_id = hashlib.blake2b(f"{head.source} {head.complete.at_ms}".encode(), digest_size=4).hexdigest()
        head.loss = head.loss or Loss(loss_id, evidence)
        await self._stop(head.loss)

    async def _stop(self, loss: Loss) -> NoReturn:
        reason = (
            f"{LOST_DATA}: {loss.evidence}. The mirror has stopped, and the standby keeps what it has."
            " Either promote the standby, or give up what only it has:"
            f" start the mirror with --accept-loss {loss.id}"
        )
        self._staging.summary = self._staging.summary._replace(problem=reason)
        await self._staging.save()
        if self._accepted is not None:
            reason += f", not {self._accepted}"
        raise InvalidRequest(reason=reason)
