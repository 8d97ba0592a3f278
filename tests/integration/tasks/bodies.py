"""Functions that tests make tasks for the pool. Its processes find them in an app of the test's name."""

from __future__ import annotations

import os
from pathlib import Path

from millpond.tasks import App, Fail, JobCancelled, current
from tests.support.waiting import block_until


def render(directory: str) -> None:
    Path(directory, f"begun-{current().id}").touch()
    block_until(Path(directory, "go").exists)


def misbehave(how: str) -> None:
    if how == "crash":
        os._exit(9)
    block_until(lambda: how != "hang")
    raise KeyError(how)


def count(word: str) -> int:
    return current().step("count", len, word)


def lengths(words: list[str]) -> list[int | KeyError]:
    if "crash" in words:
        os._exit(9)
    block_until(lambda: "hang" not in words)
    return [KeyError(word) if word == "error" else len(word) for word in words]


TASKS = {}
"""The tasks that a trip calls, by the names of their functions."""


def note(directory: str, word: str) -> None:
    with Path(directory, "notes").open("a") as file:
        print(word, file=file)


def book(directory: str) -> None:
    is_first = not Path(directory, "notes").exists()
    note(directory, "book")
    if is_first:
        raise ConnectionError


def ticket(seat: int) -> int:
    if seat == 0:
        current().wait("never")
    if seat == 2:
        raise Fail("taken")
    return seat


def described(ends: list[object]) -> str:
    return ",".join(str(end) if isinstance(end, int) else type(end).__name__ for end in ends)


def trip(directory: str) -> None:
    job, later = current(), TASKS["ticket"].later
    job.using(retries=[0.01], timeout=60).step("book", book, directory)
    try:
        job.using(timeout=0.1).call("slow", later(0))
    except TimeoutError:
        job.step("late", note, directory, "late")
    ends = job.call_many("tickets", [later(1), later(2)], errors="collect")
    job.step("ends", note, directory, f"{described(ends)} done")
    try:
        job.step("heard", note, directory, job.receive_message("where", str, channel="chat"))
    except JobCancelled:
        with current().undoing():
            job.step("refund", note, directory, "refund")
        raise
    job.continue_as(TASKS["trip"].later(directory))


async def trip_in_coroutine(directory: str) -> None:
    job, later = current(), TASKS["ticket"].later
    await job.using(retries=[0.01], timeout=60).astep("book", book, directory)
    try:
        await job.using(timeout=0.1).acall("slow", later(0))
    except TimeoutError:
        await job.astep("late", note, directory, "late")
    ends = await job.acall_many("tickets", [later(1), later(2)], errors="collect")
    await job.astep("ends", note, directory, f"{described(ends)} done")
    try:
        await job.astep("heard", note, directory, await job.areceive_message("where", str, channel="chat"))
    except JobCancelled:
        with current().undoing():
            await job.astep("refund", note, directory, "refund")
        raise
    await job.acontinue_as(TASKS["trip_in_coroutine"].later(directory))


def in_pool(app, function, monkeypatch, **options):
    monkeypatch.setenv("APP_OF_POOL", app.name)
    monkeypatch.setenv("DIRECTORY_OF_POOL", str(app.directory or ""))
    declare = app.bulk_task if "size" in options else app.task
    return declare(run_in="process", **options)(function)


if "APP_OF_POOL" in os.environ:
    of_pool = App(os.environ["APP_OF_POOL"], directory=os.environ["DIRECTORY_OF_POOL"] or None)
    of_pool.task(render)
    of_pool.task(misbehave)
    of_pool.task(count)
    of_pool.bulk_task(lengths)
    TASKS |= {"ticket": of_pool.task(ticket), "trip": of_pool.task(run_in="process")(trip)}
