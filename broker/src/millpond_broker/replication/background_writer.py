"""Does in other threads what logs have postponed: checkpoints, indexes, deletions and the like (rule 70).

That is apart from the group commit, so no acknowledgement waits for it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable
from copy import copy
from typing import Final

from millpond.wire.errors import MillpondError
from millpond_broker.observe.logs import event
from millpond_broker.replication.group_sync import Syncer
from millpond_broker.replication.partition import Partition, WaitingCaller
from millpond_broker.system import Blocking

_log: Final = logging.getLogger(__name__)

AT_ONCE: Final = 3
"""Of the threads for logs, so that a fail-over can still truncate and open some."""


class BackgroundWriter:
    """`run` is its task. `log_failed` is called for a log that an error has put out of service."""

    def __init__(self, disk: Blocking, syncer: Syncer, log_failed: Callable[[Partition], None]) -> None:
        self._disk = disk
        self._syncer = syncer
        self._log_failed = log_failed
        # Each partition of this broker at most once, with the calls that wait for it.
        self._due: OrderedDict[Partition, list[WaitingCaller]] = OrderedDict()
        self._under_way: set[Partition] = set()
        self._wake = asyncio.Event()

    def request(self, partition: Partition, *, is_awaited: bool = False) -> None:
        """Schedule the writes of a log. While another thread has the log, a call from there does nothing."""
        if (log := partition.log) is None:
            return
        if log.is_sealing:
            self._syncer.request(partition)
        self._due.setdefault(partition, [])
        if is_awaited:
            self._due.move_to_end(partition, last=False)
        self._wake.set()

    async def written(self, partition: Partition) -> None:
        """Wait until the log has written what it has postponed so far, or has gone to another thread. The
        caller sets the time-out. Raises StorageFailed, StorageFull.
        """
        if partition.log is not None and partition.log.postponed.is_due:
            self.request(partition, is_awaited=True)
            caller = WaitingCaller(asyncio.get_running_loop().create_future())
            self._due[partition] = [*(each for each in self._due[partition] if not each.done.done()), caller]
            await caller.done

    async def run(self) -> None:
        """Write until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for number in range(AT_ONCE):
                tasks.create_task(self._work(), name=f"background writer {number}")

    async def _work(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            while partition := next((each for each in self._due if each not in self._under_way), None):
                callers = self._due.pop(partition)
                self._under_way.add(partition)
                error = await self._write(partition)
                self._under_way.remove(partition)
                for caller in callers:
                    caller.settle(copy(error))

    async def _write(self, partition: Partition) -> MillpondError | None:
        log = partition.log
        failure = None
        if log is None or log.failure is not None:
            return None if log is None else log.failure
        try:
            if log.postponed.is_due:
                await self._disk.run(log.postponed.catch_up)
        except OSError as error:
            failure = error
        if partition.log is not log:
            return None
        refusal = None
        try:
            log.note_written(failure)
        except MillpondError as error:  # unless the log has failed, the next upkeep tries again
            refusal = error
            event(_log, logging.WARNING, "no_checkpoint", log=str(partition.name), error=str(error))
            self._log_failed(partition)
        if partition.following is not None:
            partition.following.written(log, refusal)
        return refusal
