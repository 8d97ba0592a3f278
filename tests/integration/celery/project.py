"""A Celery project. Workers run the app at $CELERY_TEST_URL, and tests make their own with `make_app`."""

import os
import signal
import time
from pathlib import Path

from celery import Celery, shared_task
from kombu import Exchange, Queue
from kombu.common import Broadcast

import millpond.celery  # noqa: F401 - it registers the scheme

ODD_QUEUE = "reports/größe.dlq"


def make_app(url, **settings):
    app = Celery("project", broker=url, backend=url, set_as_current=False)
    app.conf.update(
        task_acks_late=True,
        task_reject_on_worker_lost=True,
        broker_connection_timeout=60,
        task_queues=[
            Queue("celery"),
            Queue(ODD_QUEUE, routing_key="odd"),
            Queue("feeds", Exchange("news", "topic"), routing_key="feed.#"),
            Broadcast("everybody"),
        ],
        **settings,
    )
    return app


@shared_task
def add(x, y):
    return x + y


@shared_task
def total(numbers):
    return sum(numbers)


@shared_task
def echo(value):
    return value


@shared_task
def fail(text):
    raise ValueError(text)


@shared_task
def too_large():
    return "x" * 2_000_000


@shared_task(bind=True)
def succeed_at_third_attempt(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.05)
    return self.request.retries


@shared_task(bind=True)
def report_and_wait_for(self, path):
    self.update_state(state="WAITING")
    while not Path(path).exists():
        time.sleep(0.02)
    return "seen"


@shared_task(time_limit=0.5)
def hang():
    time.sleep(600)


@shared_task
def kill_own_process():
    os.kill(os.getpid(), signal.SIGKILL)


@shared_task(bind=True)
def store_success_and_die(self, value):
    self.backend.store_result(self.request.id, value, "SUCCESS")
    os.kill(os.getpid(), signal.SIGKILL)


if "CELERY_TEST_URL" in os.environ:
    app = make_app(os.environ["CELERY_TEST_URL"])
    app.conf.beat_schedule = {
        "tick": {
            "task": f"{__name__}.echo",
            "schedule": 0.2,
            "args": ["tick"],
            "options": {"task_id": "tick"},
        }
    }
