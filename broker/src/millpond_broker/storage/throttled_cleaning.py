"""Runs a cleaning job in the cleaner's process (`log_cleaner`), with little effect on its broker.

The job runs at a limited rate. This process also takes the wait for freeing the old segments' files.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Final

from millpond.wire.errors import UnsupportedFormat
from millpond_broker.child_messages import ChildMessage, from_line, to_line
from millpond_broker.storage.cleaning import CleanedSegment, CleaningJob, CleaningReport, clean
from millpond_broker.storage.files import Files, OsFiles
from millpond_broker.storage.scan import LogDamaged
from millpond_broker.storage.segment import TIME_INDEX_SUFFIX, segment_path

BYTES_PER_SECOND: Final = 64 << 20
"""The maximum number of bytes read and written per second, which leaves the disk to producers and consumers.
"""
PAUSE_SECONDS: Final = 0.0002
"""The shortest pause after each piece of work. Even at the lowest priority, a process on a busy core would
otherwise keep others waiting until its time slice ends.
"""
HELD_BYTES_MIN: Final = 1 << 20
"""Smaller segments are not held open, since freeing them takes no time."""
HELD_SECONDS_MAX: Final = 5.0
"""How long old segments are held open at most. A replacement takes only a few syncs; after this long, the
broker may as well free the files itself.
"""
POLL_SECONDS: Final = 0.02
"""The time between two checks for the replacement: about as long as its syncs take."""


class Progress(ChildMessage, frozen=True):
    """A segment has been cleaned."""

    segment: CleanedSegment


class Finished(ChildMessage, frozen=True):
    """The pass has ended."""

    report: CleaningReport


class DamageFound(ChildMessage, frozen=True):
    """A `LogDamaged` in the cleaner process."""

    offset: int
    reason: str


class DiskFailed(ChildMessage, frozen=True):
    """An `OSError` in the cleaner process."""

    errno: int | None
    reason: str


CleanerMessage = Progress | Finished | DamageFound | DiskFailed
"""What the cleaner process sends to its broker."""


class Pacer:
    """Sleeps after each piece of compaction work, to keep its rate within BYTES_PER_SECOND."""

    def __init__(self) -> None:
        self._free_at = time.monotonic()

    def __call__(self, size_bytes: int) -> None:
        now = time.monotonic()
        self._free_at = max(now, self._free_at) + size_bytes / BYTES_PER_SECOND
        time.sleep(max(PAUSE_SECONDS, self._free_at - now))


def clean_throttled(job_line: bytes) -> Iterator[bytes]:
    """Run a compaction job at a limited rate, and yield the encoded `CleanerMessage`s for the broker."""
    files = OsFiles()
    job = from_line(job_line, CleaningJob)
    try:
        for result in clean(files, job, Pacer()):
            if isinstance(result, CleaningReport):
                yield to_line(Finished(result))
            elif job.is_dry:
                yield to_line(Progress(result))
            else:
                yield from _keep_old_segments_open(files, job, result)
    except LogDamaged as error:
        yield to_line(DamageFound(error.offset, error.reason))
    except OSError as error:
        yield to_line(DiskFailed(error.errno, str(error)))
    except UnsupportedFormat as error:  # an erasure cannot skip such a batch
        yield to_line(DiskFailed(None, str(error)))


def _keep_old_segments_open(files: Files, job: CleaningJob, cleaned: CleanedSegment) -> Iterator[bytes]:
    """Keep the old segments open until the broker has replaced them.

    The system frees a file when its last name and descriptor are gone, and the process that drops the last
    one waits for that: tens of milliseconds for a whole segment. That wait must not block the broker's event
    loop.
    """
    with ExitStack() as stack:
        replaced = [
            info for info in job.segments if cleaned.base_offset <= info.base_offset < cleaned.next_offset
        ]
        held = [
            stack.enter_context(closing(files.open(segment_path(job.directory, info.base_offset))))
            for info in replaced
            if info.size_bytes >= HELD_BYTES_MIN
        ]
        yield to_line(Progress(cleaned))
        deadline = time.monotonic() + HELD_SECONDS_MAX
        if not held:
            return
        # The last step of a replacement moves the new segment's indexes.
        new_index = segment_path(job.output, cleaned.base_offset).with_suffix(TIME_INDEX_SUFFIX)
        while files.exists(new_index) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
