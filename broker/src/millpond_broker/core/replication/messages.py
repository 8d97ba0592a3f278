"""The messages between the leader and a follower of a partition. End offsets are exclusive.

The follower reports its fetch position. The leader responds, and from then on pushes what it appends; the
follower acknowledges what it has. A position report opens a session for the partition and the leader epoch.
All later messages repeat the leader epoch and the session's number, by which outdated messages are recognized
and dropped (rule 37).

`leader` and `follower` create and handle these values. `peers/replication_messages.py` adds the partition to
each, and `rpc/peers/replication_codec.py` encodes them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


class Position(NamedTuple):
    """The offsets and the last epoch of a replica's log: log_start <= durable_end <= log_end."""

    log_start: int
    log_end: int
    durable_end: int
    last_epoch: int | None
    """The leader epoch of the last batch, or None. It is taken from the log, not from a cache (rule 4)."""


@dataclass(frozen=True, slots=True)
class FetchPosition:
    """Reports the position of a follower, like a fetch request in Kafka (rule 2). Opens the session if it is
    accepted.
    """

    follower: int
    """The follower's broker id."""
    broker_epoch: int
    leader_epoch: int
    session: int
    """Greater than all sessions that this follower has used in this leader epoch since its start."""
    fetch_offset: int
    """The end of the follower's log, from which it wants batches."""
    last_epoch: int | None
    """The leader epoch of the last batch in the follower's log; None if the log is empty."""
    durable_end: int
    """Counts only if the report is accepted, which shows that the records below are the leader's own."""
    reported_in: int = 0
    """The partition epoch that the follower knew when it made the report. The controller lets a replica join
    the ISR only by a report from after its log was deleted or created (rule 15, `PartitionImage.floors`)."""
    log_start: int = 0
    """The start of the follower's log, as far as that is durable (rule 7)."""
    write_error: str = ""
    """Why the follower's last write failed, if none has succeeded since. The leader passes it to
    producers.
    """
    cleaned_to: int = 0
    """All of the follower's log was copied from leaders that had compacted up to this offset (rule 43)."""
    lacks_keys_below: int = 0
    """The follower lacks the producers or the idempotency keys from below this offset (rules 16 and 71)."""
    lacks_producers: bool = False
    """The follower lacks producers, and not only keys."""


# --- messages of the leader, with the leader epoch and the session of the report --------------------------


@dataclass(frozen=True, slots=True)
class Serving:
    """The leader accepts a position report: the follower's log agrees with the leader's up to its end. Pushes
    follow from there.
    """

    leader_epoch: int
    session: int
    from_offset: int
    high_watermark: int
    log_start: int
    has_keys: bool = False
    """There are or were idempotency keys below `lacks_keys_below` of the report."""
    has_producers: bool = False
    """Producers may still retry batches below that offset."""


@dataclass(frozen=True, slots=True)
class Diverging:
    """The follower's last batch is not in the leader's log: truncate and retry (rules 3 and 4)."""

    leader_epoch: int
    session: int
    epoch: int
    """The greatest epoch in the leader's log that is at most the report's `last_epoch`. If the leader has no
    epoch that old, it is `last_epoch` itself."""
    end: int
    """The end of that epoch in the leader's log."""


@dataclass(frozen=True, slots=True)
class OutOfRange:
    """The follower's fetch offset is outside the range that the leader can compare with its own log (rule 4).
    Ends a session that was open.
    """

    leader_epoch: int
    session: int
    log_start: int
    log_end: int
    starts_at: int
    """The offset of the leader's first existing batch, where an empty log must begin. It is at or before the
    log start, which may be in the middle of a batch."""


@dataclass(frozen=True, slots=True)
class FencedLeaderEpoch:
    """The follower's information is outdated: the leader epoch, its broker epoch, or its session (rule 2)."""

    leader_epoch: int
    session: int
    current_epoch: int
    """The leader's current epoch."""


@dataclass(frozen=True, slots=True)
class UnknownLeaderEpoch:
    """The leader's information is outdated: the leader epoch, or the replica list (rule 2). Retry later."""

    leader_epoch: int
    session: int
    current_epoch: int
    """The leader's current epoch."""


Answer = Serving | Diverging | OutOfRange | FencedLeaderEpoch | UnknownLeaderEpoch


class Push(NamedTuple):
    """The leader's log from an offset on, together with its high watermark and log start. May contain no
    batches.

    `rpc/peers/replication_rows.py` packs the fields in this order, so the field order is part of the wire
    format. Do not add, remove or reorder fields without a new row kind.
    """

    leader_epoch: int
    session: int
    from_offset: int
    high_watermark: int
    log_start: int
    settled_below: int = 0
    """The tombstone removal offset: every replica has everything below it, so compaction may remove
    tombstones (rule 43).
    """
    confirmation: int = 0
    """The number of a leadership confirmation, which the follower acknowledges immediately (rule 49); 0 for
    none.
    """
    cleaned_to: int = 0
    """How far the leader has compacted, if the batches begin before `settled_below` (rule 43)."""
    compacted_to: int = 0
    """The leader's `Log.compacted_to` if the batches begin before that offset, and otherwise 0."""


class Batches(NamedTuple):
    """The bounds of the batches in a push. Compaction leaves gaps before and between them."""

    base_offset: int
    next_offset: int
    first_epoch: int
    last_epoch: int


# --- messages of the follower -----------------------------------------------------------------------------


class Acknowledgement(NamedTuple):
    """Reports the progress of a follower within its session.

    `rpc/peers/replication_rows.py` packs the fields in this order, so the field order is part of the wire
    format. Do not add, remove or reorder fields without a new row kind.
    """

    leader_epoch: int
    session: int
    log_end: int
    durable_end: int
    log_start: int = 0
    """The log start that was adopted from the leader durably (rule 7)."""
    leaves: bool = False
    """The follower's disk is stalled: it asks to leave the ISR, and the session ends (rule 40)."""
    confirmation: int = 0
    """The leadership confirmation being acknowledged, or 0 (rule 49)."""
