"""The routes that the console polls every second show brokers and partitions through failures."""

from __future__ import annotations

import pytest

from millpond.testing import LocalCluster
from tests.support.gateway import running
from tests.support.waiting import block_until


def test_partitions_are_paged_and_filtered(gateway):
    topic = gateway.topic(partitions=12)
    path = f"/v1/topics/{topic}/partitions"
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": "v", "partition": 11}] * 3)
    first = gateway.ok("GET", f"{path}?limit=11")
    assert ([it["partition"] for it in first["partitions"]], first["total"]) == ([*range(11)], 12)
    assert gateway.ok("GET", f"{path}?after={first['next']}")["partitions"] == [
        {
            "partition": 11,
            "leader": 1,
            "high_watermark": 3,
            "replicas": [{"broker": 1, "in_sync": True, "eligible": False, "lag": 0}],
        }
    ]
    assert [it["partition"] for it in gateway.ok("GET", f"{path}?search=0")["partitions"]] == [0, 10]
    assert gateway.ok("GET", f"{path}?degraded=true")["total"] == 0


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("/v1/topics/missing/partitions", 404),
        ("/v1/topics/missing/partitions?limit=1001", 400),
        ("/v1/cluster/events?limit=1001", 400),
        ("/v1/cluster/load?clients=0", 400),
    ],
)
def test_bad_requests_are_rejected(gateway, path, status):
    assert gateway.call("GET", path).status == status


def test_a_paused_broker_shows_as_fenced_and_lagging_and_a_lost_controller_as_stale():
    with LocalCluster(2, voters=1) as cluster, running(cluster.bootstrap) as gateway:

        def state():
            return gateway.ok("GET", "/v1/cluster/state")

        def partitions(topic, query=""):
            return gateway.ok("GET", f"/v1/topics/{topic}/partitions?{query}")["partitions"]

        def lags():
            (followed,) = (it for it in partitions("orders") if it["partition"] == number)
            return {it["broker"]: (it["in_sync"], it["lag"]) for it in followed["replicas"]}

        def send(count):
            gateway.ok("POST", "/v1/topics/orders/messages", [{"value": "v", "partition": number}] * count)

        gateway.ok("POST", "/v1/topics", {"name": "orders", "partitions": 2, "replicas": 2, "min_insync": 1})
        gateway.ok("POST", "/v1/topics", {"name": "single", "partitions": 2, "replicas": 1})
        (number,) = (it["partition"] for it in partitions("orders") if it["leader"] == 1)
        send(2)
        gateway.ok("POST", "/v1/topics/orders/messages", {"value": "v", "partition": 1 - number})
        block_until(lambda: lags() == {1: (True, 0), 2: (True, 0)})

        tolerance = state()["tolerance"]
        assert (tolerance["writes"], tolerance["records"], tolerance["fragile_topics"]) == (0, 0, ["single"])
        weak = {it["kind"]: it["topics"] for it in tolerance["weaknesses"]}
        assert weak == {"one_replica": ["single"], "low_min_insync": ["orders"]}

        cluster.pause(1)
        found = block_until(lambda: (it := state())["current"] and it["offline"] and it)
        assert (found["controller"], found["under_replicated"], found["offline"]) == (1, 2, 1)
        assert found["degraded_topics"] == ["single", "orders"]
        assert found["brokers"][1] == {"id": 2, "state": "fenced", "leaders": 0, "replicas": 3, "in_sync": 0}
        (offline,) = partitions("single", "degraded=true")
        assert (offline["leader"], offline["high_watermark"]) == (None, None)
        send(5)
        block_until(lambda: lags() == {1: (True, 0), 2: (False, 5)})
        taken_over = block_until(lambda: (it := partitions("orders")[1 - number])["high_watermark"] and it)
        assert {it["broker"]: it["lag"] for it in taken_over["replicas"]} == {1: 0, 2: None}
        assert list(gateway.ok("GET", "/v1/cluster/load")["silent"]) == ["2"]
        events = gateway.ok("GET", "/v1/cluster/events?topic=orders")["events"]
        assert {"broker_fenced", "leader_elected"} <= {it["kind"] for it in events}
        assert "partition_offline" not in {it["kind"] for it in events}
        assert events[0]["index"] > events[-1]["index"]

        cluster.resume(1)
        block_until(lambda: lags() == {1: (True, 0), 2: (True, 0)} and not state()["degraded_topics"])

        cluster.kill(0)
        found = block_until(lambda: not (it := state())["current"] and it)
        assert (found["controller"], found["partitions"]) == (None, 4)
        assert not gateway.ok("GET", "/v1/topics/orders/partitions")["current"]
