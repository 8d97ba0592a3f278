"""Places records again whose topic has grown since they were buffered, and keeps their order (rule 86).

A batch is *outdated* if it was placed by the number of partitions from before a growth in order. Once no
attempt of it can be in the log, it is split into parts for the partitions that its keys have now. The
invariants:

- A partition gets no new batch while one of its ancestors has an outdated one.
- The parts take their place in each queue by the number of their batch, before all later records.

The accumulator owns `OutdatedBatches`. The sender asks `holds` and calls `place_again`.
"""

from __future__ import annotations

from bisect import insort
from collections import defaultdict
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from millpond._core.cluster_view import TopicView
from millpond._core.producer.batch import PendingBatch
from millpond._core.producer.keyed import IdempotencyKeyQueue
from millpond._core.producer.partition_queue import PartitionQueue
from millpond._core.producer.separating import part_of
from millpond.wire.growths import ancestors, is_outdated

if TYPE_CHECKING:
    from millpond._core.producer.accumulator import Accumulator

OUTDATED_CHECK_SECONDS: Final = 0.01
"""How often the sender looks again while there are outdated batches."""


class OutdatedBatches:
    """The outdated batches of one producer."""

    def __init__(self, accumulator: Accumulator) -> None:
        self.queues: dict[PartitionQueue, None] = {}
        """The queues that may have some."""
        self.topics: dict[bytes, TopicView] = {}
        """The topics that have grown in order, by id."""
        self.splits = 0
        """How many batches have had records for other partitions."""
        self._accumulator = accumulator

    def follow(self, topic: TopicView) -> None:
        """Apply new metadata of a topic, before any record is placed by them."""
        if not topic.growths:
            return
        known = self.topics.get(topic.topic_id)
        if known is not None and (len(known.partitions), len(known.growths)) >= (
            len(topic.partitions),
            len(topic.growths),
        ):
            return
        self._accumulator.release_reservations()
        for queue in list(self._accumulator.active):
            if queue.topic_id == topic.topic_id:
                queue.close_open()
                queue.not_before = 0.0
                self.queues[queue] = None
        self.topics[topic.topic_id] = topic

    def note(self, batch: PendingBatch) -> bool:
        """Return whether a batch is outdated, and remember its queue if so."""
        if not self._is_outdated(batch):
            return False
        self.queues[batch.queue] = None
        return True

    def holds(self, batch: PendingBatch) -> bool:
        """Whether a batch has to wait for `place_again`, before it gets a sequence number."""
        queue = batch.queue
        if (topic := self.topics.get(queue.topic_id)) is None:
            return False
        queues = self._accumulator.queues
        return self.note(batch) or any(
            queues.get((queue.topic_id, ancestor.partition, 0)) in self.queues
            for ancestor in ancestors(topic.growths, queue.partition)
        )

    def _is_outdated(self, batch: PendingBatch) -> bool:
        topic = self.topics.get(batch.queue.topic_id)
        return topic is not None and is_outdated(topic.growths, batch.placed_by)

    def place_again(self) -> list[PartitionQueue]:
        """Place the outdated batches that are certainly not written. Returns the queues that had some."""
        changed = []
        for queue in list(self.queues):
            if not queue.in_flight and any(map(self._is_outdated, queue.ready)):
                changed.append(queue)
                for batch in list(queue.ready):
                    if batch.unknown and not batch.settled:
                        break  # it comes from the fast path, and has to be sent first
                    if self._is_outdated(batch):
                        self._place(batch)
            if not any(map(self._is_outdated, (*queue.in_flight, *queue.ready))):
                del self.queues[queue]
        return changed

    def _place(self, batch: PendingBatch) -> None:
        queue = batch.queue
        if batch.settled:
            queue.ready.remove(batch)
            return
        accumulator, topic = self._accumulator, self.topics[queue.topic_id]
        count = len(topic.partitions)
        key = queue.key if isinstance(queue, IdempotencyKeyQueue) else None
        keyless = queue.partition if key is None else key.partition(count)
        columns = batch.records()
        chosen = set(batch.chosen)
        by_partition: defaultdict[int, list[int]] = defaultdict(list)
        for index, record_key in enumerate(columns.keys or [None] * batch.count):
            if index in chosen:
                by_partition[queue.partition].append(index)
            else:
                by_partition[keyless if record_key is None else topic.partition_for(record_key)].append(index)
        if by_partition.keys() == {queue.partition}:
            batch.placed_by = count
            return
        self.splits += 1
        parts = []
        for number, indexes in by_partition.items():
            parts.append(part := part_of(batch, columns, indexes))
            part.placed_by = count
            if key is None:
                part.queue = accumulator.queue(topic, number)
            else:  # as a repeated call would send it
                part.queue = accumulator.keyed_queue(topic, number, key.of(part.records()))
        # Removed first, so that an interrupt cannot leave a record in two batches.
        queue.ready.remove(batch)
        batch.replace_by(parts)
        accumulator.release_reservations()
        for part in parts:
            part.queue.close_open()
            insort(part.queue.ready, part, key=attrgetter("number"))
            part.queue.filled_at = max(part.queue.filled_at, batch.filled_at)
            accumulator.active[part.queue] = accumulator.filled[part.queue] = None
