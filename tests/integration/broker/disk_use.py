"""What a broker's directory takes on its disk."""

from __future__ import annotations

from pathlib import Path

from tests.sim.disk import SimFiles


def used_bytes(disk: SimFiles, directory: Path) -> int:
    """Lengths of all files below a directory."""
    return sum(
        size or (used_bytes(disk, directory / name) if is_directory(disk, directory / name) else 0)
        for name, size in disk.list(directory).items()
    )


def is_directory(disk: SimFiles, path: Path) -> bool:
    try:
        disk.list(path)
    except NotADirectoryError:
        return False
    return True
