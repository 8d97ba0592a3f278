"""The rebalance callbacks of a group consumer: `on_assign`, `on_revoke` and `on_lost`.

The reading task calls `on_assign` and `on_lost` before it gets more records. So they never run concurrently
with that task, and their exceptions reach it. `on_revoke` cannot wait until the task asks for records, since
the group is waiting for the partitions.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final

from millpond._core.scopes import Scope
from millpond.wire.records.record import TopicPartition

OnPartitions = Callable[[list[TopicPartition]], Awaitable[None] | None]

REVOKE_SECONDS: Final = 50.0
"""How long `on_revoke` may take. After a minute the group reassigns all partitions of this consumer."""

_log: Final = logging.getLogger("millpond")


class CallbacksDue(Exception):
    """Tells the thread of a synchronous consumer to run a callback, and then to ask for records again."""

    def __init__(self, function: OnPartitions, keys: list[TopicPartition], undo: Callable[[], None]) -> None:
        super().__init__()
        self.function = function
        self.keys = keys
        self.undo = undo
        """To be called if the function raises."""


class Callbacks:
    """Collects partition changes, and calls `on_assign`, `on_revoke` and `on_lost` for them."""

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
        """The number of assignments so far."""
        self._assigned: set[TopicPartition] = set()
        """The partitions for which `on_assign` is due."""
        self._lost: set[TopicPartition] = set()
        """The partitions for which `on_lost` is due."""
        self._scope = Scope()

    def stay_with_thread(self) -> None:
        """Leave callbacks to the reader's thread, because the consumer is synchronous."""
        if any(map(inspect.iscoroutinefunction, (self.on_assign, self.on_lost))):
            raise TypeError("on_assign and on_lost of a synchronous consumer must be plain functions")
        self._are_for_thread = True

    @property
    def are_due(self) -> bool:
        """Whether `on_assign` or `on_lost` has to be called before more records are delivered."""
        return bool(self._assigned or self._lost)

    @property
    def has_caller(self) -> bool:
        """Whether the calling code runs inside `on_revoke`, or inside the final `on_lost`."""
        return self._scope.has_caller

    def assigned(self, key: TopicPartition) -> None:
        """Note that a partition was assigned."""
        self.assignments += 1
        if self.on_assign is not None:
            self._assigned.add(key)

    def lost(self, keys: Iterable[TopicPartition]) -> None:
        """Note that partitions were lost without a final commit."""
        announced = self.forget(keys)
        if self.on_lost is not None:
            self._lost.update(announced)

    def forget(self, keys: Iterable[TopicPartition]) -> list[TopicPartition]:
        """Cancel the `on_assign` that is due for any of these partitions. Return the other partitions: the
        program knows only of those, and so gets `on_revoke` or `on_lost` only for them.
        """
        leaving = set(keys)
        announced = sorted(leaving - self._assigned)
        self._assigned -= leaving
        return announced

    async def call_due(self, is_read: Callable[[TopicPartition], bool]) -> None:
        """Call `on_lost` if it is due, or else `on_assign`. Raises CallbacksDue if the reader is a thread."""
        if self._lost:
            function = self.on_lost
            due = self._lost
        else:
            function = self.on_assign
            due = self._assigned
        assert function is not None, "only then are partitions noted"
        keys = sorted(due)
        due.clear()
        # No records of a partition may come until `on_assign` has returned for it. If it raises, it is due
        # again for the partitions that are still read then: `filter` is lazy.
        to_repeat = tuple(keys) if due is self._assigned else ()
        undo = partial(self._assigned.update, filter(is_read, to_repeat))
        if self._are_for_thread:
            raise CallbacksDue(function, keys, undo)
        try:
            await _call_and_await(function, keys)
        except BaseException:  # re-raised to the reader
            undo()
            raise

    async def revoke(self, keys: Iterable[TopicPartition], timeout: float | None = None) -> None:
        """Call `on_revoke` for these partitions. Raises nothing: the group must not wait for the program."""
        announced = self.forget(keys)
        if self.on_revoke is not None and announced:
            await self._call_safely("on_revoke", self.on_revoke, announced, timeout)

    async def close(self, keys: Iterable[TopicPartition], timeout: float | None) -> None:
        """Make the last callbacks for the partitions that a closing consumer still has."""
        lost = sorted(self._lost)
        self._lost = set()
        if self.on_lost is not None and lost:
            await self._call_safely("on_lost", self.on_lost, lost, timeout)
        await self.revoke(keys, timeout)
        self._scope.is_open = False

    async def _call_safely(
        self, name: str, function: OnPartitions, keys: list[TopicPartition], timeout: float | None
    ) -> None:
        """Call a callback with a time limit, and log its failure. Only a cancellation of this task
        is raised.
        """
        seconds = REVOKE_SECONDS if timeout is None else min(timeout, REVOKE_SECONDS)
        task = asyncio.current_task()
        assert task is not None, "it runs as one"
        limit = asyncio.timeout(seconds)
        cancelling = task.cancelling()
        self._scope.enter()
        try:
            async with limit:
                await _call_and_await(function, keys)
        except (Exception, asyncio.CancelledError):  # the program's function may raise anything
            if task.cancelling() > cancelling:
                raise
            if limit.expired():
                _log.warning("%s did not end within %g s; the partitions are given up", name, seconds)
            else:
                _log.exception("%s failed", name)


async def _call_and_await(function: OnPartitions, keys: list[TopicPartition]) -> None:
    result = function(keys)
    if inspect.isawaitable(result):
        await result
