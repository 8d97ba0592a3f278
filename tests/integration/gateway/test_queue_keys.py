"""Ordered queues and the selection of one key, over HTTP."""

from __future__ import annotations

import pytest

from tests.support.gateway import rows, steps
from tests.support.waiting import WAIT_SECONDS, block_until


class Queue:
    """A new queue with an order."""

    def __init__(self, gateway, topic):
        self.gateway, self.topic, self.path = gateway, topic, f"/v1/queues/{topic}"
        gateway.ok("POST", "/v1/queues", {"topic": topic, "group": "g", "order": "key"})

    def send(self, keys):
        sent = [{"key": key, "value": n} for n, key in enumerate(keys)]
        self.gateway.ok("POST", f"/v1/topics/{self.topic}/messages", sent)

    def receive(self, count, wait=WAIT_SECONDS / 3):
        wanted = {"group": "g", "max": count, "wait": wait}
        return self.gateway.ok("POST", f"{self.path}/receive", wanted)["messages"]

    def settle(self, messages, outcome, **more):
        outcomes = [{"receipt": each["receipt"], "outcome": outcome, **more} for each in messages]
        self.gateway.ok("POST", "/v1/queues/settle", outcomes)

    def describe(self, query=""):
        return self.gateway.ok("GET", f"{self.path}{query}")


@pytest.fixture
def queue(gateway, topic):
    return Queue(gateway, topic)


def values(messages):
    return [each["value"] for each in messages]


def test_receivers_get_different_keys_concurrently_and_each_key_in_order(queue):
    queue.send("aabba")
    first, second = queue.receive(1), queue.receive(10)
    assert (values(first), values(second), queue.receive(10, wait=0)) == ([0], [2], [])
    queue.settle(first, "nack", delay=0)
    for expected in (0, 1, 4):
        messages = queue.receive(10)
        assert values(messages) == [expected]
        queue.settle(messages, "ack")
    queue.settle(second, "ack")
    assert values(queue.receive(10)) == [3]


def test_one_key_is_counted_listed_retried_and_purged(gateway, queue):
    binary = {"base64": "/w=="}
    queue.send(["a", "ab", binary, "a", "ab"])
    queue.settle([*queue.receive(1), *queue.receive(1), *queue.receive(1)], "nack", delay=3600, reason="503")
    block_until(lambda: len(queue.describe()["blocked"]) == 3)
    assert [each["key"] for each in queue.describe()["blocked"]] == ["a", "ab", binary]
    selected = queue.describe("?key=a")
    assert selected["ready"] + selected["waiting"] == 2
    for route in ("messages", "search"):
        paths = [f"{queue.path}/{route}?state={state}&key=a" for state in ("waiting", "ready")]
        assert [each["message"]["value"] for path in paths for each in rows(gateway, path, "messages")] == [
            0,
            3,
        ]
    assert gateway.ok("POST", f"{queue.path}/purge?key=") == {"count": 0}
    assert gateway.ok("POST", f"{queue.path}/purge?key=a") == {"count": 2}
    assert gateway.ok("POST", f"{queue.path}/retry-now?key=ab") == {"count": 1}
    assert values(queue.receive(10)) == [1]


def test_a_bulk_retry_starts_with_the_oldest_dead_letters_of_its_key(gateway, queue):
    queue.send("baaa")
    for _ in range(4):
        queue.settle(queue.receive(1), "reject")
    block_until(lambda: len(rows(gateway, f"{queue.path}/search?state=dead", "messages")) == 4)
    (step,) = steps(gateway, f"{queue.path}/bulk?action=retry&key=a&limit=1", "POST")
    assert (step["count"], values(queue.receive(10))) == (1, [1])
    assert gateway.ok("POST", f"{queue.path}/redrive?key=a") == {"count": 2}
