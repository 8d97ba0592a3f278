"""Writes small files atomically: after a crash, a file has either its old or its new contents.

Used throughout `_local/`.
"""

from __future__ import annotations

import errno
from pathlib import Path

from millpond._platform import system
from millpond._platform.files import replace_file
from millpond.wire.errors import NotADataDirectory


def write_whole(path: Path, text: str, mode: int = 0o644) -> None:
    """Replace the contents of a file atomically. The new contents are durable when this returns. Raises
    OSError.

    If the file already has these contents it is not written, so that a start can succeed on a full disk.
    """
    if _has_contents(path, text):
        # The process that wrote the file may have been killed before it synced the directory.
        sync_directory(path.parent)
        return
    replace_file(path, text.encode(), mode)
    sync_directory(path.parent)


def _has_contents(path: Path, text: str) -> bool:
    try:
        return path.read_bytes() == text.encode()
    except FileNotFoundError:
        return False


def sync_directory(path: Path) -> None:
    """Make created and renamed entries of a directory durable.

    Raises OSError, and NotADataDirectory if the file system cannot sync directories, as some network shares.
    """
    try:
        system.sync_directory(path)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS):
            raise
        reason = f"its file system cannot sync a directory ({error.strerror}); use a local disk"
        raise NotADataDirectory(path=str(path), reason=reason) from error
