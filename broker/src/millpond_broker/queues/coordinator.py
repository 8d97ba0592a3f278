"""The coordinators of work queues, and how the leaders of partitions reach them (rule Q1).

A leader that delivers messages stores their outcomes with the group's coordinator, which may be on another
broker. `Queues.ask` hides where it is. `core/queues/machine.py` decides the requests.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Final

from millpond.wire.errors import BrokerNotReady, CoordinatorLoading, MillpondError
from millpond.wire.partitioner import partition_for
from millpond_broker.coordinators.host import MachineHost
from millpond_broker.coordinators.topic import Coordinators
from millpond_broker.core.cluster.internal_topics import GROUPS, QUEUES
from millpond_broker.core.groups.requests import ClaimName, ReleaseName
from millpond_broker.core.metadata.results import Refused
from millpond_broker.core.queues import messages
from millpond_broker.core.queues.machine import (
    SNAPSHOTS,
    DeleteProgress,
    Granted,
    Loaded,
    QueueMachine,
    ReadProgress,
)
from millpond_broker.core.queues.rate_shares import AskShare, RateShares, Share
from millpond_broker.groups.coordinator import Groups
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import Coordinate, Coordinated, Reply
from millpond_broker.peers.others import ASK_SECONDS_MAX, OtherBrokers
from millpond_broker.queues.transfers import MORE, Transfers, whole_reply
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

FORGET_SECONDS: Final = 60.0
"""The time between two checks for deleted topics."""


class QueueCoordinator:
    """The work queues of one partition of `__queues`. `run` is its task, and ends with the leadership."""

    def __init__(
        self,
        partition: Partition,
        *,
        clock: Clock,
        has_lease: Callable[[], bool],
        feature_level: Callable[[], int],
        exists: Callable[[str], bool],
        release: Callable[[str], Awaitable[None]],
    ) -> None:
        """`exists`: whether a topic with that id exists or may exist. `release`: releases the name of a group
        if no topic uses it any more.
        """
        self._machine = QueueMachine(exists)
        self.host: Final = MachineHost(
            partition,
            self._machine,
            clock=clock,
            has_lease=has_lease,
            feature_level=feature_level,
            snapshots=SNAPSHOTS,
        )
        self._exists = exists
        self._release = release
        self._clock = clock
        self._shares = RateShares()

    def share(self, request: AskShare) -> Share:
        """Give a broker its share of a queue's rate."""
        return self._shares.ask(request, self._clock.monotonic())

    async def run(self) -> None:
        """Serve until the leadership ends."""
        await self.host.run(self._purge_deleted_topics)

    def of_missing_topics(self) -> set[tuple[str, str]]:
        """Return the groups and topic ids that have stored progress, although this broker lacks the topic."""
        return {(group, topic_id) for group, topic_id in self._machine.topics() if not self._exists(topic_id)}

    async def _purge_deleted_topics(self) -> None:
        """Periodically delete the stored progress of queues whose topics were deleted (rule G9).

        A topic must be missing at two checks in a row, because this broker's metadata may lack a new topic.
        """
        missing: set[tuple[str, str]] = set()
        while True:
            await asyncio.sleep(FORGET_SECONDS)
            self._shares.forget_idle(self._clock.monotonic())
            missing_before = missing
            missing = self.of_missing_topics()
            for group, topic_id in missing & missing_before:
                with suppress(MillpondError, TimeoutError):  # the next check tries again
                    await self._release(group)
                    await self.host.ask(DeleteProgress(group, topic_id))


class Queues:
    """Runs this broker's queue coordinators, and routes requests to any coordinator. `run` is its task."""

    def __init__(
        self,
        partitions: ReplicaManager,
        metadata: Metadata,
        clock: Clock,
        *,
        broker_id: int,
        others: OtherBrokers,
        groups: Groups,
    ) -> None:
        """`groups` owns the names of all groups, also those of queues (rule G2)."""
        self._groups = groups
        self._metadata = metadata
        self._broker_id = broker_id
        self._others = others
        self._transfers = Transfers(clock)

        def start(partition: Partition) -> QueueCoordinator:
            return QueueCoordinator(
                partition,
                clock=clock,
                has_lease=partitions.has_lease,
                feature_level=lambda: metadata.image.feature_level,
                exists=lambda topic_id: bytes.fromhex(topic_id) in metadata.image.topics,
                release=self.release,
            )

        self._coordinators = Coordinators(QUEUES, partitions, metadata, start, broker_id)

    async def run(self) -> None:
        """Coordinate until cancelled."""
        await self._coordinators.run()

    def hosts(self) -> Iterator[MachineHost]:
        """Yield the hosts of the coordinators that serve on this broker, for erasures. In a standby, those
        wait until the progress from its time as a primary is purged (rule E6).
        """
        is_standby = self._metadata.image.role.is_standby
        return (it.host for it in self._coordinators.serving() if not (is_standby and it.of_missing_topics()))

    async def ask(self, request: messages.Request) -> messages.Answer:
        """Return the reply of the group's coordinator, on whichever broker that is.

        Raises NotLeader if another leader of the queue's partition has taken over. After a retriable error
        the outcome is unknown, and the caller repeats the request.
        """
        leader = self._leader_of(request)
        if leader is None or leader == self._broker_id:  # None: serving it here has the topic created
            return await self._serve(request)
        group = messages.group_of(request)
        encoded = messages.encode_request(request)
        return await whole_reply(lambda data: self._others.ask(leader, Coordinate(group, data)), encoded)

    async def read_part(self, request: ReadProgress, rest: bytes) -> bytes:
        """Return one encoded part of a state (see `transfers.py`). Raises as `ask`.

        `rest` is empty for the first part. For a later part, it is the line with which the previous part
        began.
        """
        leader = self._leader_of(request)
        if leader is None or leader == self._broker_id:
            return await self._serve_encoded(rest or messages.encode_request(request))
        group, _, _ = request.key
        return await self._others.ask(leader, Coordinate(group, rest or messages.encode_request(request)))

    async def _serve_encoded(self, request: bytes) -> bytes:
        """Serve an encoded request here, and return the next part of its encoded reply."""
        if request.startswith(MORE):
            return self._transfers.more(request)
        return self._transfers.first(await self._serve(messages.decode_request(request)))

    async def release(self, group: str) -> None:
        """Release the name of a group if no topic uses it any more. Raises as `ask`."""
        image = self._metadata.image
        is_used = any(group in topic.queues for topic in image.topics.values())
        if GROUPS.topic_id in image.topics and not is_used:
            await self.ask(ReleaseName(group))

    async def _serve(self, request: messages.Request) -> messages.Answer:
        """Serve a request with a coordinator on this broker."""
        if isinstance(request, AskShare):
            return self._coordinators.of(request.group).share(request)
        async with asyncio.timeout(ASK_SECONDS_MAX):
            if isinstance(request, ClaimName | ReleaseName):
                await self._groups.name(request)
                return None
            reply = await self._coordinators.of(messages.group_of(request)).host.ask(request)
        assert reply is None or isinstance(reply, Loaded | Granted), "there are three kinds of replies"
        return reply

    def _leader_of(self, request: messages.Request) -> int | None:
        """Return the broker that coordinates a request; None if its internal topic does not exist yet."""
        internal_topic = GROUPS if isinstance(request, ClaimName | ReleaseName) else QUEUES
        topic = self._metadata.image.topics.get(internal_topic.topic_id)
        if topic is None:
            return None
        number = partition_for(messages.group_of(request).encode(), internal_topic.partitions)
        leader = topic.partitions[number].leader
        if leader is None:
            raise CoordinatorLoading(reason="its partition has no leader now")
        return leader

    async def answer(self, question: Coordinate) -> Reply:
        """Serve a coordinator request from a partition's leader on another broker."""
        try:
            return Coordinated(await self._serve_encoded(question.request))
        except MillpondError as error:
            event(_log, logging.DEBUG, "not_coordinated", group=question.group, error=str(error))
            return Coordinated(b"", Refused.of(error))
        except TimeoutError:  # the leader repeats its request
            return Coordinated(b"", Refused.of(BrokerNotReady(reason="the replicas did not answer in time")))
