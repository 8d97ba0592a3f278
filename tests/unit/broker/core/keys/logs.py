"""A log of keyed records in memory."""

from __future__ import annotations

from millpond.wire.records.batch import Batch
from millpond_broker.core.storage.producer_state import Producers


class Log:
    """Batches in memory, with the state of their producers."""

    def __init__(self):
        self.batches, self.producers, self.end = [], Producers(), 0

    def append(self, batch):
        self.batches.append(Batch(batch.header._replace(base_offset=self.end), batch.data))
        self.producers.observe(self.batches[-1].header)
        self.end = self.batches[-1].header.next_offset

    def apply_to(self, index):
        index.feed(
            [each for each in self.batches if each.header.base_offset >= index.end],
            self.producers.transactions,
        )
        while index.is_busy:
            index.work(1)
        return index
