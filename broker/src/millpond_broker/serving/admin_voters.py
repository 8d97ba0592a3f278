"""Administrative requests about metadata voters: add or remove one in a running cluster.

A change of voters takes effect with its entry in the log, which itself needs a majority of the new set.
Therefore changes that could leave the cluster without a majority are refused. A new voter must have created
its log and have reached enough of the other voters before it is added; when one is removed, a majority of the
rest must be running.

`rpc/admin.py` is the caller, through `Broker.voters`. `broker.py` runs `Voters.regain`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Final

from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError, OperationTimeout
from millpond_broker.cluster.peer_requests import VoterRole
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.apply import BrokerState, MetadataImage
from millpond_broker.core.metadata.commands import AddVoter, RemoveVoter, Voter
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import Failed, HandOver, Question, Ready, ReadyToVote, Reply
from millpond_broker.peers.port import PeerStreams
from millpond_broker.peers.requests import Target, Unanswered, ask_once

_log: Final = logging.getLogger(__name__)

REGAIN_VOTE_BACKOFF: Final = Backoff.fixed(1.0)
"""The pause after a failed attempt to become a voter again."""
READY_SECONDS_MAX: Final = 10.0
"""How long a broker may take to create a voter's log and to connect to the other voters."""
HAND_OVER_SECONDS_MAX: Final = 3.0
"""How long another voter may take to become the leader after the current one was asked to resign."""
ATTEMPTS_MAX: Final = 5
"""How often a removal is tried if the voter is, or becomes, the leader."""


class Voters:
    """Adds and removes voters. `streams` and `role` are None if this broker runs alone, without a port for
    other brokers.
    """

    def __init__(
        self, metadata: Metadata, broker_id: int, streams: PeerStreams | None, role: VoterRole | None
    ) -> None:
        self._metadata = metadata
        self._broker_id = broker_id
        self._streams = streams
        self._role = role

    async def add(self, broker_id: int) -> MetadataImage:
        """Make the broker a voter, and return the image that says so. Raises InvalidRequest if the broker
        cannot vote, or if the voters might lose their majority; BrokerNotReady, OperationTimeout.
        """
        image = self._metadata.image
        if broker_id in image.voters:
            return image
        broker = image.brokers.get(broker_id)
        if broker is None:
            raise InvalidRequest(
                reason=f"broker {broker_id} is not a member of the cluster; first start it with the voters"
                " and the secret of this cluster"
            )
        if not broker.peer_address:
            raise InvalidRequest(reason=f"broker {broker_id} has no address for other brokers")
        if broker.state is not BrokerState.RUNNING:
            raise InvalidRequest(reason=f"broker {broker_id} is {broker.state.value} and cannot vote now")
        answer = await self._ask_broker(broker_id, ReadyToVote(), READY_SECONDS_MAX)
        if not isinstance(answer, Ready):
            reason = answer.reason if isinstance(answer, Failed) else type(answer).__name__
            raise InvalidRequest(reason=f"broker {broker_id} cannot become a voter: {reason}")
        if answer.directory_id != broker.directory_id:
            raise BrokerNotReady(reason=f"broker {broker_id} now has another data directory")
        reached = running_voters(image).intersection(answer.reached)
        check_majority([*image.voters, broker_id], {*reached, broker_id}, f"with broker {broker_id}")
        voter = Voter(broker_id, broker.directory_id, broker.peer_address)
        await self._metadata.propose(AddVoter(voter, tuple(image.voters)))
        return self._metadata.image

    async def remove(self, broker_id: int) -> MetadataImage:
        """Remove the broker from the voters, and return the image that says so. Raises InvalidRequest if too
        few running voters would be left; BrokerNotReady, OperationTimeout.
        """
        for attempts_left in reversed(range(ATTEMPTS_MAX)):
            image = self._metadata.image
            if broker_id not in image.voters:
                if broker_id not in image.brokers:
                    raise InvalidRequest(reason=f"broker {broker_id} is not a member of the cluster")
                return image
            staying = image.voters.keys() - {broker_id}
            if not staying:
                raise InvalidRequest(reason="the last voter cannot be removed")
            check_majority(staying, running_voters(image), f"without broker {broker_id}")
            if self._leader == broker_id:
                await self._hand_over(broker_id)
            try:
                await self._metadata.propose(RemoveVoter(broker_id, tuple(image.voters)))
            except BrokerNotReady:
                # The voter was or became the leader, and a leader refuses to remove itself.
                if not attempts_left or self._leader not in (broker_id, None):
                    raise
        return self._metadata.image

    async def regain(self) -> None:
        """If this broker's lost directory was a voter, remove that voter and add the new directory (rule 46).
        Both steps are repeated until they succeed, also after a restart.
        """
        logged_reason = ""
        me = self._broker_id
        while True:
            broker = self._metadata.image.brokers.get(me)
            if broker is None or not broker.regains_vote:
                return
            try:
                if me in self._metadata.image.voters:
                    await self.remove(me)
                else:
                    await self.add(me)
            except MillpondError as error:
                if str(error) != logged_reason:
                    logged_reason = str(error)
                    event(_log, logging.WARNING, "vote_not_regained", broker=me, reason=logged_reason)
                await asyncio.sleep(REGAIN_VOTE_BACKOFF.fixed_s)

    @property
    def _leader(self) -> int | None:
        return self._metadata.log.leader

    async def _hand_over(self, leader: int) -> None:
        """Ask the leader of the voters to resign, and wait until another voter leads."""
        await self._ask_broker(leader, HandOver(), HAND_OVER_SECONDS_MAX)
        try:
            async with asyncio.timeout(HAND_OVER_SECONDS_MAX):
                await self._metadata.wait(lambda _image: self._leader not in (leader, None))
        except TimeoutError:
            raise OperationTimeout(
                what=f"waiting for a voter other than broker {leader} to lead", timeout=HAND_OVER_SECONDS_MAX
            ) from None

    async def _ask_broker(self, broker_id: int, question: Question, seconds: float) -> Reply:
        """Send a request to a broker and return its reply. Raises BrokerNotReady if the broker cannot be
        reached, InvalidRequest if this broker runs alone.
        """
        if self._role is None or self._streams is None:
            raise InvalidRequest(reason="this broker has no cluster.secret_file: it cannot have other voters")
        if broker_id == self._broker_id:
            if isinstance(question, ReadyToVote):
                return await self._role.make_ready()
            self._role.hand_over()
            return Failed("a broker does not answer its own request")
        address = self._metadata.address_of(broker_id)
        if address is None:
            raise BrokerNotReady(reason=f"the address of broker {broker_id} is not known")
        try:
            return await ask_once(self._streams, Target(broker_id, address), question, seconds)
        except Unanswered as error:
            raise BrokerNotReady(reason=f"broker {broker_id} at {address}: {error}") from None


def running_voters(image: MetadataImage) -> set[int]:
    """Return the voters that the controller considers alive."""
    running = set()
    for broker_id, voter in image.voters.items():
        broker = image.brokers.get(broker_id)
        if broker is None or broker.state is BrokerState.FENCED:
            continue
        if broker.directory_id == voter.directory_id:  # a new disk inherits no vote (rule 46)
            running.add(broker_id)
    return running


def check_majority(voters: Iterable[int], reachable: set[int], change: str) -> None:
    """Raise InvalidRequest unless a majority of the voters is `reachable`. `change` begins the error's
    text.
    """
    voter_ids = set(voters)
    needed = len(voter_ids) // 2 + 1
    reached = len(voter_ids & reachable)
    if reached < needed:
        raise InvalidRequest(
            reason=f"{change}, only {reached} of {len(voter_ids)} voters could be reached, but a majority"
            f" needs {needed}"
        )
