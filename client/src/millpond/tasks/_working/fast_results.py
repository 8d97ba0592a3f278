"""The fast path of a result: a job that runs alone stores its result from its own thread (rule N6).

That saves several turns of the worker's event loop. The fast path accepts only plain success. After anything
else, `dispatch`, its only caller, stores the outcome on the normal path.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from millpond._core.worker.messages import Message
from millpond._platform import system
from millpond.tasks._rules.attempts import AttemptOutcome, Attempts, Ended, is_plain_result
from millpond.tasks._rules.passes import Admission
from millpond.tasks.context import Current
from millpond.tasks.session import now_ms

if TYPE_CHECKING:
    from millpond.tasks.backends._fast_path import FastPath

PAUSE_SECONDS: Final = 0.0005
"""A job that begins sooner than this after the last one has ended comes from a backlog. The next job then
needs its thread, so that must not wait for a write.
"""
SPARE_SECONDS: Final = 2.0
"""The fast path needs this much time before the job's time limit, so that the write ends within it."""


class FastJob(NamedTuple):
    """An attempt that began while its worker had nothing else to do."""

    message: Message[Any, Any]
    admission: Admission


class FastResults:
    """Knows whether an attempt is alone in its worker. `begin` and `end` run on the worker's event loop, and
    `store` in the threads of bodies.
    """

    def __init__(self, fast_path: FastPath | None, attempts: Attempts) -> None:
        self._fast_path = fast_path
        self._attempts = attempts
        self._running = 0
        self._ended_at = 0.0
        """When the worker last became idle, by the monotonic clock."""

    def begin(self) -> bool:
        """Count an attempt, and return whether it is alone."""
        self._running += 1
        if self._fast_path is None or self._running > 1:
            return False
        return system.monotonic() - self._ended_at >= PAUSE_SECONDS

    def end(self) -> None:
        """Note that an attempt is no longer running."""
        self._running -= 1
        if not self._running:
            self._ended_at = system.monotonic()

    def store(self, fast: FastJob, job: Current, outcome: AttemptOutcome) -> AttemptOutcome:
        """Try to store a plain result, if its job is still alone.

        Returns the outcome, which has `stored_ms` if the write is known to have worked. Otherwise the worker
        stores the outcome on the normal path, which is harmless even if this write arrives after all.
        """
        message, admission = fast
        has_time = system.monotonic() + SPARE_SECONDS < job.limit_at
        if not has_time or job.is_stopped or message.is_cancelled:
            return outcome
        if self._fast_path is None or self._running > 1:
            return outcome
        ended = Ended(admission.delivery.call, message, admission, outcome, None, now_ms())
        if not is_plain_result(ended):
            return outcome
        if not self._fast_path.create(self._attempts.plain_write_of(ended, ended.now_ms)):
            return outcome
        return outcome._replace(stored_ms=ended.now_ms)
