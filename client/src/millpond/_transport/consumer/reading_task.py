"""Which task reads from a consumer of a group, and so has its records in hand."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final

from millpond._core.scopes import Scope, entered

_log: Final = logging.getLogger("millpond")


class Hand(Scope):
    """Who has the records that a consumer has handed out last."""

    stranded: tuple[object, str] | None = None
    """Producer and group of a bound consumer that gives those records up before they were committed."""


def stranded_hands(producer: object) -> list[tuple[Hand, str]]:
    """Where the caller has records that no transaction of this producer can commit, and their groups."""
    return [
        (each, each.stranded[1])
        for each in entered()
        if isinstance(each, Hand) and each.is_open and each.stranded and each.stranded[0] is producer
    ]


class ReadingTask:
    """`put_back` is called if the task is cancelled or fails, and `interrupt` whenever it ends."""

    def __init__(self, group: str, put_back: Callable[[], None], interrupt: Callable[[], None]) -> None:
        self._group = group
        self._put_back = put_back
        self._interrupt = interrupt
        self._task: asyncio.Task[Any] | None = None
        self._is_known = True
        self._scope = Hand()
        self._is_thread = False
        self._has_left = False
        self._is_claimed = False

    def stay_with_thread(self) -> None:
        """The caller's thread does all reading, through tasks that mean nothing."""
        self._is_thread = True
        self._scope.enter()

    def claims(self) -> None:
        """As `asks`, by a caller that always says so itself, and may then ask through a go-between."""
        self._is_claimed = True
        self.asks()

    def asks(self) -> None:
        """The caller asks for records. It works on them, and so do the tasks that it starts meanwhile."""
        if self._is_thread or self._has_left:
            return
        self.look()
        task = _caller()
        if task is None and self._is_claimed and self._task is not None and self._scope.has_caller:
            return  # a go-between of the task that reads
        self._is_known = task is not None
        if task is not self._task:
            self.forget()
            self._task = task
            if task is not None:
                task.add_done_callback(self._ended)
        self._scope.is_open = False
        self._scope = Hand()
        self._scope.enter()

    def look(self) -> None:
        """Put back what a task had in hand that has not ended in order."""
        task = self._task
        if task is None or not task.done():
            return
        self.forget()
        self._is_known, self._scope.is_open = True, False
        error = None if task.cancelled() else task.exception()
        if error is not None:  # asyncio does not report an exception that was looked at
            _log.warning("the task that read for group %r has failed: %r", self._group, error)
        if task.cancelled() or task.cancelling() or error is not None:
            self._put_back()
        self._interrupt()

    def _ended(self, _task: object) -> None:
        self.look()

    def forget(self) -> None:
        """Watch the task no longer."""
        if self._task is not None:
            self._task.remove_done_callback(self._ended)
            self._task = None

    def leave(self, stranded: tuple[object, str] | None) -> None:
        """The consumer is closed; see `Hand.stranded`."""
        self.forget()
        self._has_left = True
        self._scope.stranded, self._scope.is_open = stranded, stranded is not None

    @property
    def is_caller(self) -> bool:
        """Whether the records in hand are the caller's, or nobody else's."""
        self.look()
        return self._scope.has_caller or not (self._is_thread or self._task is not None)

    @property
    def has_finished(self) -> bool:
        """Whether the records in hand are finished, if the caller has come to its end without an error."""
        self.look()
        return self._is_known and self._task in (None, asyncio.current_task())


def _caller() -> asyncio.Task[Any] | None:
    """The task that asks. None if that is not known: `wait_for(anext(consumer))` makes one that does nothing
    else, and passes the record on.
    """
    try:
        task = asyncio.current_task()
    except RuntimeError:  # the call is made for another thread's event loop
        return None
    is_go_between = task is None or getattr(task.get_coro(), "__name__", "") == "__anext__"
    return None if is_go_between else task
