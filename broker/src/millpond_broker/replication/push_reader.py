"""Reads the batches that the leader of one partition pushes to its followers.

The event loop never waits for the disk here (rule 70). A follower whose next batches are not in memory is
passed over, and its push is scheduled again when a thread has read them.

Each `Partition` has one reader, as its `pushes`. It runs whenever a follower has its turn.
"""

from __future__ import annotations

from collections.abc import Callable

from millpond.wire.erasures import Erasing
from millpond.wire.errors import CorruptBatch, MillpondError, StorageFailed
from millpond_broker.core.replication.follower_progress import Followers
from millpond_broker.core.replication.messages import OutOfRange, Push
from millpond_broker.replication.latest_batches import LatestBatches
from millpond_broker.replication.preloader import Preloader
from millpond_broker.storage.log import Log
from millpond_broker.storage.replica import beginning_at, without_erased


class PushReader:
    """Fills the pushes that the `Leader` machine finds due with batches from memory or from the log."""

    def __init__(
        self,
        latest: LatestBatches,
        preloader: Preloader,
        *,
        schedule_push: Callable[[list[int]], None],
        handle_read_error: Callable[[StorageFailed | CorruptBatch], MillpondError],
        erasing: Callable[[], Erasing | None],
    ) -> None:
        """`schedule_push` gives these followers another turn. `handle_read_error` deals with a log that
        cannot be read, and returns the error to raise. `erasing` returns what no follower may get (rule E2).
        """
        self._latest = latest
        self._preloader = preloader
        self._schedule_push = schedule_push
        self._handle_read_error = handle_read_error
        self._erasing = erasing
        # The ids of the followers whose next batches a thread is reading from the disk.
        self._cold_followers: dict[int, None] = {}

    def next_push(
        self, log: Log, followers: Followers, follower: int, bytes_max: int
    ) -> tuple[Push, bytes, bool] | OutOfRange | None:
        """Return the next push for a follower, its batches, and whether more is due. The push then counts as
        sent. Return None if nothing can be sent yet. With `bytes_max` 0, only a push without batches is
        returned.

        Raises StorageFailed and CorruptBatch, after the damage to the log has been handled.
        """
        push = followers.due(follower)
        if not isinstance(push, Push):
            return push
        data = b""
        from_offset = next_offset = push.from_offset
        if from_offset < log.log_end:
            if not bytes_max:
                return None
            latest, next_offset = self._latest.read_bytes(
                log, from_offset, bytes_max, log.log_end, with_frames=True
            )
            if latest:
                data = b"".join(latest)
            elif self._preloader.is_cached(from_offset, bytes_max, self._on_preloaded):
                data, next_offset = self._read_framed(log, from_offset, bytes_max)
                data = without_erased(data, self._erasing(), log.log_start)
                if from_offset < log.compacted_to:
                    push = push._replace(compacted_to=log.compacted_to)
            else:
                self._cold_followers[follower] = None
                return None
            if data and from_offset < push.settled_below:
                # The follower copies the log, and may have begun under another leader. Its end may then lie
                # inside a batch that compaction has joined here (rule 43).
                data = beginning_at(data, from_offset)
                push = push._replace(cleaned_to=log.compacted.cleaned_to)
        return push, data, followers.pushed(follower, push, next_offset)

    def _on_preloaded(self) -> None:
        followers = self._cold_followers
        self._cold_followers = {}
        self._schedule_push(list(followers))

    def _read_framed(self, log: Log, offset: int, bytes_max: int) -> tuple[bytes, int]:
        """Return the batches from this offset on, with their frames, and the offset after them."""
        try:
            return log.read_framed(offset, bytes_max, log.log_end)
        except (StorageFailed, CorruptBatch) as error:
            raise self._handle_read_error(error) from None
