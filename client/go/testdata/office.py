# ruff: noqa: INP001 - a module on its own
"""The app of the Go tests about jobs that have an owner."""

from dataclasses import dataclass
from typing import Any

from millpond.tasks import App, JobCancelled, current

app = App("office")


@app.task
def approve() -> str:
    """Wait for a signal, and return its value."""
    return current().wait("approved", str)


@app.task
def chat(turns: int, heard: list[str]) -> list[str]:
    """Take one message in each run, and return them all. After a cancellation, wait for a signal."""
    job = current()
    try:
        heard = [*heard, job.receive_message("turn", str, channel="chat")]
    except JobCancelled:
        with job.undoing():
            job.wait("undone")
        raise
    if len(heard) < turns:
        job.continue_as(chat.later(turns, heard))
    return heard


@app.task(retries=0)
def fail() -> None:
    """Fail at once."""
    raise ValueError("no")


@app.task
def echo(value: int) -> int:
    """Return the value."""
    return value


@dataclass
class Line:
    """A line of a bill."""

    price: float
    count: int


@app.task(unique=True, aliases=["office.invoice"])
def bill(number: int, lines: list[Line], notes: dict[str, Any], tax: float = 1.0) -> None:
    """Do nothing, uniquely by all arguments."""


@app.task(unique="page {page}")
def save(page: int, text: str) -> str:
    """Return the text. For "b", wait for a signal first."""
    if text == "b":
        current().wait("go")
    return text


drafted = set()


@app.task(retries=0)
def speak(count: int, size: int) -> None:
    """Emit a greeting, and wait for a signal. Then emit a draft, start again, and emit numbered texts."""
    job = current()

    def answer() -> None:
        if job.id not in drafted:
            drafted.add(job.id)
            job.emit("draft")
            raise OSError
        for number in range(count):
            job.emit({"number": number, "text": "x" * size})

    job.emit("<é\u2028>")
    if not job.wait("go", bool):
        raise ValueError("no")
    job.using(retries=[0.001]).step("answer", answer)
