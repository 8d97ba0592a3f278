"""What the logs in `single_voter` and `voter_group` share: proposals, their outcomes, and watchers."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import ClassVar, Protocol, TypeVar

from millpond.wire.errors import StorageFailed, StorageFull
from millpond_broker.core.metadata.apply import MetadataImage
from millpond_broker.core.metadata.commands import Command, Envelope
from millpond_broker.core.metadata.outcomes import NotApplied, ProposeOutcome, Unknown
from millpond_broker.metadata.command_codec import CommandTooLarge, encode
from millpond_broker.metadata.log import MetadataLogFailed, Watchers
from millpond_broker.metadata.raft_log import RaftLogFailed
from millpond_broker.metadata.raft_log_records import RaftLogDamaged
from millpond_broker.storage.files import DISK_FULL

T = TypeVar("T")
PendingOutcome = asyncio.Future[ProposeOutcome]


class RunBlocking(Protocol):
    """Runs blocking calls off the event loop, one after another."""

    def __call__(self, call: Callable[[], T], /) -> Awaitable[T]:
        """Run `call` off the event loop, and return its result or raise its error."""


class VoterLogBase(ABC):
    """Numbers proposals, limits how many are in flight, and waits for their outcomes.

    A subclass commits the proposals, sets `_image`, and notifies `_watchers`. `MetadataLog` documents the
    public methods.
    """

    _FIRST_STEP: ClassVar[str]
    """The verb for a proposal's first step in time-out messages: "written" or "sent"."""

    def __init__(self, image: MetadataImage, proposer: bytes, in_flight_max: int) -> None:
        self._image = image
        self._proposer = proposer
        self._next_sequence = 1
        self._room = asyncio.Semaphore(in_flight_max)
        self._watchers = Watchers()
        self._closing = False
        self._failure: Exception | None = None
        self._has_failed = asyncio.Event()

    @property
    def image(self) -> MetadataImage:
        return self._image

    async def propose(
        self,
        command: Command,
        timeout: float,
        *,
        sequence: int | None = None,
        controller_epoch: int | None = None,
    ) -> ProposeOutcome:
        if sequence is None:
            sequence = self._next_sequence
            self._next_sequence += 1
        number = sequence  # an int, also for the type checker inside the closure

        def envelope() -> Envelope:
            # It is built once there is room, so that it has the controller's epoch of that moment.
            epoch = self._image.controller_epoch if controller_epoch is None else controller_epoch
            return Envelope(self._proposer, number, epoch, command)

        return await self._propose(envelope, sequence, timeout)

    async def propose_for(self, envelope: Envelope, timeout: float) -> ProposeOutcome:
        return await self._propose(lambda: envelope, envelope.sequence, timeout)

    def subscribe(self, callback: Callable[[MetadataImage], None]) -> Callable[[], None]:
        return self._watchers.add(callback)

    def switch_source(self) -> None:  # noqa: B027 - empty on purpose
        """Do nothing: a voter has no other source than its own log."""

    async def failed(self) -> None:
        await self._has_failed.wait()
        raise MetadataLogFailed(str(self._failure)) from self._failure

    @abstractmethod
    def _submit(self, envelope: Envelope, data: bytes, outcome: PendingOutcome) -> None:
        """Start to commit an encoded proposal. `outcome` must be settled in the end."""

    @abstractmethod
    def _withdraw(self, outcome: PendingOutcome) -> bool:
        """Cancel a proposal that has not been written or sent yet. Return whether it was cancelled."""

    async def _propose(
        self, envelope: Callable[[], Envelope], sequence: int, timeout: float
    ) -> ProposeOutcome:
        """Wait for room, submit the proposal, and return its outcome. `envelope` is called only once
        there is room.
        """
        outcome: PendingOutcome | None = None
        try:
            async with asyncio.timeout(timeout):
                await self._room.acquire()
                try:
                    outcome = self._enqueue(envelope())
                except BaseException:  # frees the room in every case; re-raised
                    self._room.release()
                    raise
                result = await asyncio.shield(outcome)  # a time-out must not cancel the proposal's future
        except CommandTooLarge as error:
            return NotApplied(str(error))
        except TimeoutError:
            if outcome is None or self._withdraw(outcome):
                return NotApplied(f"the proposal was not {self._FIRST_STEP} within {timeout} s")
            if outcome.done():
                result = outcome.result()
            else:
                result = Unknown(f"no outcome within {timeout} s")
        except asyncio.CancelledError:
            if outcome is not None:
                self._withdraw(outcome)
            raise
        if isinstance(result, Unknown):
            return Unknown(result.reason, sequence)  # the caller needs the sequence for a retry
        return result

    def _enqueue(self, envelope: Envelope) -> PendingOutcome:
        """Submit a proposal for which room was acquired. Its outcome frees the room."""
        data = encode(envelope)
        outcome: PendingOutcome = asyncio.get_running_loop().create_future()
        outcome.add_done_callback(lambda _: self._room.release())
        if self._closing:
            settle(outcome, NotApplied("the metadata log is closed"))
        elif self._failure is not None:
            settle(outcome, NotApplied(f"the metadata log has failed: {self._failure}"))
        else:
            self._submit(envelope, data, outcome)
        return outcome


def settle(outcome: PendingOutcome, result: ProposeOutcome) -> None:
    """Set the outcome of a proposal, unless it has one."""
    if not outcome.done():
        outcome.set_result(result)


@contextmanager
def storage_errors(directory: Path, *others: type[Exception]) -> Iterator[None]:
    """Raise errors of the Raft log and the disk, and `others`, as StorageFailed or StorageFull."""
    errors: tuple[type[Exception], ...] = (RaftLogDamaged, RaftLogFailed, OSError, *others)
    try:
        yield
    except errors as error:
        if isinstance(error, OSError) and error.errno in DISK_FULL:
            raise StorageFull(path=str(directory)) from None
        raise StorageFailed(path=str(directory), reason=str(error)) from None
