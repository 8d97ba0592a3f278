"""Copies of records that a replica had to cut, although they may have been acknowledged (rule 5).

A copy is a file in `<data_dir>/set-aside`, with a line of JSON for each record, as `millpond produce --input
json` reads it. It stays until an administrator removes it, even if the log is moved or deleted. An
empty file there marks a journal that has lost records (rule 72).
"""

from __future__ import annotations

import errno
import json
from base64 import b64encode
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from millpond.wire.batch import Batch, decode_batch
from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond_broker.storage.atomic_file import put_in_place, write_beside
from millpond_broker.storage.files import Files
from millpond_broker.storage.log import Log

READ_BYTES: Final = 1 << 20
NAME_CHARACTERS_MAX: Final = 180
"""Of the log's name, so that the file's stays below 255."""
_DIRECTORY, _SUFFIX = "set-aside", ".jsonl"
DAMAGED_JOURNAL: Final = "journal.damaged"


def copies_in(files: Files, data_dir: Path) -> tuple[Path, ...]:
    """Return the copies in a data directory. Raises OSError."""
    directory = data_dir / _DIRECTORY
    names = sorted(files.list(directory)) if files.exists(directory) else []
    return tuple(directory / name for name in names if name.endswith((_SUFFIX, DAMAGED_JOURNAL)))


def mark_journal_as_damaged(files: Files, data_dir: Path) -> None:
    """Durably note that any log may lack its last records. Raises OSError."""
    if files.exists(path := data_dir / _DIRECTORY / DAMAGED_JOURNAL):  # the disk may be full by now
        files.sync_directory(path.parent)
        return
    _make_directory(files, data_dir)
    write_beside(files, path, b"")
    put_in_place(files, path)


def _make_directory(files: Files, data_dir: Path) -> Path:
    with suppress(FileExistsError):
        files.make_directory(data_dir / _DIRECTORY)
    files.sync_directory(data_dir)
    return data_dir / _DIRECTORY


def set_aside(files: Files, data_dir: Path, log: Log, offset: int) -> Path | None:
    """Copy the records from `offset` on, except aborted ones, durably. Return the file, or None if there are
    no records. Raises as `Log.read`. If the copy cannot be written, the log fails and keeps its records.
    """
    offset = max(offset, log.log_start)
    if next(_lines_from(log, offset), None) is None:
        return None
    name = log.directory.name[-NAME_CHARACTERS_MAX:]
    path = data_dir / _DIRECTORY / f"{name}-{offset}-{log.log_end}-epoch-{log.last_epoch}{_SUFFIX}"
    try:
        _make_directory(files, data_dir)
        write_beside(files, path, _within(files.free_bytes(path.parent) // 2, _lines_from(log, offset)))
        put_in_place(files, path)
    except OSError as error:
        raise log.fail(error) from error
    return path


def _within(bytes_max: int, parts: Iterator[bytes]) -> Iterator[bytes]:
    for part in parts:
        bytes_max -= len(part)
        if bytes_max < 0:
            raise OSError(errno.ENOSPC, "the records to set aside would take over half of the free space")
        yield part


def _lines_from(log: Log, offset: int) -> Iterator[bytes]:
    while offset < log.log_end and (found := log.read(offset, READ_BYTES, log.log_end)):
        for stored in found:
            header = stored.batch.header
            if header.record_count and not log.producers.transactions.is_aborted(header):
                yield "".join(json.dumps(each) + "\n" for each in _objects(stored.batch, offset)).encode()
            offset = header.next_offset


def _objects(batch: Batch, offset: int) -> list[dict[str, object]]:
    try:
        records = decode_batch(batch).records("", 0)
    except (CorruptBatch, UnsupportedFormat):  # the producer sent it so
        return [{"offset": batch.header.base_offset, "batch": b64encode(batch.data).decode()}]
    return [
        {
            "offset": record.offset,
            "timestamp": record.timestamp,
            "key": _text(record.key),
            "value": _text(record.value),
            "headers": [[name, _text(value)] for name, value in record.headers.multi_items()],
        }
        for record in records
        if record.offset >= offset
    ]


def _text(data: bytes | None) -> object:
    try:
        return None if data is None else data.decode()
    except UnicodeDecodeError as error:
        return {"base64": b64encode(error.object).decode()}
