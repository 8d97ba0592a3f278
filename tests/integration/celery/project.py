"""A Celery project. Workers run the app at $CELERY_TEST_URL, and tests make their own with `make_app`."""

import json
import os
import signal
import time
from pathlib import Path

from celery import Celery, shared_task, version_info
from celery.app.trace import trace_task
from kombu import Exchange, Queue
from kombu.common import Broadcast

from millpond.celery import _outages

ODD_QUEUE = "reports/größe.dlq"


def make_app(url, **settings):
    results = settings.pop("result_backend", url)
    app = Celery("project", broker=url, backend=results, set_as_current=False)
    app.conf.update(
        task_acks_late=True,
        task_reject_on_worker_lost=True,
        broker_connection_timeout=60,
        task_queues=[
            Queue("celery"),
            Queue(ODD_QUEUE, routing_key="odd"),
            Queue("feeds", Exchange("news", "topic"), routing_key="feed.#"),
            Queue("passing", Exchange("passing"), "passing", durable=False, auto_delete=True),
            Queue("alerts", Exchange("news", "topic"), "alert.#", durable=False, auto_delete=True),
            Broadcast("everybody"),
        ],
    )
    app.conf.update(settings)
    return app


def run_as_worker(task, **request):
    """Run a task in this thread, as a worker's pool does."""
    _outages.watch_tasks()
    return trace_task(task, "id", (), {}, {"id": "id", **request}, app=task.app)


@shared_task
def seven():
    return 7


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


@shared_task
def touch_and_wait_for(began, path):
    Path(began).touch()
    while not Path(path).exists():
        time.sleep(0.02)


@shared_task(time_limit=0.5)
def hang():
    time.sleep(600)


@shared_task
def kill_own_process():
    os.kill(os.getpid(), signal.SIGKILL)


@shared_task(bind=True)
def store_success_and_die(self, value):
    if self.request.delivery_info["redelivered"] and version_info < (5, 7):  # those run it again
        return value
    self.backend.store_result(self.request.id, value, "SUCCESS")
    return os.kill(os.getpid(), signal.SIGKILL)


@shared_task(bind=True, time_limit=1)
def report_for_ever(self):
    while True:
        self.update_state(state="BUSY")


@shared_task
def touch(path):
    Path(path).touch()


@shared_task(bind=True)
def end_in_outage(self, directory, kind):
    """Wait for the test to pause the broker. Then end, or at first retry if that is the `kind`."""
    Path(directory, f"began-{kind}").touch()
    while not Path(directory, "away").exists():
        time.sleep(0.02)
    if kind == "retry" and not self.request.retries:
        raise self.retry(countdown=0)


if "CELERY_TEST_URL" in os.environ:
    app = make_app(os.environ["CELERY_TEST_URL"], **json.loads(os.environ["CELERY_TEST_SETTINGS"]))
    _outages.OUTAGE_SECONDS = app.conf.get("outage_seconds", _outages.OUTAGE_SECONDS)
    app.conf.beat_schedule = {
        "tick": {
            "task": f"{__name__}.echo",
            "schedule": 0.2,
            "args": ["tick"],
            "options": {"task_id": "tick"},
        }
    }
