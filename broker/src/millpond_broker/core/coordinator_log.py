"""How the log of a coordinator is written and read: rules H6 and H7.

A record without a key is an event. Records with a key form a snapshot: the key is the offset at which the
snapshot was taken, and identifies it. A last record without a value marks the snapshot as complete.
Events may lie between the records of a snapshot, because the machine serves while the snapshot is written.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.records.batch import DecodedBatch, encode_batch

_KEY_BYTES: Final = 8


def event_batch(events: Sequence[bytes], now_ms: int) -> bytes:
    """Encode events as a record batch."""
    return bytes(encode_batch(events, now_ms).data)


def snapshot_batch(taken_at: int, events: Sequence[bytes], now_ms: int) -> bytes:
    """Encode one slice of the snapshot taken at offset `taken_at`, or its end marker if `events` is empty."""
    key = taken_at.to_bytes(_KEY_BYTES, "big")
    values: list[bytes | None] = [*events] or [None]
    return bytes(encode_batch(values, now_ms, keys=[key] * len(values)).data)


class StoredState:
    """The contents of a coordinator's log: the newest complete snapshot, and the events after it."""

    def __init__(self, log_start: int) -> None:
        self._log_start = log_start
        self.lost_to = 0
        """The end of the last range of records that the log has lost, or 0. The reader of the log sets it.

        Records are lost if an administrator gave them up (rule 52), or if their segment went missing.
        """
        self._snapshot_at: int | None = None
        """The offset at which the newest complete snapshot was taken; None if there is none."""
        self._snapshot: list[bytes] = []
        self._events: list[tuple[int, bytes]] = []
        """The events since that snapshot was taken, each with its offset."""
        self._incomplete: dict[int, list[bytes]] = {}
        """The events of snapshots whose end marker has not been read, by the offset of the snapshot."""

    def add(self, batch: DecodedBatch) -> None:
        """Add the next batch of the log. Raises UnsupportedFormat."""
        keys = batch.keys or [None] * len(batch.values)
        for offset, key, value in zip(batch.offsets, keys, batch.values, strict=True):
            if key is None and value is not None:
                self._events.append((offset, value))
            elif key is None or len(key) != _KEY_BYTES:
                raise UnsupportedFormat(what=f"record {offset} of a coordinator's log is of an unknown kind")
            elif value is not None:
                self._incomplete.setdefault(int.from_bytes(key, "big"), []).append(value)
            else:
                self._complete_snapshot(int.from_bytes(key, "big"))

    def _complete_snapshot(self, taken_at: int) -> None:
        self._snapshot_at = taken_at
        self._snapshot = self._incomplete.get(taken_at, [])
        self._incomplete.clear()  # snapshots are written one at a time, so any other one was abandoned
        self._events = [(offset, event) for offset, event in self._events if offset >= taken_at]

    @property
    def snapshot_bytes(self) -> int:
        """The size of the snapshot, or 0 if there is none."""
        return sum(map(len, self._snapshot))

    @property
    def event_bytes(self) -> int:
        """The size of the events after the snapshot."""
        return sum(len(event) for _, event in self._events)

    @property
    def lacks_beginning(self) -> bool:
        """Whether events are lost that no snapshot replaces, so that the later events cannot be applied."""
        if self._snapshot_at is None:
            return self._log_start > 0 or self.lost_to > 0
        return self._snapshot_at < self.lost_to

    def records(self) -> Iterator[bytes]:
        """Yield the events that rebuild the state, in order. Raises CorruptBatch if the log lacks some."""
        if self.lacks_beginning:
            raise CorruptBatch(reason=f"the log begins at {self._log_start}, without a complete snapshot")
        yield from self._snapshot
        for _, event in self._events:
            yield event
