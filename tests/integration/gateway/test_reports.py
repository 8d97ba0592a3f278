"""What users of comparable gateways have reported. Each test names the report, and what happened there."""

from __future__ import annotations

import json
import socket
import threading

from tests.support.awake import awake
from tests.support.gateway import Gateway


def test_one_value_that_is_no_json_hides_no_others(gateway: Gateway):
    """strimzi-kafka-bridge#373: reading ended with an error at one that said it was JSON and was not."""
    topic = gateway.topic()
    broken = {"value": '{"a": ', "headers": {"content-type": "application/json"}}
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": {"n": 1}}, broken, {"value": {"n": 2}}])
    found = gateway.ok("GET", f"/consume?topic={topic}")["messages"]
    assert [message["value"] for message in found] == [{"n": 1}, '{"a": ', {"n": 2}]


def test_a_member_without_partitions_does_not_wait_for_others_to_leave(gateway: Gateway):
    """kafka-rest#597: its request for messages hung, whatever its timeout was."""
    topic = gateway.topic()
    subscription = {"group": topic, "topics": [topic]}
    gateway.ok("POST", "/subscribe", subscription)
    second = gateway.ok("POST", "/subscribe", subscription)
    started = awake()
    assert gateway.ok("POST", second["poll"], {"wait": 1})["messages"] == []
    assert awake() - started < 8


def test_a_message_that_is_given_back_ends_a_long_poll(gateway: Gateway):
    """elasticmq#81: it was handed out only when the time to wait had passed."""
    topic = gateway.topic()
    gateway.ok("POST", f"/v1/topics/{topic}/messages", {"value": "job"})
    receive = f"/v1/queues/{topic}/receive"
    (first,) = gateway.ok("POST", receive, {"group": "g", "wait": 30})["messages"]
    found = []
    waiting = threading.Thread(
        target=lambda: found.append(gateway.ok("POST", receive, {"group": "g", "wait": 60}))
    )
    started = awake()
    waiting.start()
    gateway.ok("POST", "/v1/queues/settle", [{"receipt": first["receipt"], "outcome": "release"}])
    waiting.join()
    assert [message["value"] for message in found[0]["messages"]] == ["job"]
    assert awake() - started < 30


def test_names_with_slashes_and_signs_are_found_again(gateway: Gateway):
    """rabbitmq-management#140 and #351: what had an unusual name could be made, but not deleted."""
    topic = gateway.topic()
    to, waiting = f"/v1/topics/{topic}/messages", f"/v1/topics/{topic}/scheduled"
    for name, address in (("a/b?c#d", "a%2Fb%3Fc%23d"), ("ä +%2F", "%C3%A4%20%2B%252F"), ("x\n", "x%0A")):
        gateway.ok("POST", to, {"value": "x", "delay": 3600, "id": name})
        assert [each["id"] for each in gateway.ok("GET", waiting)["scheduled"]] == [name]
        gateway.ok("DELETE", f"{waiting}/{address}")
    assert gateway.ok("GET", waiting)["scheduled"] == []


def test_a_receiver_that_has_gone_takes_no_message_along(gateway: Gateway):
    """aws-sdk-js#2350: the next message was handed to a request whose caller had ended, and hidden."""
    topic = gateway.topic()
    receive = f"/v1/queues/{topic}/receive"
    assert gateway.ok("POST", receive, {"group": "g"}) == {"messages": []}
    body = json.dumps({"group": "g", "wait": 60}).encode()
    head = f"POST {receive} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
    host, _, port = gateway.address.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=30) as caller:
        caller.sendall(head.encode() + body)
        gateway.ok("GET", "/readyz")
    gateway.ok("POST", f"/v1/topics/{topic}/messages", {"value": "job"})
    started = awake()
    (job,) = gateway.ok("POST", receive, {"group": "g", "wait": 60})["messages"]
    assert (job["value"], job["attempt"]) == ("job", 1)
    assert awake() - started < 30


def test_a_message_that_is_refused_is_no_success(gateway: Gateway):
    """kafka-rest#586 and #387: the status was 200 although nothing was written."""
    topic = gateway.topic()
    answer = gateway.call(
        "POST", f"/v1/topics/{topic}/messages", [{"value": "x" * (2 << 20)}, {"value": "y"}]
    )
    assert answer.status == 413
    assert [("error" in result) for result in answer.json["results"]] == [True, False]
