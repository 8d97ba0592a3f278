r"""The committed offsets of consumer groups, in a log that is read when the queue is opened.

The key of a record is `<group>\0<partition>`, and its value is the next offset in 8 bytes. The log is
compacted when it has more than one segment and more than twice its size after the last compaction: the
current offsets are written again, and all earlier records are trimmed.

A damaged log takes no appends. If offsets must be moved back then, because records were lost, they are stored
in the file `taken-back` in the log's directory.
"""

from __future__ import annotations

import logging
import struct
import threading
from collections.abc import Callable, Mapping
from typing import Final

from millpond.embedded.commits import Commits
from millpond.embedded.partition import Partition, PendingAppend, RawRecord
from millpond.wire.errors import CorruptBatch, MillpondError
from millpond.wire.records.batch import Batch, encode_batch
from millpond_broker.storage.document import DocumentDamaged, read_document, write_document
from millpond_broker.storage.files import Files
from millpond_broker.storage.log import Log

_NEXT_OFFSET: Final = struct.Struct(">q")
_READ_BYTES: Final = 1 << 20
_TAKEN_BACK: Final = "taken-back"
_logger = logging.getLogger("millpond.embedded")


class GroupOffsets:
    """Stores the committed offset (the next to read) of each consumer group and partition. Thread-safe."""

    def __init__(
        self, files: Files, partition: Partition, commits: Commits, now_ms: Callable[[], int]
    ) -> None:
        self._files = files
        self._partition = partition
        self._commits = commits
        self._now_ms = now_ms
        self._lock = threading.Lock()
        self._next: dict[tuple[str, int], int] = {}
        # The size of the log after the last compaction. The next one is due at twice that size, since the
        # current offsets alone may take more than one segment.
        self._kept_bytes = 0
        self.damage: CorruptBatch | None = None
        self._load()

    def _load(self) -> None:
        """Read the log. Commits after a damaged record are lost: groups resume earlier, and cannot commit."""
        offset = self._partition.log.log_start
        try:
            while records := self._partition.read(offset, _READ_BYTES):
                for record in records:
                    key, next_offset = _decode_commit(record)
                    self._next[key] = next_offset
                offset = records[-1].offset + 1
        except CorruptBatch as error:
            self.damage = error
            _logger.error(  # noqa: TRY400 - a traceback would not help
                "later commits of groups are lost, and new ones are refused: %s", error
            )
            self._load_taken_back()

    def _load_taken_back(self) -> None:
        """Apply what `take_back` has stored beside the damaged log. Raises OSError."""
        try:
            content = read_document(self._files, self._partition.log.directory / _TAKEN_BACK, _TAKEN_BACK)
        except DocumentDamaged as error:
            _logger.error("groups start from the beginning: %s", error)  # noqa: TRY400 - as above
            self._next.clear()
            return
        for group, partition, next_offset in [] if content is None else content["offsets"]:
            if (group, partition) in self._next:
                self._next[group, partition] = min(next_offset, self._next[group, partition])

    def get(self, group: str, partition: int) -> int | None:
        """The committed offset of a group in a partition, or None."""
        with self._lock:
            return self._next.get((group, partition))

    def groups(self) -> dict[str, dict[int, int]]:
        """All committed offsets, by group and partition."""
        with self._lock:
            table: dict[str, dict[int, int]] = {}
            for (group, partition), offset in sorted(self._next.items()):
                table.setdefault(group, {})[partition] = offset
            return table

    def commit(self, group: str, offsets: Mapping[int, int]) -> None:
        """Commit offsets by place, which are as durable as the queue's records when this returns.

        Raises the errors of an append, and CorruptBatch if the log is damaged.
        """
        if self.damage is not None:
            raise self.damage
        ticket = self._append(group, offsets)
        if self._partition.waits_for_sync:
            self._wait_durable(ticket)
        log = self._partition.log
        if len(log.segments()) > 1 and log.size_bytes > 2 * self._kept_bytes:
            self._compact()

    def clamp(self, logs: Mapping[int, Log]) -> None:
        """Correct commits that lie past the end of their partition, after a power loss with flush="interval".
        The group would otherwise skip the new records that get the same offsets.
        """
        for group, committed in self.groups().items():
            for number, offset in committed.items():
                log = logs.get(number)
                if log is not None and offset > log.log_end and log.corruption is None:
                    _logger.warning(
                        "group %s committed offset %d in partition %d, which ends at %d; it resumes there",
                        *(group, offset, number, log.log_end),
                    )
                    self.take_back(group, number, log.log_end)

    def take_back(self, group: str, partition: int, next_offset: int) -> None:
        """Move a committed offset back after its records were lost. Raises OSError, and the errors of
        an append.

        The correction is durable when this returns, whatever the queue's flush setting: new records will get
        the lost offsets, and after that nobody could tell that the commit was too high.
        """
        if self.damage is None:
            self._wait_durable(self._append(group, {partition: next_offset}))
            return
        with self._lock:
            self._next[group, partition] = next_offset
            content = {"offsets": [[*key, offset] for key, offset in self._next.items()]}
        write_document(self._files, self._partition.log.directory / _TAKEN_BACK, _TAKEN_BACK, content)

    def _append(self, group: str, offsets: Mapping[int, int]) -> PendingAppend:
        """Append a commit and update the memory, under one lock so that both have the same order.

        The lock is not held during the sync, so that commits of many threads share one.
        """
        committed = {(group, place): offset for place, offset in offsets.items()}
        with self._lock:
            ticket = self._partition.append([self._encode_offsets(committed)])
            self._next |= committed
        return ticket

    def _wait_durable(self, ticket: PendingAppend) -> None:
        for error in self._commits.wait([ticket]).values():
            raise error

    def _encode_offsets(self, offsets: Mapping[tuple[str, int], int]) -> Batch:
        keys = [b"%s\0%d" % (group.encode(), partition) for group, partition in offsets]
        return encode_batch(list(map(_NEXT_OFFSET.pack, offsets.values())), self._now_ms(), keys=keys)

    def _compact(self) -> None:
        """Write the current offsets to the newest segment and delete the earlier ones.

        If this fails, nothing is lost, and the next commit tries again.
        """
        try:
            with self._lock:
                ticket = self._partition.append([self._encode_offsets(self._next)])
            self._wait_durable(ticket)
            with self._partition.lock:
                log = self._partition.log
                log.trim(max(log.log_start, ticket.base_offset))
                self._kept_bytes = log.size_bytes
        except MillpondError as error:
            _logger.warning("the log of committed offsets could not be compacted: %s", str(error))


def _decode_commit(record: RawRecord) -> tuple[tuple[str, int], int]:
    """Decode a record to ((group, partition), next offset). Raises CorruptBatch if it is not a commit."""
    try:
        group, _, number = (record.key or b"").rpartition(b"\0")
        (next_offset,) = _NEXT_OFFSET.unpack(record.value or b"")
        return (group.decode(), int(number)), next_offset
    except (struct.error, ValueError):
        raise CorruptBatch(
            reason=f"the record at offset {record.offset} is not a commit", offset=record.offset
        ) from None
