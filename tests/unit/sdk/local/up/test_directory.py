"""The directory of a local cluster: one user at a time, and nothing left of temporary ones."""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
import time
from pathlib import Path

import pytest

from millpond._local.up import directory as home
from millpond._local.up.checks import LOCK, MARK, foreign_entry
from millpond._local.up.directory import (
    BEGUN_SECONDS,
    TEMPORARY,
    locked_data_directory,
    persistent_directory,
    running_broker_ids,
    temporary_directory,
)
from millpond.wire.errors import DirectoryInUse, InvalidConfig


@pytest.fixture(autouse=True)
def where(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


def left(where: Path, name: str) -> Path:
    """A directory as a killed predecessor leaves it."""
    directory = where / f"{TEMPORARY}{name}"
    directory.mkdir(mode=0o700)
    (directory / LOCK).touch()
    (directory / MARK).write_text(str(directory))
    fill(directory)
    return directory


def fill(directory: Path) -> None:
    (directory / "broker-1" / "data").mkdir(parents=True)
    for path in ("cluster.json", "broker-1/data/lock", "broker-1/broker.toml", "broker-1/log"):
        (directory / path).touch()


def begun(where: Path, name: str, *entries: str, mode: int = 0o700, ago: float = 2 * BEGUN_SECONDS) -> Path:
    """As one leaves it who is killed as it makes it."""
    directory = where / f"{TEMPORARY}{name}"
    directory.mkdir(mode=mode)
    for entry in entries:
        (directory / entry).touch()
    then = time.time() - ago
    os.utime(directory, (then, then))
    return directory


def nothing() -> None:
    """Is wrong."""


def test_a_kept_directory_is_found_again_and_used_by_one_process_at_a_time(where: Path) -> None:
    directory = where / "a" / "b"
    with persistent_directory(directory, nothing):
        (directory / "file").touch()
        with (
            pytest.raises(DirectoryInUse, match="another `millpond up`"),
            persistent_directory(directory, nothing),
        ):
            pass
    with persistent_directory(directory, nothing):
        assert (directory / "file").exists()
    assert (directory / ".gitignore").read_text() == "*\n"


def test_a_directory_that_was_there_gets_no_gitignore(where: Path) -> None:
    with persistent_directory(where, nothing):
        assert not (where / ".gitignore").exists()


def test_a_temporary_one_goes_with_the_block() -> None:
    with temporary_directory() as directory:
        assert (directory / MARK).read_text() == str(directory)
        (directory / "file").touch()
    assert not directory.exists()


def test_a_failed_check_leaves_no_new_directory(where: Path) -> None:
    def wrong() -> None:
        raise InvalidConfig(key="port", reason="is taken")

    with pytest.raises(InvalidConfig), persistent_directory(where / "new", wrong):
        pass
    assert not list(where.iterdir())


def test_temporary_directories_of_killed_processes_are_removed_unless_in_use(where: Path) -> None:
    gone, has_data_open, process_lives, is_owned = (left(where, name) for name in "abcd")
    locks = (has_data_open / "broker-1/data/lock", process_lives / "broker-1/log", is_owned / LOCK)
    files = [path.open() for path in locks]
    try:
        for file in files:
            fcntl.flock(file, fcntl.LOCK_EX)
        assert locked_data_directory(has_data_open) == has_data_open / "broker-1/data"
        assert running_broker_ids(process_lives) == [1]
        with temporary_directory():
            assert not gone.exists()
            assert all(path.exists() for path in locks)
    finally:
        for file in files:
            file.close()
    assert locked_data_directory(has_data_open) is None
    assert running_broker_ids(process_lives) == []


def test_only_known_temporary_directories_are_removed(where: Path) -> None:
    (where / "other").mkdir()
    (where / f"{TEMPORARY}file").touch()
    begun(where, "just-now", ago=0)
    begun(where, "by-hand", mode=0o755)
    begun(where, "with-something", "cluster.json")
    with persistent_directory(where / f"{TEMPORARY}mine", nothing) as mine:
        fill(mine)
    copied_from = left(where, "original")
    shutil.copytree(copied_from, where / f"{TEMPORARY}copied")
    copied_from.rename(where / f"{TEMPORARY}moved")
    with_notes, home_with_notes, elsewhere = left(where, "notes"), left(where, "home"), left(where, "x")
    (with_notes / "notes.txt").touch()
    (home_with_notes / "broker-1" / "notes.txt").touch()
    elsewhere.rename(where / "kept")
    (where / f"{TEMPORARY}link").symlink_to(where / "kept")
    before = sorted(where.rglob("*"))
    with temporary_directory():
        pass
    assert sorted(where.rglob("*")) == before


def test_a_temporary_directory_is_locked_for_as_long_as_it_is_used() -> None:
    with (
        temporary_directory() as directory,
        (directory / LOCK).open() as lock,
        pytest.raises(BlockingIOError),
    ):
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_a_leftover_directory_is_kept_once_a_user_names_it(where: Path) -> None:
    one, other = left(where, "one"), left(where, "other")
    (where / "link").symlink_to(other)
    for name in (one, where / "link"):
        with persistent_directory(name, nothing):
            pass
    (other / "ephemeral").write_text("notes")  # a file of theirs, by chance
    with persistent_directory(other, nothing):
        pass
    with temporary_directory():
        pass
    assert (one / "cluster.json").exists()
    assert (other / "ephemeral").read_text() == "notes"


def test_a_leftover_directory_that_a_user_opens_during_its_check_is_kept(
    where: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = left(where, "one")

    def is_kept_meanwhile(directory: Path) -> str | None:
        found = foreign_entry(directory)
        with persistent_directory(directory, nothing):
            return found

    monkeypatch.setattr(home, "foreign_entry", is_kept_meanwhile)
    with temporary_directory():
        pass
    assert (one / "cluster.json").exists()


def test_half_made_and_half_removed_temporary_directories_are_removed(where: Path) -> None:
    begun(where, "made")
    begun(where, "locked", LOCK)
    begun(where, "marked", LOCK, MARK)
    with temporary_directory() as directory:
        assert list(where.iterdir()) == [directory]


def test_a_removal_that_is_killed_is_gone_on_with(where: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    one = left(where, "one")
    remove, removed = shutil.rmtree, []

    def killed(path: Path, *, ignore_errors: bool) -> None:
        removed.append(path.name)
        if path == one:
            raise KeyboardInterrupt
        remove(path, ignore_errors=ignore_errors)

    with monkeypatch.context() as patched:
        patched.setattr(shutil, "rmtree", killed)
        with pytest.raises(KeyboardInterrupt), temporary_directory():
            pass
    assert removed == ["broker-1", one.name]
    assert sorted(path.name for path in one.iterdir()) == [MARK, LOCK]
    with temporary_directory() as directory:
        assert list(where.iterdir()) == [directory]


def test_foreign_directories_do_not_stop_the_removal_of_leftovers(where: Path) -> None:
    """As many as one start removes, that are none of its own: of another user's, say."""
    for number in range(home.LEFT_MAX):
        (where / f"{TEMPORARY}{number}").mkdir()
    one = left(where, "z")
    with temporary_directory():
        assert not one.exists()


def test_the_slower_of_two_concurrent_first_starts_is_refused(
    where: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other one is quicker by a moment."""
    make = Path.mkdir

    def quicker(path: Path, **options) -> None:
        make(path)
        make(path, **options)

    monkeypatch.setattr(Path, "mkdir", quicker)
    with (
        persistent_directory(where / "new", nothing),
        pytest.raises(DirectoryInUse),
        persistent_directory(where / "new", nothing),
    ):
        pass
    assert sorted(path.name for path in where.rglob("*")) == ["new", LOCK]


def test_a_lock_that_was_removed_as_it_was_opened_is_nobodys(
    where: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A temporary one goes as somebody begins to keep it: the lock of a removed file would be had by many."""
    one, lock = left(where, "one"), fcntl.flock

    def goes(descriptor: int, operation: int) -> None:
        shutil.rmtree(one)
        lock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", goes)
    with pytest.raises(DirectoryInUse, match="is removing it"), persistent_directory(one, nothing):
        pass
    assert not one.exists()
