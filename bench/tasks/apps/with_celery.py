"""The application with Celery, on the broker at $BROKER and with results at $BACKEND."""

import os

from celery import Celery, group

import millpond.celery  # noqa: F401 - registers the scheme millpond://
from bench.tasks.apps import WAIT_SECONDS
from bench.tasks.orders import Order

app = Celery("bench", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
app.conf.update(
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    worker_prefetch_multiplier=64,
    worker_enable_remote_control=False,
    broker_pool_limit=32,  # a connection for each thread of the caller
)
if app.conf.broker_url.startswith("amqp:"):
    app.conf.update(task_default_queue_type="quorum", broker_transport_options={"confirm_publish": True})


@app.task(pydantic=True)
def echo(order: Order) -> Order:
    return order


def enqueue(order):
    return echo.delay(order.model_dump(mode="json"))


def result(handle):
    return Order.model_validate(handle.get(timeout=WAIT_SECONDS))


def run_many(orders):
    sent = group(echo.s(order.model_dump(mode="json")) for order in orders).delay()
    return [*map(Order.model_validate, sent.get(timeout=WAIT_SECONDS))]
