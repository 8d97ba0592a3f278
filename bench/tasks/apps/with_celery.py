"""The application with Celery, on the broker at $BROKER and with results at $BACKEND."""

import os

from celery import Celery, group

import millpond.celery  # noqa: F401 - registers the scheme millpond://
from bench.tasks.apps import WAIT_SECONDS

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


@app.task
def echo(number):
    return number


enqueue = echo.delay


def result(handle):
    return handle.get(timeout=WAIT_SECONDS)


def run_many(numbers):
    return group(echo.s(number) for number in numbers).delay().get(timeout=WAIT_SECONDS)
