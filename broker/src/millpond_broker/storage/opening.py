"""Opens a broker's logs: one at a time, or many with one shared sync."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from millpond.wire.errors import MillpondError, StorageFailed
from millpond.wire.records.record import TopicPartition
from millpond_broker.storage.files import Files
from millpond_broker.storage.inventory import Inventory
from millpond_broker.storage.journal import Journal
from millpond_broker.storage.log import Log, LogOptions
from millpond_broker.storage.missing import Missing, inventory_entry_of, open_log


class Opened(NamedTuple):
    """An open log, and the records that it lacks according to the inventory."""

    log: Log
    missing: Missing | None


class Opener(NamedTuple):
    """Opens logs after the journal has written them back. Its methods block, and are thread-safe."""

    files: Files
    inventory: Inventory
    journal: Journal

    def open(
        self, directory: Path, name: TopicPartition, options: LogOptions, *, shares_sync: bool = False
    ) -> Opened:
        """Open or create a log, as `missing.open_log` does."""
        self._release(directory)
        log, missing = open_log(self.files, self.inventory, directory, name, options, shares_sync=shares_sync)
        try:
            self._release(directory)  # again, since recovery may have truncated the log before the copies
        except StorageFailed:
            log.abandon()
            raise
        return Opened(log, missing)

    def open_many(self, wanted: Mapping[Path, tuple[TopicPartition, LogOptions]]) -> dict[Path, Opened]:
        """Open or create logs with one sync for all. Logs that fail are left out, and `open` tells why."""
        opened: dict[Path, Opened] = {}
        durable: dict[Path, Opened] = {}

        def open_unsynced(directory: Path) -> None:
            with suppress(MillpondError):
                opened[directory] = self.open(directory, *wanted[directory], shares_sync=True)

        try:
            synced = self.journal.shared_sync.run(wanted, open_unsynced)
            logs = {directory: opened[directory] for directory in synced if directory in opened}
            # A log is listed only once it is durable. Otherwise a crash would make it look lost.
            unlisted = [
                each.log for each in logs.values() if self.inventory.known(each.log.directory.name) is None
            ]
            for log in unlisted:
                self.inventory.note(log.directory.name, inventory_entry_of(log))
            with suppress(OSError):
                if unlisted:
                    self.inventory.save()
                durable = logs
        finally:
            for directory, (log, _) in opened.items():
                if directory not in durable:
                    log.abandon()
        return durable

    def _release(self, directory: Path) -> None:
        try:
            self.journal.release_to_open(directory)
        except OSError as error:
            raise StorageFailed(path=str(directory), reason=str(error)) from error
