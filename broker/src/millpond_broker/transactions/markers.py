"""Writes the outcome of transactions to their partitions, whichever broker leads them (rule 20).

The leader of a partition appends a marker to its log, only once however often it is asked. Readers act on the
marker at once, because the outcome is final. If the leader fails before the marker is replicated, the next
leader may lack it, and is sent the marker again.

`transactions.coordinator` owns the `Markers` of a broker.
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
"""How long to wait for all in-sync replicas to have the markers. Unconfirmed markers are sent again."""
TOGETHER: Final = 50
"""How many markers are written before yielding to other tasks."""


class Marker(NamedTuple):
    """A commit or abort marker to be written to one partition."""

    topic_id: bytes
    partition: int
    transaction: Transaction
    is_committed: bool
    group: str = ""
    """If set, the outcome goes to this group's queue, and no marker is written."""


EndMessages = Callable[[Marker], Awaitable[None]]
"""Acknowledges the queue messages that are part of a transaction, or releases them. Returns when that is
stored.
"""


class Markers:
    """Sends markers to the leaders of their partitions, and writes them as a leader. `run` owns its tasks."""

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
        # The markers to send, by leader, each with the future for its result. A leader's markers are sent
        # together, in the next turn of the event loop.
        self._waiting: dict[int, list[tuple[Marker, asyncio.Future[bool]]]] = {}
        self._tasks: asyncio.TaskGroup | None = None

    async def run(self) -> None:
        """Own the tasks that send markers, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            try:
                await asyncio.Event().wait()
            finally:
                self._tasks = None  # the group accepts no more tasks

    @staticmethod
    def of(decision: Decision) -> list[Marker]:
        """Return one marker for each partition of an ended transaction. Consumer groups are notified
        separately.
        """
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

    def try_write_locally(self, markers: Sequence[Marker], told: AckReceiver) -> bool:
        """Write markers at once, if this broker leads all of their partitions. `told` is settled for each
        marker when the in-sync replicas have it.

        Return False if some could not be written. The caller then passes all of them to `write`, and must not
        rely on `told`.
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
        """Send the markers once, and return those that have to be sent again.

        A deleted partition needs no marker. Metadata older than `metadata_version` cannot prove a deletion.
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
            if leader is None or self._tasks is None:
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
        """Send the waiting markers to a leader, and resolve their futures: True if the in-sync replicas have
        the marker.
        """
        sent = self._waiting.pop(leader)
        done: Sequence[bool] = ()
        try:
            markers = [marker for marker, _ in sent]
            if leader == self._broker_id:
                done = await self.mark(markers)
            else:
                request = m.CODEC.encode(encode_markers(markers))
                reply = m.CODEC.decode(await self._others.ask(leader, Transact(request)))
                assert isinstance(reply, m.MarkersWritten), "the answer to markers"
                done = reply.done
        except (MillpondError, TimeoutError):
            pass  # the markers are sent again
        finally:
            for (_, waiting), is_done in zip(sent, [*done, *[False] * (len(sent) - len(done))], strict=True):
                if not waiting.done():
                    waiting.set_result(is_done)

    async def mark(self, markers: Sequence[Marker]) -> list[bool]:
        """Write markers to partitions that this broker leads. Return, for each, whether all in-sync replicas
        have it within MARK_SECONDS_MAX.
        """
        waiting = [_MarkerAck() for _ in markers]
        for number, (marker, each) in enumerate(zip(markers, waiting, strict=True), 1):
            if marker.group:
                if self._tasks is None:  # peers' requests can precede or outlast `run`
                    each.settle(BrokerNotReady(reason="it is starting or stopping"))
                else:
                    self._tasks.create_task(
                        self._notify_queue(marker, each), name="messages of a transaction"
                    )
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

    async def _notify_queue(self, marker: Marker, waiting: _MarkerAck) -> None:
        try:
            async with asyncio.timeout(MARK_SECONDS_MAX):
                await self._end_messages(marker)
            waiting.settle(None)
        except MillpondError as error:
            waiting.settle(error)
        except TimeoutError:  # the marker is sent again
            waiting.settle(BrokerNotReady(reason="a queue does not answer"))


class _MarkerAck:
    """Receives the acknowledgement of one marker. `done` resolves to whether it was replicated."""

    def __init__(self) -> None:
        self.done: Final[asyncio.Future[bool]] = asyncio.get_running_loop().create_future()

    def settle(self, error: MillpondError | None) -> None:
        if not self.done.done():
            self.done.set_result(error is None)


def encode_markers(markers: Sequence[Marker]) -> m.WriteMarkers:
    """Pack markers into a request to their partitions' leader."""
    return m.WriteMarkers(
        tuple(marker.topic_id.hex() for marker in markers),
        tuple(marker.partition for marker in markers),
        tuple(marker.transaction.producer_id for marker in markers),
        tuple(marker.transaction.epoch for marker in markers),
        tuple(marker.is_committed for marker in markers),
        tuple(marker.group for marker in markers),
    )


def decode_markers(message: m.WriteMarkers) -> list[Marker]:
    """Decode the result of `encode_markers`. Raises BrokerNotReady for a malformed message."""
    try:
        return [
            Marker(bytes.fromhex(topic_id), partition, Transaction(producer_id, epoch), is_committed, group)
            for topic_id, partition, producer_id, epoch, is_committed, group in zip(*message, strict=True)
        ]
    except ValueError:
        raise BrokerNotReady(reason="the columns of markers do not have the same length") from None
