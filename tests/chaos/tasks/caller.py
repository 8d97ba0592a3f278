"""A process that enqueues, cancels and looks at jobs until it is killed, and notes what it is told.

`python -m tests.chaos.tasks.caller SEED PAUSE_SECONDS_MAX`
"""

from __future__ import annotations

import os
import sys
import threading
import time
import traceback
import uuid
from contextlib import suppress
from random import Random
from typing import Final

from millpond.errors import MillpondError, PartialDelivery
from millpond.tasks import Job, JobFailed, UnknownJob
from tests.chaos.tasks import app as tasks
from tests.chaos.tasks.evidence import note

THREADS: Final = 6
KEYS: Final = ("ann", "bob", "eve")
MEMBERS: Final = 4
WAIT_SECONDS: Final = 1.0
PLAIN: Final = (tasks.in_thread, tasks.on_loop, tasks.in_process, tasks.failing_once, tasks.failing)


def look(job: Job[str]) -> None:
    """Note the state of a job, and its result or its error if it has one."""
    note("looking", id=job.id, call=(call := uuid.uuid4().hex))
    try:
        info = job.info()
        outcome = job.result(timeout=WAIT_SECONDS) if info.state in ("done", "failed") else None
    except JobFailed as error:
        outcome = error.message
    except UnknownJob:
        note("saw", id=job.id, call=call, state="unknown")
        return
    note("saw", id=job.id, call=call, state=info.state, outcome=outcome, attempts=info.attempts)


def enqueue_unique(key: str, seconds: float) -> Job[str]:
    note("asking", call=(call := uuid.uuid4().hex))
    job = tasks.unique.enqueue(key, seconds)
    note("enqueued", id=job.id, call=call, key=key, is_new=job.is_new)
    return job


def _plain(draw: Random) -> None:
    job = draw.choice(PLAIN).enqueue(draw.uniform(0, 0.2))
    note("enqueued", id=job.id)
    look(job)
    _wait(job)


def _unique(draw: Random) -> None:
    job = enqueue_unique(draw.choice(KEYS), draw.uniform(0, 0.4))
    if draw.random() < 0.2:
        _cancel(job)
    look(job)


def _fan_in(draw: Random) -> None:
    """Nobody looks at these jobs before the end, since looking might repair them."""
    name = uuid.uuid4().hex
    calls = [(name, number, draw.uniform(0, 0.1)) for number in range(MEMBERS)]
    is_named = draw.random() < 0.5
    for _ in range(1 + is_named):
        tasks.member.using(id=name if is_named else None).enqueue_many(
            calls, then=tasks.continuation.later(name)
        )
    note("batch", name=name)


def _cancelled(draw: Random) -> None:
    """Cancel a job that is scheduled, about to be due, about to begin, running or about to end."""
    delay = draw.choice((None, None, 0.05, 0.3))
    job = draw.choice(PLAIN).using(delay=delay).enqueue(draw.uniform(0, 0.1))
    note("enqueued", id=job.id)
    time.sleep(draw.choice((0, 0, 0.05, 0.1)))
    _cancel(job)
    look(job)


def _cancel(job: Job[str]) -> None:
    note("cancelling", id=job.id, call=(call := uuid.uuid4().hex))
    note("saw", id=job.id, call=call, state=job.cancel())


def _wait(job: Job[str]) -> None:
    """Waiting also keeps the callers from running far ahead of the workers."""
    with suppress(JobFailed, TimeoutError):
        job.result(timeout=WAIT_SECONDS)
    look(job)


def _call(draw: Random, pause_s_max: float) -> None:
    while True:
        try:
            draw.choice((_plain, _plain, _unique, _unique, _fan_in, _cancelled, _cancelled))(draw)
        except Exception as error:  # the judge is told
            for cause in error.failed.values() if isinstance(error, PartialDelivery) else [error]:
                if not (
                    isinstance(cause, MillpondError) and (cause.retriable or isinstance(cause, TimeoutError))
                ):
                    note("error", text=f"{traceback.format_exc()}{cause!r}".replace("}", ")"))
        time.sleep(draw.uniform(0, pause_s_max))


if __name__ == "__main__":
    parent = os.getppid()
    for thread in range(THREADS):
        arguments = Random(f"{sys.argv[1]}/{thread}"), float(sys.argv[2])
        threading.Thread(target=_call, args=arguments, daemon=True).start()
    while os.getppid() == parent:
        time.sleep(1)
