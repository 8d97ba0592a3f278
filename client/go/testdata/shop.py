# ruff: noqa: INP001 - a module on its own
"""The app whose tasks the Go tests enqueue."""

from millpond.tasks import App

app = App("shop")


@app.task
def add(a: int, b: int = 2) -> int:
    """Add."""
    return a + b


@app.task(fair="{a}", queue="turns")
def add_in_turns(a: int, b: int = 2) -> int:
    """Add, in another queue."""
    return a + b


@app.task
def count(names: list[str], only: list[str] | None = None) -> tuple[int, bool]:
    """Count, and say whether `only` is None."""
    return len(names), only is None


@app.task(retries=0)
def fail() -> None:
    """Fail at once."""
    raise ValueError("no")


@app.task(unique=True)
def once() -> None:
    """Do nothing, uniquely."""
