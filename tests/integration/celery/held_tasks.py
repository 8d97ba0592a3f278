"""A Celery project whose tasks wait for a file, and leave files that say how far they came."""

import os
import sys
import time
from pathlib import Path

from celery import Celery

import millpond.celery  # noqa: F401 - registers the address

URL = f"millpond://{os.environ['MILLPOND_BOOTSTRAP']}"

app = Celery("held", broker=URL, backend=URL)
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, worker_max_tasks_per_child=2)
app.conf.broker_connection_timeout = 30  # a busy machine creates topics slowly


@app.task(name="hold")
def hold(number):
    Path(f"began-{number}-{os.getpid()}").touch()
    while not Path("go").exists():
        time.sleep(0.02)
    return number


@app.task(name="finish")
def finish(number):
    """The child that ran `hold` sends this task."""
    Path(f"finished-{number}").touch()


if __name__ == "__main__":
    for each in range(int(sys.argv[1])):
        (hold.s(each) | finish.s()).delay()
