"""The tasks of the proof. Each run notes its beginning and its end, and returns a token of its own.

So a job's result says which of its runs was stored.
"""

from __future__ import annotations

import asyncio
import os
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager

from millpond.tasks import App, Fail, current
from tests.chaos.tasks.evidence import note

app = App("kills")
RETRIES = [0.1] * 100
"""More than a job can lose to kills."""
IS_NEW = os.environ.get("RELEASE") == "new"
"""The new release renames a task, and drops a schedule."""
EVERY_SECONDS = 2


@contextmanager
def _run(**facts: object) -> Iterator[str]:
    job_id, token = current().id, uuid.uuid4().hex
    note("began", id=job_id, token=token, **facts)
    yield token
    note("ended", id=job_id, token=token)


@app.task(retries=RETRIES, name="renamed" if IS_NEW else "in_thread", aliases=["in_thread"] * IS_NEW)
def in_thread(seconds: float) -> str:
    with _run() as token:
        time.sleep(seconds)
    return token


@app.task(retries=RETRIES)
async def on_loop(seconds: float) -> str:
    with _run() as token:
        await asyncio.sleep(seconds)
    return token


@app.task(retries=RETRIES, run_in="process")
def in_process(seconds: float) -> str:
    with _run() as token:
        time.sleep(seconds)
    return token


@app.task(retries=RETRIES)
def failing_once(seconds: float) -> str:
    with _run() as token:
        time.sleep(seconds)
        if current().attempt == 1:
            raise ConnectionError("as planned")
    return token


@app.task(retries=RETRIES)
def failing(seconds: float) -> str:
    with _run(fails=True) as token:
        time.sleep(seconds)
    raise Fail(token)


@app.task(retries=RETRIES, unique="{key}")
async def unique(key: str, seconds: float) -> str:
    with _run(key=key) as token:
        await asyncio.sleep(seconds)
    return token


@app.task(retries=RETRIES)
def member(batch: str, number: int, seconds: float) -> str:
    with _run(member_of=batch, number=number) as token:
        time.sleep(seconds)
    return token


@app.task(retries=RETRIES)
def continuation(batch: str) -> str:
    with _run(continues=batch) as token:
        return token


@app.task(retries=RETRIES, every=EVERY_SECONDS)
def planned(schedule: str = "steady") -> None:
    note("planned", schedule=schedule, due=current().due.timestamp())


@app.task(retries=RETRIES, **({} if IS_NEW else {"every": EVERY_SECONDS}))
def dropped() -> None:
    planned("dropped")
