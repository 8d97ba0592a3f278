"""What a process keeps for the backend `rpc://` has bounds."""

import gc
import weakref

import pytest
from celery.backends.rpc import RPCBackend
from kombu import Connection, Consumer, Producer

from millpond.celery import _replies
from millpond.celery.session import session_of
from millpond.errors import Forbidden, UnknownTopic
from tests.support.waiting import WAIT_SECONDS, block_until


@pytest.fixture
def connection(url):
    with Connection(url, connect_timeout=WAIT_SECONDS) as made:
        yield made


@pytest.fixture
def replies(connection):
    return _replies.replies_of(session_of(connection.transport.address))


def declared(connection, name, **options):
    queue = RPCBackend.Queue(name, auto_delete=True, **options)(connection.default_channel)
    queue.declare()
    return queue


def fill(connection, count):
    """Return a queue once so many results have arrived for it."""
    queue, last = declared(connection, "results"), declared(connection, "last")
    for number, name in enumerate(["results"] * count + ["last"]):
        Producer(connection).publish(number, routing_key=name)
    block_until(last.get)
    return queue


def test_results_for_which_there_is_no_room_are_read_again(connection, replies, monkeypatch):
    monkeypatch.setattr(_replies, "BYTES_MAX", 600)
    queue = fill(connection, 6)
    assert 0 < sum(len(value) for _, value in replies._results.values()) <= 600
    assert [each.payload for each in iter(queue.get, None)] == list(range(6))


def test_too_many_results_drop_the_oldest_with_a_warning(connection, monkeypatch, caplog):
    monkeypatch.setattr(_replies, "RESULTS_MAX", 3)
    assert [each.payload for each in iter(fill(connection, 6).get, None)] == [4, 5]
    assert caplog.text.count("drops the oldest") == 1


def test_too_many_queues_drop_the_oldest_without_a_consumer(connection, replies, monkeypatch):
    monkeypatch.setattr(_replies, "QUEUES_MAX", 3)
    with Consumer(connection, [declared(connection, "a")]):
        for name in "bcde":
            declared(connection, name)
        assert [name for name in "abcde" if name in replies] == ["a", "d", "e"]


def test_an_unused_queue_expires(connection, replies):
    declared(connection, "brief", expires=0.01)
    declared(connection, "lasting", expires=3600)
    block_until(lambda: "brief" not in replies)
    assert "lasting" in replies


def test_a_connection_that_nobody_has_closed_is_collected(connection):
    other = connection.clone()
    Consumer(other, [declared(other, "results")]).consume()
    channel = weakref.ref(other.default_channel)
    del other
    block_until(lambda: gc.collect() >= 0 and channel() is None)


def test_a_deleted_topic_is_told_to_those_who_wait_and_is_made_again(connection, admin, name, replies):
    with Consumer(connection, [fill(connection, 0)]):
        admin.delete_topic(f"{name}.exchange-")
        block_until(lambda: not replies.is_reading)  # a wait at that very moment would just read on
        with replies._lock:  # under which the waiters are told
            pass
        with pytest.raises(UnknownTopic):
            connection.drain_events(timeout=WAIT_SECONDS)
    assert fill(connection, 1).get().payload == 0


def test_a_result_in_a_topic_that_a_worker_has_made_again_arrives(connection, admin, name, caplog):
    fill(connection, 0)
    admin.delete_topic(f"{name}.exchange-")
    block_until(lambda: "cannot receive results" in caplog.text)
    Producer(connection).publish(7, routing_key="results")
    assert block_until(declared(connection, "results").get).payload == 7


@pytest.mark.parametrize("then", ["sends", "waits again"])
def test_each_result_arrives_once_after_the_reader_has_failed(connection, replies, monkeypatch, then):
    def refuse(_, position):
        raise Forbidden(principal="ann", operation="read", resource="topic:results")

    messages = []
    with Consumer(connection, [fill(connection, 1)], on_message=messages.append):
        connection.drain_events(timeout=WAIT_SECONDS)
        with monkeypatch.context() as patch:
            patch.setattr(replies, "sort", refuse)
            block_until(lambda: replies._reader is None)
        Producer(connection).publish(1, routing_key="results")
        if then == "sends":
            declared(connection, "results")
        else:
            with pytest.raises(Forbidden):
                connection.drain_events(timeout=WAIT_SECONDS)
        Producer(connection).publish(2, routing_key="results")
        for _ in range(2):
            connection.drain_events(timeout=WAIT_SECONDS)
    assert [each.payload for each in messages] == [0, 1, 2]
