"""Creates and locks the directory of a local cluster, which is either persistent or temporary.

Only one process can use a directory at a time. A temporary directory has a mark file that contains its own
path. The directory is only removed if that path is still right, so a copied or moved directory is kept.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from millpond._local.atomic_file import sync_directory
from millpond._local.process import has_running_writer, is_locked
from millpond._local.up.checks import LOCK, LOG, MARK, broker_directories, foreign_entry
from millpond._platform import system
from millpond.wire.errors import DirectoryInUse

TEMPORARY: Final = "millpond-up-"
LEFT_MAX: Final = 100
"""The most abandoned directories that one start removes."""
BEGUN_SECONDS: Final = 60.0
"""The age from which a temporary directory without a mark is abandoned: its process was killed before it
wrote one.
"""


@contextmanager
def persistent_directory(directory: Path, check: Callable[[], object]) -> Iterator[Path]:
    """Lock `directory`, which is created if it is missing, for the length of the block.

    `check` can raise errors before anything is written. Raises DirectoryInUse if another process uses the
    directory.
    """
    check()
    with contextlib.suppress(FileExistsError):
        # Another process may create it at the same time; the lock decides.
        directory.mkdir(mode=0o700, parents=True)
        # Keeps the directory out of a surrounding git repository.
        (directory / ".gitignore").write_text("*\n", encoding="ascii")
        sync_directory(directory.parent)
    with _holding_lock(directory):
        if _mark_names_same_directory(directory):  # an abandoned temporary directory, which is to be kept now
            (directory / MARK).unlink()
            sync_directory(directory)
        yield directory


@contextmanager
def temporary_directory() -> Iterator[Path]:
    """Create a directory that is removed after the block. Also removes those that killed processes left
    behind.
    """
    _remove_abandoned(Path(tempfile.gettempdir()).absolute())
    directory = Path(tempfile.mkdtemp(prefix=TEMPORARY)).absolute()
    try:
        with _holding_lock(directory):
            # Write the mark only after locking, since a marked directory without a lock counts as abandoned.
            (directory / MARK).write_bytes(os.fsencode(directory))
            yield directory
    finally:
        _remove(directory)


@contextmanager
def _holding_lock(directory: Path) -> Iterator[None]:
    """Hold the lock of a directory. The system releases it if this process ends."""
    descriptor = os.open(directory / LOCK, os.O_RDWR | os.O_CREAT, 0o644)
    try:
        try:
            system.lock(descriptor)
        except BlockingIOError:
            raise DirectoryInUse(path=str(directory), holder="another `millpond up`") from None
        if not os.fstat(descriptor).st_nlink:  # the directory was removed since the lock file was opened
            raise DirectoryInUse(path=str(directory), holder="another `millpond up`, which is removing it")
        yield
    finally:
        os.close(descriptor)


# --- running brokers -------------------------------------------------------------------------------------


def running_broker_ids(directory: Path) -> list[int]:
    """The ids of the brokers that `millpond up` started in a directory and that are still running."""
    return [
        number for number, home in broker_directories(directory).items() if has_running_writer(home / LOG)
    ]


def locked_data_directory(directory: Path) -> Path | None:
    """The first data directory that a broker has open, however it was started, or None."""
    data = (home / "data" for home in broker_directories(directory).values())
    return next((path for path in data if is_locked(path / "lock")), None)


# --- abandoned directories -------------------------------------------------------------------------------


def _remove_abandoned(where: Path) -> None:
    """Remove temporary directories of this user whose cluster, and each broker of it, has ended."""
    left = (found for found in sorted(where.glob(f"{TEMPORARY}*")) if _may_be_abandoned(found))
    for found in itertools.islice(left, LEFT_MAX):
        with contextlib.suppress(OSError, DirectoryInUse), _holding_lock(found):
            # Check the mark again: before we got the lock, another process may have made the directory
            # persistent.
            if (
                (_has_own_mark(found) or _has_no_data(found))
                and not running_broker_ids(found)
                and locked_data_directory(found) is None
            ):
                _remove(found)


def _may_be_abandoned(path: Path) -> bool:
    """Whether the path is a directory that `temporary_directory` created, and not just one with a matching
    name.
    """
    try:
        about = path.lstat()
        if not stat.S_ISDIR(about.st_mode) or not system.is_own(about):
            return False
        if _has_own_mark(path):
            return foreign_entry(path) is None
        # Without a mark, its process was killed while it created or removed the directory.
        is_old = time.time() - about.st_mtime > BEGUN_SECONDS
        return is_old and stat.S_IMODE(about.st_mode) == 0o700 and _has_no_data(path)
    except OSError:  # it was removed meanwhile
        return False


def _has_own_mark(path: Path) -> bool:
    mark = path / MARK
    return mark.is_file() and mark.read_bytes() == os.fsencode(path)


def _mark_names_same_directory(path: Path) -> bool:
    """Whether the mark file names this directory, even if `path` is relative or a symbolic link."""
    with contextlib.suppress(OSError, ValueError):  # there is no valid mark
        return Path(os.fsdecode((path / MARK).read_bytes())).samefile(path)
    return False


def _has_no_data(path: Path) -> bool:
    """Whether the directory contains nothing but the lock and the mark file."""
    return {entry.name for entry in path.iterdir()} <= {LOCK, MARK}


def _remove(directory: Path) -> None:
    """Remove a directory, mark and lock last, so that a later start can complete the removal."""
    with contextlib.suppress(OSError):
        for entry in directory.iterdir():
            if entry.is_dir() and not entry.is_symlink():
                shutil.rmtree(entry, ignore_errors=True)
            elif entry.name not in (LOCK, MARK):
                entry.unlink()
    shutil.rmtree(directory, ignore_errors=True)
