"""What a producer has written in its open transaction: all that the commit has to name to the coordinator.

`sender` and `_transport.producer.pipeline` record the batches. `_transport.producer.transactional` and
`staging` add offsets, acknowledged messages and scheduled messages, and the former builds the commit (rule
20).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import groupby

from millpond._core.producer.batch import PendingBatch
from millpond._core.receipts import Receipt
from millpond._core.scopes import Scope
from millpond.wire.errors import MillpondError
from millpond.wire.records.batch import Batch
from millpond.wire.records.header import parse_header


class TransactionWrites:
    """Tracks one open transaction. It commits whole or not at all, so one failed batch dooms it."""

    def __init__(self) -> None:
        self.scope = Scope()
        """The tasks and threads that may write in the transaction."""
        self.followed: set[str] = set()
        """Topics that tables of this program follow."""
        self.kept: dict[PendingBatch, Batch] = {}
        """The encoded batches of the `followed` topics. The tables apply them at the commit."""
        self.partitions: dict[tuple[bytes, int], None] = {}
        """Topic ids and numbers of all partitions that an attempt was sent to."""
        self.records: dict[tuple[bytes, int], int] = {}
        """The number of acknowledged records in each partition."""
        self.leader_epochs: dict[tuple[bytes, int], int] = {}
        """For each partition, the earliest leader epoch in which a batch was acknowledged."""
        self.error: MillpondError | None = None
        """The first error of a batch, which prevents the commit."""
        self.reason = ""
        """Why the transaction was aborted, unless the program chose to. It is the reason in the error."""
        self.is_ending = False
        """Whether the transaction accepts no more records."""
        self.groups: dict[str, int] = {}
        """Consumer groups that have offsets in the transaction, each with its coordinator's leader epoch."""
        self.messages: dict[Receipt, str] = {}
        """The receipts of the work queues' messages that the transaction acknowledges, each with
        its topic.
        """
        self.scheduled: dict[bytes, None] = {}
        """The ids of the topics for which the transaction schedules or cancels messages."""
        self.has_joined = False
        """Whether brokers know that `messages` belong to the transaction."""
        self.is_in_doubt = False
        """Whether a request to commit may have reached the coordinator, and its outcome is unknown."""

    def __bool__(self) -> bool:
        """Whether a broker may know of the transaction."""
        return bool(self.partitions or self.groups or self.has_joined or self.scheduled)

    def sending(self, batch: PendingBatch, encoded: bytes) -> None:
        """Note an attempt to write a batch."""
        self.partitions[batch.queue.topic_id, batch.queue.partition] = None
        if batch.queue.topic in self.followed:
            self.kept[batch] = Batch(parse_header(encoded), encoded)

    def settled(self, batch: PendingBatch) -> None:
        """Note that a batch was acknowledged, or has failed."""
        if batch.error is not None:
            self.failed(batch.error)
            return
        for part in batch.carriers:
            self._add(self.records, part)
            self.acknowledged_in(part.queue.topic_id, part.queue.partition, part.acked_epoch)

    def acknowledged_in(self, topic_id: bytes, partition: int, leader_epoch: int) -> None:
        """Note that a partition has acknowledged a part of the transaction in this leader epoch."""
        earliest = self.leader_epochs.get((topic_id, partition), leader_epoch)
        self.leader_epochs[topic_id, partition] = min(earliest, leader_epoch)

    def expected_record_counts(self, unsettled: Iterable[PendingBatch]) -> dict[tuple[bytes, int], int]:
        """Return how many records of the transaction each partition of these batches will have, once the
        batches are acknowledged.
        """
        counts: dict[tuple[bytes, int], int] = {}
        for batch in unsettled:
            key = batch.queue.topic_id, batch.queue.partition
            counts.setdefault(key, self.records.get(key, 0))
            self._add(counts, batch)
        return counts

    @staticmethod
    def _add(records: dict[tuple[bytes, int], int], batch: PendingBatch) -> None:
        key = batch.queue.topic_id, batch.queue.partition
        records[key] = records.get(key, 0) + len(batch)

    def failed(self, error: MillpondError) -> None:
        """Record an error that prevents the commit. Only the first is kept."""
        self.error = self.error or error

    def queues(self) -> dict[tuple[str, bytes, int], list[Receipt]]:
        """Return the receipts of the acknowledged messages, by group, topic id and partition."""
        by_queue: dict[tuple[str, bytes, int], list[Receipt]] = {}
        for receipt in self.messages:
            by_queue.setdefault((receipt.group, receipt.topic_id, receipt.partition), []).append(receipt)
        return by_queue

    def by_topic(self) -> Mapping[bytes, list[int]]:
        """The numbers of the partitions, by topic id. A topic with only scheduled messages has none."""
        ordered = groupby(sorted(self.partitions), key=lambda partition: partition[0])
        written = {topic_id: [number for _, number in partitions] for topic_id, partitions in ordered}
        return {topic_id: [] for topic_id in self.scheduled} | written
