"""Requests that are repeated, and lists that are read in pages."""

from __future__ import annotations

import pytest

from millpond.testing import LocalCluster
from tests.support.gateway import Gateway, running


def count(gateway: Gateway, topic: str) -> int:
    partitions = gateway.ok("GET", f"/v1/topics/{topic}")["partitions"]
    return sum(each["high_watermark"] for each in partitions)


def test_a_request_with_a_key_writes_once_also_through_another_gateway(
    gateway: Gateway, cluster: LocalCluster
):
    """Nothing is kept in a gateway, and the broker's log has it after a crash, too."""
    topic = gateway.topic(partitions=3)
    many = [{"value": "a", "key": "k"}, {"value": "b"}, {"value": {"n": 1}, "ttl": 60}, {"value": "c"}]
    requests = [
        ("/produce", {"topic": topic, "value": "one"}, "1"),
        (f"/v1/topics/{topic}/messages", [{"value": "a", "key": f"k{n}"} for n in range(20)], "2"),
        (f"/v1/topics/{topic}/messages", many, "3"),
        (f"/v1/topics/{topic}/messages", b"\xff", "4"),
    ]
    first = [gateway.ok("POST", path, body, Idempotency_Key=key) for path, body, key in requests]
    assert count(gateway, topic) == 1 + 20 + 4 + 1
    with running(cluster.bootstrap) as other:
        for at in (other, gateway):
            assert [at.ok("POST", path, body, Idempotency_Key=key) for path, body, key in requests] == first
    cluster.kill(0)
    cluster.restart(0)
    with running(cluster.bootstrap) as other:
        assert [other.ok("POST", path, body, Idempotency_Key=key) for path, body, key in requests] == first
    assert count(gateway, topic) == 1 + 20 + 4 + 1
    gateway.ok("POST", requests[0][0], requests[0][1], Idempotency_Key="5")
    assert count(gateway, topic) == 1 + 20 + 4 + 2


def test_a_key_stands_for_one_request(gateway: Gateway):
    to = f"/v1/topics/{gateway.topic()}/messages"
    gateway.ok("POST", to, {"value": "a"}, Idempotency_Key="k")
    for body, key, reason in (
        ({"value": "b"}, "k", "already used for different content"),
        ({"value": "b", "delay": 5}, "l", "at once"),
        ({"value": "b"}, "x" * 201, "1 to 200 characters"),
        ({"value": "b"}, "", "1 to 200 characters"),
    ):
        answer = gateway.call("POST", to, body, Idempotency_Key=key)
        assert (answer.status, reason in answer.error["message"]) == (400, True), answer.body


def pages(gateway: Gateway, path: str, name: str) -> list[list[object]]:
    """A list, two items at a time."""
    found, after = [], ""
    while True:
        page = gateway.ok("GET", f"{path}{'&' if '?' in path else '?'}limit=2{after}")
        found.append(page[name])
        assert len(page[name]) <= 2
        if page["next"] is None:
            return found
        after = f"&after={page['next']}"


def test_every_list_has_pages(gateway: Gateway):
    topic = gateway.topic(partitions=2)
    for group in "edcba":
        gateway.ok("POST", "/v1/queues", {"topic": topic, "group": group})
        gateway.ok("POST", "/subscribe", {"group": f"{topic}-{group}", "topics": [topic]})
    messages = [{"value": f"{number}", "partition": number % 2} for number in range(5)]
    later = [{"value": "x", "delay": 1000 + number // 2, "id": f"{number}"} for number in range(5)]
    gateway.ok("POST", f"/v1/topics/{topic}/messages", messages + later)
    for path, name, item in (
        ("/v1/topics", "topics", lambda each: each["name"]),
        ("/v1/groups", "groups", lambda each: each["group"]),
        ("/v1/queues", "queues", lambda each: (each["topic"], each["group"])),
        (f"/v1/topics/{topic}/scheduled", "scheduled", lambda each: (each["at"], each["id"])),
        (f"/v1/queues/{topic}/messages?group=a", "messages", lambda each: each["id"]),
        (f"/v1/queues/{topic}/workers?group=a", "workers", lambda each: each["id"]),
    ):
        whole = gateway.ok("GET", path)[name]
        found = [item(each) for page in pages(gateway, path, name) for each in page]
        assert len(found) == len(set(found)), path
        if name == "messages":
            assert sorted(found) == sorted(map(item, whole))
            assert len(found) == 5
        else:
            assert found == list(map(item, whole)), path


@pytest.mark.parametrize("after", ["?", "", "WzFd"])
def test_a_page_begins_only_where_another_ended(gateway: Gateway, after: str):
    answer = gateway.call("GET", f"/v1/queues?after={after}")
    assert (answer.status, "after" in answer.error["message"]) == (400, True)


def test_a_long_page_of_a_queue_has_each_message_once(gateway: Gateway):
    topic = gateway.topic(partitions=3)
    gateway.ok("POST", "/v1/queues", {"topic": topic, "group": "g"})
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"key": n, "value": n} for n in range(260)])
    first = gateway.ok("GET", f"/v1/queues/{topic}/messages?limit=250")
    rest = gateway.ok("GET", f"/v1/queues/{topic}/messages?after={first['next']}")["messages"]
    assert len(rest) == 10
    assert sorted(each["message"]["value"] for each in first["messages"] + rest) == list(range(260))


def test_an_upload_of_several_batches_with_a_key_is_written_once_and_in_order(gateway: Gateway):
    topic = gateway.topic(partitions=1)
    to = f"/v1/topics/{topic}/messages"
    messages = [{"value": f"{number:01000}"} for number in range(5000)]
    first = gateway.ok("POST", to, messages, Idempotency_Key="upload")
    assert [each["offset"] for each in first["results"]] == list(range(5000))
    assert gateway.ok("POST", to, messages, Idempotency_Key="upload") == first
    assert count(gateway, topic) == 5000
