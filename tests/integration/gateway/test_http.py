"""The HTTP gateway, as a program in another language uses it: a real process beside a real broker."""

from __future__ import annotations

import json
import resource
import socket
import threading
import time
from contextlib import ExitStack

import pytest

from millpond._local.ports import free_ports
from millpond.testing import LocalCluster
from millpond_gateway.shared.budget import BUDGET_BYTES, TURN_BYTES
from tests.support.gateway import Gateway, next_event, open_stream, running
from tests.support.waiting import block_until

IDLE_CONNECTIONS = 10_000


def values(answer):
    return [message["value"] for message in answer["messages"]]


@pytest.mark.everyday
def test_the_simplest_api_is_three_calls(gateway: Gateway):
    topic = gateway.topic()
    message = {"topic": topic, "key": "customer-7", "value": "created"}
    assert gateway.ok("POST", "/produce", message) == {"partition": 0, "offset": 0}
    assert gateway.ok("POST", "/produce", {"topic": topic, "value": "paid"}) == {"partition": 0, "offset": 1}

    found = gateway.ok("GET", f"/consume?topic={topic}&partition=0&offset=0&count=10")
    assert values(found) == ["created", "paid"]
    assert found["messages"][0]["key"] == "customer-7"
    assert found["next_offset"] == 2

    joined = gateway.ok("POST", "/subscribe", {"group": topic, "topics": [topic]})
    assert joined["assigned_partitions"] == [{"topic": topic, "partition": 0}]
    assert values(gateway.ok("POST", joined["poll"])) == ["created", "paid"]


def test_every_value_comes_back_as_it_was(gateway: Gateway):
    """JSON as JSON, text as text even if it looks like JSON, numbers with every digit, and any bytes."""
    topic = gateway.topic()
    kinds = ["text", '{"a": 1}', "17", "", None, {"a": [1, None]}, [], 17, True, {"base64": "/w=="}]
    sent = gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": value} for value in kinds])
    assert [result["offset"] for result in sent["results"]] == list(range(len(kinds)))
    long = b'{"value": {"n": 1.10, "n": 123456789012345678901234567890}, "headers": {"h": "x"}}'
    gateway.ok("POST", f"/v1/topics/{topic}/messages", long, Content_Type="application/json; charset=UTF-8")
    gateway.ok("POST", f"/v1/topics/{topic}/messages?key=k", b"\x00\xff", Content_Type="image/png")

    answer = gateway.call("GET", f"/v1/topics/{topic}/partitions/0/messages")
    assert values(answer.json)[: len(kinds)] == kinds
    assert b'{"n": 1.10, "n": 123456789012345678901234567890}' in answer.body
    raw = answer.json["messages"][-1]
    assert (raw["key"], raw["value"]) == ("k", {"base64": "AP8="})
    assert raw["headers"] == {"content-type": "image/png"}


def test_messages_have_one_result_each_also_if_some_are_refused(gateway: Gateway):
    topic = gateway.topic(partitions=2)
    wanted = [
        {"value": "a", "partition": 1, "timestamp": 5},
        {"value": "b", "partition": 7},
        {"value": "c", "partition": 1, "key": "k", "headers": {"h": {"base64": "/w=="}}},
    ]
    answer = gateway.call("POST", f"/v1/topics/{topic}/messages", wanted)
    assert answer.status == 404
    assert answer.error["code"] == "UNKNOWN_PARTITION"
    first, second, third = answer.json["results"]
    assert first == {"topic": topic, "partition": 1, "offset": 0, "timestamp": 5}
    assert second["error"]["outcome"] == "not_written"
    assert third["offset"] == 1
    found = gateway.ok("GET", f"/v1/topics/{topic}/partitions/1/messages?limit=1&offset=1")
    assert found["messages"][0]["headers"] == {"h": {"base64": "/w=="}}


def test_a_reader_waits_for_the_next_message(gateway: Gateway):
    topic = gateway.topic()
    path = f"/v1/topics/{topic}/partitions/0/messages"
    assert gateway.ok("GET", path) == {"messages": [], "next_offset": 0}
    found = []
    waiting = threading.Thread(target=lambda: found.append(gateway.ok("GET", f"{path}?offset=0&wait=30")))
    waiting.start()
    gateway.ok("POST", f"{path.partition('/partitions')[0]}/messages", {"value": "now"})
    waiting.join()
    assert values(found[0]) == ["now"]
    later = int(time.time() * 1000) + 3_600_000
    assert gateway.ok("GET", f"{path}?timestamp={later}")["next_offset"] == 1


def test_a_stream_continues_where_it_was(gateway: Gateway):
    topic = gateway.topic()
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": "a\nb"}, {"value": "c"}])
    with open_stream(gateway, f"/v1/topics/{topic}/stream") as answer:
        assert next_event(answer)["id"].endswith(",0:0")
        first, second = next_event(answer), next_event(answer)
    assert [json.loads(event["data"])["value"] for event in (first, second)] == ["a\nb", "c"]
    with open_stream(gateway, f"/v1/topics/{topic}/stream", **{"Last-Event-ID": first["id"]}) as answer:
        assert next_event(answer)["id"] == first["id"]
        assert next_event(answer)["data"] == second["data"]


def test_a_stream_that_starts_at_the_end_misses_nothing_while_it_is_away(gateway: Gateway):
    """Not even in a partition that had no message before."""
    topic = gateway.topic(partitions=2)
    to, path = f"/v1/topics/{topic}/messages", f"/v1/topics/{topic}/stream?start=end"
    gateway.ok("POST", to, {"value": "before", "partition": 1})
    with open_stream(gateway, path) as answer:
        position = next_event(answer)["id"]
    indented = b'{"partition": 1, "value": {\n  "a": [\n 1]\n}}'
    gateway.ok("POST", to, indented, Content_Type="application/json")
    with open_stream(gateway, path, **{"Last-Event-ID": position}) as answer:
        next_event(answer)
        assert json.loads(next_event(answer)["data"])["value"] == {"a": [1]}
    assert gateway.call("HEAD", path).status == 200


def recreate(gateway: Gateway, topic: str, new_values: list[str]) -> None:
    gateway.ok("DELETE", f"/v1/topics/{topic}")
    gateway.ok("POST", "/v1/topics", {"name": topic, "partitions": 1})
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": each} for each in new_values])


@pytest.mark.parametrize("start", ["beginning", "end"])
def test_a_stream_reads_a_recreated_topic_from_its_beginning(gateway: Gateway, start: str):
    topic = gateway.topic()
    path = f"/v1/topics/{topic}/stream?start={start}"
    with open_stream(gateway, path) as answer:
        next_event(answer)
        gateway.ok("POST", f"/v1/topics/{topic}/messages", {"value": "old"})
        last_id = next_event(answer)["id"]
    recreate(gateway, topic, ["first", "second"])
    with open_stream(gateway, path, **{"Last-Event-ID": last_id}) as answer:
        next_event(answer)
        first = next_event(answer)
    assert json.loads(first["data"])["value"] == "first"
    with open_stream(gateway, path, **{"Last-Event-ID": first["id"]}) as answer:
        next_event(answer)
        assert json.loads(next_event(answer)["data"])["value"] == "second"


def test_an_open_stream_ends_with_its_topic_although_another_has_the_name(gateway: Gateway):
    """Its ids would mix positions in the two topics. A slow caller keeps it from seeing the name unused."""
    topic = gateway.topic()
    old = "x" * 500_000
    for _ in range(40):  # more than the sockets hold
        gateway.ok("POST", f"/v1/topics/{topic}/messages", {"value": old})
    with open_stream(gateway, f"/v1/topics/{topic}/stream") as answer:
        next_event(answer)
        event = next_event(answer)
        gateway.ok("GET", f"/v1/topics/{topic}/partitions/0/messages?offset=30")  # the stream fills them
        recreate(gateway, topic, ["new"])
        while old in event["data"]:
            event = next_event(answer)
    assert event.get("event") == "failure"
    assert "UNKNOWN_TOPIC" in event["data"]


def test_callers_that_pause_get_every_message_once_although_they_outnumber_the_turns(gateway: Gateway):
    topic = gateway.topic(partitions=2)
    sent = [f"{number:03}" * 20_000 for number in range(100)]  # more than the sockets hold
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"key": each[:3], "value": each} for each in sent])
    with ExitStack() as stack:
        streams = [
            stack.enter_context(open_stream(gateway, f"/v1/topics/{topic}/stream"))
            for _ in range(BUDGET_BYTES // 2 // TURN_BYTES + 3)
        ]
        for answer in streams[-1], *streams[:3]:
            assert next_event(answer)["event"] == "start"
            assert sorted(json.loads(next_event(answer)["data"])["value"] for _ in sent) == sent


def test_a_stream_continues_at_the_id_of_a_released_version(gateway: Gateway):
    topic = gateway.topic()
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": "a"}, {"value": "b"}])
    with open_stream(gateway, f"/v1/topics/{topic}/stream", **{"Last-Event-ID": "0:1"}) as answer:
        next_event(answer)
        assert json.loads(next_event(answer)["data"])["value"] == "b"


BAD_BODIES = [
    (b"", "the body is empty"),
    (b'{"topic": "t", "val', "truncated"),
    (b'{"topic": "t", "value": "x"} {}', "trailing characters"),
    (b'{"topic": "t"}', "`value`"),
    (b'{"topic": "t", "value": "x", "colour": 1}', "`colour`"),
    (b'{"topic": "t", "topic": "u", "value": "x"}', "'topic' is given twice"),
    (b'{"t\\u006fpic": "t", "topic": "u", "value": "x"}', "'topic' is given twice"),
    (b'{"topic": "t", "value": 1e999}', "out of range"),
    (b'{"topic": "t", "value": "\xff"}', "UTF-8"),
    (b'{"topic": "t", "value": {"base64": "?"}}', "base64"),
    (b'{"topic": 17, "value": "x"}', "topic: Expected `str`"),
    (b'{"topic": "t", "value": ' + b"[" * 100_000 + b"]" * 100_000 + b"}", "levels deep"),
]


@pytest.mark.parametrize(("body", "reason"), BAD_BODIES, ids=[reason for _, reason in BAD_BODIES])
def test_a_bad_body_is_refused_with_what_is_wrong(gateway: Gateway, body: bytes, reason: str):
    answer = gateway.call("POST", "/produce", body)
    assert answer.status == 400
    assert reason in answer.error["message"]
    assert answer.error["code"] == "INVALID_REQUEST"


def test_one_field_that_is_given_twice_is_found_among_many_messages(gateway: Gateway):
    topic = gateway.topic()
    body = b'[{"value": "a", "key": "k"}, {"value": "b", "key": "k", "key": "l"}, {"value": "c"}]'
    answer = gateway.call("POST", f"/v1/topics/{topic}/messages", body, Content_Type="application/json")
    assert "'key' is given twice" in answer.error["message"]


def test_other_bad_requests_say_what_is_wrong(gateway: Gateway):
    topic = gateway.topic(partitions=2)
    read = f"/v1/topics/{topic}/partitions/0/messages"
    to = f"/v1/topics/{topic}/messages"
    cases = [
        ("GET", "/nope", None, {}, 404, "/docs"),
        ("GET", "/api/v1/topics", None, {}, 404, "mean /v1/topics?"),
        ("GET", "/api/v1/queues/orders/stats", None, {}, 404, "mean /v1/queues/{topic}"),
        ("PUT", "/produce", None, {}, 405, "PUT"),
        ("GET", f"{read}?ofset=1", None, {}, 400, "`ofset`"),
        ("GET", f"{read}?offset=1&offset=2", None, {}, 400, "'offset' is given twice"),
        ("GET", f"{read}?offset=99999999999999999999999", None, {}, 400, "offset"),
        ("GET", f"{read}?offset=1", None, {}, 416, "begin at 0 and end before 0"),
        ("GET", f"/v1/topics/{topic}/partitions/x/messages", None, {}, 400, "partition"),
        ("GET", f"/consume?topic={topic}", None, {}, 400, "'partition' is missing"),
        ("GET", "/v1/topics/absent", None, {}, 404, "absent"),
        ("POST", "/v1/topics", {"name": topic}, {}, 409, topic),
        ("POST", "/v1/topics", {"name": "a b"}, {}, 400, "a b"),
        ("POST", to, b"x", {"Content-Encoding": "br"}, 415, "gzip"),
        ("POST", to, b"{}", {"Content-Type": "application/json; charset=latin-1"}, 415, "latin-1"),
        ("POST", to, b'{"value": 1', {"Content-Type": "application/x-www-form-urlencoded"}, 400, "JSON"),
        ("POST", to, b"x", {"Sec-Fetch-Site": "cross-site"}, 403, "another site"),
        ("POST", to, b"x", {"Origin": "http://evil.example"}, 403, "another site"),
        ("GET", read, None, {"Host": "evil.example:7075"}, 403, "--allow-host"),
        ("POST", to, b"x" * (2 << 20), {}, 413, "1048576"),
        ("POST", to, [{"value": "x"}, {"value": "x", "ttl": 0}], {}, 400, "ttl"),
    ]
    for method, path, body, headers, status, reason in cases:
        answer = gateway.call(method, path, body, **headers)
        assert (answer.status, reason in answer.error["message"]) == (status, True), (path, answer.body)


def test_a_body_that_is_too_long_or_ends_early_harms_nobody(gateway: Gateway):
    host, _, port = gateway.address.rpartition(":")
    head = b"POST /produce HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
    with socket.create_connection((host, int(port)), timeout=30) as caller:
        caller.sendall(head % (1 << 30))
        assert caller.recv(1000).startswith(b"HTTP/1.1 413 ")
    with socket.create_connection((host, int(port)), timeout=30) as caller:
        caller.sendall(head % 100 + b'{"topic": "t"')
        caller.shutdown(socket.SHUT_WR)
        caller.recv(1000)
    assert gateway.ok("GET", "/readyz") == {"ready": True}


def test_thousands_of_idle_connections_keep_nobody_waiting(gateway: Gateway):
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < IDLE_CONNECTIONS + 1000:
        pytest.skip(f"{hard} open files are allowed here, which is too few")
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    host, _, port = gateway.address.rpartition(":")
    with ExitStack() as stack:
        for _ in range(IDLE_CONNECTIONS):
            stack.enter_context(socket.create_connection((host, int(port)), timeout=30))
        assert gateway.ok("GET", "/readyz") == {"ready": True}


def test_a_cluster_that_is_away_is_waited_for_with_503():
    (port,) = free_ports(1)
    with running(f"127.0.0.1:{port}") as alone:
        answer = alone.call("POST", "/produce", {"topic": "t", "value": "x"})
        assert answer.status == 503
        assert int(answer.headers["Retry-After"]) > 0
        assert answer.error["code"] == "CLUSTER_UNAVAILABLE"
        assert answer.error["retriable"] is True


def test_a_topic_keeps_its_declared_settings_and_the_order_of_its_keys(gateway: Gateway):
    topic = gateway.topic()
    gateway.ok("POST", "/v1/topics", {"name": topic, "exist_ok": True})
    differing = {"name": topic, "exist_ok": True, "config": {"retention_ms": None}}
    assert gateway.call("POST", "/v1/topics", differing).error["code"] == "INVALID_CONFIG"
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"key": "k", "value": "v"}])
    assert len(gateway.ok("PATCH", f"/v1/topics/{topic}", {"partitions": 2})["partitions"]) == 2
    assert gateway.call("PATCH", f"/v1/topics/{topic}", {"partitions": 5}).error["code"] == "INVALID_REQUEST"
    grown = gateway.ok("PATCH", f"/v1/topics/{topic}", {"partitions": 5, "reorder_keys": True})
    assert len(grown["partitions"]) == 5


def test_topics_are_administered(gateway: Gateway):
    topic = gateway.topic()
    assert topic in [each["name"] for each in gateway.ok("GET", "/v1/topics")["topics"]]
    changed = gateway.ok(
        "PATCH", f"/v1/topics/{topic}", {"partitions": 2, "config": {"retention_ms": 60_000}}
    )
    assert len(changed["partitions"]) == 2
    assert gateway.ok("GET", f"/v1/topics/{topic}")["config"]["retention_ms"] == "60000"
    gateway.ok("DELETE", f"/v1/topics/{topic}")
    assert gateway.call("GET", f"/v1/topics/{topic}").status == 404
    assert gateway.ok("GET", "/v1/cluster")["brokers"][0]["state"] == "running"


def test_a_member_gets_messages_again_until_they_are_done_through_any_gateway(
    gateway: Gateway, cluster: LocalCluster
):
    topic = gateway.topic()
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": str(number)} for number in range(4)])
    with running(cluster.bootstrap) as other:
        joined = other.ok("POST", "/subscribe", {"group": topic, "topics": [topic], "timeout": 3})
        first = other.ok("POST", joined["poll"], {"limit": 2, "wait": 30})
        assert values(first) == ["0", "1"]
        assert other.ok("POST", joined["poll"], {"limit": 2}) == first
        second = other.ok("POST", joined["poll"], {"done": first["done"], "limit": 1, "wait": 30})
        assert values(second) == ["2"]
        other.process.kill()
        other.process.wait()
    # Its session has to end first.
    third = gateway.ok("POST", joined["poll"], {"done": second["done"], "wait": 30})
    assert values(third) == ["3"]
    member = joined["poll"].removesuffix("/poll")
    assert gateway.ok("POST", f"{member}/heartbeat")["assigned_partitions"]
    gateway.ok("POST", f"{member}/commit", {"done": third["done"]})
    gateway.ok("DELETE", member)
    gateway.ok("DELETE", member)  # the first answer may have been lost
    group = gateway.ok("GET", f"/v1/groups/{topic}")
    assert (group["members"], group["offsets"][0]["committed"]) == ([], 4)
    back = gateway.ok("POST", f"/v1/groups/{topic}/offsets", {"topic": topic, "to": 1})
    assert back["offsets"] == {"0": 1}
    gateway.ok("DELETE", f"/v1/groups/{topic}")
    assert topic not in [each["group"] for each in gateway.ok("GET", "/v1/groups")["groups"]]


def test_what_is_done_of_a_deleted_topic_skips_nothing_in_a_new_one_with_its_name(
    gateway: Gateway, cluster: LocalCluster
):
    topic = gateway.topic()
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": "old"}])
    joined = gateway.ok("POST", "/subscribe", {"group": topic, "topics": [topic]})
    old = gateway.ok("POST", joined["poll"], {"wait": 30})
    with cluster.sync_client() as client, client.producer() as producer:
        client.admin.delete_topic(topic)
        client.admin.create_topic(topic, partitions=1)
        producer.send_many(topic, [b"first", b"second"])
        while [each.committed for each in client.admin.describe_group(topic).offsets] != [0]:
            pass
    assert gateway.call("POST", joined["poll"], {"done": old["done"]}).status == 409
    assert values(gateway.ok("POST", joined["poll"], {"wait": 30})) == ["first", "second"]
    gateway.ok("DELETE", joined["poll"].removesuffix("/poll"))


def test_the_description_names_every_route(gateway: Gateway):
    description = gateway.ok("GET", "/openapi.json")
    assert {"/produce", "/consume", "/subscribe", "/v1/topics"} <= description["paths"].keys()


def test_messages_can_be_urgent_and_be_sent_later(gateway: Gateway):
    topic = gateway.topic()
    to = f"/v1/topics/{topic}/messages"
    later = [
        {"value": "soon", "delay": 0.1},
        {"value": "never", "delay": 3600, "id": "reminder", "key": "k"},
        {"value": "at once", "priority": "high", "ttl": 60},
    ]
    soon, never, now = gateway.ok("POST", to, later)["results"]
    assert (never["id"], soon["at"] < never["at"], now["offset"]) == ("reminder", True, 0)
    read = f"/v1/topics/{topic}/partitions/0/messages?wait=30"
    assert values(gateway.ok("GET", read)) == ["soon"], "the urgent one is in a topic of its own"
    (waiting,) = gateway.ok("GET", f"/v1/topics/{topic}/scheduled")["scheduled"]
    assert (waiting["id"], waiting["key"]) == ("reminder", "k")
    gateway.ok("POST", to, {"value": "replaced", "delay": 3600, "id": "reminder"})
    stale = f"/v1/topics/{topic}/scheduled/reminder?if_version={waiting['version']}"
    assert gateway.call("DELETE", stale).status == 404
    gateway.ok("DELETE", f"/v1/topics/{topic}/scheduled/reminder")
    assert gateway.call("DELETE", f"/v1/topics/{topic}/scheduled/reminder").status == 404
    for fields, reason in (
        ({"delay": 1, "at": 1}, "delay and at exclude each other"),
        ({"delay": 1, "partition": 0}, "partition and delay exclude each other"),
        ({"cron": "* * * * *"}, "cron needs an id"),
        ({"id": "x"}, "id needs delay, at, cron or every"),
        ({"every": 10, "ttl": 5}, "every needs an id"),
        ({"cron": "never", "id": "x"}, "cron"),
    ):
        assert reason in gateway.call("POST", to, {"value": "x", **fields}).error["message"]


def test_queues_are_set_up_and_paused(gateway: Gateway):
    topic = gateway.topic()
    counted = gateway.ok("POST", "/v1/queues", {"topic": topic, "group": "mailer", "retries": 2})
    assert counted["retries"] == [5, 15]
    made = gateway.ok("POST", "/v1/queues", {"topic": topic, "group": "mailer", "retries": [1, 5]})
    assert (made["retries"], made["paused"]) == ([1, 5], False)
    assert gateway.ok("PATCH", f"/v1/queues/{topic}", {"lease": 30, "retries": None})["retries"] is None
    gateway.ok("POST", f"/v1/queues/{topic}/pause?group=mailer")
    (found,) = [each for each in gateway.ok("GET", "/v1/queues")["queues"] if each["topic"] == topic]
    assert (found["group"], found["lease"], found["paused"]) == ("mailer", 30, True)
    gateway.ok("POST", f"/v1/queues/{topic}/resume")
    assert gateway.call("PATCH", f"/v1/queues/{topic}?group=absent", {"lease": 1}).status == 404


def test_a_queue_is_counted_by_priority(gateway: Gateway):
    topic = gateway.topic()
    gateway.ok("POST", "/v1/queues", {"topic": topic, "group": "mailer", "give_up_after": 0.001})
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": "v", "priority": "high"}])
    (got,) = gateway.ok("POST", f"/v1/queues/{topic}/receive", {"group": "mailer", "wait": 30})["messages"]
    gateway.ok(
        "POST", f"/v1/topics/{topic}/messages", [{"value": "v", "priority": "low"}] * 3 + [{"value": "v"}]
    )
    gateway.ok("POST", "/v1/queues/settle", [{"receipt": got["receipt"], "outcome": "nack"}])

    def counts():
        found = gateway.ok("GET", f"/v1/queues/{topic}/priority/stats")["priorities"]
        return [(each["priority"], each["ready"], each["dead"]) for each in found]

    wanted = [("critical", 0, 0), ("high", 0, 1), ("normal", 1, 0), ("low", 3, 0), ("background", 0, 0)]
    block_until(lambda: counts() == wanted)
    assert gateway.call("GET", f"/v1/queues/{topic}/priority/stats?group=absent").status == 404


def test_the_pages_have_a_policy_that_runs_only_their_own_scripts(gateway: Gateway):
    for path, script in (("/", "/static/main.js"), ("/docs", "/static/docs.js")):
        page = gateway.call("GET", path)
        assert script.encode() in page.body
        assert "default-src 'self';" in page.headers["Content-Security-Policy"]
        assert "unsafe" not in page.headers["Content-Security-Policy"]
        assert gateway.call("GET", script).headers["Cache-Control"] == "no-cache"


def test_a_queue_is_worked_on_through_any_gateway(gateway: Gateway, cluster: LocalCluster):
    topic = gateway.topic()
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": {"n": number}} for number in range(3)])
    take = {"group": "mailer", "max": 10, "wait": 30}
    messages = []
    while len(messages) < 3:
        messages += gateway.ok("POST", f"/v1/queues/{topic}/receive", take)["messages"]
    assert [message["value"] for message in messages] == [{"n": 0}, {"n": 1}, {"n": 2}]
    first, second, third = (message["receipt"] for message in messages)
    outcomes = [{"receipt": first}, {"receipt": second, "outcome": "reject", "reason": "no such address"}]
    with running(cluster.bootstrap) as other:
        assert other.ok("POST", "/v1/queues/extend", {"receipts": [third], "lease": 600}) == {"results": [{}]}
        assert other.ok("POST", "/v1/queues/settle", outcomes) == {"results": [{}, {}]}
    found = gateway.ok("GET", f"/v1/queues/{topic}")
    assert (found["group"], found["leased"], found["ready"]) == ("mailer", 1, 0)
    gateway.ok("POST", "/v1/queues/settle", [{"receipt": third, "outcome": "release"}])
    (again,) = gateway.ok("POST", f"/v1/queues/{topic}/receive", take)["messages"]
    assert (again["id"], again["attempt"]) == (messages[2]["id"], 1)
    # elasticmq#632: one receipt that was none kept the others from being settled.
    three = [{"receipt": third}, {"receipt": "x"}, {"receipt": again["receipt"]}]
    late = gateway.call("POST", "/v1/queues/settle", three)
    assert (late.status, late.error["code"]) == (409, "LEASE_LOST")
    assert late.json["results"][1]["error"]["code"] == "INVALID_REQUEST"
    assert late.json["results"][2] == {}
    assert gateway.ok("GET", f"/v1/queues/{topic}")["leased"] == 0

    assert gateway.ok("POST", "/v1/queues/settle", []) == {"results": []}, "there was no work"

    dead = f"/v1/queues/{topic}/messages?state=dead"
    letters = block_until(lambda: gateway.ok("GET", dead)["messages"])
    assert (letters[0]["reason"], letters[0]["message"]["value"]) == ("no such address", {"n": 1})
    assert gateway.ok("POST", f"/v1/queues/{topic}/redrive?dry_run=true") == {"count": 1}
    assert gateway.ok("POST", f"/v1/queues/{topic}/redrive?id={letters[0]['id']}") == {"count": 1}
    (back,) = gateway.ok("POST", f"/v1/queues/{topic}/receive", take)["messages"]
    assert back["value"] == {"n": 1}


def test_a_message_is_followed_and_its_trace_is_recorded(cluster: LocalCluster, monkeypatch):
    monkeypatch.setenv("MILLPOND_TRACING", "sample=0")
    given = "4bf92f3577b34da6a3ce929d0e0e4736"
    with running(cluster.bootstrap) as gateway:
        topic = gateway.topic()
        message = {"topic": topic, "value": "job"}
        gateway.ok("POST", "/produce", message, traceparent=f"00-{given}-00f067aa0ba902b7-01")
        gateway.ok("POST", "/produce", message)
        gateway.ok("POST", f"/v1/queues/{topic}/receive", {"group": "g", "wait": 30})

        traced = gateway.ok("GET", f"/v1/trace?topic={topic}&partition=0&offset=0")
        assert (traced["state"], traced["message"]["value"]) == ("replicated", "job")
        assert [(each["group"], each["state"]) for each in traced["queues"]] == [("g", "leased")]
        assert gateway.ok("GET", f"/v1/trace?id={topic}-0-0")["offset"] == 0
        assert gateway.call("GET", f"/v1/trace?topic={topic}&partition=0").status == 400
        assert gateway.call("GET", f"/v1/trace?topic={topic}&partition=0&offset=0&id=").status == 400

        while not (found := gateway.ok("GET", f"/v1/traces?topic={topic}")["traces"]):
            pass  # spans are stored within a second
        assert [trace["id"] for trace in found] == [given]
        step, *_ = gateway.ok("GET", f"/v1/traces/{given}")["steps"]
        assert (step["name"], step["parent_id"], step["about"]["offset"]) == (
            "publish",
            "00f067aa0ba902b7",
            0,
        )
        assert gateway.ok("GET", f"/v1/traces/stats?topic={topic}")["traces"] == 1
        told = gateway.call("GET", "/metrics").body.decode()
        assert 'millpond_client_records_sent_total{client_id="millpond-gateway"} ' in told


def test_tenants_take_turns_in_a_queue_that_is_set_up_and_worked_on_over_http(gateway: Gateway):
    topic = gateway.topic()
    gateway.ok("POST", "/v1/queues", {"topic": topic, "group": "g", "fair": "header:tenant"})
    jobs = [{"value": tenant, "headers": {"tenant": tenant}} for tenant in ["big"] * 100 + ["small"]]
    gateway.ok("POST", f"/v1/topics/{topic}/messages", jobs)
    first = []
    while len(first) < 10:
        first += gateway.ok("POST", f"/v1/queues/{topic}/receive", {"group": "g", "max": 10, "wait": 30})[
            "messages"
        ]
    assert "small" in [message["value"] for message in first]
    assert gateway.call("PATCH", f"/v1/queues/{topic}", {"order": "key"}).status == 400
    assert gateway.ok("PATCH", f"/v1/queues/{topic}", {"fair": None})["fair"] is None
