"""Tracks which task reads from a group consumer, and so is processing the delivered records.

`millpond.group_consumer` needs that to deliver the records again if their task fails, and `binding` to add
their offsets only to that task's transactions.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from millpond._core.scopes import Scope, entered

_log: Final = logging.getLogger("millpond")


class Stranded(NamedTuple):
    """Marks records that a bound consumer gives up uncommitted, so that its group reads them again."""

    producer: object
    group: str


class ReaderScope(Scope):
    """The scope of the task or thread that processes the records which a consumer delivered last."""

    stranded: Stranded | None = None
    """Set if the records are stranded: no transaction of that producer may commit in this scope."""


def stranded_scopes(producer: object) -> list[tuple[ReaderScope, str]]:
    """Return (scope, group) for the caller's records that no transaction of `producer` can commit."""
    scopes = []
    for scope in entered():
        if not (isinstance(scope, ReaderScope) and scope.is_open):
            continue
        if scope.stranded is not None and scope.stranded.producer is producer:
            scopes.append((scope, scope.stranded.group))
    return scopes


class ReadingTask:
    """Watches the task that reads from a group consumer.

    `put_back` is called if the task is cancelled or fails, and `interrupt` whenever it ends.
    """

    def __init__(self, group: str, put_back: Callable[[], None], interrupt: Callable[[], None]) -> None:
        self._group = group
        self._put_back = put_back
        self._interrupt = interrupt
        self._task: asyncio.Task[Any] | None = None
        self._scope = ReaderScope()
        self._is_thread = False
        self._has_left = False
        self._is_claimed = False
        """Whether the consumer registers its callers with `claims`, before any helper task starts."""

    def stay_with_thread(self) -> None:
        """Track the calling thread instead of tasks, because the consumer is synchronous."""
        self._is_thread = True
        self._scope.enter()

    def claims(self) -> None:
        """Register the caller as the reader, like `asks`, even if it then reads through a helper task."""
        self._is_claimed = True
        self.asks()

    def asks(self) -> None:
        """Register the calling task as the reader. Tasks that it starts share its records."""
        if self._is_thread or self._has_left:
            return
        self.check_ended()
        task = _calling_task()
        has_claimed_task = self._is_claimed and self._task is not None
        if task is None and has_claimed_task and self._scope.has_caller:
            return  # a helper task of the one that has claimed the records
        if task is not self._task:
            self.forget()
            self._task = task
            if task is not None:
                task.add_done_callback(self._on_task_done)
        self._scope.is_open = False
        self._scope = ReaderScope()
        self._scope.enter()

    def check_ended(self) -> None:
        """Handle the end of the reading task. If it failed or was cancelled, its records are redelivered."""
        task = self._task
        if task is None or not task.done():
            return
        self.forget()
        self._scope.is_open = False
        error = None if task.cancelled() else task.exception()
        if error is not None:  # asyncio does not report an exception that was looked at
            _log.warning("the task that read for group %r has failed: %r", self._group, error)
        was_cancelled = task.cancelled() or task.cancelling()
        if was_cancelled or error is not None:
            self._put_back()
        self._interrupt()

    def _on_task_done(self, _task: object) -> None:
        self.check_ended()

    def forget(self) -> None:
        """Stop watching the reading task."""
        if self._task is not None:
            self._task.remove_done_callback(self._on_task_done)
            self._task = None

    def leave(self, stranded: Stranded | None) -> None:
        """Stop tracking, because the consumer is closed. For `stranded`, see `ReaderScope.stranded`."""
        self.forget()
        self._has_left = True
        self._scope.stranded = stranded
        self._scope.is_open = stranded is not None

    @property
    def is_caller(self) -> bool:
        """Whether the caller is processing the delivered records, or no reading task or thread is known."""
        self.check_ended()
        has_reader = self._is_thread or self._task is not None
        return self._scope.has_caller or not has_reader


def _calling_task() -> asyncio.Task[Any] | None:
    """Return the task that asks for records. None if it is unknown: `wait_for(anext(consumer))` creates a
    helper task that only passes the record on.
    """
    try:
        task = asyncio.current_task()
    except RuntimeError:  # the call is made for another thread's event loop
        return None
    is_helper = task is None or getattr(task.get_coro(), "__name__", "") == "__anext__"
    return None if is_helper else task
