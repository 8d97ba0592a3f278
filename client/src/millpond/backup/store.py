"""The stores of backups: a directory, or a bucket of an object store (with the extra `backup`).

Both have files that are written whole or not at all, and never changed.

In a directory, only their owner can read the files, and a running backup keeps out other backups and
restores. In a bucket, a restore takes no lock, and fails if a backup removes its snapshot meanwhile.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final, Protocol, runtime_checkable
from urllib.parse import unquote

from millpond._platform import system
from millpond._platform.files import BESIDE, replace_file
from millpond.backup.bucket import AWAY_SECONDS, ObjectStore
from millpond.backup.bucket_lock import LOCK
from millpond.wire.durations import Duration
from millpond.wire.errors import DirectoryInUse, InvalidConfig, NotADataDirectory

SNAPSHOTS: Final = "snapshots"
FILES: Final = "files"
UNFINISHED: Final = "unfinished"
"""The file that lists what a run has copied so far. The next run continues from there."""
KEEP: Final = ".keep"
"""The suffix of a file beside a snapshot that may have records which the cluster has lost. While the file is
there, the snapshot is not removed.
"""
_OURS: Final = frozenset((SNAPSHOTS, FILES, UNFINISHED, LOCK, UNFINISHED + BESIDE))
_SYSTEM_ENTRIES: Final = frozenset(
    ("lost+found", ".DS_Store", "Thumbs.db", "@eaDir", "#recycle", "#snapshot", ".snapshot", ".zfs")
)
"""What file systems, network storage and file managers put into directories by themselves."""
SNAPSHOT_ID: Final = re.compile(r"[0-9]{6,}-[0-9]{8}T[0-9]{6}Z")
FILE_NAME: Final = re.compile(rf"{FILES}/[0-9]{{8}}T[0-9]{{6}}Z-[0-9a-f]{{6}}-[0-9]{{5,}}")
"""Matches the files that backup runs write. Any other file is not ours, and is never removed."""


class Store(Protocol):
    """Storage for backups: immutable files, addressed by names with at most one slash."""

    where: str

    async def names(self, folder: str) -> list[str]:
        """Return the names of all files in a folder, sorted."""

    async def read(self, name: str, at: int = 0, size: int | None = None) -> bytes:
        """Return a file, or a part of it. Raises FileNotFoundError."""

    async def write(self, name: str, data: bytes) -> None:
        """Write a file. It is durable when this returns. Raises OSError, and leaves nothing behind then."""

    async def remove(self, name: str) -> None:
        """Remove a file, if it is there."""


@runtime_checkable
class Measured(Protocol):
    """A store that knows how large its files are without reading them. Optional for custom stores."""

    async def sizes(self, folder: str) -> dict[str, int]:
        """Return the size of each file in a folder, by its name."""


async def sizes_in(store: Store, folder: str) -> dict[str, int | None]:
    """Return the size of each file in a folder; None if the store does not report sizes."""
    if isinstance(store, Measured):
        return {**await store.sizes(folder)}
    return dict.fromkeys(await store.names(folder))


@asynccontextmanager
async def opened(
    where: str, *, is_new: bool = False, is_dry: bool = False, timeout: Duration = AWAY_SECONDS
) -> AsyncIterator[Store]:
    """Open a backup store in a directory or an object store.

    Args:
        where: A directory path, or a `file://`, `s3://`, `gs://` or `az://` URL. Object stores require the
            `backup` extra.
        is_new: Open the store to add a backup. This locks out other backups, and creates the directory if it
            is missing.
        is_dry: With `is_new`, declares that nothing will be written, so the directory is not created and no
            write lock is taken.
        timeout: Seconds to keep retrying an unavailable object store.

    Yields:
        The store, to pass to `back_up`, `restore`, `restore_rights` or `list_snapshots`.

    Raises:
        NotADataDirectory: The directory contains other files and no backup, or it does not exist and `is_new`
            is false.
        DirectoryInUse: Another backup or restore has locked the store.
        InvalidConfig: The URL or the object store's settings are invalid.
        OSError: The store cannot be accessed.
    """
    if where.lower().startswith("file:/"):
        where = _path_of_file_url(where)
    elif "://" in where:
        bucket = ObjectStore(where, timeout=timeout)
        async with bucket.locked() if is_new and not is_dry else nullcontext():
            yield bucket
        return
    root = _prepare_root(where, is_new=is_new, is_dry=is_dry)
    lock = _lock_directory(root, is_writing=is_new and not is_dry)
    try:
        if is_new and not is_dry:
            _remove_half_written(root)
        yield DirectoryStore(root)
    finally:
        if lock is not None:
            os.close(lock)


def _path_of_file_url(url: str) -> str:
    found = re.fullmatch(r"file:(?://(?:localhost)?|(?!//))(/.*)", url, re.IGNORECASE)
    if found is None:
        raise InvalidConfig(key="URL", reason=f"{url} names a host; a directory is file:///ABSOLUTE/PATH")
    return unquote(found[1], errors="surrogateescape")


def _prepare_root(where: str, *, is_new: bool, is_dry: bool) -> Path:
    root = Path(where)
    if is_new and is_dry and not root.exists():
        return root
    if is_new and not is_dry:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
    elif not root.is_dir():
        raise NotADataDirectory(path=where, reason="there is no such directory")
    others = {entry.name for entry in root.iterdir()} - _OURS - _SYSTEM_ENTRIES
    if others and not any(SNAPSHOT_ID.fullmatch(path.name) for path in root.glob(f"{SNAPSHOTS}/*")):
        raise NotADataDirectory(
            path=where, reason=f"it has other files, such as {min(others)}, and no backup"
        )
    return root


def _remove_half_written(root: Path) -> None:
    """Remove the file that a run was writing when it was killed."""
    for path in root.glob(f"{FILES}/*{BESIDE}"):
        if FILE_NAME.fullmatch(f"{FILES}/{path.stem}"):
            # The file only wastes space.
            with suppress(OSError):
                path.unlink()


def _lock_directory(root: Path, *, is_writing: bool) -> int | None:
    """Lock out writers, where possible: some file systems have no locks, and some are read-only."""
    flags = os.O_RDWR | os.O_CREAT if is_writing else os.O_RDONLY
    try:
        lock = os.open(root / LOCK, flags, 0o600)
    except OSError:
        if is_writing:
            raise
        return None
    try:
        system.lock(lock, is_shared=not is_writing)
    except BlockingIOError:
        os.close(lock)
        raise DirectoryInUse(path=str(root), holder="another backup or restore") from None
    except OSError as error:
        if error.errno not in (errno.ENOLCK, errno.ENOTSUP, errno.EINVAL):
            os.close(lock)
            raise
    return lock


class DirectoryStore:
    """A `Store` in a local directory. Only the owner can read it, as it has records and password hashes."""

    def __init__(self, root: Path) -> None:
        self.where = str(root)
        self._root = root

    async def names(self, folder: str) -> list[str]:
        return await asyncio.to_thread(self._names, folder)

    def _names(self, folder: str) -> list[str]:
        with suppress(FileNotFoundError):
            names = sorted(entry.name for entry in (self._root / folder).iterdir())
            return [f"{folder}/{name}" for name in names if not name.endswith(BESIDE)]
        return []

    async def sizes(self, folder: str) -> dict[str, int]:
        return await asyncio.to_thread(self._sizes, folder)

    def _sizes(self, folder: str) -> dict[str, int]:
        found = {}
        for name in self._names(folder):
            with suppress(FileNotFoundError):
                found[name] = (self._root / name).stat().st_size
        return found

    async def read(self, name: str, at: int = 0, size: int | None = None) -> bytes:
        return await asyncio.to_thread(self._read, name, at, size)

    def _read(self, name: str, at: int, size: int | None) -> bytes:
        with (self._root / name).open("rb") as file:
            file.seek(at)
            return file.read(-1 if size is None else size)

    async def write(self, name: str, data: bytes) -> None:
        await asyncio.to_thread(self._write, self._root / name, data)

    def _write(self, path: Path, data: bytes) -> None:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        replace_file(path, data, 0o600)
        _sync_directory(path.parent)

    async def remove(self, name: str) -> None:
        await asyncio.to_thread((self._root / name).unlink, missing_ok=True)


def _sync_directory(directory: Path) -> None:
    """Make an entry durable, where the file system can: network shares often cannot."""
    with suppress(OSError):
        system.sync_directory(directory)


def new_name(prefix: str) -> str:
    """Return `prefix` with a random suffix, as a unique name for a backup run."""
    return f"{prefix}-{secrets.token_hex(3)}"
