"""The interface to the cluster's metadata: a log of committed commands, and the image that results from them.

The implementations are in `single_voter`, `voter_group` and `member_log`. They guarantee:

- An image is never taken back once it was visible.
- `Ok` is returned only after the command is durable on a majority of the voters, has been applied here, and
  the subscribers have received the image.

Most of the broker uses the log through `proposer.Metadata`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, Protocol

from millpond_broker.core.metadata.apply import MetadataImage
from millpond_broker.core.metadata.commands import Command, Envelope
from millpond_broker.core.metadata.outcomes import ProposeOutcome
from millpond_broker.metadata.snapshots import Snapshot

PROPOSALS_IN_FLIGHT_MAX: Final = 256
"""The limit for proposals in progress in one process; further ones wait. Each holds its bytes in memory, and
the state machine remembers as many results of each proposer, so that all of them can be retried."""


@dataclass(frozen=True, slots=True)
class CommittedEntry:
    """A committed metadata command with its index and term. It may have been applied or refused."""

    index: int
    term: int
    envelope: Envelope


class MetadataLogFailed(Exception):
    """The metadata log cannot continue in this process, which must end (rule 40)."""


class Watchers:
    """The callbacks for new images; implements `MetadataLog.subscribe`."""

    def __init__(self) -> None:
        # One for each part of the broker that follows the metadata.
        self._callbacks: dict[object, Callable[[MetadataImage], None]] = {}

    def add(self, callback: Callable[[MetadataImage], None]) -> Callable[[], None]:
        """Add a callback. Return a function that removes it, which may be called repeatedly."""
        token = object()
        self._callbacks[token] = callback

        def remove() -> None:
            self._callbacks.pop(token, None)

        return remove

    def notify(self, image: MetadataImage) -> None:
        """Pass a new image to every callback. Those that are added or removed meanwhile are considered from
        the next image on.
        """
        for callback in list(self._callbacks.values()):
            callback(image)


class MetadataLog(Protocol):
    """A log of committed metadata commands, with its image. All methods must be called on the event loop's
    thread.
    """

    @property
    def image(self) -> MetadataImage:
        """The metadata after all commands that were applied on this broker."""

    @property
    def term(self) -> int:
        """The term in which this broker leads the voters, for its ClaimController; 0 if it does not."""

    @property
    def leader(self) -> int | None:
        """The leader of the voters as far as this broker knows, to which proposals are sent."""

    @property
    def stored_from(self) -> int:
        """No file of this broker has a command or an image from before this index (rule E4)."""

    async def propose(
        self,
        command: Command,
        timeout: float,
        *,
        sequence: int | None = None,
        controller_epoch: int | None = None,
    ) -> ProposeOutcome:
        """Replicate a command, and return the outcome within `timeout` seconds. `sequence` is that of an
        `Unknown` outcome, to retry the same proposal. `controller_epoch` is the epoch in which the command
        was decided, by default the current one.
        """

    async def propose_for(self, envelope: Envelope, timeout: float) -> ProposeOutcome:
        """Replicate a command on behalf of its proposer. The envelope contains the proposer, the sequence and
        the controller epoch. The outcome is NotApplied if this broker does not lead. Repeated envelopes are
        applied once.
        """

    async def barrier(self, timeout: float) -> int:
        """Return the version of an image that contains everything committed before the call. Raises
        OperationTimeout, MetadataLogFailed; BrokerNotReady if this broker does not lead.
        """

    def subscribe(self, callback: Callable[[MetadataImage], None]) -> Callable[[], None]:
        """Call `callback` on the event loop with each new image in order, and when `term` or `leader`
        changes. It must not raise. An image may contain several commands more than the previous one.
        Return a function that removes the callback.
        """

    def committed(self, from_index: int) -> Iterator[CommittedEntry]:
        """Return the committed commands from an index on. Raises LookupError if the log no longer has them;
        the caller must then start from a snapshot.
        """

    def snapshot(self) -> Snapshot:
        """Return the current image as bytes for `command_codec.decode_snapshot`."""

    def switch_source(self) -> None:
        """Switch to another voter as the source of metadata, if possible. Call this when the local image is
        outdated or the controller does not answer (rule 44).
        """

    async def failed(self) -> None:
        """Wait until the log has failed, and raise MetadataLogFailed."""

    async def close(self) -> None:
        """Wait for running operations and close the files. Later proposals are NotApplied."""
