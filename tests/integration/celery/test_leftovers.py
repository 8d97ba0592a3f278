"""Queues that belong to one process go away with it, but never with a task in them."""

import os

import pytest
from celery.utils.nodenames import worker_direct
from kombu import Connection, Exchange, Producer, Queue

from millpond.celery import _direct_queues, exchanges
from millpond.celery.address import Address
from millpond.celery.session import session_of
from millpond.sync.admin import Admin
from millpond.wire.companions import TO_BE_REPLACED
from tests.integration.celery.calls import result, task
from tests.integration.celery.project import make_app
from tests.integration.celery.receiving import receive

OWN = worker_direct("one@shop")


@pytest.fixture
def url(url):
    return f"{url}?timeout=30"


@pytest.fixture
def session(url, monkeypatch):
    """That of a worker whose own queue exists."""
    monkeypatch.setattr(_direct_queues, "_own", {OWN.name: os.getpid()})
    monkeypatch.setattr(_direct_queues, "_known_open", set())
    with Connection(url) as connection:
        OWN(connection.default_channel).declare()
    return session_of(Address.parse(url))


def queue_topics(admin, name):
    return [each.name for each in admin.list_topics() if each.name.startswith(f"{name}.queue-")]


@pytest.mark.parametrize("expiry", [{"expires": 300}, {"queue_arguments": {"x-expires": 300_000}}])
def test_an_expiring_subscription_to_broadcasts_has_no_topic(url, admin, name, expiry):
    chat = Exchange("chat", "fanout", durable=False)
    queue = Queue("server", chat, durable=False, **expiry)
    with Connection(url) as connection:
        Producer(connection).publish("hello", exchange=chat, declare=[queue])
        assert receive(connection, queue, 1)[0].payload == "hello"
    assert queue_topics(admin, name) == []


def test_a_worker_deletes_its_empty_queue_and_a_later_task_creates_it_again(with_worker, url, admin, name):
    topic = Address.parse(url).queue_topic(OWN.name)
    with with_worker("--pool=solo", "--without-mingle", "-n", "one@shop", url=url, worker_direct=True) as app:
        assert result(task(app, "add", 1, 2, queue=OWN, priority=9)) == 3
    assert not [each for each in queue_topics(admin, name) if each.startswith(topic)]
    assert not exchanges.routes_of(session_of(Address.parse(url)), OWN.exchange.name).bindings
    with make_app(url) as app:
        app.send_task("mail", exchange=OWN.exchange.name, routing_key=OWN.routing_key)
    assert admin.describe_queue(topic, name).ready == 1


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("options", [{}, {"priority": 9}, {"countdown": 600}])
def test_a_task_keeps_the_queue_even_if_it_comes_at_the_last_moment(
    url, session, monkeypatch, options, is_late
):
    admin = session.client.admin
    alter_topic = Admin.alter_topic

    def send():
        with make_app(url) as app:
            app.send_task("mail", queue=OWN, **options)

    def alter_after_a_send(*arguments, **changes):
        monkeypatch.setattr(Admin, "alter_topic", alter_topic)
        send()
        return alter_topic(*arguments, **changes)

    if is_late:
        monkeypatch.setattr(Admin, "alter_topic", alter_after_a_send)
    else:
        send()
    assert not _direct_queues.delete_if_empty(session, OWN.name)
    topic = session.address.queue_topic(OWN.name)
    assert (
        admin.describe_queue(topic, session.address.namespace).ready + len(admin.list_scheduled(topic)) == 1
    )


def test_a_worker_opens_the_queue_that_its_killed_predecessor_has_closed(url, session, admin):
    admin.alter_topic(session.address.queue_topic(OWN.name), config={"restoring": TO_BE_REPLACED})
    _direct_queues._known_open.clear()  # as in a new process
    with Connection(url) as connection:
        Producer(connection).publish("hello", routing_key=OWN.name, declare=[OWN])
        assert receive(connection, OWN, 1)[0].payload == "hello"
