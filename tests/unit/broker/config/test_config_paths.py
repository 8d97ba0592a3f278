"""A directory of `millpond up` that was copied or moved has its own data, whatever paths its files name."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from millpond._local.broker_config import write_configs
from millpond_broker.config import Config, load

CONFIG = "broker-1/broker.toml"


@pytest.fixture
def original(tmp_path: Path) -> Path:
    """Of two brokers that have run: their files name absolute paths."""
    directory = tmp_path / "original"
    write_configs(directory, 2, {})
    for number in (1, 2):
        data = directory / f"broker-{number}" / "data"
        data.mkdir()
        (data / "identity").touch()
    return directory


def paths_of(config: Config) -> tuple[Path, Path | None]:
    return config.broker.data_dir, config.cluster.secret_file


def test_a_copy_uses_its_own_data_and_secret(original: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copy = original.with_name("copy")
    shutil.copytree(original, copy)
    expected = (copy / "broker-1" / "data", copy / "secret")
    assert paths_of(load(copy / CONFIG, {}, {})) == expected
    monkeypatch.chdir(copy / "broker-1")
    assert paths_of(load(Path("broker.toml"), {}, {})) == expected
    assert paths_of(load(original / CONFIG, {}, {})) == (original / "broker-1" / "data", original / "secret")
    again = copy.with_name("copy of the copy")
    shutil.copytree(copy, again)
    assert paths_of(load(again / CONFIG, {}, {})) == (again / "broker-1" / "data", again / "secret")


def test_a_moved_directory_finds_its_data(original: Path) -> None:
    moved = original.rename(original.with_name("moved"))
    assert paths_of(load(moved / CONFIG, {}, {})) == (moved / "broker-1" / "data", moved / "secret")


def test_data_on_another_disk_on_purpose_stay_where_the_file_says(original: Path, tmp_path: Path) -> None:
    """Also while the files from before are still beside the configuration."""
    large = tmp_path / "large disk" / "broker-1" / "data"
    shutil.copytree(original / "broker-1" / "data", large)
    config = original / CONFIG
    config.write_text(config.read_text().replace(str(original / "broker-1" / "data"), str(large)))
    assert load(config, {}, {}).broker.data_dir == large


def test_a_disk_that_is_not_mounted_is_not_replaced_by_what_was_left_when_the_data_moved(
    original: Path, tmp_path: Path
) -> None:
    """The secret still lies beside the configuration: the directory was not moved, only these data were."""
    large = tmp_path / "large disk" / "broker-1" / "data"
    config = original / CONFIG
    config.write_text(config.read_text().replace(str(original / "broker-1" / "data"), str(large)))
    assert paths_of(load(config, {}, {})) == (large, original / "secret")


def test_a_moved_directory_of_a_single_broker_uses_its_own_data(tmp_path: Path) -> None:
    directory = tmp_path / "of one"
    write_configs(directory, 1, {})
    data = directory / "broker-1" / "data"
    data.mkdir()
    (data / "identity").touch()
    moved = shutil.copytree(directory, tmp_path / "moved")
    config = directory / CONFIG
    large = tmp_path / "large disk" / "broker-1" / "data"
    config.write_text(config.read_text().replace(str(data), str(large)))
    assert load(config, {}, {}).broker.data_dir == large
    shutil.rmtree(directory)
    assert load(moved / CONFIG, {}, {}).broker.data_dir == moved / "broker-1" / "data"


def test_the_environment_names_any_directory(original: Path) -> None:
    copy = original.with_name("copy")
    shutil.copytree(original, copy)
    named = str(original / "broker-1" / "data")
    assert str(load(copy / CONFIG, {"MILLPOND_BROKER__DATA_DIR": named}, {}).broker.data_dir) == named
