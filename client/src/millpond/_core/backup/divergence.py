"""Decides whether a log still has what was copied of it (rule 25).

Leader epochs do not show that: a cluster that is put back to an earlier copy of its disks uses the same
epochs again. So a copy keeps a stamp of the last record of its last batch, and compares that record itself.
Unlike the batch's checksum, the stamp stays the same through compaction, and in a standby.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto

from crc32c import crc32c

from millpond._core.backup.snapshot import RecordStamp
from millpond.wire.records.batch import Batch, DecodedBatch, decode_batch
from millpond.wire.records.header import Attributes, BatchHeader


class Comparison(Enum):
    """What a log has at the offset of a stamp."""

    SAME = auto()
    DIFFERENT = auto()
    REMOVED = auto()
    """Compaction has removed the record there, so it may have been either."""


def has_records(header: BatchHeader) -> bool:
    """Whether a batch has records that readers get."""
    return header.record_count > 0 and not header.attributes & Attributes.CONTROL


def stamp_of(batch: Batch) -> RecordStamp:
    """Return the stamp of the last record of a batch that `has_records`."""
    return _stamp_at(decode_batch(batch), -1)


def _stamp_at(records: DecodedBatch, index: int) -> RecordStamp:
    key = None if records.keys is None else records.keys[index]
    crc = crc32c(records.values[index] or b"", crc32c(key or b""))
    return RecordStamp(records.offsets[index], records.timestamps[index], crc)


def compare(stamp: RecordStamp, batch: Batch, compacted_to: int) -> Comparison:
    """Compare a stamp with the batch that a log has at its offset, or else after it."""
    if not has_records(batch.header):
        is_control = batch.header.attributes & Attributes.CONTROL
        return Comparison.DIFFERENT if is_control and compacted_to <= stamp.offset else Comparison.REMOVED
    records = decode_batch(batch)
    if stamp.offset not in records.offsets:
        return Comparison.REMOVED
    is_same = _stamp_at(records, records.offsets.index(stamp.offset)) == stamp
    return Comparison.SAME if is_same else Comparison.DIFFERENT


def may_lose_records(config: Mapping[str, str]) -> bool:
    """Whether the settings of a topic allow it to lose committed records."""
    return config.get("flush") == "interval" or config.get("unclean_election") == "true"
