"""Validates the arguments of `worker.run` and creates its handlers, for cluster and embedded workers.

Whoever supplies the messages calls `create_handlers`: `_transport/worker/message_source.py`,
`embedded/handling.py`, and `child.py`.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from typing import Any, Literal, TypedDict

from millpond._core.option_names import check_options
from millpond._runner.handlers import Handlers, Pool, Reply, Source, Work
from millpond._runner.job import Around, Handler, check_handler, finished, is_asynchronous, logged
from millpond._runner.tasks import TaskHandlers
from millpond._runner.threads import ThreadHandlers
from millpond.wire.errors import InvalidConfig

is_importing_main = False
"""Whether this is a process of a pool that is importing the program's main module. A worker that started now
would start processes without end.
"""


class RunOptions(TypedDict, total=False):
    """Options of `worker.run`; `millpond.Worker.run` describes them."""

    run_in: Literal["process"] | None
    processes: int | None
    max_jobs: int | None
    max_memory: int | None
    on_start: Callable[[], object] | None
    around: Callable[[Any], Any] | None
    log_jobs: bool


def validate_run_arguments(
    handler: Handler,
    concurrency: int,
    limit_s: float | None,
    reply: Reply | None,
    own_arounds: tuple[Around, ...] = (),
    /,
    *,
    run_in: Literal["process"] | None = None,
    processes: int | None = None,
    max_jobs: int | None = None,
    max_memory: int | None = None,
    on_start: Callable[[], object] | None = None,
    around: Around | None = None,
    log_jobs: bool = False,
    **unknown: object,
) -> Work:
    """Check the arguments of `worker.run`. Raises TypeError and InvalidConfig."""
    check_options("run()", unknown, {"grace", *RunOptions.__annotations__})
    if is_importing_main:
        reason = "each process imports the main module: start the worker under `if __name__ == '__main__':`"
        raise InvalidConfig(key="run_in", reason=reason)
    check_handler(handler)
    for name, hook in (("on_start", on_start), ("around", around)):
        if hook is not None and not callable(hook):
            raise TypeError(f"{name} must be a function, not {type(hook).__name__}")
    if run_in not in (None, "process"):
        raise InvalidConfig(key="run_in", reason=f"{run_in!r} is not 'process' or None")
    for name, number in (("processes", processes), ("max_jobs", max_jobs), ("max_memory", max_memory)):
        if number is None:
            continue
        if run_in is None:
            raise InvalidConfig(key=name, reason="needs run_in='process'")
        if type(number) is not int or number < 1:
            raise InvalidConfig(key=name, reason=f"must be a whole number of at least 1, not {number!r}")
    if processes is not None and processes > concurrency:
        raise InvalidConfig(key="processes", reason=f"is more than the worker's concurrency, {concurrency}")
    pool = None
    if run_in is not None:
        pool = Pool(processes or concurrency, max_jobs, max_memory, log_jobs)
    arounds = _hooks(own_arounds, around, logs_jobs=log_jobs and pool is None)  # a pool logs jobs itself
    return Work(handler, concurrency, limit_s, reply, arounds, on_start, pool)


def _hooks(own_arounds: tuple[Around, ...], around: Around | None, *, logs_jobs: bool) -> tuple[Around, ...]:
    """Return the hooks around the handler, the outermost first: the SDK's, the job log, the program's."""
    hooks = list(own_arounds)
    if logs_jobs:
        hooks.append(logged)
    if around is not None:
        hooks.append(around)
    return tuple(hooks)


async def create_handlers(source: Source, work: Work) -> Handlers:
    """Create the task, thread or process handlers for `work`. Without a pool, call `on_start` first."""
    if work.pool is not None:
        from millpond._runner.pool import ProcessHandlers  # noqa: PLC0415 - it loads multiprocessing

        return ProcessHandlers(source, work)
    if work.on_start is not None and may_block(work.handler, work.on_start):
        context = copy_context()
        on_start = work.on_start
        await finished(await _call_in_daemon_thread(lambda: context.run(on_start)))
        return context.run(ThreadHandlers, source, work)  # jobs get the context variables of `on_start`
    if work.on_start is not None:
        await finished(work.on_start())
    if is_asynchronous(work.handler):
        return TaskHandlers(source, work)
    return ThreadHandlers(source, work)


def may_block(handler: Handler, on_start: Callable[[], object]) -> bool:
    """Whether `on_start` and the handler are both synchronous, so that `on_start` runs outside the event
    loop. It may then block, use a synchronous client, or call `asyncio.run`.
    """
    return not (is_asynchronous(handler) or is_asynchronous(on_start))


async def _call_in_daemon_thread(function: Callable[[], object]) -> object:
    """Call a function in a daemon thread. Unlike `asyncio.to_thread`, it lets the program exit."""
    ended: Future[tuple[object, BaseException | None]] = Future()
    ended.set_running_or_notify_cancel()

    def call() -> None:
        try:
            ended.set_result((function(), None))
        except BaseException as error:  # raised in the task that waits
            ended.set_result((None, error))

    threading.Thread(target=call, name="millpond-on-start", daemon=True).start()
    result, failure = await asyncio.wrap_future(ended)
    if failure is not None:
        raise failure
    return result
