"""`Runner`: calls a function in threads or processes, for an `async` handler that chooses for each message
where its work runs, and for how long.

`millpond.tasks` runs the bodies of tasks with it. The threads and processes are in `millpond._runner`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Literal, Self, TypeVar

from millpond._core.worker.messages import RemoteFailure
from millpond._runner.calls import RunnerCall, ThreadCalls, send_note
from millpond._runner.job import is_asynchronous
from millpond._runner.running import validate_run_arguments
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import ClientClosed, InvalidConfig

if TYPE_CHECKING:
    from millpond._runner.process_calls import ProcessCalls

__all__ = ["RemoteFailure", "Runner"]

A = TypeVar("A")
R = TypeVar("R")


class Runner(Generic[A, R]):
    """Calls a function of one argument in threads, or in a pool of processes like that of `Worker.run`.

    Make and use it on one event loop, in an `async with` block. Threads and processes start on demand.

    concurrency: how many calls run at the same time. Further calls wait.
    run_in: "thread", or "process" for one process for each call. In processes, `function` and `on_start` have
        to be module-level functions, and may be `async`. Arguments, results and notes have to be picklable.
    on_start, max_jobs, max_memory: for processes, as in `Worker.run`.
    """

    def __init__(
        self,
        function: Callable[[A], Awaitable[R]] | Callable[[A], R],
        *,
        concurrency: int = 1,
        run_in: Literal["thread", "process"] = "thread",
        on_start: Callable[[], object] | None = None,
        max_jobs: int | None = None,
        max_memory: int | None = None,
    ) -> None:
        if type(concurrency) is not int or concurrency < 1:
            reason = f"must be a whole number of at least 1, not {concurrency!r}"
            raise InvalidConfig(key="concurrency", reason=reason)
        if run_in not in ("thread", "process"):
            raise InvalidConfig(key="run_in", reason=f"{run_in!r} is not 'thread' or 'process'")
        handler: Any = function
        work = validate_run_arguments(
            handler,
            concurrency,
            None,
            None,
            run_in="process" if run_in == "process" else None,
            on_start=on_start,
            max_jobs=max_jobs,
            max_memory=max_memory,
        )
        self._is_closed = False
        self._calls: ThreadCalls | ProcessCalls
        if run_in == "process":
            from millpond._runner import process_calls  # noqa: PLC0415 - it loads multiprocessing

            self._calls = process_calls.ProcessCalls(work)
        elif on_start is not None:
            raise InvalidConfig(key="on_start", reason="needs run_in='process'")
        elif is_asynchronous(function):
            raise TypeError("an `async` function needs no thread; await it, or pass run_in='process'")
        else:
            self._calls = ThreadCalls(function, concurrency)

    async def call(
        self,
        argument: A,
        *,
        time_limit: Duration | None = None,
        on_note: Callable[[Any], object] | None = None,
    ) -> R:
        """Call the function when a thread or process is free, and return its result.

        A thread has a copy of the caller's context variables, and a process the caller's trace context.

        time_limit: seconds from the function's start until TimeoutError is raised. A process is killed by
            then. A thread runs on, and another takes its place.
        on_note: called on the event loop with each value that the function passes to `Runner.note`.

        Raises what the function raised in a thread. An exception in a process is raised as RemoteFailure,
        with the traceback as its note, and a crash of the process as ChildProcessError. If the caller is
        cancelled, a call that has not begun never does. A process is killed before the cancellation is passed
        on, but a thread keeps running.
        """
        if self._is_closed:
            raise ClientClosed(what="runner")
        limit_s = in_seconds(time_limit)
        if limit_s is not None and not limit_s > 0:
            raise InvalidConfig(key="time_limit", reason=f"must be greater than 0, not {time_limit}")
        call = RunnerCall(argument, limit_s, on_note)
        self._calls.add(call)
        result: R
        try:
            result, error = await call.done
        except asyncio.CancelledError:
            await self._calls.cancel(call)
            raise
        if error is not None:
            raise error
        return result

    @property
    def has_waiting(self) -> bool:
        """Whether calls wait for a thread or process to be free, or to start."""
        return self._calls.has_ready

    @staticmethod
    def note(value: object) -> None:
        """In the function: pass a value, such as its progress, to the call's `on_note`, if it has one."""
        if (send := send_note.get()) is not None:
            send(value)

    async def close(self) -> None:
        """End the threads and processes. Unfinished calls raise ClientClosed. Closing again does nothing."""
        if not self._is_closed:
            self._is_closed = True
            await self._calls.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
