"""The application with `millpond.tasks`, whose defaults are late acknowledgements and results."""

from bench.tasks.apps import WAIT_SECONDS
from millpond.tasks import App

app = App("bench")


@app.task
def echo(number: int) -> int:
    return number


enqueue = echo.enqueue


def result(handle):
    return handle.result(timeout=WAIT_SECONDS)


def run_many(numbers):
    return echo.enqueue_many([(number,) for number in numbers]).results(timeout=WAIT_SECONDS)
