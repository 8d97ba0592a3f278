"""A directory that millpond creates is private to its owner, and an existing one keeps its mode."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from millpond import embedded
from millpond._local.broker_config import write_configs
from millpond._local.certificates import Authority
from millpond._local.up.directory import persistent_directory
from millpond.tasks import App
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.files import OsFiles


@pytest.fixture(autouse=True)
def usual_umask() -> Iterator[None]:
    before = os.umask(0o022)
    yield
    os.umask(before)


def broker(path: Path) -> None:
    DataDirectory.open(OsFiles(), path, role="broker", new_id="1").close()


def up(path: Path) -> None:
    with persistent_directory(path, lambda: None):
        pass


def local_cluster(path: Path) -> None:
    write_configs(path, 3, {})


def queue(path: Path) -> None:
    embedded.open(path).close()


def queue_backup(path: Path) -> None:
    with embedded.open(path.with_name("original")) as original:
        original.backup(path)


def tasks(path: Path) -> None:
    app = App("shop", directory=path)

    @app.task
    def ship() -> None:
        pass

    try:
        ship.enqueue()
    finally:
        app.close()


CREATORS = [broker, up, local_cluster, queue, queue_backup, tasks, Authority]


@pytest.mark.parametrize("create", CREATORS)
def test_a_new_directory_is_private(tmp_path: Path, create: Callable[[Path], object]) -> None:
    create(tmp_path / "new")
    assert stat.S_IMODE((tmp_path / "new").stat().st_mode) == 0o700


@pytest.mark.parametrize("create", CREATORS)
def test_an_existing_directory_keeps_its_mode(tmp_path: Path, create: Callable[[Path], object]) -> None:
    (tmp_path / "shared").mkdir(0o750)
    create(tmp_path / "shared")
    assert stat.S_IMODE((tmp_path / "shared").stat().st_mode) == 0o750
