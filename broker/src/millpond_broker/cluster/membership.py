"""How a broker joins its cluster and leaves it: registration, unfencing, and an orderly stop (rule 12).

- A new start registers only once the previous one is fenced, and has joined once it is unfenced itself.
- A broker that stops hands its leaderships over first, unless no other broker could take them.

A broker joins when it starts, and leaves when it stops.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from millpond.wire.errors import (
    BrokerNotReady,
    MillpondError,
    OperationTimeout,
    StorageFailed,
    StorageFull,
)
from millpond.wire.feature_levels import PREVIOUS_LEVEL
from millpond_broker.cluster.feature_level import check_hold, has_older_data
from millpond_broker.cluster.heartbeats import Heartbeats
from millpond_broker.cluster.starts import Starts
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.apply import BrokerImage, BrokerState, MetadataImage
from millpond_broker.core.metadata.commands import Barrier, RegisterBroker, StopBroker
from millpond_broker.core.metadata.image import UNKNOWN_ADDRESS
from millpond_broker.core.metadata.replicas import running
from millpond_broker.metadata.proposer import Duplicate, Metadata
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import Ping, Pong
from millpond_broker.peers.port import PeerStreams
from millpond_broker.peers.requests import Target, Unanswered, ask_once
from millpond_broker.replication.replica_manager import ReplicaManager

_log: Final = logging.getLogger(__name__)

JOIN_ALONE_SECONDS_MAX: Final = 60.0
"""How long joining may take after the logs were recovered, if there are no other brokers."""
JOIN_SECONDS_MAX: Final = 600.0
"""How long a broker may take to join a cluster of several brokers, whose machines may start minutes apart."""
LED_SECONDS_MAX: Final = 10.0
"""How long to wait until all partitions that only this broker can lead have a leader. A partition that fails
must not keep the broker from serving the others."""
REGISTER_SECONDS_MAX: Final = 5.0
"""The time-out of one attempt. Between attempts, the log says why it takes longer."""
REGISTER_BACKOFF: Final = Backoff.fixed(0.1)
"""The pause after a failed attempt to register. It is short, since the broker cannot serve until then."""
STOP_PROPOSAL_SECONDS_MAX: Final = 5.0
"""How long to wait for the announcement that this broker stops. Without a controller, it stops anyway."""
CATCH_UP_SECONDS_MAX: Final = 10.0
"""How long to wait for other replicas to get in sync before this broker stops, if it is needed for the
minimum ISR. In a rolling restart, the last broker may be running again but not in sync yet."""
CATCH_UP_SHARE: Final = 3
"""Catching up may take at most the time allowed for stopping, divided by this number."""
LEFT_SECONDS_MAX: Final = 0.5
"""While this broker leaves, it pings the others to find out whether any could take over. This is the time-out
of a ping."""
LEFT_ASKED_MAX: Final = 8
"""How many running brokers are pinged besides the voters. One answer is enough, and each costs a
handshake.
"""
LEFT_PAUSE_SECONDS: Final = 0.2
"""The pause between two rounds of pings."""
LEFT_ROUNDS: Final = 2
"""How many rounds in a row must find nobody to take over, since a busy broker may miss one ping. A mistake
costs a fail-over, but no records."""


@dataclass(frozen=True, slots=True)
class Membership:
    """Joins and leaves the cluster in one start of the broker. `is_alone` means that there are no other
    brokers; `streams` is used to ask them whether they are running.
    """

    metadata: Metadata
    partitions: ReplicaManager
    heartbeats: Heartbeats
    broker_id: int
    incarnation: bytes
    is_alone: bool
    streams: PeerStreams | None = None
    starts: Starts | None = None

    def registered(self) -> BrokerImage | None:
        """Return this broker's entry in the metadata, or None if this incarnation has not registered."""
        return self._registration_in(self.metadata.image)

    def _registration_in(self, image: MetadataImage) -> BrokerImage | None:
        broker = image.brokers.get(self.broker_id)
        if broker is None or broker.incarnation != self.incarnation:
            return None
        return broker

    # --- joining ------------------------------------------------------------------------------------------

    async def join(self, registration: RegisterBroker, hold: int | None = None) -> None:
        """Register, and wait until this broker may lead partitions and has applied the metadata that say so.
        Raises OperationTimeout, and the error of a registration that was refused for good. Raises
        InvalidConfig if `hold` is not the cluster's feature level, and NotADataDirectory for an old copy.
        """
        seconds = JOIN_ALONE_SECONDS_MAX if self.is_alone else JOIN_SECONDS_MAX
        try:
            async with asyncio.timeout(seconds):
                image = await self._register_until_unfenced(registration, hold)
                await self.partitions.reached(image.version)
        except TimeoutError:
            raise OperationTimeout(what="joining the cluster", timeout=seconds) from None
        try:
            async with asyncio.timeout(LED_SECONDS_MAX):
                image = await self.metadata.wait(self._unshared_partitions_have_leaders)
                await self.partitions.reached(image.version)
        except TimeoutError:
            event(_log, logging.WARNING, "not_all_led", broker=self.broker_id)

    async def keep_addresses(self, registration: RegisterBroker) -> None:
        """Register again whenever the voters have moved while this broker was running (rule 78)."""

        def is_forgotten(image: MetadataImage) -> bool:
            broker = self._registration_in(image)
            return broker is not None and broker.address == UNKNOWN_ADDRESS

        while True:
            await self.metadata.wait(is_forgotten)
            with suppress(BrokerNotReady, Duplicate, OperationTimeout):
                await self.metadata.propose(replace(registration, cuts=()), REGISTER_SECONDS_MAX)
            await asyncio.sleep(REGISTER_BACKOFF.fixed_s)

    async def _register_until_unfenced(self, registration: RegisterBroker, hold: int | None) -> MetadataImage:
        """Register again as often as the delayed registration of an earlier start replaces this one."""
        while True:
            await self._register(registration, hold)
            await self.partitions.remove_orphans()
            image = await self.metadata.wait(
                lambda image: self._has_joined(image) or self._registration_in(image) is None
            )
            if self._has_joined(image):
                return image

    async def _register(self, registration: RegisterBroker, hold: int | None) -> None:
        """Propose the registration until it is accepted, with the logs that are found missing by then."""
        logged_reason = ""
        while True:
            await self._wait_for_fencing()
            try:
                if hold is not None:
                    await self._check_hold(hold)
                await self._record_start()
                lost = await self.partitions.recover_missing_logs(self._fetch_latest_metadata)
                registration = replace(registration, cuts=(*registration.cuts, *lost))
                await self.metadata.propose(registration, REGISTER_SECONDS_MAX)
            except (BrokerNotReady, Duplicate, OperationTimeout, StorageFailed, StorageFull) as error:
                if str(error) != logged_reason:
                    logged_reason = str(error)
                    level = logging.WARNING if isinstance(error, Duplicate) else logging.INFO
                    event(_log, level, "not_registered_yet", broker=self.broker_id, reason=logged_reason)
                if isinstance(error, Duplicate) and self.starts is not None:
                    await self.starts.disown()  # the registered start runs while this one has the lock
                await asyncio.sleep(REGISTER_BACKOFF.fixed_s)
            else:
                return

    async def _record_start(self) -> None:
        if self.starts is not None:
            # With a recorded start, this broker would no longer lift older metadata after a restart.
            if has_older_data(self.starts.directory):
                await self.metadata.wait(lambda image: image.feature_level >= PREVIOUS_LEVEL)
            image = self.metadata.image if self.is_alone else await self._fetch_latest_metadata()
            await self.starts.record(image.brokers.get(self.broker_id), is_alone=self.is_alone)

    async def _check_hold(self, hold: int) -> None:
        image = await self._fetch_latest_metadata()
        is_being_created = not image.topics and image.feature_level < PREVIOUS_LEVEL
        check_hold(
            hold, image.feature_level, may_rise=is_being_created or self.broker_id not in image.brokers
        )
        event(_log, logging.INFO, "feature_level_held", feature_level=hold)

    async def _fetch_latest_metadata(self) -> MetadataImage:
        """Return up-to-date metadata. The image of a voter that has just started may be as old as its last
        snapshot. Raises BrokerNotReady, OperationTimeout.
        """
        await self.metadata.propose(Barrier(), REGISTER_SECONDS_MAX)
        return self.metadata.image

    async def _wait_for_fencing(self) -> None:
        """Wait until this broker's previous incarnation is fenced; only then can the new one register."""

        def is_gone(image: MetadataImage) -> bool:
            last = image.brokers.get(self.broker_id)
            if last is None or last.incarnation == self.incarnation:
                return True
            return last.state is BrokerState.FENCED

        try:
            async with asyncio.timeout(REGISTER_SECONDS_MAX):
                await self.metadata.wait(is_gone)
        except TimeoutError:
            return  # the registration will be refused, with a reason that is logged

    def _has_joined(self, image: MetadataImage) -> bool:
        """Whether this start is unfenced, in a cluster that has reached the level at which brokers serve."""
        broker = self._registration_in(image)
        is_unfenced = broker is not None and broker.state is not BrokerState.FENCED
        return is_unfenced and image.feature_level >= PREVIOUS_LEVEL

    def _unshared_partitions_have_leaders(self, image: MetadataImage) -> bool:
        """Whether all partitions that only this broker can lead have a leader."""
        for topic in image.topics.values():
            for partition in topic.partitions:
                if partition.leader is not None or partition.replicas != (self.broker_id,):
                    continue
                if not partition.is_offline:
                    return False
        return True

    # --- leaving ------------------------------------------------------------------------------------------

    async def leave(self, seconds: float) -> bool:
        """Hand leadership over to other brokers, and wait until all of them know, for at most `seconds`.

        Returns False if no other broker of the cluster could take over. This one then keeps its partitions,
        and nothing is acknowledged any more. A broker that runs alone or has not registered returns True.
        """
        broker = self.registered()
        if self.is_alone or broker is None:
            return True
        # This function owns the two tasks: both have ended when it returns.
        leaving = asyncio.Task(self._leave(broker, seconds), name="leaving")
        last = asyncio.Task(self._wait_until_last_broker(), name="last to leave")
        try:
            await asyncio.wait((leaving, last), return_when=asyncio.FIRST_COMPLETED)
            is_last = last.done() and not leaving.done()
            for task in (leaving, last):
                if task.done():
                    task.result()  # raises: a bug must not be taken for the absence of other brokers
        finally:
            leaving.cancel()
            last.cancel()
            await asyncio.wait((leaving, last))
        if is_last:
            event(_log, logging.INFO, "last_to_leave", broker=self.broker_id)
        return not is_last

    async def _leave(self, broker: BrokerImage, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._wait_for_replicas(min(seconds / CATCH_UP_SHARE, CATCH_UP_SECONDS_MAX))
                command = StopBroker(self.broker_id, broker.epoch)
                await self.metadata.propose(command, min(seconds, STOP_PROPOSAL_SECONDS_MAX))
                image = await self.metadata.wait(self._has_handed_over)
                await self.heartbeats.known_everywhere(image.version)
        except (TimeoutError, MillpondError) as error:
            event(_log, logging.WARNING, "not_left_in_order", broker=self.broker_id, error=str(error))

    async def _wait_for_replicas(self, seconds: float) -> None:
        """If too few replicas would be in sync without this broker, wait for running ones to catch up.
        Replicas on brokers that are down or stopping are not waited for.
        """
        await self.metadata.propose(Barrier(), STOP_PROPOSAL_SECONDS_MAX)  # learn of brokers that just joined
        if not self._should_wait_for_replicas(self.metadata.image):
            return
        event(_log, logging.INFO, "waits_for_replicas", broker=self.broker_id)
        try:
            async with asyncio.timeout(seconds):
                await self.metadata.wait(lambda image: not self._should_wait_for_replicas(image))
        except TimeoutError:
            event(_log, logging.WARNING, "replicas_still_behind", broker=self.broker_id)

    def _should_wait_for_replicas(self, image: MetadataImage) -> bool:
        """Whether some ISR needs this broker for its minimum, while a running replica could take its
        place.
        """
        others = self._other_running_brokers(image)
        for topic in image.topics.values():
            for partition in topic.partitions:
                if self.broker_id not in partition.isr:
                    continue
                if len(partition.isr) > topic.min_insync_of(len(partition.replicas)):
                    continue
                out_of_sync = set(partition.replicas).difference(partition.isr)
                if not others.isdisjoint(out_of_sync):
                    return True
        return False

    async def _wait_until_last_broker(self) -> None:
        """Return once no other broker could take over: because none is running, according to the metadata or
        to their answers, or because too few voters are running to change the metadata.
        """
        failed_checks = 0
        while failed_checks < LEFT_ROUNDS and self._other_running_brokers(self.metadata.image):
            if await self._can_hand_over():
                failed_checks = 0
            else:
                failed_checks += 1
            await asyncio.sleep(LEFT_PAUSE_SECONDS)

    def _other_running_brokers(self, image: MetadataImage) -> frozenset[int]:
        return running(image) - {self.broker_id}

    async def _can_hand_over(self) -> bool:
        """Whether a majority of the voters, and at least one other running broker, answer a ping."""
        if self.streams is None:
            return True
        image = self.metadata.image
        voters = image.voters.keys()
        non_voters = sorted(self._other_running_brokers(image).difference(voters))[:LEFT_ASKED_MAX]
        asked = sorted({*non_voters, *voters} - {self.broker_id})
        answers = await asyncio.gather(*(self._answers_ping(self.streams, other) for other in asked))
        reachable = {other for other, has_answered in zip(asked, answers, strict=True) if has_answered}
        has_majority = 2 * len(voters & (reachable | {self.broker_id})) > len(voters)
        return has_majority and not reachable.isdisjoint(self._other_running_brokers(self.metadata.image))

    async def _answers_ping(self, streams: PeerStreams, broker_id: int) -> bool:
        address = self.metadata.address_of(broker_id)
        if address is None:
            return False
        try:
            reply = await ask_once(streams, Target(broker_id, address), Ping(), LEFT_SECONDS_MAX)
        except Unanswered:
            return False
        return isinstance(reply, Pong)

    def _has_handed_over(self, image: MetadataImage) -> bool:
        """Whether this broker leads no partition that another running member of the ISR could lead."""
        broker = self._registration_in(image)
        if broker is None or broker.state is BrokerState.FENCED:
            return True
        others = self._other_running_brokers(image)
        return not any(
            partition.leader == self.broker_id and not others.isdisjoint(partition.isr)
            for topic in image.topics.values()
            for partition in topic.partitions
        )
