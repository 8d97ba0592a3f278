"""What is stored of work queues: the events of a coordinator's log that concern them.

Topics are named by their ids in hexadecimal. Fields are only added at the end, with a default that means what
their absence did.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond_broker.core.coordination import EventCodec
from millpond_broker.core.metadata.commands import RECEIPTS_LEVEL


class ProgressLoaded(NamedTuple):
    """A leader of the partition has begun to deliver to the group. Steps of earlier loads count no more."""

    group: str
    topic_id: str
    partition: int
    load: int
    """Greater than that of any load before, of any group."""
    cut_from: int
    """The log has lost what the state says about records from this offset on; -1: nothing."""
    epochs: tuple[int, ...]
    """The leader epochs of the log, and where each began."""
    epoch_starts: tuple[int, ...]


class ProgressChanged(NamedTuple):
    """A step of the partition's leader: `progress.Change` in columns."""

    group: str
    topic_id: str
    partition: int
    step: int
    """Counts from 1 in each load."""
    leased_to: int = 0
    settled_starts: tuple[int, ...] = ()
    settled_ends: tuple[int, ...] = ()
    again: tuple[int, ...] = ()
    """Offsets of records that are to be leased again, with the fields of `progress.Redelivery`."""
    tickets: tuple[int, ...] = ()
    due_ms: tuple[int, ...] = ()
    failures: tuple[int, ...] = ()
    deaths: tuple[int, ...] = ()
    reasons: tuple[str, ...] = ()
    are_dead: tuple[bool, ...] = ()
    posting: tuple[int, ...] = ()
    """The producer id for dead letters and the next sequence, if they have changed. From `LETTERS_LEVEL` on
    also how many go together, if they do.
    """


class ProgressExtended(NamedTuple):
    """The rest of a step, which `ProgressChanged` of the same batch has no fields for."""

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
    """Offsets of records that were handed out as receipts, of those in `again`."""
    joined: tuple[int, ...] = ()
    """Offsets of those that are part of a transaction."""
    producer_ids: tuple[int, ...] = ()
    epochs: tuple[int, ...] = ()


class ProgressDeleted(NamedTuple):
    """The group, or the topic, is gone."""

    group: str
    topic_id: str


class LoadReached(NamedTuple):
    """In a snapshot: loads up to this one were used, maybe by groups that are deleted."""

    load: int


CODEC: Final = EventCodec(
    {
        "progress-loaded": ProgressLoaded,
        "progress-changed": ProgressChanged,
        "progress-extended": ProgressExtended,
        "progress-deleted": ProgressDeleted,
        "load-reached": LoadReached,
    },
    levels={"progress-extended": RECEIPTS_LEVEL},
)
"""These names are stored."""
