"""The events of a coordinator's log that store the state of work queues.

Topics are named by their ids in hexadecimal. Fields are only added at the end, with a default that means what
their absence did.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond_broker.core.coordination import EventCodec
from millpond_broker.core.metadata.commands import (
    DEFERRED_LEVEL,
    HOLDERS_LEVEL,
    RECEIPTS_LEVEL,
    SINGLE_MESSAGES_LEVEL,
    WAITS_LEVEL,
)
from millpond_broker.core.queues.settings import TIME_LIMIT_LEVEL


class ProgressLoaded(NamedTuple):
    """A leader of the partition has begun to deliver to the group. Steps of earlier loads are refused."""

    group: str
    topic_id: str
    partition: int
    load: int
    """Greater than the number of any earlier load of this group and partition."""
    truncated_from: int
    """The log has lost its records from this offset on, so their state is dropped; -1: none."""
    epochs: tuple[int, ...]
    """The leader epochs of the log, and where each began."""
    epoch_starts: tuple[int, ...]


class ProgressChanged(NamedTuple):
    """One stored step of a queue's progress: a `progress.Change`, with its lists flattened into tuples."""

    group: str
    topic_id: str
    partition: int
    step: int
    """Counts from 1 in each load."""
    leased_to: int = 0
    settled_starts: tuple[int, ...] = ()
    settled_ends: tuple[int, ...] = ()
    redeliveries: tuple[int, ...] = ()
    """Offsets of records that are to be leased again, with the fields of `progress.Redelivery`."""
    tickets: tuple[int, ...] = ()
    due_ms: tuple[int, ...] = ()
    failures: tuple[int, ...] = ()
    deaths: tuple[int, ...] = ()
    reasons: tuple[str, ...] = ()
    are_dead: tuple[bool, ...] = ()
    letter_producer: tuple[int, ...] = ()
    """The producer id for dead letters and the next sequence, if they have changed. From `LETTERS_LEVEL` on,
    a third item is the size of the next batch, if it has several letters.
    """


class ProgressExtended(NamedTuple):
    """The parts of a step for which `ProgressChanged`, earlier in the same batch, has no fields."""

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
    """The offsets among `are_out` that are part of a transaction."""
    producer_ids: tuple[int, ...] = ()
    epochs: tuple[int, ...] = ()


class ProgressMarked(NamedTuple):
    """Further fields of redeliveries that are stored already, or earlier in the same batch."""

    group: str
    topic_id: str
    partition: int
    offsets: tuple[int, ...]
    are_fresh: tuple[bool, ...]
    are_cancelled: tuple[bool, ...]
    limit_keys: tuple[int, ...]
    limit_slots: tuple[int, ...]
    """0: the record has no limit."""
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
    """Empty if none is."""


class PageStored(NamedTuple):
    """A `deferred.store.Piece` in a copy of a state."""

    group: str
    topic_id: str
    partition: int
    first_offset: int
    is_first: bool
    is_last: bool
    text: str


class HoldersListed(NamedTuple):
    """`holders` may hold leases from now on, and those `gone` no longer (see `holders.py`)."""

    group: str
    topic_id: str
    partition: int
    holders: tuple[int, ...]
    gone: tuple[int, ...] = ()


class ClockRead(NamedTuple):
    """The time at which a queue's latest wait has begun. If the stored one is far ahead of this one, the
    clock has been set back, and the waits move with it (rule S5).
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
    """No deleted queue had a later load. Snapshots keep it, since a queue may be made again."""

    load: int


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
    levels={
        "progress-extended": RECEIPTS_LEVEL,
        "progress-marked": SINGLE_MESSAGES_LEVEL,
        "progress-moved": DEFERRED_LEVEL,
        "page-stored": DEFERRED_LEVEL,
        "holders-listed": HOLDERS_LEVEL,
        "clock-read": WAITS_LEVEL,
    },
    level_of_fields=lambda event: (
        max(DEFERRED_LEVEL * bool(event.limit_rates), TIME_LIMIT_LEVEL * bool(event.first_ms))
        if isinstance(event, ProgressMarked)
        else 0
    ),
)
"""The names of the events are stored, and must not change."""
