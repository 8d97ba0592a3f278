"""Attaches a leader epoch to the records that an administrator's search has found.

A later call may change such a record by its offset. If the log has lost records in between, another record
may have that offset, and the epoch lets the broker notice that (rule 3).
"""

from __future__ import annotations

from millpond.wire.records.record import Record

Stored = Record[bytes | None, bytes | None]


class FoundRecord(Record[bytes | None, bytes | None]):
    """A record with the leader epoch in which it was seen."""

    leader_epoch: int | None = None


def with_epoch(record: Stored, leader_epoch: int | None) -> Stored:
    """Return the record with the leader epoch in which it was seen."""
    found = FoundRecord(*record)
    found.leader_epoch = leader_epoch
    return found


def epoch_of(record: Stored) -> int | None:
    """Return the leader epoch in which a record was seen, or None if that is unknown."""
    return record.leader_epoch if isinstance(record, FoundRecord) else None
