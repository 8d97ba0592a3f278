"""An ext4 file system that stops after an error: nothing written to it since counts as durable."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from millpond.wire.records.record import TopicPartition
from millpond_broker.platforms import OsFileSystem
from millpond_broker.storage.files import OsFiles
from millpond_broker.storage.group_commit import FILES_SYNCED_ONE_BY_ONE_MAX, GroupCommit
from millpond_broker.storage.log import Log
from tests.support.builders.storage import begun, fill, tiny
from tests.support.faulty_disks import fill as fill_disk

IMAGE_BYTES = 32 << 20
MANY = FILES_SYNCED_ONE_BY_ONE_MAX + 1


class _SilentSyncfs:
    """The C library on Linux before 6.12: syncfs succeeds on a file system that has stopped."""

    def syncfs(self, descriptor: int) -> int:
        os.fstat(descriptor)
        return 0


@pytest.fixture
def volume(tmp_path: Path):
    """A directory of logs, in which `volume` is an ext4 file system on a loop device."""
    if os.geteuid() != 0:
        pytest.skip("mounting a file system takes root")
    if shutil.which("mkfs.ext4") is None:
        pytest.skip("there is no mkfs.ext4")
    image, path = tmp_path / "image", tmp_path / "logs" / "volume"
    path.mkdir(parents=True)
    with image.open("wb") as file:
        file.truncate(IMAGE_BYTES)
    subprocess.run(["mkfs.ext4", "-q", "-F", image], check=True)
    # With `loop`, unmounting also detaches the loop device.
    command = ["mount", "-t", "ext4", "-o", "loop,errors=remount-ro", image, path]
    mounted = subprocess.run(command, capture_output=True, text=True, check=False)
    if mounted.returncode != 0:
        pytest.skip(f"no loop device can be mounted here: {mounted.stderr.strip()}")
    try:
        yield path
    finally:
        subprocess.run(["umount", path], check=True)


def stop(volume: Path) -> None:
    """As ext4 does after an error in its metadata."""
    subprocess.run(["mount", "-o", "remount,abort", volume], check=False, capture_output=True)


def test_a_whole_sync_fails_on_a_stopped_file_system_whatever_syncfs_says(volume: Path) -> None:
    handle = OsFiles().file_system(volume)
    assert isinstance(handle, OsFileSystem)
    handle._libc = _SilentSyncfs()
    for _ in range(3):
        handle.sync()
    stop(volume)
    for _ in range(2):
        with pytest.raises(OSError, match=r"Read-only file system|Input/output error"):
            handle.sync()
    handle.close()


def test_a_whole_sync_succeeds_on_a_full_disk(volume: Path) -> None:
    handle = OsFiles().file_system(volume)
    assert handle is not None
    fill_disk(volume)
    for _ in range(3):
        handle.sync()
    handle.close()


def test_logs_on_a_volume_that_stopped_are_not_confirmed(volume: Path) -> None:
    """Those on the data directory's own device are, in the same group commit."""
    files = OsFiles()
    logs = [
        Log.open(files, place / f"log-{number}", TopicPartition("orders", number), tiny())
        for place in (volume.parent, volume)
        for number in range(MANY)
    ]
    group = GroupCommit(files, volume.parent)
    for log in logs:
        fill(log, 3)
    stop(volume)
    for result in group.sync([begun(log) for log in logs]):
        result.settle()
    assert [log.durable_end for log in logs] == [3] * MANY + [0] * MANY
    group.close()
    for log in logs:
        log.abandon()
