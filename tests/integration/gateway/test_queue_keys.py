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


def test_only_a_skip_that_names_a_failed_message_skips_it(gateway, queue):
    gateway.ok("PATCH", queue.path, {"on_dead": "pause"})
    queue.send("aa")
    queue.settle(queue.receive(1), "reject")
    gateway.ok("POST", f"{queue.path}/resume?key=a")
    (failed,) = queue.describe("?key=a")["blocked"]
    assert gateway.ok("POST", f"{queue.path}/skip?id={failed['id']}") == {"count": 1}
    queue.settle(queue.receive(1), "reject")
    assert gateway.ok("POST", f"{queue.path}/skip?id={failed['id']}") == {"count": 0}
    assert [it["waits_for"] for it in queue.describe("?key=a")["blocked"]] == ["operator"]


def test_a_bulk_retry_starts_with_the_oldest_dead_letters_of_its_key(gateway, queue):
    queue.send("baaa")
    for _ in range(4):
        queue.settle(queue.receive(1), "reject")
    block_until(lambda: len(rows(gateway, f"{queue.path}/search?state=dead", "messages")) == 4)
    (step,) = steps(gateway, f"{queue.path}/bulk?action=retry&key=a&limit=1", "POST")
    assert (step["count"], values(queue.receive(10))) == (1, [1])
    assert gateway.ok("POST", f"{queue.path}/redrive?key=a") == {"count": 2}


def block(queue, count):
    """Fail the first message of this many keys."""
    for _ in range(count):
        queue.settle(queue.receive(1), "nack", delay=3600, reason="503")
    block_until(lambda: queue.describe()["blocked_keys"] == count)


def test_keys_are_paused_listed_and_resumed(gateway, queue):
    for selection in ("key=a", "key=b", "key_base64=%2Fw%3D%3D"):
        gateway.ok("POST", f"{queue.path}/pause?{selection}")
    queue.send("aac")
    assert values(queue.receive(10)) == [2]
    assert rows(gateway, f"{queue.path}/paused-keys?limit=2", "keys") == ["a", "b", {"base64": "/w=="}]
    assert rows(gateway, f"{queue.path}/paused-keys?key=c", "keys") == []
    assert (queue.describe()["paused_keys"], queue.describe()["paused"]) == (3, False)
    assert [each["waits_for"] for each in queue.describe("?key=a")["blocked"]] == ["resume"]
    (summary,) = gateway.ok("GET", f"/v1/summaries/queues?topic={queue.topic}")["queues"]
    assert summary["paused_keys"] == 3
    found = rows(gateway, "/v1/attention?limit=1000", "items")
    assert [
        each["count"] for each in found if (each["kind"], each["topic"]) == ("keys_paused", queue.topic)
    ] == [3]
    gateway.ok("POST", f"{queue.path}/resume?key=a")
    assert values(queue.receive(10)) == [0]


@pytest.mark.parametrize("selection", ["key=a&key=b", "key=a&key_base64=YQ", "key_base64=!"])
def test_an_unclear_selection_pauses_nothing(gateway, queue, selection):
    assert gateway.call("POST", f"{queue.path}/pause?{selection}").status == 400
    assert (queue.describe()["paused_keys"], queue.describe()["paused"]) == (0, False)


def test_all_blocked_keys_can_be_reached_by_pages(gateway, queue):
    keys = [f"customer-{n:02}" for n in range(12)]
    queue.send(keys * 2)
    block(queue, 12)
    found = rows(gateway, f"{queue.path}/blocked-keys?limit=5", "keys")
    assert sorted(each["key"] for each in found) == keys
    (summary,) = gateway.ok("GET", f"/v1/summaries/queues?topic={queue.topic}")["queues"]
    assert summary["blocked_keys"] == 12
    (behind,) = gateway.ok("GET", f"{queue.path}/messages?state=waiting&key={keys[0]}")["messages"][1:]
    assert (behind["waits_for"], behind["due"]) == ("key", None)
    (traced,) = gateway.ok("GET", f"/v1/trace?id={behind['id']}")["queues"]
    assert "1970" not in traced["why"]


def test_one_key_is_replayed(gateway, queue):
    queue.send("ab")
    for _ in range(2):
        queue.settle(queue.receive(1), "ack")
    since = "since=1500000000000"
    block_until(lambda: gateway.ok("POST", f"{queue.path}/replay?{since}&dry_run=true") == {"count": 2})
    assert gateway.ok("POST", f"{queue.path}/replay?key=a&{since}&until=1600000000000") == {"count": 0}
    assert gateway.ok("POST", f"{queue.path}/replay?key=a&{since}") == {"count": 1}
    assert values(queue.receive(10)) == [0]


@pytest.mark.parametrize("which", ["state=waiting", "state=waiting&key=a", "state=unfinished&key=a"])
def test_a_bulk_purge_is_one_step_and_spares_what_came_after_the_count(gateway, queue, which):
    queue.send("a" * 600)
    block(queue, 1)
    path = f"{queue.path}/bulk?action=purge&{which}"
    (counted,) = steps(gateway, f"{path}&dry_run=true", "POST")
    queue.send("a")
    (purged,) = steps(gateway, f"{path}&counted={counted['counted']}", "POST")
    assert (counted["count"], purged["count"]) == (600, 600)
    assert [each["value"] for each in queue.receive(10)] == [0]
    assert queue.describe()["waiting"] + queue.describe()["ready"] == 0


def test_a_purge_by_text_takes_the_message_that_blocks_its_key_last(gateway, queue):
    queue.send(["acme"] * 30)
    block(queue, 1)
    path = f"{queue.path}/bulk?action=purge&state=waiting&text=acme"
    first = gateway.ok("POST", path)
    assert (first["count"], queue.receive(10, wait=0)) == (29, [])
    last = gateway.ok("POST", f"{path}&after={first['next']}")
    assert (last["count"], last["next"], queue.receive(10, wait=0)) == (1, None, [])


def test_keys_are_erased(gateway, queue):
    binary, path = {"base64": "/w=="}, f"/v1/topics/{queue.topic}/erase"
    queue.send(["a", "ab", binary, "a"])
    assert gateway.ok("POST", path, {"keys": ["a"], "dry_run": True})["records"] == 2
    assert gateway.ok("POST", path, {"keys": ["a", binary]})["records"] == 3
    assert values(queue.receive(10)) == [1]
    assert [gateway.call("POST", path, {"keys": keys}).status for keys in ([], [None], "a")] == [400] * 3
