"""A send on the fast path, and each way in which it hands over to the sender (rule N6)."""

from __future__ import annotations

import os
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import pytest

from millpond._transport.connection.socket_pool import PooledSocket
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
from tests.support.fast_path import exchanges, held_send, warm_producer, warm_table
from tests.support.waiting import block_until

FILES = ("socket_pool.py", "fast_path.py", "sync/producer.py")


@pytest.fixture(scope="module", params=[False, True], ids=["plain", "tls"])
def broker(request):
    with LocalCluster(secure=request.param) as cluster:
        yield cluster


class FastSender:
    """A producer whose next send to a new topic takes the fast path."""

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
def fast(broker, name):
    with broker.sync_client() as client, client.producer() as producer:
        yield FastSender(client, producer, name)


@pytest.mark.everyday
def test_a_fast_send_keeps_its_place_among_the_others(fast, monkeypatch):
    with exchanges(monkeypatch) as seen:
        first = fast.send(b"0")
        fast.producer.send_nowait(fast.topic, b"1")
        offsets = [fast.send(value).offset for value in (b"2", b"3")]
    assert (first.offset, *offsets) == (0, 2, 3)
    assert fast.values() == [b"0", b"1", b"2", b"3"]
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
        assert seen == ["FastWrite"] * 6 + ["FastRead"]
        with failing_once(monkeypatch, point):
            version = table.set(b"0", b"in doubt", if_version=versions[0])
        assert table.get(b"0")[:2] == (b"in doubt", version)
        with client.consumer(name, stop="end") as consumer:
            assert [record.value for record in consumer].count(b"in doubt") == 1


@pytest.mark.parametrize("point", POINTS)
def test_a_record_is_written_once_wherever_its_socket_fails(fast, monkeypatch, point):
    fast.send(b"before")
    with failing_once(monkeypatch, point):
        assert fast.send(b"in doubt").offset == 1
    fast.producer.send_nowait(fast.topic, b"usual").result()
    fast.warm()
    fast.send(b"fast")
    assert fast.values() == [b"before", b"in doubt", b"usual", b"fast"]


def test_an_interrupt_at_any_line_neither_doubles_nor_reorders_nor_loses_later_records(fast):
    # A tracer that raises at an `except` leaves its thread handling that exception for good.
    with ThreadPoolExecutor(1) as pool:
        pool.submit(interrupt_at_each_line, fast).result()


def interrupt_at_each_line(fast):
    acknowledged = []
    for line in count():
        lines = count()

        def trace(frame, event, _argument):
            if not frame.f_code.co_filename.endswith(FILES):
                return None
            if event == "line" and next(lines) == line:  # noqa: B023 - used only in this round
                raise KeyboardInterrupt
            return trace

        fast.warm()
        is_interrupted = True
        with suppress(KeyboardInterrupt):
            sys.settrace(trace)
            try:
                fast.send(b"%04d a" % line)
            finally:
                sys.settrace(None)
            is_interrupted = False
        fast.send(value := b"%04d b" % line)
        acknowledged.append(value)
        if not is_interrupted:
            break
    values = fast.values()
    assert line > 50
    assert values == sorted(set(values))
    assert set(acknowledged) <= set(values)


def test_a_refusal_is_that_of_the_normal_path(fast):
    fast.client.admin.alter_queue(fast.topic, "workers", depth=1)

    def is_refused():
        try:
            fast.send(b"value")
        except QueueFull as error:
            return error

    assert block_until(is_refused).outcome is Outcome.NOT_WRITTEN
    fast.client.admin.delete_topic(fast.topic)
    with pytest.raises(UnknownTopic):
        fast.send(b"value")


def test_threads_share_the_one_socket_without_waiting_for_it(fast):
    with ThreadPoolExecutor(8) as threads:
        offsets = [ack.offset for ack in threads.map(fast.send, [b"%d" % n for n in range(400)])]
    values = fast.values()
    assert [values[offset] for offset in offsets] == [b"%d" % n for n in range(400)]
    assert len(values) == 400


def test_a_signals_handler_may_send_in_the_middle_of_a_send(fast, monkeypatch):
    wait, nested = PooledSocket.wait, []

    def send_first(pooled, seconds):
        if not nested:
            nested.append(None)
            fast.send(b"nested")
        return wait(pooled, seconds)

    monkeypatch.setattr(PooledSocket, "wait", send_first)
    fast.send(b"outer")
    assert sorted(fast.values()) == [b"nested", b"outer"]


def test_closing_waits_for_a_send_that_is_under_way(fast, monkeypatch):
    wait, closing = PooledSocket.wait, threading.Thread(target=fast.producer.close)

    def close_first(pooled, seconds):
        if closing.ident is None:
            closing.start()
            block_until(lambda: fast.producer._pipeline.closed)
        return wait(pooled, seconds)

    monkeypatch.setattr(PooledSocket, "wait", close_first)
    assert fast.send(b"last").offset == 0
    closing.join()
    with pytest.raises(ClientClosed):
        fast.send(b"too late")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_cannot_use_the_socket_and_its_parent_goes_on(fast, monkeypatch):
    if not (pid := os.fork()):
        try:
            fast.send(b"child")
        except ForkedClient:
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0
    with exchanges(monkeypatch) as seen:
        fast.send(b"parent")
    assert (fast.values(), seen) == ([b"parent"], ["FastSend"])


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_fast_sends_go_on_when_their_leader_fails(fault):
    with LocalCluster(3) as cluster, cluster.sync_client() as client, client.producer() as producer:
        fast = FastSender(client, producer, "orders")
        warm_producer(producer, "orders")
        values = [b"%03d" % n for n in range(200)]
        leader = cluster.leader("orders")
        failing = threading.Thread(target=getattr(cluster, fault), args=(leader,))
        for value in values:
            fast.send(value)
            if value == b"020":
                failing.start()
        failing.join()
        cluster.kill(leader) if fault == "pause" else None
        assert [value for value in fast.values() if value != b"warm"] == values


@pytest.mark.parametrize("has_refusal", [False, True])
def test_records_without_a_key_are_spread_evenly_whichever_way_each_takes(fast, name, has_refusal):
    topic = f"{name}-spread"
    fast.client.admin.create_topic(topic, partitions=2)
    if has_refusal:  # its partition cannot take the fast path until the normal path has written there
        with pytest.raises(InvalidRecord):
            fast.producer.send(topic, b"early", timestamp=7_000_000_000_000)
    else:
        fast.producer._pipeline.socket_pool._is_enabled = False
        fast.producer._pipeline.socket_pool._idle.popitem()[1].close()
    partitions = [fast.producer.send(topic, b"v").partition for _ in range(20)]
    assert partitions.count(0) == 10


@pytest.mark.parametrize("is_in_doubt", [False, True])
@pytest.mark.parametrize("call", ["flush", "close"])
def test_flush_and_close_wait_for_a_fast_send_of_another_thread(fast, monkeypatch, call, is_in_doubt):
    fast.send(b"before")
    with held_send(monkeypatch, lambda: fast.send(b"held"), is_in_doubt) as sending:
        getattr(fast.producer, call)()
        assert fast.values() == [b"before", b"held"]
        assert sending.result().offset == 1
