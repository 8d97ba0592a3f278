"""Set-aside (quarantined) copies of possibly acknowledged records that a replica had to remove (rule 5).

A copy is a file in `<data_dir>/set-aside`, with a line of JSON for each record, as `millpond produce --input
json` reads it. It stays until an administrator removes it, even if the log is moved or deleted. An
empty file there marks a journal that has lost records (rule 72).

`replication.last_copies` creates the copies, and `journal` the marker.
"""

from __future__ import annotations

import errno
import json
from base64 import b64encode
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from itertools import chain, pairwise
from pathlib import Path
from typing import Final

from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.records.batch import Batch, decode_batch
from millpond_broker.storage.atomic_file import put_in_place, write_beside
from millpond_broker.storage.files import Files
from millpond_broker.storage.salvage import IndexEntry, position_before, walk
from millpond_broker.storage.scan import StoredBatch
from millpond_broker.storage.segment import segment_bases, segment_path

NAME_CHARACTERS_MAX: Final = 180
"""How much of the log's name is used in that of a copy, which must stay below 255 bytes."""
_DIRECTORY = "set-aside"
_SUFFIX = ".jsonl"
DAMAGED_JOURNAL: Final = "journal.damaged"


def copies_in(files: Files, data_dir: Path) -> tuple[Path, ...]:
    """Return the copies in a data directory, and the damaged-journal marker. Raises OSError."""
    directory = data_dir / _DIRECTORY
    if not files.exists(directory):
        return ()
    names = sorted(files.list(directory))
    return tuple(directory / name for name in names if name.endswith((_SUFFIX, DAMAGED_JOURNAL)))


def mark_journal_as_damaged(files: Files, data_dir: Path) -> None:
    """Durably record that any log may lack its last records. Raises OSError."""
    path = data_dir / _DIRECTORY / DAMAGED_JOURNAL
    if files.exists(path):  # it is not written again, since the disk may be full by now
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


def segments_from(files: Files, directory: Path, offset: int) -> list[Path]:
    """Return the segments of a log that may have records from this offset on. Raises OSError."""
    bases = list(segment_bases(files, directory))
    before = {base for base, next_base in pairwise(bases) if next_base <= offset}
    return [segment_path(directory, base) for base in bases if base not in before]


def intact_batches(files: Files, segments: Iterable[Path], near: IndexEntry | None = None) -> Iterator[Batch]:
    """Yield the batches of these files, even those after damage. Those before the batch that `near` names
    may be left out. Raises OSError, UnsupportedFormat.
    """
    for path in segments:
        with closing(files.open(path)) as file:
            position = 0
            if near is not None:
                position = position_before(file, near.offset, near)
            for batch_or_hole in walk(file, 0, None, may_have_gaps=True, position=position):
                if isinstance(batch_or_hole, StoredBatch):
                    yield batch_or_hole.batch


def set_aside(
    files: Files, data_dir: Path, log: Path, label: str, batches: Iterable[Batch], *, offset: int = 0
) -> Path | None:
    """Durably copy the records of these batches from `offset` on, to a file that is named after the `log`'s
    directory and the `label`. Return the file, or None if there are no records. Raises OSError, including
    when the copy would take over half of the free space.
    """
    lines = (_lines_of(batch, offset) for batch in batches if batch.header.next_offset > offset)
    first = next(filter(None, lines), None)
    if first is None:
        return None
    path = _make_directory(files, data_dir) / f"{log.name[-NAME_CHARACTERS_MAX:]}-{label}{_SUFFIX}"
    if files.exists(path):
        # A crash has interrupted the removal of the records. The earlier copy stays, since the log may have
        # fewer by now.
        files.sync_directory(path.parent)
        return path
    write_beside(files, path, _within(files.free_bytes(path.parent) // 2, chain([first], lines)))
    put_in_place(files, path)
    return path


def _within(bytes_max: int, parts: Iterator[bytes]) -> Iterator[bytes]:
    for part in parts:
        bytes_max -= len(part)
        if bytes_max < 0:
            raise OSError(errno.ENOSPC, "the records to set aside would take over half of the free space")
        yield part


def _lines_of(batch: Batch, offset: int) -> bytes:
    if not batch.header.record_count:
        return b""
    return "".join(json.dumps(record) + "\n" for record in _objects(batch, offset)).encode()


def _objects(batch: Batch, offset: int) -> list[dict[str, object]]:
    """Return a JSON object for each record from `offset` on, or one for the whole batch if it cannot be
    decoded.
    """
    try:
        records = decode_batch(batch).records("", 0)
    except (CorruptBatch, UnsupportedFormat):  # as the producer sent it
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
    """Return bytes for JSON: as a string if they are UTF-8, and otherwise in Base64."""
    try:
        return None if data is None else data.decode()
    except UnicodeDecodeError as error:
        return {"base64": b64encode(error.object).decode()}
