"""The messages between voters. Each contains the term of its sender; `codec` encodes them.

There are no others: the library's requests to forward commands, to change members or to return its status
cannot be encoded, so no peer can send them.
"""

from __future__ import annotations

from dataclasses import dataclass

from millpond_broker.metadata.raft_log import Entry
from millpond_broker.metadata.snapshots import Snapshot


@dataclass(frozen=True, slots=True)
class AppendEntries:
    """The leader's entries after `previous_index`; without entries, a heartbeat."""

    term: int
    commit_index: int
    previous_index: int
    previous_term: int
    entries: tuple[Entry, ...]


@dataclass(frozen=True, slots=True)
class Appended:
    """Answers `AppendEntries`. With `success`, the log equals the leader's before `next_index`, and is
    durable. Otherwise, the leader should send entries from there on.
    """

    term: int
    next_index: int
    success: bool


@dataclass(frozen=True, slots=True)
class RequestVote:
    """Requests a vote for the sender, with the end of its log."""

    term: int
    last_index: int
    last_term: int


@dataclass(frozen=True, slots=True)
class Vote:
    """A vote for the receiver in this term."""

    term: int


@dataclass(frozen=True, slots=True)
class InstallSnapshot:
    """Sends a snapshot, because the leader's log no longer has the entries. `checksum` is the crc32c of the
    data.
    """

    term: int
    snapshot: Snapshot
    checksum: int


@dataclass(frozen=True, slots=True)
class PreVote:
    """Asks whether the sender would get a vote in a term that it has not entered yet."""

    term: int
    last_index: int
    last_term: int


@dataclass(frozen=True, slots=True)
class PreVoted:
    """Answers the `PreVote` for `asked_term`, from a voter in `term`."""

    term: int
    granted: bool
    asked_term: int


@dataclass(frozen=True, slots=True)
class NewerTerm:
    """Tells an outdated leader the current term, so that it steps down."""

    term: int


@dataclass(frozen=True, slots=True)
class Address:
    """The host:port at which other voters reach the sender."""

    term: int
    address: str


@dataclass(frozen=True, slots=True)
class TimeoutNow:
    """Asks the receiver to start an election at once, because the leader of this term wants to resign."""

    term: int


Message = (
    AppendEntries
    | Appended
    | RequestVote
    | Vote
    | InstallSnapshot
    | PreVote
    | PreVoted
    | NewerTerm
    | TimeoutNow
    | Address
)
