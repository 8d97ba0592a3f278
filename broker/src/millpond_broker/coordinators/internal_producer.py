"""The broker's internal producer: it produces the messages of state machines to topics (rule S1).

A batch carries the machine's own producer id and sequence. So it can be resent until it is acknowledged, and
is stored only once.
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
        """Append a batch to a partition, whichever broker leads it. Returns once it is committed. Raises
        UnknownTopic and UnknownPartition, the leader's errors, and BrokerNotReady or TimeoutError, after
        which the outcome is unknown.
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
            await self.append(topic_id, partition, batch)
        else:
            await self._others.ask(leader, PostBatch(topic_id, batch, partition))

    async def answer(self, question: PostBatch) -> Reply:
        """Append a batch for another broker."""
        try:
            await self.append(question.topic_id, question.partition, question.batch)
        except MillpondError as error:
            return Coordinated(b"", Refused.of(error))
        except TimeoutError:  # the other broker produces it again
            return Coordinated(b"", Refused.of(BrokerNotReady(reason="the replicas did not answer in time")))
        return Coordinated(b"")

    async def append(self, topic_id: bytes, partition: int, batch: bytes) -> None:
        """As `produce`, for a partition that this broker leads."""
        done: asyncio.Future[MillpondError | None] = asyncio.get_running_loop().create_future()
        replica = self._partitions.find(topic_id, partition)
        try:
            is_committed = replica.produce(batch, Acks.ALL, _AckWaiter(done)).settled
        except OutOfOrderSequence:
            # The error tells how far the log has got, and the caller may rely on that (rule Q9).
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
