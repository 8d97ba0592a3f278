"""How the other parts of this broker use the cluster's metadata: they read the image, and await changes.

A change is sent to the controller: to this broker's own log while it leads the voters, otherwise to the
broker that does. Retries must not apply a change twice (rule 12):

- A proposal is named by this broker's incarnation and a sequence number. It keeps that name through broken
  streams, unknown outcomes and changes of the controller, so that `apply` recognises a repetition.
- It gets a new number only after it was refused for the epoch of a deposed controller.
- If an attempt may have been applied and then forgotten, because many other brokers have proposed since, the
  proposal is not repeated. Its outcome stays unknown.

`broker` creates one `Metadata`, and hands it to every part that needs it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from millpond.wire.errors import BrokerNotReady, FencedEpoch, OperationTimeout
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.apply import MetadataImage, may_have_forgotten
from millpond_broker.core.metadata.commands import Command, Envelope
from millpond_broker.core.metadata.outcomes import NotApplied, Ok, ProposeOutcome, Unknown
from millpond_broker.core.metadata.replicas import running
from millpond_broker.core.metadata.results import Refused
from millpond_broker.metadata.acting import acting_since
from millpond_broker.metadata.command_codec import CommandTooLarge
from millpond_broker.metadata.log import PROPOSALS_IN_FLIGHT_MAX, MetadataLog
from millpond_broker.metadata.room import MetadataRoom
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import Propose, Proposed
from millpond_broker.peers.port import PeerStreams, Purpose
from millpond_broker.peers.requests import ControlClient, Target, Unanswered

_log: Final = logging.getLogger(__name__)

PROPOSE_SECONDS_MAX: Final = 10.0
"""How long a change of metadata may take before its outcome is unknown."""
PROPOSAL_BACKOFF: Final = Backoff.fixed(0.1)
"""The pause after a failed attempt. A new controller is tried at once."""
ATTEMPT_SECONDS_MAX: Final = 3.0
"""The time-out of one request, since the controller may have failed silently."""


class Proposing(Protocol):
    """Reads the cluster's metadata, and proposes changes to it."""

    @property
    def image(self) -> MetadataImage:
        """The latest image on this broker."""

    async def propose(self, command: Command, timeout: float = PROPOSE_SECONDS_MAX) -> object:
        """Apply a command and return its result; the image here contains it by then. Raises the error of a
        refused command, BrokerNotReady if the metadata cannot be changed now, and OperationTimeout if the
        outcome is unknown. Raises InvalidRequest if the metadata would grow too large.
        """


class Deposed(Exception):
    """This broker is no longer the controller of the epoch."""


class Duplicate(Exception):
    """The broker cannot register, because another process is running under its id."""


class Metadata:
    """This broker's access to the cluster's metadata: it reads the local image, and sends changes to the Raft
    leader. Implements `Proposing`.
    """

    def __init__(
        self, log: MetadataLog, broker_id: int, incarnation: bytes, streams: PeerStreams | None
    ) -> None:
        """`incarnation` identifies this start of the broker, and is its name as a proposer. `streams` is None
        if there are no other brokers.
        """
        self.log: Final = log
        self.streams: Final = streams
        self._broker_id = broker_id
        self._proposer = incarnation
        self._client: ControlClient | None = None
        if streams is not None:
            self._client = ControlClient(streams, self.controller_elsewhere, Purpose.CONTROLLER)
        # The sequences of the proposals in progress. The state machine remembers PROPOSALS_IN_FLIGHT_MAX
        # results, so none may be further than that behind the latest.
        self._in_flight: dict[int, None] = {}
        self._next_sequence = 1
        self.room: Final = MetadataRoom()
        # Each event is used once: it is set by the next change and then replaced.
        self._changed = asyncio.Event()
        self._unsubscribe = log.subscribe(self._on_new_image)

    @property
    def image(self) -> MetadataImage:
        """The latest image on this broker."""
        return self.log.image

    @property
    def has_caught_up(self) -> bool:
        """Whether the image has this start's registration. Until then, the image may be as old as the last
        snapshot, and must not be the reason to refuse another broker's disk for good (rule 46).
        """
        own = self.image.brokers.get(self._broker_id)
        return own is not None and own.incarnation == self._proposer

    def subscribe(self, callback: Callable[[MetadataImage], None]) -> Callable[[], None]:
        """Call `callback` with each new image, as `MetadataLog.subscribe` does. Return a function that
        unsubscribes.
        """
        return self.log.subscribe(callback)

    async def close(self) -> None:
        """Stop sending requests. The caller closes the log."""
        self._unsubscribe()
        if self._client is not None:
            await self._client.close()

    def controller_elsewhere(self) -> Target | None:
        """Return the leader of the voters with its address; None if it is this broker or not known.

        If another process leads under this broker's ID, return another voter, which reports the duplicate.
        """
        leader = self.log.leader
        if leader == self._broker_id and not self.log.term and not self.has_caught_up:
            leader = min(running(self.image).intersection(self.image.voters) - {leader}, default=None)
        if leader is None or leader == self._broker_id:
            return None
        address = self.address_of(leader)
        return None if address is None else Target(leader, address)

    def address_of(self, broker_id: int) -> str | None:
        """Return a broker's peer address: from its last registration, or else from the list of voters."""
        broker = self.image.brokers.get(broker_id)
        if broker is not None and broker.peer_address:
            return broker.peer_address
        voter = self.image.voters.get(broker_id)
        if voter is not None and voter.address:
            return voter.address
        return None

    async def wait(self, until: Callable[[MetadataImage], bool]) -> MetadataImage:
        """Wait for an image that satisfies the condition. The caller sets the time-out."""
        while not until(self.image):
            await self._changed.wait()
        return self.image

    async def _wait_for_version(self, version: int) -> None:
        await self.wait(lambda image: image.version >= version)

    def _on_new_image(self, _image: MetadataImage) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
        if self._client is not None:
            self._client.follow()

    # --- proposals --------------------------------------------------------------------------------------

    async def propose(self, command: Command, timeout: float = PROPOSE_SECONDS_MAX) -> object:
        """Apply a command exactly once, retrying across changes of leader. See `Proposing.propose`."""
        with self.room.held_for(command, self.image):
            return await self._propose(command, timeout)

    async def _propose(self, command: Command, timeout: float) -> object:
        attempts = _Attempts(type(command).__name__, timeout)
        try:
            async with asyncio.timeout(timeout):
                while True:
                    envelope = await self._new_envelope(command, None)
                    since = self.image.version
                    try:
                        outcome = await self._propose_until_decided(envelope, attempts, since)
                        attempts.is_under_way = True  # it was applied, but this broker has not seen it yet
                        await self._wait_for_version(outcome.index)
                    finally:
                        self._release_sequence(envelope.sequence)
                    # If the first result was forgotten, this one may come from a second application.
                    self._check_remembered(attempts, since)
                    if not self._had_stale_epoch(outcome, envelope):
                        return _value_or_raise(outcome)
                    # The refusal is final, so this envelope has had no effect. The next round uses a new one.
                    attempts.is_under_way = False
                    attempts.is_unknown = False
        except TimeoutError:
            raise attempts.error() from None

    async def propose_as_controller(self, command: Command, epoch: int, timeout: float) -> object:
        """Propose a command as the controller of an epoch, only to this broker's own log. Raises the errors
        of `propose`, and Deposed if this broker does not lead in that epoch.
        """
        attempts = _Attempts(type(command).__name__, timeout)
        try:
            async with asyncio.timeout(timeout):
                envelope = await self._new_envelope(command, epoch)
                try:
                    while self.log.term == epoch:
                        attempts.is_under_way = True
                        outcome = await self.log.propose_for(envelope, timeout)
                        if isinstance(outcome, Ok):
                            return _value_or_raise(outcome)
                        attempts.record_failure(outcome)
                        if isinstance(outcome, NotApplied) and self.log.term == epoch:
                            raise attempts.error()
                finally:
                    self._release_sequence(envelope.sequence)
        except TimeoutError:
            raise attempts.error() from None
        raise Deposed(f"broker {self._broker_id} led in term {epoch}, and now in {self.log.term or 'none'}")

    async def _new_envelope(self, command: Command, epoch: int | None) -> Envelope:
        """Wait for room, and wrap the command in an envelope with the next sequence number."""
        while self._is_window_full():
            await self._changed.wait()
        sequence = self._next_sequence
        self._next_sequence += 1
        self._in_flight[sequence] = None
        epoch = self.image.controller_epoch if epoch is None else epoch
        return Envelope(self._proposer, sequence, epoch, command, acting_since())

    def _is_window_full(self) -> bool:
        """Whether one more proposal could push the oldest one in progress out of the remembered results."""
        if not self._in_flight:
            return False
        oldest_sequence = next(iter(self._in_flight))
        return self._next_sequence - oldest_sequence >= PROPOSALS_IN_FLIGHT_MAX

    def _release_sequence(self, sequence: int) -> None:
        del self._in_flight[sequence]
        self._changed.set()
        self._changed = asyncio.Event()

    def _had_stale_epoch(self, outcome: Ok, envelope: Envelope) -> bool:
        """Whether a proposal was refused only because of the epoch of a deposed controller."""
        if not isinstance(outcome.result, Refused):
            return False
        error = outcome.result.error
        if not isinstance(error, FencedEpoch):
            return False
        # Broker epochs and leader epochs are refused with the same error.
        is_controller_epoch = error.epoch == envelope.controller_epoch
        return is_controller_epoch and envelope.controller_epoch < self.image.controller_epoch

    def _check_remembered(self, attempts: _Attempts, since: int) -> None:
        """Raise OperationTimeout if an attempt may have been applied after version `since`, and then
        forgotten. A repetition would then be applied a second time.
        """
        if attempts.is_unknown and may_have_forgotten(self.image, since):
            raise attempts.error()

    async def _propose_until_decided(self, envelope: Envelope, attempts: _Attempts, since: int) -> Ok:
        """Repeat a proposal until it is decided. Raises BrokerNotReady or OperationTimeout if the leader
        cannot replicate it, and Duplicate.
        """
        while True:
            self._check_remembered(attempts, since)
            changed = self._changed  # taken first, so that a change during the attempt ends the pause below
            attempts.is_under_way = True
            if self.log.term:
                term = self.log.term
                outcome = await self.log.propose_for(envelope, attempts.timeout)
                is_final = self.log.term == term
            else:
                outcome, is_final = await self._send_to_leader(envelope, attempts)
            if isinstance(outcome, Ok):
                return outcome
            if isinstance(outcome, NotApplied) and outcome.is_duplicate:
                raise Duplicate(outcome.reason)
            attempts.record_failure(outcome)
            if is_final and isinstance(outcome, NotApplied):
                raise attempts.error()  # a repetition would be declined too
            with suppress(TimeoutError):
                async with asyncio.timeout(PROPOSAL_BACKOFF.fixed_s):
                    await changed.wait()

    async def _send_to_leader(self, envelope: Envelope, attempts: _Attempts) -> tuple[ProposeOutcome, bool]:
        """Send a proposal to the leader of the voters. Return the outcome, and whether a NotApplied is final:
        the broker that was asked does lead, or the command is too large.
        """
        asked = self.controller_elsewhere()
        if self._client is None or asked is None:
            return NotApplied("the leader of the voters is not known"), False
        seconds = min(attempts.timeout, ATTEMPT_SECONDS_MAX)
        try:
            reply = await self._client.ask(Propose(envelope, int(seconds * 1000)), seconds)
        except Unanswered as error:
            if error.was_asked:
                self._client.hang_up()  # the connection may hang; other waiting requests are also repeated
                return Unknown(str(error), envelope.sequence), False
            return NotApplied(str(error)), False
        except CommandTooLarge as error:
            return NotApplied(str(error)), True
        if not isinstance(reply, Proposed):
            event(_log, logging.WARNING, "not_proposed", broker=asked.broker_id, reply=str(reply))
            return Unknown(str(reply), envelope.sequence), False
        return reply.outcome, reply.leader == asked.broker_id


class _Attempts:
    """The state of a proposal over all attempts, and the error to raise if none succeeds."""

    def __init__(self, what: str, timeout: float) -> None:
        self.timeout: Final = timeout
        self.is_unknown = False
        """Whether an earlier attempt may have been applied."""
        self.is_under_way = False
        """Whether an attempt is in progress, or was applied but has not reached this broker's image."""
        self._what = what
        self._reason = f"no outcome within {timeout} s"

    def record_failure(self, outcome: NotApplied | Unknown) -> None:
        self._reason = outcome.reason
        self.is_under_way = False
        self.is_unknown |= isinstance(outcome, Unknown)

    def error(self) -> BrokerNotReady | OperationTimeout:
        if self.is_unknown or self.is_under_way:
            return OperationTimeout(what=self._what, timeout=self.timeout)
        return BrokerNotReady(reason=f"metadata cannot change: {self._reason}")


def _value_or_raise(outcome: Ok) -> object:
    if isinstance(outcome.result, Refused):
        raise outcome.result.error
    return outcome.result.value
