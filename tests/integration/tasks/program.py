"""An app for workers and callers in other processes. The environment says where its jobs are."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

from millpond.tasks import App, current

app = App(os.environ["APP"], directory=os.environ.get("APP_DIRECTORY"), timeout=90)
started = []


@app.lifespan
def lifespan():
    started.append(os.getpid())
    yield
    Path(f"ended-{os.getpid()}").touch()


@app.task
def pid() -> int:
    return os.getpid()


@app.task(run_in="process", retries=0)
async def in_pool(how: str) -> list[int]:
    if how == "crash":
        os._exit(9)
    if how == "hang":
        current().progress(os.getpid())
        time.sleep(600)  # noqa: ASYNC251 - only ending the process stops it
    return [*started, await (await pid.aenqueue()).aresult(90)]


@app.task(run_in="process", retries=0, time_limit=0.2)
def too_slow() -> None:
    time.sleep(600)


@app.task
def kill_worker_once() -> int:
    if current().attempt == 1:
        os._exit(9)
    return current().attempt


@app.task(retries=0)
def kill_worker() -> None:
    os._exit(9)


def note(name: str) -> None:
    with Path("steps").open("a") as steps:
        print(name, file=steps)


@app.task(run_in="process", retries=[3600])
def steps_in_pool(version: int) -> int:
    current().step("first", note, "first")
    if not Path("fixed").exists():
        os._exit(9)
    current().sleep("nap", 0.01)
    return current().wait("number", int)


def enqueue_around_a_fork():
    print(pid.enqueue().id, flush=True)
    if child := os.fork():
        assert os.waitpid(child, 0)[1] == 0
    print(pid.enqueue().id, flush=True)


if __name__ == "__main__":
    enqueue_around_a_fork() if sys.argv[1:] == ["fork"] else app.run(processes=1, grace=1)
