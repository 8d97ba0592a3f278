"""Replaces segments by the cleaned segment that was made from them, safely against a crash at any moment.

The new file is moved beside the old ones under the name `<first offset>-<next offset>.cleaned`. From then on
it is the valid copy: the old segments in this range are removed, and it gets the name of the first one. A
start completes what a crash has interrupted (`complete`), so that a log never has a segment twice, or a hole.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from millpond_broker.storage.files import Files
from millpond_broker.storage.segment import (
    INDEX_SUFFIX,
    TIME_INDEX_SUFFIX,
    segment_bases,
    segment_name,
    segment_path,
)

_SUFFIX: Final = ".cleaned"
_NAME: Final = re.compile(r"(\d{20})-(\d{20})" + re.escape(_SUFFIX))
_OUTPUT: Final = "cleaning-"


class Replacement(NamedTuple):
    """A new segment that has begun to replace the old ones in a range of offsets."""

    path: Path
    base_offset: int
    next_offset: int


def output_directory(log_directory: Path, unique: str) -> Path:
    """Return the directory for the new files of one pass. `unique` is a name that no other pass has: the
    process of an earlier one may still be running if its broker was killed.
    """
    return log_directory / (_OUTPUT + unique)


def begin(files: Files, new: Path, log_directory: Path, next_offset: int) -> None:
    """Begin a replacement: rename the new segment so that it supersedes all offsets up to `next_offset`. The
    change is durable once `complete` has returned. Raises OSError; nothing has changed then.
    """
    files.rename(new, log_directory / f"{new.stem}-{segment_name(next_offset)}{_SUFFIX}")


def has_leftovers(names: Iterable[str]) -> bool:
    """Whether `complete` or `remove_outputs` has anything to do in a log directory with these names."""
    return any(name.endswith(_SUFFIX) or name.startswith(_OUTPUT) for name in names)


def begun(files: Files, log_directory: Path) -> list[Replacement]:
    """Return the new segments that are not in place yet. Raises OSError."""
    matches = filter(None, map(_NAME.fullmatch, sorted(files.list(log_directory))))
    return [Replacement(log_directory / match[0], int(match[1]), int(match[2])) for match in matches]


def complete(files: Files, log_directory: Path) -> bool:
    """Finish all replacements that have begun, and return whether there were any. Durable when it returns.
    Raises OSError; call it again then before anything else happens to the log.
    """
    replacements = begun(files, log_directory)
    for moved, base_offset, next_offset in replacements:
        old = [base for base in segment_bases(files, log_directory) if base_offset < base < next_offset]
        finish(files, moved, base_offset, old)
    return bool(replacements)


def finish(files: Files, moved: Path, base_offset: int, old: Sequence[int]) -> None:
    """Replace the segment at `base_offset`, and the `old` ones after it, by one new segment. Durable when it
    returns. Raises OSError as `complete`.
    """
    log_directory = moved.parent
    _remove_indexes(files, log_directory, [base_offset, *old])
    files.sync_directory(log_directory)
    for base in reversed(old):
        files.unlink(segment_path(log_directory, base))
    if old:
        # The old files must be gone before the new segment gets its final name, since it covers their
        # offsets.
        files.sync_directory(log_directory)
    files.rename(moved, segment_path(log_directory, base_offset))
    files.sync_directory(log_directory)


def keep_indexes(files: Files, new: Path, log_directory: Path) -> None:
    """Move the index files of a new segment into the log's directory. A lost index is rebuilt."""
    for suffix in (INDEX_SUFFIX, TIME_INDEX_SUFFIX):
        files.rename(new.with_suffix(suffix), (log_directory / new.name).with_suffix(suffix))


def remove_outputs(files: Files, log_directory: Path) -> None:
    """Delete the output directories of unfinished compaction passes and repairs. Raises OSError."""
    for name in files.list(log_directory):
        if name.startswith(_OUTPUT):
            output = log_directory / name
            for file_name in files.list(output):
                files.unlink(output / file_name)
            files.remove_directory(output)


def _remove_indexes(files: Files, log_directory: Path, bases: list[int]) -> None:
    for base in bases:
        for suffix in (INDEX_SUFFIX, TIME_INDEX_SUFFIX):
            path = segment_path(log_directory, base).with_suffix(suffix)
            if files.exists(path):
                files.unlink(path)
