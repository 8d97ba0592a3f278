"""Records that an administrator has found, and may change later by their offsets (rule 3)."""

from __future__ import annotations

from millpond.wire.record import Record

Stored = Record[bytes | None, bytes | None]


class FoundRecord(Record[bytes | None, bytes | None]):
    """A record with the leader epoch in which it was seen. After a loss, another may have its offset."""

    leader_epoch: int | None = None


def with_epoch(record: Stored, leader_epoch: int | None) -> Stored:
    """Return the record with the leader epoch in which it was seen."""
    found = FoundRecord(*record)
    found.leader_epoch = leader_epoch
    return found


def epoch_of(record: Stored) -> int | None:
    """Return the leader epoch in which a record was seen, or None if that is unknown."""
    return record.leader_epoch if isinstance(record, FoundRecord) else None
