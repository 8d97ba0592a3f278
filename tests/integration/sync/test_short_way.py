"""A lone send on a pooled socket, and each way in which it hands over to the sender (rule N6)."""

from __future__ import annotations

import os
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import pytest

from millpond._transport.socket_pool import PooledSocket
from millpond.errors import (
    ClientClosed,
    ForkedClient,
    InvalidRecord,
    QueueFull,
    UnknownTopic,
    VersionConflict,
)
from millpond.testing import LocalCluster
from millpond.wire.errors import Outcome
from millpond.wire.keys import ABSENT
from tests.support.short_way import exchanges, held_send, warm_producer, warm_table
from tests.support.waiting import block_until

FILES = ("socket_pool.py", "short_way.py", "sync/producer.py")


@pytest.fixture(scope="module", params=[False, True], ids=["plain", "tls"])
def broker(request):
    with LocalCluster(secure=request.param) as cluster:
        yield cluster


class Lone:
    """A producer whose next send to a new topic takes the short way."""

    def __init__(self, client, producer, topic):
        self.client, self.producer, self.topic = client, producer, topic
        for each in (topic, f"{topic}-warm"):
            client.admin.create_topic(each, partitions=1)
        self.warm()

    def warm(self):
        warm_producer(self.producer, f"{self.topic}-warm")

    def send(self, value):
        return self.producer.send(self.topic, value)

    def values(self):
        with self.client.consumer(self.topic, stop="end") as consumer:
            return [record.value for record in consumer]


@pytest.fixture
def lone(broker, name):
    with broker.sync_client() as client, client.producer() as producer:
        yield Lone(client, producer, name)


@pytest.mark.everyday
def test_a_lone_send_keeps_its_place_among_the_others(lone, monkeypatch):
    with exchanges(monkeypatch) as seen:
        first = lone.send(b"0")
        lone.producer.send_nowait(lone.topic, b"1")
        offsets = [lone.send(value).offset for value in (b"2", b"3")]
    assert (first.offset, *offsets) == (0, 2, 3)
    assert lone.values() == [b"0", b"1", b"2", b"3"]
    assert 2 <= len(seen) <= 3


POINTS = ["before the request", "after the request", "after the answer", "silence"]


@contextmanager
def failing_once(monkeypatch, point):
    """Let the one exchange of the block fail."""
    send, failed = PooledSocket.send, []

    def fail(pooled, frame):
        failed.append(point)
        if point != "before the request":
            send(pooled, frame)
        if point in ("after the answer", "silence"):
            assert pooled.wait(30)
            pooled.receive(lambda _: None)
        if point != "silence":
            socket.socket.shutdown(pooled._connection, socket.SHUT_RDWR)

    with monkeypatch.context() as patch:
        patch.setattr(PooledSocket, "send", fail)
        yield
    assert failed == [point]


@pytest.mark.parametrize("point", POINTS)
def test_a_conditional_write_happens_once_and_is_no_conflict_wherever_its_socket_fails(
    broker, name, monkeypatch, point
):
    with broker.sync_client() as client:
        client.admin.create_topic(
            name, partitions=2, config={"cleanup_policy": "compact", "key_index": "true"}
        )
        table = client.table(name, lazy=True)
        warm_table(table)
        with exchanges(monkeypatch) as seen:
            versions = [table.set(b"%d" % number, b"first") for number in range(5)]
            with pytest.raises(VersionConflict):
                table.set(b"0", b"refused", if_version=ABSENT)
            assert table.wait(b"0", ABSENT).version == versions[0]
        assert seen == ["LoneWrite"] * 6 + ["LoneRead"]
        with failing_once(monkeypatch, point):
            version = table.set(b"0", b"in doubt", if_version=versions[0])
        assert table.get(b"0")[:2] == (b"in doubt", version)
        with client.consumer(name, stop="end") as consumer:
            assert [record.value for record in consumer].count(b"in doubt") == 1


@pytest.mark.parametrize("point", POINTS)
def test_a_record_is_written_once_wherever_its_socket_fails(lone, monkeypatch, point):
    lone.send(b"before")
    with failing_once(monkeypatch, point):
        assert lone.send(b"in doubt").offset == 1
    lone.producer.send_nowait(lone.topic, b"usual").result()
    lone.warm()
    lone.send(b"short")
    assert lone.values() == [b"before", b"in doubt", b"usual", b"short"]


def test_an_interrupt_at_any_line_neither_doubles_nor_reorders_nor_loses_later_records(lone):
    # A tracer that raises at an `except` leaves its thread handling that exception for good.
    with ThreadPoolExecutor(1) as pool:
        pool.submit(interrupt_at_each_line, lone).result()


def interrupt_at_each_line(lone):
    acknowledged = []
    for line in count():
        lines = count()

        def trace(frame, event, _argument):
            if not frame.f_code.co_filename.endswith(FILES):
                return None
            if event == "line" and next(lines) == line:  # noqa: B023 - used only in this round
                raise KeyboardInterrupt
            return trace

        lone.warm()
        is_interrupted = True
        with suppress(KeyboardInterrupt):
            sys.settrace(trace)
            try:
                lone.send(b"%04d a" % line)
            finally:
                sys.settrace(None)
            is_interrupted = False
        lone.send(value := b"%04d b" % line)
        acknowledged.append(value)
        if not is_interrupted:
            break
    values = lone.values()
    assert line > 50
    assert values == sorted(set(values))
    assert set(acknowledged) <= set(values)


def test_a_refusal_is_that_of_the_usual_way(lone):
    lone.client.admin.alter_queue(lone.topic, "workers", depth=1)

    def is_refused():
        try:
            lone.send(b"value")
        except QueueFull as error:
            return error

    assert block_until(is_refused).outcome is Outcome.NOT_WRITTEN
    lone.client.admin.delete_topic(lone.topic)
    with pytest.raises(UnknownTopic):
        lone.send(b"value")


def test_threads_share_the_one_socket_without_waiting_for_it(lone):
    with ThreadPoolExecutor(8) as threads:
        offsets = [ack.offset for ack in threads.map(lone.send, [b"%d" % n for n in range(400)])]
    values = lone.values()
    assert [values[offset] for offset in offsets] == [b"%d" % n for n in range(400)]
    assert len(values) == 400


def test_a_signals_handler_may_send_in_the_middle_of_a_send(lone, monkeypatch):
    wait, nested = PooledSocket.wait, []

    def send_first(pooled, seconds):
        if not nested:
            nested.append(None)
            lone.send(b"nested")
        return wait(pooled, seconds)

    monkeypatch.setattr(PooledSocket, "wait", send_first)
    lone.send(b"outer")
    assert sorted(lone.values()) == [b"nested", b"outer"]


def test_closing_waits_for_a_send_that_is_under_way(lone, monkeypatch):
    wait, closing = PooledSocket.wait, threading.Thread(target=lone.producer.close)

    def close_first(pooled, seconds):
        if closing.ident is None:
            closing.start()
            block_until(lambda: lone.producer._pipeline.closed)
        return wait(pooled, seconds)

    monkeypatch.setattr(PooledSocket, "wait", close_first)
    assert lone.send(b"last").offset == 0
    closing.join()
    with pytest.raises(ClientClosed):
        lone.send(b"too late")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_cannot_use_the_socket_and_its_parent_goes_on(lone, monkeypatch):
    if not (pid := os.fork()):
        try:
            lone.send(b"child")
        except ForkedClient:
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0
    with exchanges(monkeypatch) as seen:
        lone.send(b"parent")
    assert (lone.values(), seen) == ([b"parent"], ["LoneSend"])


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_lone_sends_go_on_when_their_leader_fails(fault):
    with LocalCluster(3) as cluster, cluster.sync_client() as client, client.producer() as producer:
        lone = Lone(client, producer, "orders")
        warm_producer(producer, "orders")
        values = [b"%03d" % n for n in range(200)]
        leader = cluster.leader("orders")
        failing = threading.Thread(target=getattr(cluster, fault), args=(leader,))
        for value in values:
            lone.send(value)
            if value == b"020":
                failing.start()
        failing.join()
        cluster.kill(leader) if fault == "pause" else None
        assert [value for value in lone.values() if value != b"warm"] == values


@pytest.mark.parametrize("has_refusal", [False, True])
def test_records_without_a_key_are_spread_evenly_whichever_way_each_takes(lone, name, has_refusal):
    topic = f"{name}-spread"
    lone.client.admin.create_topic(topic, partitions=2)
    if has_refusal:  # its partition cannot take the short way until the usual way has written there
        with pytest.raises(InvalidRecord):
            lone.producer.send(topic, b"early", timestamp=7_000_000_000_000)
    else:
        lone.producer._pipeline.socket_pool._is_enabled = False
        lone.producer._pipeline.socket_pool._idle.popitem()[1].close()
    partitions = [lone.producer.send(topic, b"v").partition for _ in range(20)]
    assert partitions.count(0) == 10


@pytest.mark.parametrize("is_in_doubt", [False, True])
@pytest.mark.parametrize("call", ["flush", "close"])
def test_flush_and_close_wait_for_a_lone_send_of_another_thread(lone, monkeypatch, call, is_in_doubt):
    lone.send(b"before")
    with held_send(monkeypatch, lambda: lone.send(b"held"), is_in_doubt) as sending:
        getattr(lone.producer, call)()
        assert lone.values() == [b"before", b"held"]
        assert sending.result().offset == 1
