"""Small files for settings and checkpoints: replaced atomically, checksummed, and readable with `cat`.

A document is one line, `<kind> <crc32c> <json>`, which is written twice. Each copy is padded to whole
sectors, so one damaged sector can affect only one of them. A new version is written to a second file, synced,
and renamed over the old one. If the disk is too full for that, a new version of the same length is written
over the old one, one copy after the other with a sync in between. This is needed to trim a log when the disk
is full.

Most small files of this package are documents, and so are the settings and offsets of an embedded queue.
"""

from __future__ import annotations

import errno
import json
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from crc32c import crc32c

from millpond_broker.storage.files import DISK_FULL, File, Files

_SECTOR_BYTES: Final = 512
"""The unit that a disk writes completely or not at all. The two copies never share one."""
_ITEMS_AT_ONCE: Final = 1000
"""How many items of a long list are encoded in one call. No other thread runs during a call of the encoder,
not even the event loop.
"""


class DocumentDamaged(Exception):
    """Both copies of a document are damaged. The caller decides what to use instead."""


def write_document(files: Files, path: Path, kind: str, content: Mapping[str, Any]) -> None:
    """Replace the document at `path` durably. After an error, either version may be read."""
    copy = _encode(kind, content)
    beside = path.with_name(path.name + ".new")
    try:
        _replace(files, path, beside, copy)
    except OSError as error:
        if error.errno not in DISK_FULL or not files.exists(path):
            raise
        if files.exists(beside):
            files.unlink(beside)
        _overwrite(files, path, copy, error)


def create_document(files: Files, path: Path, kind: str, content: Mapping[str, Any]) -> None:
    """Create a document that does not exist yet. Nothing is durable, so a crash may leave it damaged."""
    copy = _encode(kind, content)
    with closing(files.open(path, create=True)) as file:
        _write(file, 0, (copy, copy))


def _encode(kind: str, content: Mapping[str, Any]) -> bytes:
    """Return one of the two copies of a document."""
    body = _to_json(content).encode()
    line = b"%s %08x %s" % (kind.encode(), crc32c(body), body)
    padding_bytes = -(len(line) + 1) % _SECTOR_BYTES  # with the newline, a copy fills whole sectors
    return line + b" " * padding_bytes + b"\n"


def _to_json(value: Any) -> str:
    """Return compact JSON with sorted keys. Long lists are encoded in parts, so that other threads can run in
    between.
    """
    encode = json.JSONEncoder(sort_keys=True, separators=(",", ":")).encode
    if not _is_long(value):
        return encode(value)
    if isinstance(value, dict):
        members = (f"{encode(str(key))}:{_to_json(value[key])}" for key in sorted(value))
        return "{" + ",".join(members) + "}"
    slices = (value[start : start + _ITEMS_AT_ONCE] for start in range(0, len(value), _ITEMS_AT_ONCE))
    without_brackets = (encode(items)[1:-1] for items in slices)
    return "[" + ",".join(without_brackets) + "]"


def _is_long(value: object) -> bool:
    if isinstance(value, dict):
        return any(map(_is_long, value.values()))
    return isinstance(value, list) and len(value) > _ITEMS_AT_ONCE


def _replace(files: Files, path: Path, beside: Path, copy: bytes) -> None:
    if files.exists(beside):
        files.unlink(beside)
    file = files.open(beside, create=True)
    try:
        _write(file, 0, (copy, copy))
        file.sync()
    finally:
        file.close()
    files.rename(beside, path)
    files.sync_directory(path.parent)


def _overwrite(files: Files, path: Path, copy: bytes, full: OSError) -> None:
    """Write the new copies over the old ones, which takes no space. Raises the error `full` if their size
    differs.
    """
    file = files.open(path)
    try:
        if file.size() != 2 * len(copy):
            raise full
        for position in (0, len(copy)):
            _write(file, position, (copy,))
            file.sync()
    finally:
        file.close()


def _write(file: File, position: int, copies: tuple[bytes, ...]) -> None:
    if file.write_at(position, copies) != sum(map(len, copies)):
        raise OSError(errno.ENOSPC, "short write of a document")


def read_document(files: Files, path: Path, kind: str) -> dict[str, Any] | None:
    """Return the content of the document at `path`, or None if there is none. Raises DocumentDamaged."""
    try:
        file = files.open(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    try:
        data = file.read_at(0, file.size())
    finally:
        file.close()
    # Split by length, not at the newlines, which may be damaged. If the copies differ, an overwrite was
    # interrupted, and the first is newer.
    half = len(data) // 2
    for copy in (data[:half], data[half:]):
        name, _, rest = copy.rstrip().partition(b" ")
        checksum, _, body = rest.partition(b" ")
        if name == kind.encode() and checksum == b"%08x" % crc32c(body):
            content = json.loads(body)
            assert isinstance(content, dict), "only dicts are written"
            return content
    raise DocumentDamaged(f"{path}: both copies of this {kind} are damaged")
