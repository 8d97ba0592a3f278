# ruff: noqa: INP001 - a module on its own
"""The app of the Go tests about jobs that have an owner."""

from millpond.tasks import App, current

app = App("office")


@app.task
def approve() -> str:
    """Wait for a signal, and return its value."""
    return current().wait("approved", str)


@app.task(retries=0)
def fail() -> None:
    """Fail at once."""
    raise ValueError("no")
