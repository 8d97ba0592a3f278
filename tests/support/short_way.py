"""Brings a client to the short way (rule N6), which otherwise begins only after some lone calls."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from millpond._transport.lending import Exchange, LentSocket
from millpond._transport.lone_keys import take_route
from tests.support.waiting import block_until

WARM_TOPIC = "warm-up"


def warm_producer(producer, topic=WARM_TOPIC):
    """Send to a topic until the producer has a lent socket for its leader."""

    def is_lent():
        for _ in range(30):
            ack = producer.send(topic, b"warm")
            if producer._pipeline.connection.view.leader(topic, ack.partition).id in lent._idle:
                return True
        return False

    lent = producer._pipeline.lent
    block_until(is_lent)


def warm_app(app):
    """Give an app on one broker both of its lent sockets, without enqueueing a job."""

    async def is_lent(jobs):
        port = jobs.port
        await port._client.admin.create_topic(WARM_TOPIC, partitions=1, exist_ok=True)
        await port.begin_work()
        producer, keys = await port._opened_producer(), port._table._streams
        for _ in range(5):
            producer._pipeline.lent.wanted.add(1)
            await producer.send(WARM_TOPIC, b"warm")
            if not keys.lent._idle:
                take_route(port._client.connection, keys.lent, port._state, b"warm")
            await port.get(["warm"])
        return producer._pipeline.lent._idle and keys.lent._idle

    block_until(lambda: app.session.call(is_lent))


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
    """Read a sync lazy table on one broker until its client has a lent socket."""

    def is_lent():
        for _ in range(30):
            table.get(b"warm")
        return table._sockets._idle

    block_until(is_lent)


@contextmanager
def held_send(monkeypatch, call, is_in_doubt):
    """Run a call in a thread, and yield its future while its lone send waits for a fifth of a second."""
    send, has_begun = LentSocket.send, threading.Event()

    def send_late(lent, frame):
        has_begun.set()
        threading.Event().wait(0.2)
        send(lent, frame)
        if is_in_doubt:
            raise ConnectionResetError

    with monkeypatch.context() as patch, ThreadPoolExecutor(1) as pool:
        patch.setattr(LentSocket, "send", send_late)
        sending = pool.submit(call)
        assert has_begun.wait(30)
        yield sending
