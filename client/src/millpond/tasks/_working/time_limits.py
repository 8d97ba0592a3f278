"""Enforces the time limits of `async` jobs, as `asyncio.timeout` would.

Setting and cancelling a timer is a large part of a quick job's cost. So the jobs share one timer at first,
and only those that outlive it get their own.
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import Final

SHARED_SECONDS: Final = 0.1
"""How long a job runs at most before it gets its own timer."""


class TimeLimits:
    """The limits of the jobs whose handlers run on one event loop."""

    def __init__(self) -> None:
        self._without_timer: dict[TimeLimit, None] = {}
        self._is_shared_timer_set = False

    def of(self, seconds: float | None) -> TimeLimit:
        """Begin a limit for the current asyncio task, which must enter it at once."""
        limit = TimeLimit(seconds, self._without_timer)
        if seconds is not None and seconds <= SHARED_SECONDS:
            limit.set_timer()
        elif seconds is not None:
            self._without_timer[limit] = None
            if not self._is_shared_timer_set:
                self._is_shared_timer_set = True
                asyncio.get_running_loop().call_later(SHARED_SECONDS, self._set_timers, context=Context())
        return limit

    def _set_timers(self) -> None:
        self._is_shared_timer_set = False
        for limit in self._without_timer:
            limit.set_timer()
        self._without_timer.clear()


class TimeLimit:
    """Cancels its block when the time is up, and then raises TimeoutError."""

    __slots__ = ("_cancellations", "_due_at", "_has_expired", "_task", "_timer", "_without_timer")

    def __init__(self, seconds: float | None, without_timer: dict[TimeLimit, None]) -> None:
        task = asyncio.current_task()
        assert task is not None, "a handler runs in a task"
        self._task = task
        self._due_at = task.get_loop().time() + (seconds or 0.0)
        self._cancellations = task.cancelling()
        self._without_timer = without_timer
        self._timer: asyncio.TimerHandle | None = None
        self._has_expired = False

    def set_timer(self) -> None:
        self._timer = self._task.get_loop().call_at(self._due_at, self._expire)

    def _expire(self) -> None:
        self._has_expired = True
        self._task.cancel()

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, _trace: object) -> None:
        if self._timer is None:
            self._without_timer.pop(self, None)
            return
        self._timer.cancel()
        self._timer = None  # avoids a cycle
        is_only_cause = self._has_expired and self._task.uncancel() <= self._cancellations
        if is_only_cause and kind is asyncio.CancelledError:
            raise TimeoutError from error
