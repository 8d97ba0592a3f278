"""The application with `millpond.tasks`, whose defaults are late acknowledgements and results."""

from bench.tasks.apps import WAIT_SECONDS
from bench.tasks.orders import Order
from millpond.tasks import App

app = App("bench")


@app.task
def echo(order: Order) -> Order:
    return order


enqueue = echo.enqueue


def result(handle):
    return handle.result(timeout=WAIT_SECONDS)


def run_many(orders):
    return echo.enqueue_many([(order,) for order in orders]).results(timeout=WAIT_SECONDS)
