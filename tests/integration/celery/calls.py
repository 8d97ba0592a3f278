"""Calls the tasks of a real worker, and asks for their results."""

from millpond.celery.address import Address
from tests.integration.celery import project
from tests.support.waiting import WAIT_SECONDS


def task(app, name, *args, **options):
    return app.signature(f"{project.__name__}.{name}", args, **options)


def result(signature):
    return signature.delay().get(timeout=WAIT_SECONDS)


def queue_of(app):
    """The topic and the group of the default queue."""
    address = Address.parse(app.conf.broker_url)
    return address.queue_topic("celery"), address.namespace


def ask(app):
    return app.control.inspect(timeout=WAIT_SECONDS, limit=1)
