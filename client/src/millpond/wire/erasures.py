"""Decides which records of a batch an erasure covers, and what is left of the batch (rules E1 and E3)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from typing import Final, NamedTuple, TypeAlias

from millpond.wire.errors import CorruptBatch
from millpond.wire.records.batch import Batch, seal
from millpond.wire.records.compacted import NO_RECORDS, decode_kept_records, delete_at_ms, keys_of, rewritten
from millpond.wire.records.header import HEADER_BYTES, Attributes

DIGEST_BYTES: Final = 16
SALT_BYTES: Final = 16
KEYS_MAX: Final = 10_000
KEY_BYTES_MAX: Final = 400 << 10
"""The most keys of one erasure, and their size together. A call with more begins several erasures."""
ERASURE_SECONDS_MAX: Final = 3600.0
"""The default timeout of an erase, which reads whole partitions."""
NO_END: Final = (1 << 63) - 1
"""The end of an erasure in a partition without a leader. Only the leader epoch bounds it there."""
Cause: TypeAlias = tuple[int, bytes]
"""Why a record is erased: the number of an erasure, and the digest of its key."""
UNCOUNTED: Final[Cause] = 0, b""
"""The cause for a record that was trimmed, and for a tombstone."""


def digests_of(keys: Iterable[bytes], salt: bytes) -> bytes:
    """Return the salted digests of keys, sorted and joined."""
    return b"".join(sorted(keys_by_digest(keys, salt)))


def keys_by_digest(keys: Iterable[bytes | None], salt: bytes) -> dict[bytes, bytes]:
    """Return keys by their salted digests."""
    salted = blake2b(salt=salt, digest_size=DIGEST_BYTES)
    found = {}
    for key in set(keys):
        if key is not None:
            state = salted.copy()
            state.update(key)
            found[state.digest()] = key
    return found


@lru_cache(maxsize=1024)
def digest_set(digests: bytes) -> set[bytes]:
    """Return the parts of joined digests."""
    return {digests[at : at + DIGEST_BYTES] for at in range(0, len(digests), DIGEST_BYTES)}


class Covered(NamedTuple):
    """What one erasure covers in one log: its keys' records before offset `end`, up to a leader epoch."""

    number: int
    salt: bytes
    digests: bytes
    end: int
    leader_epoch: int


@dataclass(frozen=True, slots=True)
class Erasing:
    """All that is to be erased from one log."""

    covered: tuple[Covered, ...] = ()
    trimmed_to: int = 0
    """All batches before this offset lose their records, once the log start has passed them (rule E5)."""

    @property
    def end(self) -> int:
        """No record from this offset on is erased."""
        return max([self.trimmed_to, *(it.end for it in self.covered)])

    def erased_in(self, batch: Batch, log_start: int) -> dict[int, Cause]:
        """Return the indexes of the records to remove, each with its cause. Raises UnsupportedFormat if the
        compression is not installed.
        """
        header = batch.header
        if header.next_offset <= min(self.trimmed_to, log_start):
            return dict.fromkeys(range(header.record_count), UNCOUNTED)
        covering = [
            it
            for it in self.covered
            if header.leader_epoch <= it.leader_epoch and header.base_offset < it.end
        ]
        if not covering or not header.attributes & Attributes.KEYS:
            return {}
        try:
            keys, valueless, offsets = keys_of(batch)
        except CorruptBatch:  # its producer sent it so, and nobody can read a key in it
            return {}
        erased = _covered_records(covering, keys or (), offsets)
        return erased | dict.fromkeys(erased.keys() & valueless, UNCOUNTED)

    def filtered(self, batch: Batch, log_start: int) -> Batch:
        """Return a batch without its erased records, or itself if it has none. Raises as `erased_in`."""
        erased = self.erased_in(batch, log_start)
        return without_records(batch, erased) if erased else batch


def _covered_records(
    covering: Sequence[Covered], keys: Sequence[bytes | None], offsets: Sequence[int]
) -> dict[int, Cause]:
    by_salt = {salt: keys_by_digest(keys, salt) for salt in {it.salt for it in covering}}
    erased: dict[int, Cause] = {}
    for number, salt, digests, end, _ in reversed(covering):  # a record counts for the earliest erasure
        present = by_salt[salt]
        if wanted := {present[digest]: (number, digest) for digest in present.keys() & digest_set(digests)}:
            erased |= {at: wanted[key] for at, key in enumerate(keys) if key in wanted and offsets[at] < end}
    return erased


def without_records(batch: Batch, indexes: Iterable[int]) -> Batch:
    """Remove records from a batch. It keeps its bounds, its producer and its transaction, even if no record
    is left.
    """
    header = batch.header
    kept = sorted(set(range(header.record_count)).difference(indexes))
    try:
        records = decode_kept_records(batch, kept)
    except CorruptBatch:  # its producer sent it so, and no reader has ever got its other records
        records = NO_RECORDS
    flags = Attributes.TRANSACTIONAL
    if records.values:  # in an empty batch, this flag would mark a loss
        flags |= Attributes.LOG_APPEND_TIME
    new = rewritten(header, records, header.codec, delete_at_ms(header) if records.values else None)
    attributes = new.header.attributes | header.attributes & flags
    return seal(new.header._replace(attributes=attributes), memoryview(new.data)[HEADER_BYTES:])
