"""A log of batch headers in memory."""

from __future__ import annotations

from millpond.wire.records.batch import Batch, Producer, encode_batch
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.core.transactions import log
from millpond_broker.core.transactions.log import LogTransactions, Transaction


class Log:
    """A log of headers."""

    def __init__(self) -> None:
        self.producers = Producers()
        self.end = 0

    @property
    def transactions(self) -> LogTransactions:
        return self.producers.transactions

    def append(self, batch: Batch) -> Batch:
        header = batch.header._replace(base_offset=self.end)
        self.end = header.next_offset
        self.producers.observe(header)
        return Batch(header, batch.data)

    def write(self, transaction: Transaction, count: int = 1, sequence: int = 0) -> Batch:
        producer = Producer(*transaction, sequence)
        return self.append(encode_batch([b"v"] * count, 1, producer=producer, is_transactional=True))

    def mark(self, transaction: Transaction, *, is_committed: bool = True) -> None:
        self.append(log.marker(transaction, is_committed=is_committed))
