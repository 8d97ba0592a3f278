"""Waits for bodies that still run after a request to stop: threads, and coroutines that resist cancellation.

The job of such a body keeps its lease, and so its slot and its unique key, until the body has really ended.
That may be after its worker has stopped.

`worker` keeps the lanes open while `release_when_ended` runs.
"""

from __future__ import annotations

import asyncio
import logging
import math
from typing import Any, Final

from millpond._core.worker.messages import Message
from millpond.tasks._working.executors import is_at_work
from millpond.tasks.context import Current

STUCK_SECONDS_MIN: Final = 5.0
"""A body counts as stuck when it is past its time limit by the worker's `grace`, but at least by this."""
LAST_SECONDS: Final = 2.0
"""How long a body may take to end once `grace` is over. The SDK's worker takes its message after 5 s."""
POLL_SECONDS: Final = 0.02

_log: Final = logging.getLogger("millpond")


class Overruns:
    """The overrunning bodies of one worker. Its methods run in the session's thread."""

    def __init__(self, grace_s: float) -> None:
        self._grace_s = grace_s
        self._now = asyncio.get_running_loop().time
        self._ends_at = math.inf
        """When a worker that stops gives up waiting for bodies."""
        self._is_stopping = False
        self.stuck: dict[Current, str] = {}
        """The bodies that seem never to end, each with its description."""
        self.kept: dict[Current, Message[Any, Any]] = {}
        """The bodies that outlast the worker, each with the message whose lease it keeps."""

    def stop(self) -> None:
        """Note that the grace period has begun."""
        self._is_stopping = True
        self._ends_at = self._now() + self._grace_s + LAST_SECONDS

    async def wait(
        self, job: Current, message: Message[Any, Any] | None, *, is_last: bool, gives_up: bool = False
    ) -> bool:
        """Wait until a body has ended, or until its worker has to end. `is_last`: the grace period is over.

        A body that is far past its time limit is marked as stuck. A worker that stops does not wait for a
        stuck body. The call of a bulk task has no `message`. With `gives_up`, a worker that continues waits
        only as long again. Returns whether it has given up.
        """
        stuck_after_s = max(self._grace_s, STUCK_SECONDS_MIN)
        was_cancelled = message is not None and message.is_cancelled
        until = self._now() + LAST_SECONDS if is_last else math.inf
        while is_at_work(job) and self._now() < min(until, self._ends_at):
            if job not in self.stuck and self._now() >= job.limit_at + stuck_after_s:
                self.stuck[job] = (
                    f"job {job.id} of {job.task} still runs {stuck_after_s:g} s after its time limit"
                )
                _log.error("%s, and occupies a worker slot until it or its process ends", self.stuck[job])
            if job in self.stuck and self._is_stopping:
                return False
            if gives_up and not self._is_stopping and self._now() >= job.limit_at + 2 * stuck_after_s:
                return True
            try:
                await asyncio.sleep(POLL_SECONDS)
            except asyncio.CancelledError:  # raising it would release the message; the handler ends soon
                # Unless somebody has just cancelled the job, this means that the grace period is over.
                is_cancelled = message is not None and message.is_cancelled
                if is_cancelled == was_cancelled:
                    until = min(until, self._now() + LAST_SECONDS)
                was_cancelled = is_cancelled
        self.stuck.pop(job, None)
        return False

    def keep(self, job: Current, message: Message[Any, Any]) -> None:
        """Keep the lease of a body that outlasts its worker."""
        _log.warning("job %s of %s still runs, and is requeued when it or its process ends", job.id, job.task)
        message.is_in_work = True
        message.defer()
        self.kept[job] = message

    async def release_when_ended(self) -> None:
        """Give back each lease that was kept as soon as its body has ended."""
        try:
            while self.kept:
                await asyncio.sleep(POLL_SECONDS)
                for job in [kept for kept in self.kept if not is_at_work(kept)]:
                    self.kept.pop(job).release()
                    self.stuck.pop(job, None)
        finally:  # if bodies are left, the app is closing, and the delay gives its process time to exit
            for message in self.kept.values():
                message.release(LAST_SECONDS)
