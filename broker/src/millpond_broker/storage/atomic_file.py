"""Replaces a file atomically, in two steps that can fail in different ways.

After an error of `write_beside`, the old file is certainly unchanged. After one of `put_in_place`, it may be
either.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from millpond_broker.storage.files import Files


def write_beside(files: Files, path: Path, data: bytes | Iterator[bytes]) -> None:
    """Write the new content of `path` to a file beside it, durably. Raises OSError, also for a short write;
    the file at `path` is not changed.
    """
    beside = _temporary_path(path)
    if files.exists(beside):
        files.unlink(beside)
    file = files.open(beside, create=True)
    try:
        position = 0
        parts = data if isinstance(data, Iterator) else [data]
        for part in parts:
            if file.write_at(position, [part]) != len(part):
                raise OSError(errno.ENOSPC, "short write", str(beside))
            position += len(part)
        file.sync()
    except Exception:  # also of the iterator; re-raised
        with suppress(OSError):  # frees the space; otherwise the next attempt removes the file
            files.unlink(beside)
        raise
    finally:
        file.close()


def put_in_place(files: Files, path: Path) -> None:
    """Rename the file written by `write_beside` to `path`, durably. After an OSError, `path` has the old or
    the new content.
    """
    files.rename(_temporary_path(path), path)
    files.sync_directory(path.parent)


def _temporary_path(path: Path) -> Path:
    return path.with_name(path.name + ".new")
