"""Hands out producer ids, which it takes from the cluster's metadata in blocks. `broker.py` is the caller."""

from __future__ import annotations

import asyncio
from typing import Final

from millpond_broker.core.metadata.commands import AllocateProducerIds
from millpond_broker.metadata.proposer import Proposing

PRODUCER_ID_BLOCK: Final = 1000
"""How many producer ids are taken from the metadata at a time. Ids left over when the broker stops are not
used."""


class ProducerIds:
    """Hands out producer ids during one run of a broker."""

    def __init__(self, metadata: Proposing, broker_id: int) -> None:
        self._metadata = metadata
        self._broker_id = broker_id
        self._free_ids: list[int] = []
        """The ids of the current block that are still free, the lowest last."""
        self._taking = asyncio.Lock()

    async def new(self) -> int:
        """Return an id that no other producer of this cluster has ever had."""
        async with self._taking:
            if not self._free_ids:
                epoch = self._metadata.image.brokers[self._broker_id].epoch
                first = await self._metadata.propose(
                    AllocateProducerIds(
                        broker_id=self._broker_id, broker_epoch=epoch, count=PRODUCER_ID_BLOCK
                    )
                )
                assert isinstance(first, int), "the result is the first id of the block"
                self._free_ids = list(range(first + PRODUCER_ID_BLOCK - 1, first - 1, -1))
            return self._free_ids.pop()
