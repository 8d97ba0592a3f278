"""Functions that tests make tasks for the pool. Its processes find them in an app of the test's name."""

from __future__ import annotations

import os
from pathlib import Path

from millpond.tasks import App, current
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


def in_pool(app, function, monkeypatch, **options):
    monkeypatch.setenv("APP_OF_POOL", app.name)
    return app.task(run_in="process", **options)(function)


if "APP_OF_POOL" in os.environ:
    of_pool = App(os.environ["APP_OF_POOL"])
    of_pool.task(render)
    of_pool.task(misbehave)
    of_pool.task(count)
