"""Replaces a closed log by a copy from another data directory, safely against a crash (rule 77).

    <log directory>/cleaning-import/    the files while they are copied; recovery removes an unfinished copy
    <data directory>/import             document: exists from when the copy is whole until it is in place

Files are moved and not the directory, which may be a mount point or a symbolic link.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from millpond.wire.errors import InvalidRequest, StorageFailed
from millpond_broker.storage.checkpoint import Checkpoint
from millpond_broker.storage.directory import OF_FILE_SYSTEMS, DataDirectory
from millpond_broker.storage.document import DocumentDamaged, read_document, write_document
from millpond_broker.storage.files import Files
from millpond_broker.storage.inventory import Inventory, KnownEnd, LostRange
from millpond_broker.storage.replacing import output_directory, remove_outputs

COPY_BYTES: Final = 1 << 20
BLOCK_BYTES: Final = 4096
"""The space that a file may take beyond its size."""
SPARE_BYTES: Final = 64 << 20
"""The space that has to stay free, so that the broker can start."""
_IMPORT: Final = "import"


@dataclass(frozen=True, slots=True)
class ForeignLog:
    """A recovered log in another data directory, with the inventory that lists it."""

    files: Files
    path: Path
    inventory: Inventory


def _sizes(files: Files, log: Path) -> dict[str, int]:
    return {name: size for name, size in files.list(log).items() if name not in OF_FILE_SYSTEMS}


def check_space(files: Files, directory: DataDirectory, logs: Iterable[ForeignLog]) -> int:
    """Return the size of these logs. Raises InvalidRequest unless they can be imported in this order, and
    OSError. The remains of an interrupted copy are removed, since they take space.
    """
    total_bytes = 0
    growth_bytes = Counter[int]()  # by device, after the imports so far
    for log in logs:
        target = directory.partitions / log.path.name
        freed_bytes = 0
        if files.exists(target):
            remove_outputs(files, target)
            freed_bytes = sum(_sizes(files, target).values())
        else:
            target = directory.partitions
        sizes = _sizes(log.files, log.path).values()
        total_bytes += sum(sizes)
        device = files.device(target)
        growth_bytes[device] += sum(sizes) + BLOCK_BYTES * len(sizes)
        needed_bytes = growth_bytes[device] + SPARE_BYTES
        if needed_bytes > (free_bytes := files.free_bytes(target)):
            raise InvalidRequest(
                reason=f"nothing was imported: that needs at least {needed_bytes:,} bytes in {target}, but"
                f" only {free_bytes:,} are free"
            )
        growth_bytes[device] -= freed_bytes
    return total_bytes


def import_log(
    files: Files, directory: DataDirectory, inventory: Inventory, log: ForeignLog, *, is_complete: bool
) -> None:
    """Copy a log into the directory durably. The journal must not hold a log of that name (rule 72).
    `is_complete` means that it has all acknowledged records, so its broker's losses are not carried over.

    Raises OSError. After that or a crash, `finish_import` leaves either the old log or the new one.
    """
    name = log.path.name
    target = directory.partitions / name
    if not files.exists(target):
        files.make_directory(target)
    files.sync_directory(directory.partitions)
    staging = output_directory(target, _IMPORT)
    files.make_directory(staging)
    files.sync_directory(target)
    sizes = _sizes(log.files, log.path)
    for file_name in sizes:
        with (
            closing(log.files.open(log.path / file_name)) as source,
            closing(files.open(staging / file_name, create=True)) as copy,
        ):
            for position in range(0, source.size(), COPY_BYTES):
                data = source.read_at(position, COPY_BYTES)
                if copy.write_at(position, [data]) < len(data):
                    raise OSError(errno.ENOSPC, "short write", str(staging / file_name))
            copy.sync()
    files.sync_directory(staging)
    end = log.inventory.known(name) or KnownEnd(0, 0, 0)
    if is_complete and (checkpoint := Checkpoint.read(files, staging)) is not None:
        replace(checkpoint, has_lost=False).write(files, staging)
        end = KnownEnd(checkpoint.log_start, checkpoint.durable_end, checkpoint.cuts or 0)
    content = {"log": name, "files": sorted(sizes), "end": end, "lost": log.inventory.lost(name)}
    write_document(files, directory.path / _IMPORT, _IMPORT, content)
    finish_import(files, directory, inventory)


def finish_import(files: Files, directory: DataDirectory, inventory: Inventory | None = None) -> None:
    """Put a whole copy in place durably, if there is one. Must precede any other use of the logs. Raises
    StorageFailed, OSError.
    """
    try:
        content = read_document(files, directory.path / _IMPORT, _IMPORT)
    except DocumentDamaged as error:
        raise StorageFailed(path=str(directory.path), reason=str(error)) from None
    if content is None:
        return
    files.sync_directory(directory.path)  # the document's writer may have been killed before its sync
    name = content["log"]
    target = directory.partitions / name
    staging = output_directory(target, _IMPORT)
    for file_name in _sizes(files, target).keys() - {staging.name, *content["files"]}:
        files.unlink(target / file_name)
    if files.exists(staging):
        for file_name in files.list(staging):
            files.rename(staging / file_name, target / file_name)
        files.sync_directory(target)
        files.remove_directory(staging)
    files.sync_directory(target)
    inventory = inventory or Inventory(files, directory.path)
    inventory.note(name, KnownEnd(*content["end"]))
    inventory.note_lost(name, (LostRange(*bounds) for bounds in content["lost"]))
    inventory.save()
    files.unlink(directory.path / _IMPORT)
    files.sync_directory(directory.path)
