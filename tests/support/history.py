"""The released versions, and their source from git's history."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path
from unittest import SkipTest

from deploy.version import GitFailed, git, is_shallow

ROOT = Path(__file__).parents[2]
RELEASED = tuple((ROOT / "tests/upgrade/released.txt").read_text(encoding="utf-8").split())
"""The commits and tags that users may run, oldest first. Only the last has a rolling upgrade to today."""
LEGACY = "dcfd3290"
"""The last release with the protocol of tasks from before jobs had owners."""
SOURCES = ("client/src", "broker/src")
EARLIER_VERSION = "0.0.0+earlier"
"""The version that extracted source reports."""


class NoHistory(SkipTest):
    """This copy lacks a commit. A test that raises it is skipped, with the text as the reason."""


def extract_source(commit: str, directory: Path) -> None:
    """Write the `SOURCES` of a commit to a directory. Raises NoHistory."""
    extract(commit, directory, *SOURCES)
    _write_version(directory / SOURCES[0])


def extract(commit: str, directory: Path, *paths: str) -> None:
    """Write these paths of a commit to a directory. Raises NoHistory."""
    try:
        archive = _archive(commit, paths)
    except GitFailed as failed:
        raise NoHistory(f"needs commit {commit} from git's history, but {failed}") from None
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(directory, filter="data")


def _archive(commit: str, paths: tuple[str, ...]) -> bytes:
    try:
        return git(ROOT, "archive", commit, *paths)
    except GitFailed:
        if is_shallow(ROOT):
            raise GitFailed("this clone is shallow (git fetch --unshallow)") from None
        raise


def _write_version(packages: Path) -> None:
    """Write both places where releases read their version, or they would find that of today's build."""
    (packages / "_millpond_version.py").write_text(f'VERSION = "{EARLIER_VERSION}"\n')
    installed = packages / f"millpond-{EARLIER_VERSION}.dist-info"
    installed.mkdir(exist_ok=True)
    (installed / "METADATA").write_text(f"Name: millpond\nVersion: {EARLIER_VERSION}\n")
