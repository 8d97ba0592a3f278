"""A site for gunicorn that sends in each way, also while it is imported. $NAME names its topics."""

import os

if os.environ.get("PATCH_FIRST"):
    from gevent import monkey

    monkey.patch_all()

import asyncio

import gevent
from celery import Celery
from django.conf import settings
from django.db import connections

import millpond.celery
import millpond.sync
from millpond.tasks import App

NAME = os.environ["NAME"]

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
app = App(NAME, timeout=90)
celery = Celery(broker=f"millpond://{os.environ['MILLPOND_BOOTSTRAP']}/{NAME}")
celery.conf.broker_connection_timeout = 90
waiters = []


@app.task(name="double")
def double(number: int) -> int:
    return 2 * number


@celery.task
def ignore():
    pass


def query():
    """Django refuses it while an event loop seems to run."""
    with connections.create_connection("default").cursor() as cursor:
        return cursor.execute("SELECT 1").fetchone()[0]


def wait():
    job = double.enqueue(21)
    waiters.append(job)
    return job.result(90) * query()


def waiting():
    return len(waiters)


def send():
    with millpond.sync.connect(timeout=90) as client, client.producer() as producer:
        producer.send(NAME, bytes(500_000))
    ignore.delay()
    return query()


def beside_a_callback():
    """As when a log handler waits in the client's loop."""

    async def pause(_jobs):
        loop = asyncio.get_running_loop()
        return gevent.spawn(query).get() == 1 and asyncio.get_running_loop() is loop

    return app.session.call(pause)


def in_own_loop():
    return asyncio.run(double.aenqueue(1)).is_new


def give_up():
    job = double.using(delay=3600).enqueue(1)
    with gevent.Timeout(0.01, False):
        job.result()
    return job.cancel()


def site(environ, start_response):
    answer = globals()[environ["PATH_INFO"][1:]]()
    start_response("200 OK", [])
    return [str(answer).encode()]


double.enqueue(0)
