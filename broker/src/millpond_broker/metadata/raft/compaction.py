"""Decides when a voter takes a snapshot, and deletes old entries of its Raft log.

A leader keeps the entries that another voter still needs, unless there are too many. Call `compact_if_due` in
each tick.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from millpond.wire.errors import StorageFull
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.apply import MetadataImage
from millpond_broker.metadata.command_codec import encode_snapshot
from millpond_broker.metadata.raft.library import Library
from millpond_broker.metadata.raft.log_view import LogView
from millpond_broker.metadata.snapshots import Snapshot
from millpond_broker.metadata.store import Store
from millpond_broker.observe.logs import event

_log: Final = logging.getLogger(__name__)

SNAPSHOT_BACKOFF: Final = Backoff.fixed(10.0)
"""The pause after a snapshot that could not be written."""
POSTPONED_BYTES_FACTOR: Final = 4
"""How many times its normal size the Raft log may reach for the sake of a lagging voter."""


@dataclass(frozen=True, kw_only=True)
class CompactionOptions:
    """Thresholds at which a voter takes a snapshot and truncates its Raft log."""

    entries: int = 4096
    """The number of entries after which the next snapshot is due. A start replays up to this many, and up to
    twice as many are kept in memory."""
    raft_log_bytes: int = 16 << 20
    """The growth of the Raft log's file after which the next snapshot is due, in case entries are large."""
    entries_max: int = 65_536
    """A snapshot is postponed while another voter lags so far that it would then need a snapshot itself, but
    only up to this number, so that a failed voter cannot fill the disks of the others."""


class Compaction:
    """Takes snapshots of one voter's metadata, and deletes old log entries. It must be used by one thread."""

    def __init__(self, store: Store, log: LogView, library: Library, options: CompactionOptions) -> None:
        self._store = store
        self._log = log
        self._library = library
        self._options = options
        self._is_wanted = False
        self._not_before = 0.0
        self._due_at_bytes = options.raft_log_bytes

    def request_snapshot(self) -> None:
        """Take a snapshot at the next opportunity, even if other voters lag."""
        self._is_wanted = True

    def compact_if_due(self, image: MetadataImage, others: Collection[int], now: float) -> None:
        """Take a snapshot of the image if one is due, and delete the entries before the previous snapshot.
        `others` are the other voters. Blocks; raises RaftLogFailed.
        """
        store = self._store
        options = self._options
        snapshot_index = store.snapshot.last_index if store.snapshot else 0
        new_entries = image.version - snapshot_index
        size_bytes = store.raft_log.size_bytes
        if new_entries <= 0 or now < self._not_before:
            return
        if not self._is_wanted and not store.has_past_of(image):
            is_due = new_entries > options.entries or size_bytes > self._due_at_bytes
            if not is_due:
                return
            bytes_max = POSTPONED_BYTES_FACTOR * self._due_at_bytes
            may_wait = new_entries <= options.entries_max and size_bytes <= bytes_max
            if may_wait and self._would_delete_needed_entries(others, snapshot_index):
                return
        self._is_wanted = False
        term = store.raft_log.term_at(image.version)
        assert term is not None, "the Raft log has the last applied entry, or begins after it"
        try:
            store.compact(Snapshot(image.version, term, encode_snapshot(image)))
        except (OSError, StorageFull) as error:
            event(_log, logging.WARNING, "metadata_not_compacted", error=str(error))
            self._not_before = now + SNAPSHOT_BACKOFF.fixed_s
            return
        self._log.forget_voter_changes(store.raft_log.first_index - 1)
        # The Raft log keeps the entries since the previous snapshot, so this is its smallest size.
        self._due_at_bytes = store.raft_log.size_bytes + options.raft_log_bytes

    def _would_delete_needed_entries(self, others: Collection[int], kept_from: int) -> bool:
        """Whether this voter leads, and would delete entries that another voter lacks."""
        library = self._library
        return library.is_leader and any(library.match_index(other) < kept_from for other in others)
