"""Group commit for threads, so that many appends share one sync to disk.

There is no dedicated thread. The first thread that waits runs a sync for all waiting appends. Later threads
wait for it, and one of those whose appends it did not include runs the next. There is one sync at a time, so
a burst of producers needs two syncs instead of hundreds.

Every module that appends to a log of the queue waits here for its append to be durable.
"""

from __future__ import annotations

import errno
import threading
import time
from collections.abc import Sequence
from copy import copy
from typing import Final

from millpond.embedded.partition import Partition, PendingAppend
from millpond.wire.errors import DeliveryTimeout, MillpondError, StorageFailed
from millpond_broker.storage.group_commit import GroupCommit

SYNC_SECONDS_MAX: Final = 120.0
"""How long a producer waits for the sync of another thread before it gets an unknown outcome. The thread that
runs the sync waits for the disk without a limit, since the system call cannot be cancelled.
"""


class Commits:
    """Group commit: threads wait here until their appends are durable, and share syncs. Thread-safe."""

    def __init__(self, group_commit: GroupCommit) -> None:
        self._group_commit = group_commit
        self._turn = threading.Condition()
        # The id of the thread that runs the current sync, or None. A thread may find its own id here, left by
        # an earlier call that was interrupted.
        self._syncer: int | None = None
        # Partitions with appends that threads wait for. Bounded by the number of partitions.
        self._wanted: dict[Partition, None] = {}

    def wait(self, tickets: Sequence[PendingAppend]) -> dict[PendingAppend, MillpondError]:
        """Wait until each append is durable or has failed, and return the failed ones with their errors.

        The errors have an unknown outcome: StorageFailed after a failed sync, DeliveryTimeout if the disk
        hangs.
        """
        deadline = time.monotonic() + SYNC_SECONDS_MAX
        failed: dict[PendingAppend, MillpondError] = {}
        waiting = list(tickets)
        with self._turn:
            self._wanted.update(dict.fromkeys(ticket.partition for ticket in tickets))
        while waiting := [ticket for ticket in waiting if not _is_settled(ticket, failed)]:
            try:
                with self._turn:
                    if self._syncer not in (None, threading.get_ident()):
                        if not self._turn.wait(deadline - time.monotonic()):
                            timeout = DeliveryTimeout(timeout=SYNC_SECONDS_MAX)
                            return failed | dict.fromkeys(waiting, timeout)
                        continue
                    # This thread runs the next sync. It adds its own partitions again, because an interrupted
                    # sync may have taken them out of `_wanted` without syncing them.
                    self._wanted.update(dict.fromkeys(ticket.partition for ticket in waiting))
                    partitions = list(self._wanted)
                    self._wanted = {}
                    self._syncer = threading.get_ident()
                self._run_sync(partitions)
            finally:
                self._release_syncer_role()
        return failed

    def sync(self, partitions: Sequence[Partition]) -> None:
        """Sync all appends of these partitions, after any sync in progress. Raises DeliveryTimeout.

        A failure is kept in `log.failure` of the partition.
        """
        try:
            with self._turn:
                if not self._turn.wait_for(
                    lambda: self._syncer in (None, threading.get_ident()), SYNC_SECONDS_MAX
                ):
                    raise DeliveryTimeout(timeout=SYNC_SECONDS_MAX)
                self._syncer = threading.get_ident()
            self._run_sync(partitions)
        finally:
            self._release_syncer_role()

    def _run_sync(self, partitions: Sequence[Partition]) -> None:
        """Run one sync in this thread."""
        try:
            pending = []
            for partition in partitions:
                with partition.lock:
                    if (part := partition.log.begin_sync()) is not None:
                        pending.append((partition, part))
            results = self._group_commit.sync([part for _, part in pending])
            for (partition, _), result in zip(pending, results, strict=True):
                with partition.lock:
                    result.settle()
        except BaseException:  # no other thread will complete these syncs, so they have failed
            interrupted = OSError(errno.EINTR, "interrupted during a sync")
            for partition in partitions:
                with partition.lock:
                    partition.log.abandon_syncs(interrupted)
            raise

    def _release_syncer_role(self) -> None:
        """Let another thread run the next sync, if this thread ran the current one."""
        if self._syncer == threading.get_ident():
            with self._turn:
                self._syncer = None
                self._turn.notify_all()


def _is_settled(ticket: PendingAppend, failed: dict[PendingAppend, MillpondError]) -> bool:
    """Whether an append is durable or has failed. A failure is added to `failed`."""
    log = ticket.partition.log
    with ticket.partition.lock:
        # A failed sync truncates the log, and begins a new generation. An append from just before that has
        # survived if it lies below the generation's start. After a second truncation nobody can tell, so the
        # append counts as failed.
        cuts = log.generation - ticket.generation
        kept_end = log.durable_end if not cuts else log.generation_start
        if cuts <= 1 and ticket.next_offset <= kept_end:
            return True
        if cuts:
            failed[ticket] = StorageFailed(path=str(log.directory), reason="truncated after a failed sync")
        elif log.failure is not None:
            # A copy, because many threads may raise the error, and each raise adds to its traceback.
            failed[ticket] = copy(log.failure)
    return ticket in failed
