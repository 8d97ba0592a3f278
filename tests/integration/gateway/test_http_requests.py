"""What an HTTP request says is followed or refused, and never dropped."""

from __future__ import annotations

import gzip
import json
import random
import re
from codecs import BOM_UTF8
from datetime import UTC, datetime, timedelta

import pytest

from millpond_gateway.http.app import OPERATIONS
from millpond_gateway.http.pages import encode_opaque
from tests.support.gateway import Gateway

JSON = "application/json"
FORM = "application/x-www-form-urlencoded"
NOON_MS = 1_738_324_800_000
"""2025-01-31T12:00:00Z"""


@pytest.fixture
def to(topic: str) -> str:
    return f"/v1/topics/{topic}/messages"


def stored(gateway: Gateway, topic: str, field: str = "value") -> list:
    return [each[field] for each in gateway.ok("GET", f"/consume?topic={topic}")["messages"]]


def typed(kind: str | None) -> dict[str, str]:
    return {} if kind is None else {"Content-Type": kind}


def test_a_purge_follows_the_options_in_its_body(gateway: Gateway, topic: str, to: str):
    gateway.ok("POST", f"/v1/queues?topic={topic}&group=g")
    gateway.ok("POST", to, [{"value": "job"}] * 5)
    purge = f"/v1/queues/{topic}/purge"
    assert gateway.ok("POST", purge, {"state": "dead", "dry_run": True}) == {"count": 0}
    assert gateway.ok("POST", f"{purge}?limit=2", {"dry_run": True}) == {"count": 2}
    for query, body, reason in (
        ("", {"dryrun": True}, "`dryrun`"),
        ("", b"dry_run=true", "not JSON"),
        ("", [{"dry_run": True}], "Expected `object`"),
        ("?dry_run=false", {"dry_run": True}, "given twice"),
    ):
        assert reason in gateway.call("POST", purge + query, body).error["message"]
    assert gateway.ok("GET", f"/v1/queues/{topic}", {"group": "g"})["ready"] == 5
    assert gateway.ok("PATCH", f"/v1/queues/{topic}?lease=7", {"group": "g"})["lease"] == 7
    assert len(gateway.ok("POST", f"/v1/queues/{topic}/receive?group=g&max=1&wait=30")["messages"]) == 1


@pytest.mark.parametrize("operation", OPERATIONS, ids=lambda each: each.run.__name__)
def test_every_route_refuses_an_unknown_option_in_the_query_and_in_the_body(gateway: Gateway, operation):
    path = re.sub(r"{\w+}", "x", operation.path.replace("{partition}", "0"))
    in_query = gateway.call(operation.method, f"{path}?colour=red")
    assert (in_query.status, "`colour`" in in_query.error["message"]) == (400, True)
    body = [{"colour": "red"}] if path.endswith("/settle") else {"colour": "red"}
    in_body = gateway.call(operation.method, path, body)
    assert (in_body.status, "`colour`" in in_body.error["message"]) == (400, True)


def test_options_in_the_query_apply_to_every_message(gateway: Gateway, topic: str, to: str):
    gateway.ok("POST", f"{to}?key=k", [{"value": "a"}, {"value": "b"}])
    gateway.ok("POST", f"{to}?key=&ttl=60", b"c", Content_Type="text/csv")
    gateway.ok("POST", f"/produce?topic={topic}&key=%C3%A4&value=d")
    assert stored(gateway, topic) == ["a", "b", "c", "d"]
    assert stored(gateway, topic, "key") == ["k", "k", "", "ä"]
    assert stored(gateway, topic, "headers")[2].keys() == {"content-type", "millpond-expires"}
    assert gateway.ok("POST", f"{to}?delay=600&id=later", b"e")["results"][0]["id"] == "later"
    assert "given twice" in gateway.call("POST", f"{to}?key=k", {"value": 1, "key": "l"}).error["message"]
    assert "same id" in gateway.call("POST", f"{to}?delay=9&id=x", [{"value": 1}] * 2).error["message"]
    assert "UTF-8" in gateway.call("POST", f"{to}?key=%FF", b"x").error["message"]


@pytest.mark.parametrize("headers", [{}, {"Idempotency-Key": "order"}], ids=["plain", "with a key"])
@pytest.mark.parametrize("partitions", [[None], [None, 0, 1]], ids=["by key", "also by number"])
def test_the_messages_of_a_request_keep_their_order(gateway: Gateway, partitions: list, headers: dict):
    topic, chance = gateway.topic(partitions=2), random.Random(1)
    options = {
        "key": [None, "a", "b", "c", "d"],
        "partition": partitions,
        "ttl": [None, 60, 600],
        "priority": [None, "normal", "high"],
    }
    messages = [
        {"value": number} | {name: chance.choice(choices) for name, choices in options.items()}
        for number in range(200)
    ]
    results = gateway.ok("POST", f"/v1/topics/{topic}/messages", messages, **headers)["results"]
    offsets, places = {}, {}
    for message, result in zip(messages, results, strict=True):
        assert result["topic"] == (f"{topic}.high" if message["priority"] == "high" else topic)
        assert message["partition"] in (None, result["partition"])
        offsets.setdefault((result["topic"], result["partition"]), []).append(result["offset"])
        if message["key"] and message["partition"] is None:
            places.setdefault(message["key"], set()).add(result["partition"])
    assert all(each == list(range(len(each))) for each in offsets.values())
    for key, place in places.items():
        assert place == {
            gateway.ok("POST", "/produce", {"topic": topic, "key": key, "value": 1})["partition"]
        }


def test_keys_may_be_empty_or_numbers(gateway: Gateway, topic: str, to: str):
    gateway.ok("POST", to, [{"key": "", "value": "a"}])
    gateway.ok("POST", to, [{"key": 0, "value": "b", "headers": {"try": 2}}, {"key": 1.5, "value": "c"}])
    gateway.ok("POST", "/produce", {"topic": topic, "key": 2**64 + 1, "value": "d"})
    assert stored(gateway, topic, "key") == ["", "0", "1.5", "18446744073709551617"]
    assert stored(gateway, topic, "headers")[1] == {"try": "2"}


@pytest.mark.parametrize("kind", [None, "text/plain;charset=UTF-8", FORM, JSON])
def test_messages_are_recognised_with_the_content_type_that_a_client_chose(
    gateway: Gateway, topic: str, to: str, kind: str | None
):
    objects = to if kind in (FORM, JSON) else f"{to}?as=messages"
    for path, body in (
        (to, b'[{"key": "k", "value": "1"}, {"value": "2"}]'),
        (objects, b'{"key": "k", "value": "3"}'),
        (objects, b'{"value": "4"}\r\n\r\n{"value": "5"}\r\n'),
        (to, BOM_UTF8 + b'[{"value": "6"}]'),
    ):
        gateway.ok("POST", path, body, **typed(kind))
    for body in (b'["a", "b"]', b'[{"value": "a"}, {"val', b'[{"value": "a", "colour": 1}]'):
        assert gateway.call("POST", to, body, **typed(kind)).status == 400
    assert stored(gateway, topic) == list("123456")


def test_other_bodies_stay_one_value(gateway: Gateway, topic: str, to: str):
    texts = ["[main] started", '{"value": 21.5, "unit": "C"}', "{name}", "a\nb", ""]
    texts += ['{"value": 21.5}', '{"id": "s1", "value": 21.5}', '{"value": null}', '{"value":1}\n{"value":2}']
    for text in texts:
        gateway.ok("POST", to, text.encode(), Content_Type="text/plain")
    listed = '[{"value": "a"}]'
    for kind in ("application/octet-stream", "application/vnd.shop+json"):
        assert "as=value" in gateway.call("POST", to, listed.encode(), Content_Type=kind).error["message"]
        gateway.ok("POST", f"{to}?as=value", listed.encode(), Content_Type=kind)
    assert stored(gateway, topic) == [*texts, listed, listed]


def test_the_json_of_a_webhook_is_stored_as_it_is(gateway: Gateway, topic: str, to: str):
    event = {"id": "evt_1", "value": 3, "data": {"paid": True}}
    assert "as=value" in gateway.call("POST", to, event).error["message"]
    gateway.ok("POST", f"{to}?as=value", json.dumps(event).encode(), Content_Type=f"{JSON}; charset=utf-8")
    gateway.ok("POST", f"{to}?as=values", [event, "text", [1]])
    gateway.ok("POST", f"{to}?as=values", b'[2]\n{"n": 3}\n', Content_Type="application/x-ndjson")
    assert stored(gateway, topic) == [event, event, "text", [1], [2], {"n": 3}]


def test_values_are_stored_unchanged(gateway: Gateway, cluster, topic: str, to: str):
    lines = [b'"1042"', b"null", b'{"base64": "WzFd"}', b'{"base64": "?"}', b"19.90", b'"\\u00fc"']
    gateway.ok("POST", f"{to}?as=values", b"\r\n".join(lines), Content_Type="application/x-ndjson")
    gateway.ok("POST", f"{to}?as=values", b"[%s]" % b", ".join(lines), Content_Type=JSON)
    with cluster.sync_client() as client, client.consumer(topic, stop="end") as records:
        assert [record.value for record in records] == 2 * lines
    assert stored(gateway, topic) == 2 * list(map(json.loads, lines))


def test_a_file_of_one_line_is_stored_as_that_line_or_rejected(gateway: Gateway, topic: str, to: str):
    form = "application/x-www-form-urlencoded"  # curl's default
    for line in b'{"id":1}\n', b'"hi"', b"null\r\n":
        gateway.ok("POST", f"{to}?as=values", line, Content_Type=form)
    assert gateway.call("POST", f"{to}?as=values", b"[3,4]\n", Content_Type=form).status == 415
    for malformed in b"", b'{"id":NaN}\n{"id":2}\n':
        assert gateway.call("POST", f"{to}?as=values", malformed, Content_Type=form).status == 400
    assert stored(gateway, topic) == [{"id": 1}, "hi", None]


def test_a_bad_line_is_named_and_nothing_is_stored(gateway: Gateway, topic: str, to: str):
    body = b'{"value": 1}\n\n{"value": 2}, {"value": 3}\n'
    assert "line 3" in gateway.call("POST", to, body, Content_Type="application/jsonl").error["message"]
    assert stored(gateway, topic) == []


def test_gzip_and_a_byte_order_mark_are_removed(gateway: Gateway, topic: str, to: str):
    message = json.dumps({"topic": topic, "value": "a"})
    gateway.ok("POST", "/produce", BOM_UTF8 + message.encode())
    gateway.ok("POST", "/produce", gzip.compress(BOM_UTF8 + message.encode()), Content_Encoding="gzip")
    long = random.Random(1).randbytes(10_000).hex()
    joined = gzip.compress(long.encode()) + gzip.compress(b"end")
    gateway.ok("POST", to, joined, Content_Encoding="gzip")
    for body in (joined[:-1], joined + b"rest", b"plain"):
        assert "gzip" in gateway.call("POST", to, body, Content_Encoding="gzip").error["message"]
    assert "UTF-16" in gateway.call("POST", "/produce", message.encode("utf-16")).error["message"]
    assert stored(gateway, topic) == ["a", "a", long + "end"]


def test_times_may_be_written_as_in_iso_8601(gateway: Gateway, topic: str, to: str):
    gateway.ok("POST", to, {"value": "a", "timestamp": "2025-01-31T12:00:00Z"})
    gateway.ok("POST", f"{to}?timestamp=2025-01-31T13:00:00.001+01:00", b"b")
    assert stored(gateway, topic, "timestamp") == [NOON_MS, NOON_MS + 1]
    for time in ("2025-01-31T12:00:00.001Z", NOON_MS + 1):
        found = gateway.ok("GET", f"/v1/topics/{topic}/partitions/0/messages?timestamp={time}")
        assert [each["value"] for each in found["messages"]] == ["b"]
    due = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    (later,) = gateway.ok("POST", to, {"value": "c", "at": due.isoformat()})["results"]
    assert (later["topic"], later["at"]) == (topic, 1000 * due.timestamp())
    for time, reason in (
        ("2025-01-31T12:00", "time zone"),
        ("noon", "such as"),
        (NOON_MS // 1000, "seconds"),
    ):
        assert reason in gateway.call("POST", f"{to}?timestamp={time}", b"x").error["message"]


def test_options_that_contradict_each_other_are_refused(gateway: Gateway, topic: str):
    both = {"topic": topic, "to": "end", "timestamp": NOON_MS}
    assert "exclude each other" in gateway.call("POST", "/v1/groups/g/offsets", both).error["message"]
    failed = [{"receipt": "r", "delay": 30}]
    assert "needs an outcome" in gateway.call("POST", "/v1/queues/settle", failed).error["message"]


def test_bad_input_is_never_the_fault_of_the_gateway(gateway: Gateway, topic: str, to: str):
    huge, deep = 10**30, b"[" * 5000 + b"]" * 5000
    queue, versions = f"/v1/queues/{topic}", "/schemas/subjects/s/versions"
    gateway.ok("POST", "/v1/queues", {"topic": topic, "group": "g"})
    member = gateway.ok("POST", "/subscribe", {"group": topic, "topics": [topic]})["poll"].removesuffix(
        "/poll"
    )
    reference = {"name": "a", "subject": "a", "version": huge}
    for method, path, body in (
        ("POST", versions, b'{"schema":' + deep + b"}"),
        ("POST", versions, b'{"schema": "\xff"}'),
        ("POST", versions, {"schema": '"int"', "references": [reference]}),
        ("POST", versions, {"schema": '"int"', "schematype": "JSON"}),
        ("POST", versions, {"schema": '"int"', "id": True}),
        ("GET", "/schemas/ids/" + "9" * 5000, None),
        ("GET", f"{versions}/" + "9" * 5000, None),
        ("GET", "/schemas/subjects?deleted=yes", None),
        ("GET", "/schemas/subjects?colour=red", None),
        ("GET", "/schemas/subjects", {"deleted": True}),
        ("POST", to, deep),
        ("POST", f"{to}?as=values", b"1\n" + deep),
        ("POST", f"{to}?timestamp={huge}", b"x"),
        ("POST", to, {"value": "x", "at": "0001-01-01T00:00:00+23:00"}),
        ("POST", to, {"value": "x", "cron": "@daily", "id": "x", "timezone": "../\0"}),
        ("POST", f"{to}?as=messages", b'{"value": "x", "key": ' + b"9" * 5000 + b"}"),
        ("POST", "/v1/topics/" + "t" * 5000 + "/messages", b"x"),
        ("PATCH", queue, {"depth": huge}),
        ("GET", f"{queue}/messages?after={encode_opaque({topic: {0: huge}})}", None),
        ("GET", f"/v1/topics/{topic}/scheduled?after={encode_opaque([0, '', -500])}", None),
        ("POST", f"{member}/commit", {"done": encode_opaque({topic: {0: -huge}})}),
        ("POST", f"/v1/groups/g/members/{encode_opaque(['g', [], 5, '', ''])}/poll", None),
        ("GET", f"/v1/trace?id={topic}-{huge}-{huge}", None),
        ("GET", "/static/%00", None),
        ("GET", "/static/" + "x" * 5000, None),
    ):
        assert 400 <= gateway.call(method, path, body).status < 500, (path[:80], str(body)[:80])
    gateway.ok("DELETE", member)


def test_headers_that_are_passed_on_bring_no_expiry_or_reply_address(gateway: Gateway, topic: str, to: str):
    headers = {"kind": "mail", "millpond-expires": "1", "millpond-reply-to": "replies/0"}
    gateway.ok("POST", to, [{"value": "a", "headers": headers}])
    assert stored(gateway, topic, "headers") == [{"kind": "mail"}]
