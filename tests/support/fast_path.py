"""Brings a client to the fast path (rule N6), which otherwise begins only after some calls in a row."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from millpond._transport.connection.socket_pool import Exchange, PooledSocket
from millpond._transport.tables.fast_keys import check_out_route
from tests.support.waiting import block_until

WARM_TOPIC = "warm-up"


def warm_producer(producer, topic=WARM_TOPIC):
    """Send to a topic until the producer has a pooled socket for its leader."""

    def is_pooled():
        for _ in range(30):
            ack = producer.send(topic, b"warm")
            if producer._pipeline.connection.view.leader(topic, ack.partition).id in socket_pool._idle:
                return True
        return False

    socket_pool = producer._pipeline.socket_pool
    block_until(is_pooled)


def warm_app(app):
    """Give an app on one broker both of its pooled sockets, without enqueueing a job."""

    async def is_pooled(jobs):
        port = jobs.port
        await port.client.admin.create_topic(WARM_TOPIC, partitions=1, exist_ok=True)
        await port.begin_work()
        producer, keys = await port._opened_producer(), port._table._streams
        for _ in range(5):
            producer._pipeline.socket_pool.wanted.add(1)
            await producer.send(WARM_TOPIC, b"warm")
            if not keys.socket_pool._idle:
                check_out_route(port.client.connection, keys.socket_pool, port.state_topic, b"warm")
            await port.get(["warm"])
        return producer._pipeline.socket_pool._idle and keys.socket_pool._idle

    block_until(lambda: app.session.call(is_pooled))


@contextmanager
def exchanges(monkeypatch):
    """Yield a list that gets the kind of each exchange that was answered."""
    seen, conclude = [], Exchange._end

    def noted(self, *given, **named):
        seen.extend([type(self).__name__] * self.is_answered)
        conclude(self, *given, **named)

    with monkeypatch.context() as patch:
        patch.setattr(Exchange, "_end", noted)
        yield seen


def warm_table(table):
    """Read a sync lazy table on one broker until its client has a pooled socket."""

    def is_pooled():
        for _ in range(30):
            table.get(b"warm")
        return table._sockets._idle

    block_until(is_pooled)


@contextmanager
def held_send(monkeypatch, call, is_in_doubt):
    """Run a call in a thread, and yield its future while its `FastSend` waits for a fifth of a second."""
    send, has_begun = PooledSocket.send, threading.Event()

    def send_late(pooled, frame):
        has_begun.set()
        threading.Event().wait(0.2)
        send(pooled, frame)
        if is_in_doubt:
            raise ConnectionResetError

    with monkeypatch.context() as patch, ThreadPoolExecutor(1) as pool:
        patch.setattr(PooledSocket, "send", send_late)
        sending = pool.submit(call)
        assert has_begun.wait(30)
        yield sending
