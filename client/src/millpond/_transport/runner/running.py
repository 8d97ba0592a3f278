"""From the arguments of `worker.run` to handlers that run, for both kinds of workers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal, TypedDict

from millpond._transport.runner.handlers import Handlers, Pool, Reply, Source, Work
from millpond._transport.runner.job import Around, Handler, check_handler, finished, is_asynchronous, logged
from millpond._transport.runner.tasks import TaskHandlers
from millpond._transport.runner.threads import ThreadHandlers
from millpond.wire.errors import InvalidConfig

is_importing_main = False
"""This is a process of a pool, which imports the program's main module just now."""


class RunOptions(TypedDict, total=False):
    """Options of `worker.run`; `millpond.Worker.run` describes them."""

    run_in: Literal["process"] | None
    processes: int | None
    max_jobs: int | None
    max_memory: int | None
    on_start: Callable[[], object] | None
    around: Callable[[Any], Any] | None
    log_jobs: bool


def work_of(
    handler: Handler,
    concurrency: int,
    limit_s: float | None,
    reply: Reply | None,
    own_arounds: tuple[Around, ...] = (),
    *,
    run_in: Literal["process"] | None = None,
    processes: int | None = None,
    max_jobs: int | None = None,
    max_memory: int | None = None,
    on_start: Callable[[], object] | None = None,
    around: Around | None = None,
    log_jobs: bool = False,
) -> Work:
    """Check the arguments of `worker.run`. Raises TypeError and InvalidConfig."""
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
        if number is not None and run_in is None:
            raise InvalidConfig(key=name, reason="needs run_in='process'")
        if number is not None and (type(number) is not int or number < 1):
            raise InvalidConfig(key=name, reason=f"must be a whole number of at least 1, not {number!r}")
    if processes is not None and processes > concurrency:
        raise InvalidConfig(key="processes", reason=f"is more than the worker's concurrency, {concurrency}")
    pool = None if run_in is None else Pool(processes or concurrency, max_jobs, max_memory)
    arounds = (*own_arounds, *([logged] if log_jobs else []), *([] if around is None else [around]))
    return Work(handler, concurrency, limit_s, reply, arounds, on_start, pool)


async def made(source: Source, work: Work) -> Handlers:
    """The handlers that fit the work. If they run in this process, `on_start` has been called."""
    if work.pool is not None:
        from millpond._transport.runner.pool import ProcessHandlers  # noqa: PLC0415 - it loads multiprocessing

        return ProcessHandlers(source, work)
    if work.on_start is not None:
        await finished(work.on_start())
    return (TaskHandlers if is_asynchronous(work.handler) else ThreadHandlers)(source, work)
