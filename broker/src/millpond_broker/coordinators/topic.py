"""Runs the coordinators of one internal topic: one for each partition that this broker leads.

This module also creates the topic on first use (rule H1), and finds the coordinator for a name. A coordinator
lives for one leader epoch at most. If it fails, a new coordinator loads the state again.

The coordinator modules of `groups/`, `queues/`, `schedules/` and `transactions/`, and `schemas/registry.py`,
each have one `Coordinators`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from typing import Final, Generic, Protocol, TypeVar

from millpond.wire.errors import CoordinatorLoading, InternalError, MillpondError
from millpond.wire.partitioner import partition_for
from millpond_broker.coordinators.host import MachineHost
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.cluster.internal_topics import InternalTopic, new_internal_topic
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.observe.logs import event
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.ticks import seconds_to_tick

_log: Final = logging.getLogger(__name__)

POLL_SECONDS_MAX: Final = 1.0
"""The longest time between two checks of which partitions this broker leads. A check also runs whenever all
local replicas have applied newer metadata.
"""
CREATION_BACKOFF: Final = Backoff.fixed(1.0)
"""The pause after a failure to create the topic."""
RESTART_BACKOFF: Final = Backoff.fixed(5.0)
"""The pause after a fault in a coordinator, before a new coordinator loads the state again."""


class HostedCoordinator(Protocol):
    """A coordinator that runs on one partition."""

    @property
    def host(self) -> MachineHost:
        """The host of the coordinator's state machine."""

    async def run(self) -> None:
        """Serve until the leadership ends."""


H = TypeVar("H", bound=HostedCoordinator)


class Coordinators(Generic[H]):
    """Starts a coordinator for each partition of an internal topic that this broker leads, and creates the
    topic on demand. `run` is its task.
    """

    def __init__(
        self,
        topic: InternalTopic,
        partitions: ReplicaManager,
        metadata: Proposing,
        start: Callable[[Partition], H],
        broker_id: int,
    ) -> None:
        """`start`: creates the coordinator for a partition that this broker has begun to lead."""
        self._topic = topic
        self._partitions = partitions
        self._metadata = metadata
        self._start = start
        self._broker_id = broker_id
        self._hosted: dict[int, H] = {}
        """The latest coordinator of each partition, by partition number. It may be loading or ending."""
        self._is_wanted = asyncio.Event()
        """Set by a request that found the topic missing."""

    async def run(self) -> None:
        """Coordinate until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._create_topic_on_demand(), name=f"creation of {self._topic.name}")
            next_version = 0
            while True:
                await self._partitions.wait_for_topic(self._topic.topic_id)
                with suppress(TimeoutError):
                    async with asyncio.timeout(seconds_to_tick(POLL_SECONDS_MAX)):
                        await self._partitions.reached(next_version)
                next_version = self._metadata.image.version + 1
                for number, partition in self._led_partitions():
                    hosted = self._hosted.get(number)
                    if hosted is None or hosted.host.leader is not partition.leader:
                        hosted = self._start(partition)
                        self._hosted[number] = hosted
                        tasks.create_task(self._run(number, hosted), name=str(partition.name))

    def _led_partitions(self) -> Iterator[tuple[int, Partition]]:
        if not self.exists:
            return
        for number in range(self._topic.partitions):
            with suppress(MillpondError):  # the partition is on other brokers, or not open yet
                partition = self._partitions.find(self._topic.topic_id, number)
                if partition.leader is not None:
                    yield number, partition

    async def _run(self, number: int, hosted: H) -> None:
        """Run one coordinator to its end. Then forget it, so that `run` can start another one."""
        try:
            await hosted.run()
        except Exception as error:  # a fault in one coordinator must not end the broker, which has others
            name = f"{self._topic.name}-{number}"
            event(_log, logging.ERROR, "coordinator_failed", log=name, error=repr(error), trace=error)
            hosted.host.fail(InternalError(reason=f"the coordinator of {name} failed; the log says more"))
            await asyncio.sleep(RESTART_BACKOFF.fixed_s)
        if self._hosted.get(number) is hosted:  # that of a later leader epoch may have replaced it
            del self._hosted[number]

    # --- the topic ------------------------------------------------------------------------------------

    async def _create_topic_on_demand(self) -> None:
        """Create the topic whenever it is needed and missing."""
        while True:
            await self._is_wanted.wait()
            self._is_wanted.clear()
            try:
                if not self.exists:
                    await self._metadata.propose(new_internal_topic(self._metadata.image, self._topic))
            except MillpondError as error:  # the clients retry, which asks for the topic again
                # The error is harmless if another broker has created the topic first.
                level = logging.DEBUG if self.exists else logging.WARNING
                event(_log, level, "topic_not_created", topic=self._topic.name, error=str(error))
                await asyncio.sleep(CREATION_BACKOFF.fixed_s)

    @property
    def exists(self) -> bool:
        """Whether the topic has been created."""
        return self._topic.topic_id in self._metadata.image.topics

    # --- finding a coordinator ------------------------------------------------------------------------

    def of(self, name: str) -> H:
        """Return the serving coordinator for a name, such as a group's. Has the topic created if it is
        missing.

        Raises NotLeader if the coordinator is on another broker, and CoordinatorLoading while it loads or the
        topic is being created.
        """
        return self.at(partition_for(name.encode(), self._topic.partitions))

    def at(self, number: int) -> H:
        """Return the coordinator of a partition. Raises as `of`."""
        if not self.exists:
            self._is_wanted.set()
            raise CoordinatorLoading(reason=f"{self._topic.name} is being created")
        partition = self._partitions.find(self._topic.topic_id, number)
        partition.leading()  # raises unless this broker leads the partition
        hosted = self._hosted.get(number)
        if hosted is None:
            raise CoordinatorLoading(reason="it has only just taken over")
        hosted.host.check_serving()
        return hosted

    def serving(self) -> Iterator[H]:
        """Yield the coordinators on this broker that are serving now."""
        for hosted in list(self._hosted.values()):
            with suppress(MillpondError):
                hosted.host.check_serving()
                yield hosted

    def here(self, numbers: Collection[int] = ()) -> list[H]:
        """Return the coordinators of these partitions, or without `numbers` of all that this broker leads.

        Raises as `of` if one of them is not serving on this broker, so the result is never partial.
        """
        if numbers:
            return [self.at(number) for number in sorted(set(numbers))]
        topic = self._metadata.image.topics.get(self._topic.topic_id)
        if topic is None:
            return []
        coordinators = []
        for number, partition in enumerate(topic.partitions):
            if partition.leader != self._broker_id:
                continue
            hosted = self._hosted.get(number)
            if hosted is None:
                raise CoordinatorLoading(reason="it has only just taken over")
            hosted.host.check_serving()
            coordinators.append(hosted)
        return coordinators
