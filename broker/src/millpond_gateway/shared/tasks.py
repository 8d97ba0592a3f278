"""Background tasks that end with the gateway, and whose failures do not affect each other.

Each `shared.pool.Pool` has a `Background`, in which the MQTT and Kafka gateways run their clients' tasks.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from types import TracebackType
from typing import Any, Final, Self

from millpond.errors import MillpondError

_log: Final = logging.getLogger("millpond")


class Background:
    """A task group that logs failures instead of cancelling other tasks. Leaving it waits for all tasks."""

    def __init__(self) -> None:
        self._tasks = asyncio.TaskGroup()

    async def __aenter__(self) -> Self:
        await self._tasks.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._tasks.__aexit__(kind, error, trace)

    def start(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Start a task. Its errors are logged."""
        return self._tasks.create_task(_run_and_log_errors(work, name), name=name)

    def start_for_result(self, work: Coroutine[Any, Any, object], name: str) -> asyncio.Task[object]:
        """Start a task whose result or error a caller awaits with `result_of`."""
        return self._tasks.create_task(_result_or_exception(work), name=name)


async def result_of(task: asyncio.Task[object]) -> Any:
    """Wait for a task of `start_for_result`, and return its result or raise its error. Cancelling the caller
    does not cancel the task.
    """
    outcome = await asyncio.shield(task)
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


async def _run_and_log_errors(work: Coroutine[Any, Any, None], name: str) -> None:
    try:
        await work
    except* MillpondError as errors:
        _log.warning("%s: %s", name, errors.exceptions[0])
    except* Exception as errors:  # a bug of ours while serving one client must not affect the others
        _log.exception("%s failed: %r", name, errors.exceptions[0])


async def _result_or_exception(work: Coroutine[Any, Any, object]) -> object:
    try:
        return await work
    except Exception as error:  # of any kind: `result_of` raises the error in the task that waits for it
        return error
