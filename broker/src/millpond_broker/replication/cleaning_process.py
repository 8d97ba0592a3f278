"""Runs each pass of compaction in a child process with a low priority.

A thread would compete with the event loop for the interpreter, and delay every iteration. A process also
gives back the memory for the keys when it ends.

`app.py` hands this `Cleaning` to the broker, for `cleaner`. The child is `millpond_broker.log_cleaner`.
"""

from __future__ import annotations

import asyncio
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Callable
from typing import Final

from millpond_broker.child_messages import from_line, to_line
from millpond_broker.log_cleaner import URGENT
from millpond_broker.storage.cleaning import (
    CleanedSegment,
    CleaningJob,
    CleaningReport,
)
from millpond_broker.storage.scan import LogDamaged
from millpond_broker.storage.throttled_cleaning import (
    CleanerMessage,
    DamageFound,
    DiskFailed,
    Finished,
    Progress,
)

COMMAND: Final = (sys.executable, "-P", "-m", "millpond_broker.log_cleaner")

LINE_BYTES_MAX: Final = 16 << 20
"""A segment's line has about 40 bytes for each erased key, of which the metadata hold at most 50,000."""


class ProcessCleaning:
    """Runs each compaction job in a child process."""

    async def run(self, job: CleaningJob, take: Callable[[CleanedSegment], None]) -> CleaningReport:
        command = (*COMMAND, URGENT) if job.is_urgent else COMMAND
        process = await asyncio.create_subprocess_exec(
            *command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, limit=LINE_BYTES_MAX
        )
        try:
            return await self._run_job_in(process, job, take)
        finally:
            # The process is no longer needed. Files that it leaves behind when killed are ignored.
            if process.returncode is None:
                process.kill()
            await process.wait()

    async def _run_job_in(
        self, process: Process, job: CleaningJob, take: Callable[[CleanedSegment], None]
    ) -> CleaningReport:
        assert process.stdin is not None, "it is a pipe"
        assert process.stdout is not None, "likewise"
        # The job is encoded in a thread, since a log may have many segments. The pipe stays open afterwards:
        # the child ends when it closes.
        process.stdin.write(await asyncio.to_thread(to_line, job))
        async for line in process.stdout:
            match from_line(line, CleanerMessage):
                case DamageFound(offset, reason):
                    raise LogDamaged(offset, reason)
                case DiskFailed(errno, reason):
                    raise OSError(errno, reason)
                case Finished(report):
                    return report
                case Progress(segment):
                    take(segment)
        raise OSError(f"the process that cleans logs has ended with code {await process.wait()}")
