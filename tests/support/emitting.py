"""An app whose jobs emit what a test tells them to, for the tests of each kind of reader."""

from __future__ import annotations

from typing import Any

from millpond.tasks import App, Task, current


def add_speaker(app: App) -> Task:
    """Add a task that emits `first`, and waits for the signal `go`. A step then emits `draft`, and fails. Its
    second try emits `last`.
    """
    drafted = set()

    def finish(draft: list[Any], last: list[Any]) -> None:
        job = current()
        is_first_try = job.id not in drafted
        drafted.add(job.id)
        for item in draft if is_first_try else last:
            job.emit(item)
        if is_first_try:
            raise OSError("the model is away")

    @app.task(name="speak", retries=0)
    def speak(first: list[Any], draft: list[Any], last: list[Any]) -> None:
        job = current()
        job.step("begin", lambda: [job.emit(item) for item in first])
        if job.wait("go") == "fail":
            raise ValueError("it was told to")
        job.using(retries=[0.001]).step("finish", lambda: finish(draft, last))

    return speak
