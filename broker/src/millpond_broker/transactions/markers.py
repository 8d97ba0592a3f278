"""Tells partitions how transactions have ended, whichever broker leads them (rule 20).

The leader of a partition writes a marker to its log. It can be told any number of times, and writes one. Its
readers go by that at once, because the outcome is final. The leader after it may not have the marker, and is
told again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, NamedTuple

from millpond.wire.errors import BrokerNotReady, MillpondError
from millpond_broker.core.transactions import messages as m
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.core.transactions.state import Decision
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.peers.control_messages import Transact
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.replication.partition import AckReceiver
from millpond_broker.replication.replica_manager import ReplicaManager

MARK_SECONDS_MAX: Final = 2.0
"""For all replicas in sync to have the markers. The rest is told again."""
TOGETHER: Final = 50
"""Markers that are written before other tasks get their turns."""


class Marker(NamedTuple):
    """How a transaction has ended, for one partition."""

    topic_id: bytes
    partition: int
    transaction: Transaction
    is_committed: bool
    group: str = ""
    """With a group: its queue is told, and no marker is written."""


EndMessages = Callable[[Marker], Awaitable[None]]
"""Settles messages that are part of a transaction, or gives them back. Returns when that is stored."""


class Markers:
    """See the module. `run` owns its tasks."""

    def __init__(
        self,
        metadata: Proposing,
        partitions: ReplicaManager,
        others: OtherBrokers,
        *,
        broker_id: int,
        end_messages: EndMessages,
    ) -> None:
        self._metadata = metadata
        self._partitions = partitions
        self._others = others
        self._broker_id = broker_id
        self._end_messages = end_messages
        # By the broker that leads the partition. They leave together at the end of a turn of the event loop.
        self._waiting: dict[int, list[tuple[Marker, asyncio.Future[bool]]]] = {}
        self._tasks: asyncio.TaskGroup | None = None

    async def run(self) -> None:
        """Until cancelled."""
        async with asyncio.TaskGroup() as self._tasks:
            await asyncio.Event().wait()

    @staticmethod
    def of(decision: Decision) -> list[Marker]:
        """What has to be told of a decision, but to consumer groups."""
        return [
            Marker(
                bytes.fromhex(part.topic_id),
                partition,
                decision.transaction,
                decision.is_committed,
                part.group,
            )
            for part in decision.written
            for partition in part.partitions
        ]

    def write_here(self, markers: Sequence[Marker], told: AckReceiver) -> bool:
        """Write markers at once, if this broker leads all of their partitions. `told` is called for each one,
        when the replicas in sync have it.

        Returns False if some could not be written. Then `write` has to tell them all, and `told` may not hear
        of each.
        """
        if not 0 < len(markers) <= TOGETHER or any(marker.group for marker in markers):
            return False
        try:
            for marker in markers:
                partition = self._partitions.find(marker.topic_id, marker.partition)
                if partition.mark(marker.transaction, told, is_committed=marker.is_committed):
                    told.settle(None)
        except MillpondError:
            return False
        return True

    async def write(self, markers: Iterable[Marker], metadata_version: int) -> list[Marker]:
        """Tell the partitions once. Return the markers that have to be told again.

        Partitions are done with if they are gone. Metadata older than `metadata_version` do not prove that.
        """
        asked: list[tuple[Marker, asyncio.Future[bool]]] = []
        again: list[Marker] = []
        image = self._metadata.image
        for marker in markers:
            topic = image.topics.get(marker.topic_id)
            if topic is None or marker.partition >= len(topic.partitions):
                if image.version < metadata_version:
                    again.append(marker)
                continue
            leader = topic.partitions[marker.partition].leader
            if leader is None:
                again.append(marker)
            else:
                asked.append((marker, self._send(leader, marker)))
        if asked:
            await asyncio.wait([done for _, done in asked])
        return again + [marker for marker, done in asked if not done.result()]

    def _send(self, leader: int, marker: Marker) -> asyncio.Future[bool]:
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if leader not in self._waiting:
            assert self._tasks is not None, "it runs"
            self._waiting[leader] = []
            self._tasks.create_task(self._flush(leader), name=f"markers for {leader}")
        self._waiting[leader].append((marker, done))
        return done

    async def _flush(self, leader: int) -> None:
        sent = self._waiting.pop(leader)
        done: Sequence[bool] = ()
        try:
            markers = [marker for marker, _ in sent]
            if leader == self._broker_id:
                done = await self.mark(markers)
            else:
                request = m.CODEC.encode(encoded(markers))
                reply = m.CODEC.decode(await self._others.ask(leader, Transact(request)))
                assert isinstance(reply, m.Marked), "the answer to markers"
                done = reply.done
        except (MillpondError, TimeoutError):
            pass  # they are told again
        finally:
            for (_, waiting), is_done in zip(sent, [*done, *[False] * (len(sent) - len(done))], strict=True):
                if not waiting.done():
                    waiting.set_result(is_done)

    async def mark(self, markers: Sequence[Marker]) -> list[bool]:
        """Write markers to partitions that this broker leads. Return which ones all replicas in sync have."""
        waiting = [_Waiting() for _ in markers]
        for number, (marker, each) in enumerate(zip(markers, waiting, strict=True), 1):
            if marker.group:
                assert self._tasks is not None, "it runs"
                self._tasks.create_task(self._tell_queue(marker, each), name="messages of a transaction")
                continue
            try:
                partition = self._partitions.find(marker.topic_id, marker.partition)
                if partition.mark(marker.transaction, each, is_committed=marker.is_committed):
                    each.settle(None)
            except MillpondError as error:
                each.settle(error)
            if number % TOGETHER == 0:
                await asyncio.sleep(0)
        if waiting:
            await asyncio.wait([each.done for each in waiting], timeout=MARK_SECONDS_MAX)
        return [each.done.done() and each.done.result() for each in waiting]

    async def _tell_queue(self, marker: Marker, waiting: _Waiting) -> None:
        try:
            async with asyncio.timeout(MARK_SECONDS_MAX):
                await self._end_messages(marker)
            waiting.settle(None)
        except MillpondError as error:
            waiting.settle(error)
        except TimeoutError:  # it is told again
            waiting.settle(BrokerNotReady(reason="a queue does not answer"))


class _Waiting:
    """An `AckReceiver` for one marker."""

    def __init__(self) -> None:
        self.done: Final[asyncio.Future[bool]] = asyncio.get_running_loop().create_future()

    def settle(self, error: MillpondError | None) -> None:
        if not self.done.done():
            self.done.set_result(error is None)


def encoded(markers: Sequence[Marker]) -> m.Mark:
    """Markers as a message."""
    return m.Mark(
        tuple(marker.topic_id.hex() for marker in markers),
        tuple(marker.partition for marker in markers),
        tuple(marker.transaction.producer_id for marker in markers),
        tuple(marker.transaction.epoch for marker in markers),
        tuple(marker.is_committed for marker in markers),
        tuple(marker.group for marker in markers),
    )


def decoded(message: m.Mark) -> list[Marker]:
    """What `encoded` was given. Raises BrokerNotReady for what cannot be markers."""
    try:
        return [
            Marker(bytes.fromhex(topic_id), partition, Transaction(producer_id, epoch), is_committed, group)
            for topic_id, partition, producer_id, epoch, is_committed, group in zip(*message, strict=True)
        ]
    except ValueError:
        raise BrokerNotReady(reason="the columns of markers do not have the same length") from None
