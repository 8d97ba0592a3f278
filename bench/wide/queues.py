"""Rows for work queues."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from bench.wide.stage import WAIT_SECONDS, Stage
from bench.wide.streams import VALUE, keys
from millpond.receipts import Outcome

GROUP = "workers"


def fill(stage: Stage, name: str, count: int, **settings: Any) -> str:
    """Create a queue whose messages have 100 keys."""
    topic = stage.topic(name)
    stage.admin.alter_queue(topic, GROUP, **settings)
    stage.producer.send_many(topic, [VALUE] * count, keys=keys(100) * (count // 100))
    return topic


def work(stage: Stage, topic: str, count: int, settle: Callable[[Any], object]) -> None:
    """Let a worker settle this many messages."""
    with stage.client.worker(topic, group=GROUP, concurrency=100) as worker:
        while count:
            messages = worker.poll(min(count, 1000), WAIT_SECONDS)
            assert messages, "the queue is stuck"
            count -= len(messages)
            for message in messages:
                settle(message)


def workers(stage: Stage, size: int) -> None:
    """Messages are handled through each interface."""
    count = 10 * size
    kinds: dict[str, dict[str, Any]] = {"plain": {}, "ordered": {"order": "key"}, "fair": {"fair": "key"}}
    for name, settings in kinds.items():
        topic = fill(stage, name, count, **settings)
        with stage.timed(f"SDK, {name}", count):
            work(stage, topic, count, lambda message: message.ack())
    topic, receipts = fill(stage, "received", count), stage.client.receipts
    with stage.timed("SDK, receive and settle one", size // 10):
        for _ in range(size // 10):
            assert receipts.settle([Outcome(receipts.receive(topic, GROUP)[0].receipt)]) == [None]
    for at_once, items in ((1, size // 10), (100, size)):
        with stage.timed(f"HTTP, receive and settle {at_once}", items), stage.http() as call:
            for _ in range(max(1, items // at_once)):
                found = call("POST", f"/v1/queues/{topic}/receive", {"group": GROUP, "max": at_once})
                call("POST", "/v1/queues/settle", [{"receipt": it["receipt"]} for it in found["messages"]])
    stage.repeat("SDK, receive nothing", lambda: not receipts.receive("plain", GROUP))


def failures(stage: Stage, size: int) -> None:
    """All messages of a queue fail, and an operator deals with them."""
    admin, count = stage.admin, 10 * size
    topic = fill(stage, "failing", count)
    with stage.timed("retry later", count):
        work(stage, topic, count, lambda message: message.nack(3600))
    stage.repeat("describe", lambda: admin.describe_queue(topic, GROUP))
    stage.repeat("peek at retries", lambda: admin.peek(topic, GROUP, state="waiting"))
    with stage.timed("retry now", count):
        assert admin.retry_now(topic, GROUP) == count
    with stage.timed("reject", count):
        work(stage, topic, count, lambda message: message.reject("no such customer"))

    stage.repeat("peek at dead letters", lambda: admin.peek(topic, GROUP, state="dead"))
    path = f"/v1/queues/{topic}/search?group={GROUP}&state=dead"
    stage.repeat("HTTP, a page of dead letters", lambda: stage.gateway.ok("GET", path))
    with stage.timed("redrive", count):
        assert admin.redrive(topic, GROUP) == count
    with stage.timed("handle redriven messages", count):
        work(stage, topic, count, lambda message: message.ack())
    topic = fill(stage, "unwanted", count)
    with stage.timed("purge", count):
        assert admin.purge(topic, GROUP) == count


def blocked_keys(stage: Stage, size: int) -> None:
    """Each key of an ordered queue awaits a retry, with a backlog behind it."""
    admin, one = stage.admin, [b"7"]
    topic = fill(stage, "blocked", 10 * size, order="key")
    with stage.timed("block a key", 100):
        work(stage, topic, 100, lambda message: message.nack(3600))
    stage.repeat("describe", lambda: admin.describe_queue(topic, GROUP))
    stage.repeat("describe one key", lambda: admin.describe_queue(topic, GROUP, keys=one))
    stage.repeat("peek at one key", lambda: admin.peek(topic, GROUP, state="waiting", keys=one))
    with stage.timed("retry one key now", 1):
        assert admin.retry_now(topic, GROUP, keys=one) == 1
