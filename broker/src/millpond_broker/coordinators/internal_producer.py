"""The broker's internal producer: it appends the broker's own batches to topics, on any leader (rule S1).

The caller puts its own producer id and sequence into the batch. So the caller can resend the batch until it
is acknowledged, and the batch is stored only once. This module never retries.

`schedules/` produces scheduled messages with it, `queues/dead_letters.py` dead letters, and `jobs/` the
messages of jobs.
"""

from __future__ import annotations

import asyncio
from typing import Final

from millpond.wire.errors import (
    BrokerNotReady,
    MillpondError,
    OutOfOrderSequence,
    UnknownPartition,
    UnknownTopic,
)
from millpond_broker.core.metadata.results import Refused
from millpond_broker.core.replication.leader import Acks
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.peers.control_messages import Coordinated, PostBatch, Reply
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.replication.cuts import check_placement, has_cuts
from millpond_broker.replication.replica_manager import ReplicaManager

PRODUCE_SECONDS_MAX: Final = 3.0
"""The timeout of one attempt, until all in-sync replicas have the batch."""


class InternalProducer:
    """Appends a batch to a partition, locally or through the broker that leads it."""

    def __init__(
        self, metadata: Proposing, partitions: ReplicaManager, others: OtherBrokers, *, broker_id: int
    ) -> None:
        self._metadata = metadata
        self._partitions = partitions
        self._others = others
        self._broker_id = broker_id

    async def produce(self, topic_id: bytes, partition: int, batch: bytes) -> None:
        """Append a batch to a partition, whichever broker leads it, and return once the batch is committed.

        Raises UnknownTopic, UnknownPartition, and the leader's errors. After BrokerNotReady or TimeoutError,
        the outcome is unknown.
        """
        topic = self._metadata.image.topics.get(topic_id)
        if topic is None:
            raise UnknownTopic(topic=topic_id.hex())
        if partition >= len(topic.partitions):
            raise UnknownPartition(topic=topic.name, partition=partition, partitions=len(topic.partitions))
        leader = topic.partitions[partition].leader
        if leader is None:
            raise BrokerNotReady(reason=f"{topic.name}-{partition} has no leader now")
        if leader == self._broker_id:
            await self._append_placed(topic_id, partition, batch)
        else:
            await self._others.ask(leader, PostBatch(topic_id, batch, partition))

    async def answer(self, question: PostBatch) -> Reply:
        """Append a batch for another broker."""
        try:
            await self._append_placed(question.topic_id, question.partition, question.batch)
        except MillpondError as error:
            return Coordinated(b"", Refused.of(error))
        except TimeoutError:  # the other broker sends the batch again
            return Coordinated(b"", Refused.of(BrokerNotReady(reason="the replicas did not answer in time")))
        return Coordinated(b"")

    async def _append_placed(self, topic_id: bytes, partition: int, batch: bytes) -> None:
        """As `append`, but reject keys that a growth has moved to another partition (rule 85)."""
        topic = self._metadata.image.topics.get(topic_id)
        if topic is not None and has_cuts(topic):
            check_placement(topic, self._partitions.find(topic_id, partition), batch, 0)
        await self.append(topic_id, partition, batch)

    async def append(self, topic_id: bytes, partition: int, batch: bytes) -> None:
        """As `produce`, for a partition that this broker leads."""
        done: asyncio.Future[MillpondError | None] = asyncio.get_running_loop().create_future()
        replica = self._partitions.find(topic_id, partition)
        try:
            is_committed = replica.produce(batch, Acks.ALL, _AckWaiter(done)).settled
        except OutOfOrderSequence:
            # The error tells which sequence the log has reached, and the caller may take the earlier
            # batches as written (rule Q9). So raise it only once the log is committed up to its end.
            log, leader = replica.leading()
            if not leader.wait(log.log_end, Acks.ALL, _AckWaiter(done)):
                await _wait_for_commit(done)
            raise
        if not is_committed:
            await _wait_for_commit(done)


async def _wait_for_commit(done: asyncio.Future[MillpondError | None]) -> None:
    async with asyncio.timeout(PRODUCE_SECONDS_MAX):
        error = await done
    if error is not None:
        raise error


class _AckWaiter:
    """An `AckReceiver` that completes a future when one batch is committed or has failed."""

    def __init__(self, done: asyncio.Future[MillpondError | None]) -> None:
        self._done = done

    def settle(self, error: MillpondError | None) -> None:
        if not self._done.done():  # the wait may have timed out
            self._done.set_result(error)
