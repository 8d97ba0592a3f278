"""Opens and closes the logs of a queue, and reports lost records: a queue has no replicas to restore them."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path

from millpond.embedded.partition import Partition
from millpond.wire.errors import MillpondError, StorageFull
from millpond.wire.records.record import TopicPartition
from millpond_broker.storage.files import Files
from millpond_broker.storage.inventory import Inventory
from millpond_broker.storage.log import Log, LogOptions
from millpond_broker.storage.missing import go_on, inventory_entry_of, open_log

_logger = logging.getLogger("millpond.embedded")


def open_log_whole(
    files: Files, inventory: Inventory, directory: Path, partition: TopicPartition, options: LogOptions
) -> Log:
    """Open a log, or create it if it is missing. Raises the errors of `Log.open`.

    If files of the log were removed, it continues without them, and a message says which records are lost.
    """
    log, missing = open_log(files, inventory, directory, partition, options)
    damage = log.corruption
    if missing is not None or (damage is not None and damage.resumes_at is not None):
        log = go_on(files, inventory, log, missing)
        for lost in inventory.lost(directory.name):
            _logger.error("%s has lost its records from offset %d to %d", directory, *lost)
    found = log.recovery
    if found.corruption is not None:
        _logger.error("%s is corrupt at offset %d: %s", log.directory, *found.corruption[:2])
    elif found.cut_bytes:
        _logger.warning(
            "%s: removed %d bytes of an unfinished write at offset %d",
            log.directory,
            found.cut_bytes,
            found.cut_offset,
        )
    return log


def close_logs(partitions: Sequence[Partition], inventory: Inventory, path: Path) -> None:
    """Make all logs durable and close them. Raises the first error, after all are closed."""
    failures: list[MillpondError] = []
    for partition in partitions:
        with partition.lock:
            if partition.log.failure is not None and not partition.waits_for_sync:
                # Records were acknowledged before this failed sync.
                failures.append(partition.log.failure)
            try:
                partition.log.close(broker_epoch=0)
                if partition.log.corruption is None:
                    inventory.note(partition.log.directory.name, inventory_entry_of(partition.log))
            except StorageFull as error:
                # The records are durable. Only the mark of a clean close is missing, so the next start
                # has to verify them.
                _logger.warning("the clean close could not be recorded: %s", str(error))
            except MillpondError as error:
                failures.append(error)
    if failures:
        raise failures[0]
    try:
        inventory.close()
    except OSError as error:  # the next start uses the older inventory
        _logger.warning("the inventory of %s could not be written: %s", path, str(error))
