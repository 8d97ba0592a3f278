"""Which messages group members and event streams get over HTTP: with priorities, and after deletions."""

from __future__ import annotations

import json
import time

from millpond.testing import LocalCluster
from tests.support.expiring import expire_all
from tests.support.gateway import Gateway, next_event, open_stream


def send(gateway: Gateway, topic: str, value: str, priority: str = "normal") -> None:
    gateway.ok("POST", f"/v1/topics/{topic}/messages", {"value": value, "priority": priority})


def join(gateway: Gateway, topic: str) -> str:
    """Return the path of a new member of the group that has the topic's name."""
    return gateway.ok("POST", "/subscribe", {"group": topic, "topics": [topic]})["poll"].removesuffix("/poll")


def finish_one(gateway: Gateway, member: str) -> str:
    polled = gateway.ok("POST", f"{member}/poll", {"limit": 1, "wait": 30})
    gateway.ok("POST", f"{member}/commit", {"done": polled["done"]})
    (message,) = polled["messages"]
    return message["value"]


def committed(gateway: Gateway, group: str) -> dict[str, int]:
    return {each["topic"]: each["committed"] for each in gateway.ok("GET", f"/v1/groups/{group}")["offsets"]}


def test_a_member_gets_all_priorities_and_a_reset_covers_them(gateway: Gateway, topic: str):
    send(gateway, topic, "usual")
    send(gateway, topic, "urgent", "high")
    member = join(gateway, topic)
    assert {finish_one(gateway, member), finish_one(gateway, member)} == {"usual", "urgent"}
    send(gateway, topic, "of a new priority", "low")
    assert finish_one(gateway, member) == "of a new priority"
    gateway.ok("DELETE", member)

    names, path = [topic, f"{topic}.high", f"{topic}.low"], f"/v1/groups/{topic}/offsets"
    assert committed(gateway, topic) == dict.fromkeys(names, 1)
    changes = gateway.ok("POST", path, {"topic": topic, "to": "beginning"})["changes"]
    moves = {each["topic"]: (each["before"], each["after"], each["lag_after"]) for each in changes}
    assert moves == dict.fromkeys(names, (1, 0, 1))

    tomorrow = round(1000 * time.time()) + 86_400_000
    refused = gateway.call("POST", path, {"topic": topic, "timestamp": tomorrow})
    assert (refused.status, refused.error["code"]) == (400, "INVALID_REQUEST")
    assert committed(gateway, topic) == dict.fromkeys(names, 0)


def test_a_member_continues_after_a_trim_and_stops_at_expired_messages(
    gateway: Gateway, cluster: LocalCluster, topic: str
):
    def finish_one_and_leave() -> str:
        member = join(gateway, topic)
        value = finish_one(gateway, member)
        gateway.ok("DELETE", member)
        return value

    for value in ("read", "trimmed", "kept", "expired"):
        send(gateway, topic, value)
    assert finish_one_and_leave() == "read"
    with cluster.sync_client() as client:
        client.admin.trim_topic(topic, before=2)
    assert finish_one_and_leave() == "kept"

    expire_all(cluster.bootstrap, topic)
    send(gateway, topic, "later")
    member = join(gateway, topic)
    for _ in range(2):
        assert gateway.call("POST", f"{member}/poll", {"wait": 10}).error["code"] == "OFFSET_OUT_OF_RANGE"
    gateway.ok("DELETE", member)
    assert committed(gateway, topic) == {topic: 3}
    gateway.ok("POST", f"/v1/groups/{topic}/offsets", {"topic": topic, "shift": 0})
    assert finish_one_and_leave() == "later"


def test_a_member_is_told_of_trimmed_messages_until_it_confirms(
    gateway: Gateway, cluster: LocalCluster, topic: str
):
    for value in ("read", "trimmed", "trimmed", "kept", "last"):
        send(gateway, topic, value)
    member = join(gateway, topic)
    earlier = gateway.ok("POST", f"{member}/poll", {"limit": 1, "wait": 30})
    gateway.ok("POST", f"{member}/commit", {"done": earlier["done"]})
    gateway.ok("DELETE", member)
    with cluster.sync_client() as client:
        client.admin.trim_topic(topic, before=3)
    member = join(gateway, topic)
    for done in ("", earlier["done"]):  # as if the first response was lost
        polled = gateway.ok("POST", f"{member}/poll", {"limit": 1, "wait": 30, "done": done})
        assert (polled["skipped"], polled["messages"][0]["value"]) == (2, "kept")
    assert "skipped" not in gateway.ok("POST", f"{member}/poll", {"wait": 30, "done": polled["done"]})
    gateway.ok("DELETE", member)


def test_a_stream_reports_trimmed_messages_and_stops_at_expired_ones(
    gateway: Gateway, cluster: LocalCluster, topic: str
):
    def resumed(last_id: str, count: int = 1, query: str = "") -> list[dict[str, str]]:
        with open_stream(gateway, path + query, **{"Last-Event-ID": last_id}) as answer:
            assert next_event(answer)["event"] == "start"
            return [next_event(answer) for _ in range(count)]

    path = f"/v1/topics/{topic}/stream"
    for value in ("read", "trimmed", "trimmed"):
        send(gateway, topic, value)
    (read,) = resumed("")
    with cluster.sync_client() as client:
        client.admin.trim_topic(topic, before=3)
    (gap,) = resumed(read["id"])
    assert (gap["event"], json.loads(gap["data"])) == ("gap", {"skipped": 2})
    send(gateway, topic, "kept")
    (kept,) = resumed(gap["id"])
    assert json.loads(kept["data"])["value"] == "kept"

    send(gateway, topic, "expired")
    expire_all(cluster.bootstrap, topic)
    send(gateway, topic, "later")
    (failure,) = resumed(kept["id"])
    assert (failure["event"], json.loads(failure["data"])["code"]) == ("failure", "OFFSET_OUT_OF_RANGE")
    gap, later = resumed(kept["id"], 2, "?on_gap=warn")
    assert (json.loads(gap["data"]), json.loads(later["data"])["value"]) == ({"skipped": 1}, "later")


def test_a_stream_has_all_priorities_and_continues_in_each(gateway: Gateway, topic: str):
    def read(answer, count: int) -> tuple[set[str], str]:
        events = [next_event(answer) for _ in range(count)]
        return {json.loads(each["data"])["value"] for each in events}, events[-1]["id"]

    path = f"/v1/topics/{topic}/stream?start=end"
    send(gateway, topic, "too early", "high")
    with open_stream(gateway, path) as answer:
        next_event(answer)
        for priority in ("normal", "high", "low"):
            send(gateway, topic, priority, priority)
        values, last_id = read(answer, 3)
    assert values == {"normal", "high", "low"}

    priorities = ("critical", "high", "normal", "low")
    for priority in priorities:
        send(gateway, topic, f"{priority} meanwhile", priority)
    with open_stream(gateway, path, **{"Last-Event-ID": last_id}) as answer:
        next_event(answer)
        assert read(answer, 4)[0] == {f"{priority} meanwhile" for priority in priorities}
