"""The events of a coordinator's log that store the state of work queues.

`machine.py` converts between these events and a `progress.Change`, and applies them. `messages.py` sends the
same events between brokers. Topics are named by their ids in hexadecimal.

An event holds only flat tuples, so a list of entries is stored as parallel columns. The events are a stored
format: a field may only be added at the end, and its default must mean what the event meant without the
field.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond.wire.feature_levels import CANCELLED_LEVEL
from millpond_broker.core.coordination import Event, EventCodec


class ProgressLoaded(NamedTuple):
    """A leader of the partition has begun to deliver to the group. Steps of earlier loads are refused."""

    group: str
    topic_id: str
    partition: int
    load: int
    """The number of this load: greater than that of any earlier load of this group and partition."""
    truncated_from: int
    """The log has lost its records from this offset on, so their state is dropped; -1: none."""
    epochs: tuple[int, ...]
    """The leader epochs of the leader's log. `epoch_starts` has the offset at which each began."""
    epoch_starts: tuple[int, ...]


class ProgressChanged(NamedTuple):
    """One stored step of a queue's progress: a `progress.Change`, with its lists flattened into tuples."""

    group: str
    topic_id: str
    partition: int
    step: int
    """The number of this step, which counts from 1 in each load."""
    leased_to: int = 0
    settled_starts: tuple[int, ...] = ()
    settled_ends: tuple[int, ...] = ()
    redeliveries: tuple[int, ...] = ()
    """The offsets of the records that are to be leased again. The next six fields are parallel to this one,
    and have the fields of each record's `progress.Redelivery`.
    """
    tickets: tuple[int, ...] = ()
    due_ms: tuple[int, ...] = ()
    failures: tuple[int, ...] = ()
    deaths: tuple[int, ...] = ()
    reasons: tuple[str, ...] = ()
    are_dead: tuple[bool, ...] = ()
    letter_producer: tuple[int, ...] = ()
    """The fields of a `progress.LetterProducer`, or empty if it has not changed.

    These are the producer id for dead letters and the next sequence. A third item is
    the size of the next batch, if that has several letters.
    """


class ProgressExtended(NamedTuple):
    """The parts of a step for which `ProgressChanged` has no fields. It follows that event in one batch."""

    group: str
    topic_id: str
    partition: int
    reopened_starts: tuple[int, ...] = ()
    reopened_ends: tuple[int, ...] = ()
    finished_starts: tuple[int, ...] = ()
    finished_ends: tuple[int, ...] = ()
    expired: int = 0
    dead_reasons: tuple[str, ...] = ()
    dead_counts: tuple[int, ...] = ()
    is_closed: bool = False
    are_out: tuple[int, ...] = ()
    """The offsets in `ProgressChanged.redeliveries` that were handed out with receipts."""
    joined: tuple[int, ...] = ()
    """The offsets among `are_out` that are part of a transaction. The next two fields name each one's."""
    producer_ids: tuple[int, ...] = ()
    epochs: tuple[int, ...] = ()
    finished_from: int = 0
    cancelled_starts: tuple[int, ...] = ()
    cancelled_ends: tuple[int, ...] = ()


class ProgressMarked(NamedTuple):
    """Sets the later fields of `progress.Redelivery`, from `is_fresh` on, as columns.

    The redeliveries themselves are stored already, or earlier in the same batch.
    """

    group: str
    topic_id: str
    partition: int
    offsets: tuple[int, ...]
    are_fresh: tuple[bool, ...]
    are_cancelled: tuple[bool, ...]
    limit_keys: tuple[int, ...]
    limit_slots: tuple[int, ...]
    """The number of slots of each record's limit; 0 if the record has no limit."""
    have_slots: tuple[bool, ...]
    limit_rates: tuple[float, ...] = ()
    """Empty if no record has a rate."""
    first_ms: tuple[int, ...] = ()
    """Empty if all are 0."""


class ProgressMoved(NamedTuple):
    """The `progress.Move`s of a step, as columns. It comes before the step's other events."""

    group: str
    topic_id: str
    partition: int
    starts: tuple[int, ...]
    ends: tuple[int, ...]
    keys: tuple[int, ...]
    sizes_bytes: tuple[int, ...]
    tickets: tuple[int, ...]
    due_ms: tuple[int, ...] = ()
    """Empty if all are 0."""
    are_fresh: tuple[bool, ...] = ()
    """Empty if all are False."""


class PageStored(NamedTuple):
    """A packed page of deferred records, or a part of one: the fields of a `deferred.store.Piece`.

    Only whole copies of a state have pages, such as snapshots and restores. Ordinary steps have moves.
    """

    group: str
    topic_id: str
    partition: int
    first_offset: int
    is_first: bool
    is_last: bool
    text: str


class HoldersListed(NamedTuple):
    """From now on the workers in `holders` may hold leases, and those in `gone` may not (`holders.py`)."""

    group: str
    topic_id: str
    partition: int
    holders: tuple[int, ...]
    gone: tuple[int, ...] = ()


class ClockRead(NamedTuple):
    """The coordinator's time when a queue's latest wait began, such as that for a retry.

    If the time that was stored before is far ahead of this one, the clock has been set back. The due times of
    the queue's records then move back with it (rule S5).
    """

    group: str
    topic_id: str
    partition: int
    now_ms: int


class ProgressDeleted(NamedTuple):
    """A queue's progress was deleted, together with its group or topic."""

    group: str
    topic_id: str


class LoadReached(NamedTuple):
    """Only in snapshots: the highest load number of any deleted queue.

    A deleted queue may be created again, and its loads must then have higher numbers than before.
    """

    load: int


def _level_of_fields(event: Event) -> int:
    return CANCELLED_LEVEL if isinstance(event, ProgressExtended) and event.cancelled_starts else 0


CODEC: Final = EventCodec(
    {
        "progress-loaded": ProgressLoaded,
        "progress-changed": ProgressChanged,
        "progress-extended": ProgressExtended,
        "progress-marked": ProgressMarked,
        "progress-moved": ProgressMoved,
        "page-stored": PageStored,
        "holders-listed": HoldersListed,
        "clock-read": ClockRead,
        "progress-deleted": ProgressDeleted,
        "load-reached": LoadReached,
    },
    level_of_fields=_level_of_fields,
)
"""The names of the events are stored, and must not change."""
