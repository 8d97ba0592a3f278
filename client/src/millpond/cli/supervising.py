"""Supervises the workers of `millpond tasks run` and Django's `millpond_work`: serves their health and
metrics, and replaces the process if a job's body is stuck.

Both happen in threads of their own, since the stuck body may be a coroutine that blocks the event loop.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from millpond._platform import system
from millpond.cli.liveness import answering
from millpond.tasks._working.metrics import prometheus
from millpond.tasks._working.trackers import trackers
from millpond.tasks.worker import Worker

POLL_SECONDS: Final = 0.5
END_SECONDS: Final = 10.0
"""How long the workers' lifespans may take to end before the process is replaced. Flushing the logs may then
take as long again.
"""

_log: Final = logging.getLogger("millpond")


@contextmanager
def supervised(workers: Sequence[Worker], http: tuple[str, int] | None, home: Path | None) -> Iterator[None]:
    """Supervise the workers that run in the block. Raises OSError if the port is not free.

    `home` is the directory in which the command began. It is None if the command runs inside another
    program's process, which is then never replaced.
    """
    for worker in workers:
        worker.waits_for_cluster = False

    def health_problems() -> list[str]:
        return [problem for each in workers for problem in each.troubles()]

    with ExitStack() as stack:
        for worker in workers if home is not None else ():
            stack.enter_context(worker._as_whole_process())  # noqa: SLF001 - it is not for programs
        if http is not None:
            stack.enter_context(
                answering(*http, health_problems, lambda: prometheus([it.metrics for it in workers]))
            )
        if home is not None:
            has_ended = threading.Event()
            given = workers, has_ended, home
            watcher = threading.Thread(target=_watch, args=given, name="millpond-supervisor", daemon=True)
            watcher.start()
            stack.callback(watcher.join)
            stack.callback(has_ended.set)
        yield


def _watch(workers: Sequence[Worker], has_ended: threading.Event, home: Path) -> None:
    """Wait until a job is stuck or a signal comes, and then stop the workers.

    After a stuck job the process is replaced, unless the user has asked it to end. If it is to end and a job
    keeps it from doing so, it exits without cleaning up.
    """

    def has_signal() -> bool:
        return any(each.has_signal() for each in workers)

    def is_interrupted() -> bool:
        return has_signal() or any(each.is_interrupted for each in workers)

    while not ((is_stuck := any(each.is_stuck for each in workers)) or has_signal()):
        if has_ended.wait(POLL_SECONDS):
            return
    if is_stuck:
        _log.warning("a job is stuck, so the worker lets the others finish, and then replaces its process")
    for worker in workers:
        worker.stop()
    for worker in workers:
        worker.block_until_drained()
    if has_ended.wait(END_SECONDS) and is_interrupted():
        return
    if not is_stuck and (not has_signal() or all(each.is_interrupted for each in workers)):
        return  # the event loop is not blocked, so the command can end by itself
    if is_interrupted():
        _log.error("a job keeps the worker from ending, so its process exits without cleaning up")
    flushing = threading.Thread(target=_flush, name="millpond-flush", daemon=True)
    flushing.start()
    flushing.join(END_SECONDS)  # the stuck body may hold the lock of a stream
    if is_interrupted():
        os._exit(1)
    with suppress(OSError):
        os.chdir(home)
    system.start_again()


def _flush() -> None:
    for tracker in trackers:
        tracker.flush()
    logging.shutdown()
    for stream in filter(None, (sys.stdout, sys.stderr)):
        stream.flush()
