"""The messages by which voters send committed metadata commands to brokers that do not vote.

The broker that opens the stream (`metadata/observer.py`) sends the position at which to start. Everything
else comes from the voter (`metadata/observer_feed.py`).
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Subscribe:
    """Asks a voter for all metadata changes after version `after`; 0 if the broker has no metadata."""

    after: int


@dataclass(frozen=True, slots=True)
class SnapshotMessage:
    """The image of a version, as `command_codec.encode_snapshot` writes it. It replaces all earlier
    commands.
    """

    version: int
    data: bytes


@dataclass(frozen=True, slots=True)
class Delta:
    """All commands after version `after` up to the last one here, in order, as (index, encoded envelope)."""

    after: int
    entries: tuple[tuple[int, bytes], ...]


@dataclass(frozen=True, slots=True)
class Progress:
    """Reports that all metadata up to `version` have been sent. Also sent when there is nothing new."""

    version: int
    leader: int | None
    """The leader of the voters as far as this voter knows."""


@dataclass(frozen=True, slots=True)
class Refused:
    """The voter sends no metadata, with the reason and the current voters. `for_good` means that all voters
    will refuse.
    """

    reason: str
    voters: tuple[tuple[int, str], ...] = ()
    """The (broker id, host:port) of the voters."""
    for_good: bool = False


FromVoter = SnapshotMessage | Delta | Progress | Refused
Subscription = Subscribe | FromVoter
