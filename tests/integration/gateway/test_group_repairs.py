"""The gateways' own group members follow a skip, a pause and a reset."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from millpond.testing import LocalCluster
from millpond_gateway.mqtt.routing.log import MESSAGES
from millpond_gateway.mqtt.routing.shares import group_of
from tests.support.gateway import Gateway, running
from tests.support.mqtt_client import MqttClient
from tests.support.waiting import block_until


def joined(gateway: Gateway, topic: str) -> str:
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": str(number)} for number in range(3)])
    return gateway.ok("POST", "/subscribe", {"group": topic, "topics": [topic]})["poll"].removesuffix("/poll")


def offsets(polled) -> list[int]:
    return [each["offset"] for each in polled["messages"]]


def partition_of(gateway: Gateway, group: str):
    return gateway.ok("GET", f"/v1/groups/{group}")["offsets"][0]


def test_a_member_that_cannot_finish_a_message_gets_the_others_after_a_skip(gateway: Gateway, topic: str):
    poll = f"{joined(gateway, topic)}/poll"
    assert offsets(gateway.ok("POST", poll, {"wait": 30})) == [0, 1, 2]
    record = {"topic": topic, "partition": 0, "offset": 1}
    with ThreadPoolExecutor(1) as threads:
        skipped = threads.submit(gateway.ok, "POST", f"/v1/groups/{topic}/skips", record)
        block_until(lambda: offsets(gateway.ok("POST", poll, {"wait": 30})) == [0, 2])
        skipped.result()
    assert partition_of(gateway, topic)["skipped"] == [1]


def test_a_pause_waits_only_until_the_member_has_committed(gateway: Gateway, topic: str):
    member = joined(gateway, topic)
    done = gateway.ok("POST", f"{member}/poll", {"limit": 1, "wait": 30})["done"]
    gateway.ok("POST", f"{member}/commit", {"done": done})
    gateway.ok("POST", f"/v1/groups/{topic}/pause")
    assert offsets(gateway.ok("POST", f"{member}/poll", {"done": done, "wait": 0})) == []
    gateway.ok("POST", f"/v1/groups/{topic}/resume")
    assert offsets(gateway.ok("POST", f"{member}/poll", {"wait": 30})) == [1, 2]


def test_a_done_from_before_a_reset_has_no_effect(gateway: Gateway, topic: str):
    member = joined(gateway, topic)
    for _ in range(2):  # the first has no earlier reset
        late = {"done": gateway.ok("POST", f"{member}/poll", {"wait": 30})["done"], "wait": 30}
        with ThreadPoolExecutor(1) as threads:
            reset = threads.submit(
                gateway.ok, "POST", f"/v1/groups/{topic}/offsets", {"topic": topic, "to": 1}
            )
            block_until(lambda: not gateway.ok("POST", f"{member}/heartbeat")["assigned_partitions"])
            assert offsets(gateway.ok("POST", f"{member}/poll", late)) == [1, 2]
            reset.result()
        assert offsets(gateway.ok("POST", f"{member}/poll", late)) == [1, 2], "as if the response was lost"
        gateway.ok("DELETE", member)
        again = gateway.ok("POST", f"{member}/poll", late)
        assert offsets(again) == [1, 2], "as at another gateway"
        assert partition_of(gateway, topic)["committed"] == 1
    gateway.ok("POST", f"{member}/commit", {"done": again["done"]})
    assert partition_of(gateway, topic)["committed"] == 3


def test_a_shared_subscription_follows_a_pause_a_skip_and_a_reset(cluster: LocalCluster):
    shared, group = "$share/g/meters", group_of("$share/g/meters")
    with (
        running(cluster.bootstrap, "--mqtt", "127.0.0.1:0") as gateway,
        MqttClient(gateway.ready["mqtt"]) as reader,
        MqttClient(gateway.ready["mqtt"]) as writer,
        cluster.sync_client() as client,
    ):
        reader.subscribe(shared, qos=1)
        writer.publish("meters", b"0")
        assert reader.payloads(1) == [b"0"]
        client.admin.pause_group(group)
        assert sum(it.lag_records for it in client.admin.describe_group(group).offsets) == 0
        for payload in (b"1", b"2"):
            writer.publish("meters", payload)
        (behind,) = [it for it in client.admin.describe_group(group).offsets if it.lag_records]
        client.admin.skip_record(group, MESSAGES, partition=behind.partition, offset=behind.committed)
        client.admin.resume_group(group)
        assert reader.payloads(1) == [b"2"]
        client.admin.reset_offsets(group, MESSAGES, to="beginning")
        assert reader.payloads(2) == [b"0", b"2"]
        block_until(lambda: not any(it.lag_records for it in client.admin.describe_group(group).offsets))
