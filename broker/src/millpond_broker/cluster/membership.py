"""How a broker joins its cluster and leaves it: registration, unfencing, and an orderly stop (rule 12).

- A new start registers only once the previous one is fenced, and has joined once it is unfenced itself.
- A broker that stops hands its leaderships over first, unless no other broker could take them.

`broker.py` calls `join` when it starts, and `leave` when it stops.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, replace
from typing import Final

from millpond.wire.errors import BrokerNotReady, MillpondError, OperationTimeout, UnsupportedFormat
from millpond_broker.cluster.heartbeats import Heartbeats
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.apply import BrokerImage, BrokerState, MetadataImage
from millpond_broker.core.metadata.commands import REPLICATION_LEVEL, Barrier, RegisterBroker, StopBroker
from millpond_broker.core.metadata.replicas import running
from millpond_broker.metadata.proposer import Metadata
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

    def registered(self) -> BrokerImage | None:
        """Return this broker's entry in the metadata, or None if this incarnation has not registered."""
        return self._registration_in(self.metadata.image)

    def _registration_in(self, image: MetadataImage) -> BrokerImage | None:
        broker = image.brokers.get(self.broker_id)
        return broker if broker is not None and broker.incarnation == self.incarnation else None

    # --- joining ------------------------------------------------------------------------------------------

    async def join(self, registration: RegisterBroker) -> None:
        """Register, and wait until this broker may lead partitions and has applied the metadata that say so.
        Raises OperationTimeout, and the error of a registration that was refused for good.
        """
        seconds = JOIN_ALONE_SECONDS_MAX if self.is_alone else JOIN_SECONDS_MAX
        try:
            async with asyncio.timeout(seconds):
                image = await self._register_until_unfenced(registration)
                await self.partitions.reached(image.version)
        except TimeoutError:
            raise OperationTimeout(what="joining the cluster", timeout=seconds) from None
        try:
            async with asyncio.timeout(LED_SECONDS_MAX):
                image = await self.metadata.wait(self._unshared_partitions_have_leaders)
                await self.partitions.reached(image.version)
        except TimeoutError:
            event(_log, logging.WARNING, "not_all_led", broker=self.broker_id)

    async def _register_until_unfenced(self, registration: RegisterBroker) -> MetadataImage:
        """Register again as often as the delayed registration of an earlier start replaces this one."""
        while True:
            await self._register(registration)
            await self.partitions.remove_orphans()
            image = await self.metadata.wait(
                lambda image: self._has_joined(image) or self._registration_in(image) is None
            )
            if self._has_joined(image):
                return image

    async def _register(self, registration: RegisterBroker) -> None:
        told = ""
        is_plain = False
        while True:
            await self._wait_for_fencing()
            try:
                lost = await self.partitions.recover_missing_logs(self._fetch_latest_metadata)
                registration = replace(registration, cuts=(*registration.cuts, *lost))
                is_plain = self.metadata.image.feature_level < REPLICATION_LEVEL
                plain = replace(registration, feature_level=0, previous_epoch=0, cuts=())
                await self.metadata.propose(plain if is_plain else registration, REGISTER_SECONDS_MAX)
            except (BrokerNotReady, OperationTimeout) as error:
                if str(error) != told:
                    told = str(error)
                    event(_log, logging.INFO, "not_registered_yet", broker=self.broker_id, reason=told)
                await asyncio.sleep(REGISTER_BACKOFF.fixed_s)
            except UnsupportedFormat:
                # Try again only if the plain form was chosen from an outdated image. That happens because a
                # single voter replays its log from the beginning.
                if not is_plain or self.metadata.image.feature_level < REPLICATION_LEVEL:
                    raise
            else:
                return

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
            return last.state is BrokerState.FENCED or image.feature_level < REPLICATION_LEVEL

        try:
            async with asyncio.timeout(REGISTER_SECONDS_MAX):
                await self.metadata.wait(is_gone)
        except TimeoutError:
            return  # the registration will be refused, with a reason that is logged

    def _has_joined(self, image: MetadataImage) -> bool:
        """Whether this start is unfenced. A broker that is alone also waits for REPLICATION_LEVEL."""
        broker = self._registration_in(image)
        if broker is None or broker.state is BrokerState.FENCED:
            return False
        return not self.is_alone or image.feature_level >= REPLICATION_LEVEL

    def _unshared_partitions_have_leaders(self, image: MetadataImage) -> bool:
        """Whether all partitions that only this broker can lead have a leader."""
        return not any(
            partition.leader is None and partition.replicas == (self.broker_id,) and not partition.is_offline
            for topic in image.topics.values()
            for partition in topic.partitions
        )

    # --- leaving ------------------------------------------------------------------------------------------

    async def leave(self, seconds: float) -> bool:
        """Hand leadership over to other brokers, and wait until all of them know, for at most `seconds`.

        Returns False if no other broker of the cluster could take over. This one then keeps its partitions,
        and nothing is acknowledged any more. A broker that runs alone or has not registered returns True.
        """
        broker = self.registered()
        if self.is_alone or broker is None or self.metadata.image.feature_level < REPLICATION_LEVEL:
            return True
        # This function owns the two tasks: both have ended when it returns.
        leaving = asyncio.Task(self._leave(broker, seconds), name="leaving")
        last = asyncio.Task(self._wait_until_last_broker(), name="last to leave")
        try:
            await asyncio.wait((leaving, last), return_when=asyncio.FIRST_COMPLETED)
            is_last = last.done() and not leaving.done()
            for ended in (task for task in (leaving, last) if task.done()):
                ended.result()  # raises: a bug must not be taken for the absence of other brokers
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
        others = self._other_running_brokers(image)
        return any(
            self.broker_id in partition.isr
            and len(partition.isr) <= topic.min_insync_of(len(partition.replicas))
            and not others.isdisjoint(set(partition.replicas).difference(partition.isr))
            for topic in image.topics.values()
            for partition in topic.partitions
        )

    async def _wait_until_last_broker(self) -> None:
        """Return once no other broker could take over: because none is running, according to the metadata or
        to their answers, or because too few voters are running to change the metadata.
        """
        failed_checks = 0
        while failed_checks < LEFT_ROUNDS and self._other_running_brokers(self.metadata.image):
            failed_checks = 0 if await self._can_hand_over() else failed_checks + 1
            await asyncio.sleep(LEFT_PAUSE_SECONDS)

    def _other_running_brokers(self, image: MetadataImage) -> frozenset[int]:
        return running(image) - {self.broker_id}

    async def _can_hand_over(self) -> bool:
        """Whether a majority of the voters, and at least one other running broker, answer a ping."""
        if self.streams is None:
            return True
        image = self.metadata.image
        voters = image.voters.keys()
        some = sorted(self._other_running_brokers(image).difference(voters))[:LEFT_ASKED_MAX]
        asked = sorted({*some, *voters} - {self.broker_id})
        answers = await asyncio.gather(*(self._answers_ping(self.streams, other) for other in asked))
        there = {other for other, is_there in zip(asked, answers, strict=True) if is_there}
        can_decide = 2 * len(voters & (there | {self.broker_id})) > len(voters)
        return can_decide and not there.isdisjoint(self._other_running_brokers(self.metadata.image))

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
