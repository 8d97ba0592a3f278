"""Snapshots of the metadata image on disk, with a checksum and named by their last index. The last two are
kept.

    <home>/snapshot-<last index>

The older snapshot is needed if the newer one is damaged. The Raft log has the entries between the two.
`store` decides which snapshots are written and read.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Container
from pathlib import Path
from typing import Final, NamedTuple

from crc32c import crc32c

from millpond_broker.storage.atomic_file import put_in_place, write_beside
from millpond_broker.storage.files import Files

_HEADER: Final = struct.Struct(">8sIIQQQ")
"""The magic bytes, a checksum, a reserved field, the last index, the last term, and the size of the data."""
_CHECKED_FROM: Final = 12
"""The checksum covers everything from this byte on, which is all that follows the checksum itself."""
_MAGIC: Final = b"MPSNAP\0\1"
_NAME: Final = re.compile(r"snapshot-([0-9]{20})")


class Snapshot(NamedTuple):
    """The image after entry `last_index` of term `last_term`, encoded by `command_codec.encode_snapshot`."""

    last_index: int
    last_term: int
    data: bytes


def write_snapshot(files: Files, home: Path, snapshot: Snapshot) -> None:
    """Write a snapshot durably. After an OSError, there is no new snapshot or a valid one."""
    header = _HEADER.pack(_MAGIC, 0, 0, snapshot.last_index, snapshot.last_term, len(snapshot.data))
    body = header[_CHECKED_FROM:] + snapshot.data
    path = _path(home, snapshot.last_index)
    write_beside(files, path, _MAGIC + crc32c(body).to_bytes(4, "big") + body)
    put_in_place(files, path)


def read_snapshot(files: Files, home: Path, last_index: int) -> Snapshot | None:
    """Return the snapshot with that last index, or None if it is damaged. Raises OSError."""
    file = files.open(_path(home, last_index))
    try:
        data = file.read_at(0, file.size())
    finally:
        file.close()
    if len(data) < _HEADER.size:
        return None
    magic, checksum, _, index, term, size = _HEADER.unpack_from(data)
    if magic != _MAGIC or checksum != crc32c(data[_CHECKED_FROM:]):
        return None
    if size != len(data) - _HEADER.size or index != last_index:
        return None
    return Snapshot(index, term, data[_HEADER.size :])


def snapshot_indexes(files: Files, home: Path) -> list[int]:
    """Return the last indexes of all snapshots according to their names, the latest first."""
    names = (_NAME.fullmatch(name) for name in files.list(home))
    return sorted((int(name[1]) for name in names if name), reverse=True)


def remove_other_snapshots(files: Files, home: Path, kept: Container[int]) -> None:
    """Delete all other snapshots, and the remains of interrupted writes. Raises OSError."""
    stale = [_path(home, index) for index in snapshot_indexes(files, home) if index not in kept]
    stale += [home / name for name in files.list(home) if re.fullmatch(_NAME.pattern + r"\.new", name)]
    for path in stale:
        files.unlink(path)
    if stale:
        files.sync_directory(home)


def _path(home: Path, last_index: int) -> Path:
    return home / f"snapshot-{last_index:020d}"
