"""Tells the program which partitions its consumer gets, gives up and loses.

`on_assign` and `on_lost` are called by the reader itself, before it gets more records: they never run beside
its work, and what they raise is raised there. `on_revoke` cannot wait for that, since the group waits for it.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final

from millpond._core.scopes import Scope
from millpond.wire.record import TopicPartition

OnPartitions = Callable[[list[TopicPartition]], Awaitable[None] | None]

REVOKE_SECONDS: Final = 50.0
"""What `on_revoke` may take. After a minute the group gives all partitions of this consumer to others."""

_log: Final = logging.getLogger("millpond")


class CallbacksDue(Exception):
    """The thread of a synchronous consumer has to call back, and then to ask again."""

    def __init__(self, function: OnPartitions, keys: list[TopicPartition], undo: Callable[[], None]) -> None:
        super().__init__()
        self.function = function
        self.keys = keys
        self.undo = undo
        """To be called if the function raises."""


class Callbacks:
    """See the module."""

    def __init__(
        self, on_assign: OnPartitions | None, on_revoke: OnPartitions | None, on_lost: OnPartitions | None
    ) -> None:
        for name, function in (("on_assign", on_assign), ("on_revoke", on_revoke), ("on_lost", on_lost)):
            if function is not None and not callable(function):
                raise TypeError(f"{name} must be a function, not {type(function).__name__}")
        self.on_assign: Final = on_assign
        self.on_revoke: Final = on_revoke
        self.on_lost: Final = on_lost
        self._are_for_thread = False
        self.assignments = 0
        """How often partitions have come."""
        self._assigned: set[TopicPartition] = set()
        self._lost: set[TopicPartition] = set()
        self._scope = Scope()

    def stay_with_thread(self) -> None:
        """The reader is the thread of a synchronous consumer."""
        if any(map(inspect.iscoroutinefunction, (self.on_assign, self.on_lost))):
            raise TypeError("on_assign and on_lost of a synchronous consumer must be plain functions")
        self._are_for_thread = True

    @property
    def are_due(self) -> bool:
        """Whether the reader has to call back before it gets records."""
        return bool(self._assigned or self._lost)

    @property
    def has_caller(self) -> bool:
        """Whether the caller is `on_revoke`."""
        return self._scope.has_caller

    def assigned(self, key: TopicPartition) -> None:
        """A partition has come."""
        self.assignments += 1
        if self.on_assign is not None:
            self._assigned.add(key)

    def lost(self, keys: Iterable[TopicPartition]) -> None:
        """Partitions have gone without a last commit."""
        known = self.forget(keys)
        if self.on_lost is not None:
            self._lost.update(known)

    def forget(self, keys: Iterable[TopicPartition]) -> list[TopicPartition]:
        """These partitions go. Return those that do not wait for `on_assign`."""
        going = set(keys)
        known = sorted(going - self._assigned)
        self._assigned -= going
        return known

    async def call_due(self, is_read: Callable[[TopicPartition], bool]) -> None:
        """Call back once, in the reader's task. Raises CallbacksDue if the reader is a thread."""
        function, due = (self.on_lost, self._lost) if self._lost else (self.on_assign, self._assigned)
        assert function is not None, "only then are partitions noted"
        keys = sorted(due)
        due.clear()
        # No records of a partition may come until `on_assign` has returned for it.
        undo = partial(self._assigned.update, filter(is_read, tuple(keys) if due is self._assigned else ()))
        if self._are_for_thread:
            raise CallbacksDue(function, keys, undo)
        try:
            await _called(function, keys)
        except BaseException:  # re-raised to the reader
            undo()
            raise

    async def revoke(self, keys: Iterable[TopicPartition], timeout: float | None = None) -> None:
        """Partitions are about to be given up. Raises nothing: the group must not wait for the program."""
        known = self.forget(keys)
        if self.on_revoke is not None and known:
            await self._call_safely("on_revoke", self.on_revoke, known, timeout)

    async def close(self, keys: Iterable[TopicPartition], timeout: float | None) -> None:
        """The consumer is being closed, and still has these."""
        lost, self._lost = sorted(self._lost), set()
        if self.on_lost is not None and lost:
            await self._call_safely("on_lost", self.on_lost, lost, timeout)
        await self.revoke(keys, timeout)
        self._scope.is_open = False

    async def _call_safely(
        self, name: str, function: OnPartitions, keys: list[TopicPartition], timeout: float | None
    ) -> None:
        seconds = REVOKE_SECONDS if timeout is None else min(timeout, REVOKE_SECONDS)
        task = asyncio.current_task()
        assert task is not None, "it runs as one"
        limit, cancelling = asyncio.timeout(seconds), task.cancelling()
        self._scope.enter()
        try:
            async with limit:
                await _called(function, keys)
        except (Exception, asyncio.CancelledError):  # the program's own
            if task.cancelling() > cancelling:
                raise
            if limit.expired():
                _log.warning("%s did not end within %g s; the partitions are given up", name, seconds)
            else:
                _log.exception("%s failed", name)


async def _called(function: OnPartitions, keys: list[TopicPartition]) -> None:
    result = function(keys)
    if inspect.isawaitable(result):
        await result
