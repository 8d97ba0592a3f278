"""Each limit of the HTTP gateway holds where the manual says, within the memory that the Helm chart gives."""

from __future__ import annotations

import gzip
import resource
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from millpond.testing import LocalCluster
from millpond_gateway.http.bodies import BODY_BYTES_MAX, GZIP_MEMBERS_MAX
from millpond_gateway.http.json_limits import DEPTH_MAX, ITEMS_MAX, MESSAGES_MAX
from millpond_gateway.http.members import MEMBERS_MAX
from millpond_gateway.http.readers import OPEN_MAX, PIECE_BYTES_MAX
from millpond_gateway.http.routes.producing import HEADERS_MAX
from millpond_gateway.shared.budget import BUDGET_BYTES
from tests.support.gateway import Answer, Gateway, running

pytestmark = [pytest.mark.proofs, pytest.mark.alone]

CHART_MIB = 512
NESTED = b'{"a":' * 99 + b"1" + b"}" * 99
NESTED_ITEMS = 199


@pytest.fixture(scope="module")
def own_gateway() -> Iterator[Gateway]:
    """With its own broker, since a thousand groups would slow the lists of other tests."""
    with LocalCluster() as cluster, running(cluster.bootstrap, "--timeout", "60") as found:
        yield found


@pytest.fixture
def gateway(own_gateway: Gateway) -> Iterator[Gateway]:
    """A gateway whose peak memory is checked after the test."""
    yield own_gateway
    status = Path(f"/proc/{own_gateway.process.pid}/status").read_text()
    peak_mib = int(status.partition("VmHWM:")[2].split()[0]) >> 10
    print(f"peak: {peak_mib} MiB")
    assert peak_mib < CHART_MIB


def post(gateway: Gateway, body: bytes, query: str = "", **headers: str) -> Answer:
    path = f"/v1/topics/{gateway.topic()}/messages{query}"
    return gateway.call("POST", path, body, Content_Type="application/json", **headers)


def list_of(item: bytes, count: int) -> bytes:
    return b"[%s]" % b",".join([item] * count)


def of_size(size_bytes: int) -> bytes:
    """Messages whose text takes four bytes for each character in Python."""
    return list_of(b'{"value":"%s"}' % ("🐟".encode() + b"x" * 520_000), 32).ljust(size_bytes)


def with_items(count: int) -> bytes:
    """Messages with the most costly items: objects that have one field each."""
    message = b'{"value":%s}' % list_of(NESTED, 999)
    full, rest = divmod(count, 3 + 999 * NESTED_ITEMS)
    return b"[%s]" % b",".join([*[message] * full, b'{"value":%s}' % list_of(b"1", rest - 3)])


def with_headers(count: int) -> bytes:
    def message(headers: int) -> bytes:
        return b'{"value":1,"headers":{%s}}' % b",".join(b'"%d":"xy"' % number for number in range(headers))

    full, rest = divmod(count, 1000)
    return b"[%s]" % b",".join([*[message(1000)] * full, message(rest)])


LIMITS = {
    "messages": (MESSAGES_MAX, lambda count: list_of(b'{"value":1,"ttl":60}', count), "", 413),
    "lines": (MESSAGES_MAX, lambda count: b'{"value":"x"}\n' * count, "", 413),
    "values": (MESSAGES_MAX, lambda count: list_of(b"1", count), "?as=values", 413),
    "items": (ITEMS_MAX, with_items, "", 413),
    "headers": (HEADERS_MAX, with_headers, "", 413),
    "depth": (DEPTH_MAX, lambda depth: b'{"value":%s}' % (b"[" * (depth - 1) + b"]" * (depth - 1)), "", 400),
    "parameters": (
        BODY_BYTES_MAX >> 15,
        lambda count: list_of(b'{"value":1}', count),
        "?key=" + "k" * 2**15,
        413,
    ),
}


@pytest.mark.parametrize("name", LIMITS)
def test_a_count_is_taken_at_its_limit_and_refused_past_it(gateway: Gateway, name: str):
    limit, make, query, status = LIMITS[name]
    assert post(gateway, make(limit), query).status == 200
    refused = post(gateway, make(limit + 1), query)
    assert (refused.status, "results" in refused.json) == (status, False)


def test_a_body_has_the_same_limit_with_and_without_gzip(gateway: Gateway):
    assert post(gateway, of_size(BODY_BYTES_MAX)).status == 200
    assert post(gateway, b"", Content_Length=str(BODY_BYTES_MAX + 1)).status == 413
    for body, status in (
        (gzip.compress(of_size(BODY_BYTES_MAX), 1), 200),
        (gzip.compress(of_size(BODY_BYTES_MAX + 1), 1), 413),
        (gzip.compress(bytes(8 << 20)) * 1000, 413),  # 8 GiB
        (gzip.compress(b'{"value":1}') + gzip.compress(b"") * (GZIP_MEMBERS_MAX - 1), 200),
        (gzip.compress(b'{"value":1}') + gzip.compress(b"") * GZIP_MEMBERS_MAX, 413),
    ):
        assert post(gateway, body, Content_Encoding="gzip").status == status


def test_the_largest_requests_of_several_callers_take_turns(gateway: Gateway):
    fields = b"{%s}" % b",".join(b'"%d":"xy"' % number for number in range(ITEMS_MAX // 2 - 2))
    requests = [
        *[(of_size(BODY_BYTES_MAX), 200)] * 4,
        (with_items(ITEMS_MAX), 200),
        (b'{"value":1,"headers":%s}' % fields, 413),
        (b'{"value":%s}' % list_of(NESTED, ITEMS_MAX // NESTED_ITEMS), 413),
        (list_of(b'{"value":1}', 1_000_000), 413),
        (b'{"value":%s}' % fields, 413),
        (b"[%s]" % b",".join(b'{"value":1,"partition":%d}' % each for each in range(MESSAGES_MAX)), 404),
    ]
    with ThreadPoolExecutor(len(requests)) as pool:
        answers = pool.map(lambda each: post(gateway, each[0]).status, requests)
        assert list(answers) == [status for _, status in requests]


def test_a_large_body_waits_while_others_fill_the_budget_and_a_small_one_passes(gateway: Gateway):
    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        for _ in range(BUDGET_BYTES // BODY_BYTES_MAX):
            caller = stack.enter_context(closing(gateway.connect()))
            caller.request("POST", "/produce", bytes(BODY_BYTES_MAX - 1), {"Content-Length": BODY_BYTES_MAX})
        large = pool.submit(gateway.call, "POST", "/produce", bytes(BODY_BYTES_MAX))
        assert gateway.call("POST", "/produce", bytes(8)).status == 400
        assert not large.done()
        stack.close()
        assert large.result().status == 400


def test_an_answer_ends_at_its_limit_and_the_next_has_the_rest(gateway: Gateway):
    size = PIECE_BYTES_MAX // 16
    for partitions in (1, 12):
        topic = gateway.topic(partitions)
        messages = [{"value": "x" * size, "partition": number % partitions} for number in range(24)]
        gateway.ok("POST", f"/v1/topics/{topic}/messages", messages)
        poll = gateway.ok("POST", "/subscribe", {"group": topic, "topics": [topic]})["poll"]
        polled, received, done = [], [], ""
        while sum(polled) < 24:
            answer = gateway.ok("POST", poll, {"done": done, "limit": 10_000, "wait": 30})
            polled, done = [*polled, len(answer["messages"])], answer["done"]
        gateway.ok("POST", f"/v1/queues?topic={topic}&group=g")
        first = gateway.ok("GET", f"/v1/queues/{topic}/messages?limit=10000")
        rest = gateway.ok("GET", f"/v1/queues/{topic}/messages?limit=10000&after={first['next']}")
        assert (len(first["messages"]), len(rest["messages"])) == (16, 8)
        assert len({each["id"] for each in first["messages"] + rest["messages"]}) == 24
        while sum(received) < 24:
            answer = gateway.ok("POST", f"/v1/queues/{topic}/receive?group=g&max=10000&wait=30")
            received.append(len(answer["messages"]))
        assert (sum(polled), sum(received)) == (24, 24)
        assert max(*polled, *received) <= 16
        gateway.ok("DELETE", poll.removesuffix("/poll"))
        if partitions == 1:
            first = gateway.ok("GET", f"/consume?topic={topic}&count=10000")
            assert (len(first["messages"]), first["next_offset"]) == (16, 16)
            assert gateway.call("GET", f"/consume?topic={topic}&count=10001").status == 400


def test_readers_are_limited(gateway: Gateway):
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    path = f"/v1/topics/{gateway.topic()}/stream"
    with ExitStack() as stack:
        statuses = []
        for _ in range(OPEN_MAX + 1):
            caller = stack.enter_context(closing(gateway.connect()))
            caller.request("GET", path)
            statuses.append(stack.enter_context(caller.getresponse()).status)
    assert statuses == [200] * OPEN_MAX + [503]


def test_members_are_limited(gateway: Gateway):
    topic = gateway.topic()

    def join(number: int) -> int:
        return gateway.call(
            "POST", f"/subscribe?group={topic}-{number}&timeout=600", {"topics": [topic]}
        ).status

    with ThreadPoolExecutor(20) as pool:
        statuses = list(pool.map(join, range(MEMBERS_MAX + 10)))
    assert sorted(statuses) == [200] * MEMBERS_MAX + [503] * 10
