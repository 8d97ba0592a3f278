"""The version of this source tree: `python3 deploy/version.py` prints it, and each build carries it.

docs/internals/releasing.md has a table of the forms. It needs only the standard library, because `make up`
asks for the version before anything is installed.
"""

import os
import re
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[1]
VARIABLE: Final = "MILLPOND_BUILD_VERSION"
"""Gives the version to a build that cannot find it out, such as that of the image."""
FIRST_RELEASE: Final = "0.1.0"
COMMIT_DIGITS: Final = 8
"""Fixed, because git's own abbreviation differs from clone to clone."""

_NUMBER: Final = r"(?:0|[1-9][0-9]*)"
_RELEASE: Final = rf"{_NUMBER}\.{_NUMBER}\.{_NUMBER}"
_VERSION: Final = re.compile(rf"{_RELEASE}(\.dev{_NUMBER})?(\+[a-z0-9]+(\.[a-z0-9]+)*)?")


class GitFailed(Exception):
    """Git cannot answer. The text says why."""


class Commit(NamedTuple):
    """What is known of the commit from which a tree comes."""

    id: str
    time_s: int
    """When it was committed, in seconds since 1970."""
    release: str | None
    """The latest release that it contains, if there is one and its tag can be seen."""
    distance: int | None
    """The commits after that release, or all commits if there is none. None: they cannot be counted."""
    is_dirty: bool = False
    """Whether tracked files differ from it."""


def version_of(root: Path = ROOT) -> str:
    """Return the version of a tree. Raises ValueError if the environment gives a malformed one."""
    given = os.environ.get(VARIABLE)
    if given:
        if not _VERSION.fullmatch(given):
            raise ValueError(f"{VARIABLE} is {given!r}; write it like 1.2.3 or 1.2.4.dev5+g0a1b2c3d")
        return given
    packaged = _version_of_sdist(root)
    if packaged is not None:
        return packaged
    commit = _commit_of_clone(root) or _commit_of_archive(root)
    if commit is None:
        return f"{_after(last_release_in_changelog(root))}.dev0+{_build_of_refs(root / '.git-refs')}"
    return _version_of_commit(commit, root)


def is_release(version: str) -> bool:
    """Whether this is the version of a tag."""
    return re.fullmatch(_RELEASE, version) is not None


def last_release_in_changelog(root: Path) -> str | None:
    """Return the version in the changelog's first heading that has one."""
    heading = re.search(rf"(?m)^## ({_RELEASE})\b", _read(root / "CHANGELOG.md"))
    return heading[1] if heading else None


def git(root: Path, *arguments: str) -> bytes:
    """Return what git prints for the repository of exactly this directory. Raises GitFailed.

    With `--git-dir`, git does not go on to a repository around the directory, and does not refuse a checkout
    of another user. That trusts nobody new, since the caller already runs the checkout's code.
    """
    if not (root / ".git").exists():
        raise GitFailed("this copy has no .git")
    command = ["git", "--git-dir=.git", "--work-tree=.", "--no-optional-locks", *arguments]
    # In a hook, variables such as GIT_INDEX_FILE describe another repository.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    try:
        done = subprocess.run(command, cwd=root, env=environment, capture_output=True, check=False)
    except OSError:
        raise GitFailed("git is not installed") from None
    if done.returncode:
        raise GitFailed(f"git {arguments[0]}: {done.stderr.decode(errors='replace').strip()}")
    return done.stdout


def is_shallow(root: Path) -> bool:
    """Whether a clone has only the end of its history. Raises GitFailed."""
    return git(root, "rev-parse", "--is-shallow-repository").strip() == b"true"


def _version_of_commit(commit: Commit, root: Path) -> str:
    is_tagged = commit.release is not None and commit.distance == 0
    if is_tagged and not commit.is_dirty:
        return str(commit.release)
    build = f"g{commit.id[:COMMIT_DIGITS]}"
    if commit.is_dirty:
        build += ".dirty"
    if commit.distance is not None:
        return f"{_after(commit.release)}.dev{commit.distance}+{build}"
    # Without a count, the time puts such builds in order among themselves.
    time = datetime.fromtimestamp(commit.time_s, UTC)
    return f"{_after(last_release_in_changelog(root))}.dev0+{time:%Y%m%d%H%M%S}.{build}"


def _after(release: str | None) -> str:
    """The lowest version that can be released next."""
    if release is None:
        return FIRST_RELEASE
    major, minor, patch = _numbers(release)
    return f"{major}.{minor}.{patch + 1}"


def _numbers(release: str) -> list[int]:
    return [int(each) for each in release.split(".")]


def _version_of_sdist(root: Path) -> str | None:
    field = re.search(r"(?m)^Version: (\S+)$", _read(root / "PKG-INFO"))
    return field[1] if field else None


def _commit_of_clone(root: Path) -> Commit | None:
    def ask(*arguments: str) -> str:
        return git(root, *arguments).decode(errors="replace")

    try:
        commit_id, time_s = ask("log", "-1", "--no-show-signature", "--format=%H %ct").split()
        is_dirty = bool(ask("status", "--porcelain", "--untracked-files=no"))
        is_whole = not is_shallow(root)
        tags = ask("tag", "--no-column", "--merged" if is_whole else "--points-at", "HEAD")
        release = max(re.findall(rf"(?m)^v({_RELEASE})$", tags), key=_numbers, default=None)
        if release is not None:
            distance = int(ask("rev-list", "--count", f"refs/tags/v{release}..HEAD", "--"))
        elif is_whole:
            distance = int(ask("rev-list", "--count", "HEAD", "--"))
        else:
            distance = None
    except GitFailed:
        return None
    return Commit(commit_id, int(time_s), release, distance, is_dirty)


def _commit_of_archive(root: Path) -> Commit | None:
    """Read what `git archive` has filled in. In any other copy, the file still has its placeholders."""
    text = _read(root / ".git_archival.txt")
    commit = re.search(r"(?m)^commit: ([0-9a-f]+) ([0-9]+)$", text)
    if commit is None:
        return None
    described = re.search(rf"(?m)^describe: v({_RELEASE})(?:-([0-9]+)-g[0-9a-f]+)?$", text)
    if described is None:
        return Commit(commit[1], int(commit[2]), release=None, distance=None)
    return Commit(commit[1], int(commit[2]), release=described[1], distance=int(described[2] or 0))


def _build_of_refs(refs: Path) -> str:
    """Name the commit of HEAD in a copy of git's references, which is all that an image's build has."""
    head = _read(refs / "HEAD").strip().removeprefix("ref: ")
    if head.startswith("refs/"):
        packed = re.search(rf"(?m)^(\w+) {re.escape(head)}$", _read(refs / "packed-refs"))
        head = _read(refs / head).strip() or (packed[1] if packed else "")
    return f"g{head[:COMMIT_DIGITS]}" if head else "unknown"


def _read(path: Path) -> str:
    """The text of a file, or none if it does not exist."""
    return path.read_text(encoding="utf-8") if path.exists() else ""


if __name__ == "__main__":
    try:
        print(version_of())
    except ValueError as error:
        sys.exit(str(error))
