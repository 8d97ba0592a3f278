"""An unclean election takes records that clients have got. They get the new ones at the same offsets.

All protocols share one election, which takes several seconds.
"""

from __future__ import annotations

import json
from contextlib import ExitStack
from datetime import timedelta

import pytest
from kio.schema.errors import ErrorCode

import millpond.sync
from millpond.testing import LocalCluster
from millpond_gateway.mqtt.routing.log import MESSAGES
from millpond_gateway.mqtt.routing.shares import group_of
from tests.integration.kafka.raw import RawClient, part
from tests.support.gateway import Gateway, next_event, open_stream, running
from tests.support.mqtt_client import MqttClient, is_quiet
from tests.support.waiting import block_until

pytestmark = pytest.mark.proofs

LOST = [b"lost %d" % number for number in range(4)]
NEW = [b"new %d" % number for number in range(6)]
"""More than were lost, so that no offset is out of range."""
SHARED = "$share/g/t"
STREAM = f"/v1/topics/{MESSAGES}/stream"
FETCH = 1
PORTS = ("--mqtt", "127.0.0.1:0", "--kafka", "127.0.0.1:0")


def device(gateway: Gateway, name: str) -> MqttClient:
    return MqttClient(gateway.ready["mqtt"], name, clean=False, session_expiry_s=3600)


def publish(gateway: Gateway, payloads: list[bytes]) -> None:
    with MqttClient(gateway.ready["mqtt"]) as publisher:
        for payload in payloads:
            assert not publisher.publish("t", payload).is_failure


def polled(gateway: Gateway, path: str, done: str, count: int) -> tuple[list[bytes], str]:
    """The next values of a member, and the `done` of the last of them."""
    values = list[bytes]()
    while len(values) < count:
        answer = gateway.ok("POST", path, {"done": done, "wait": 20})
        assert answer["messages"], values
        values += [message["value"].encode() for message in answer["messages"]]
        done = answer["done"]
    return values, done


def streamed(gateway: Gateway, last_id: str, count: int) -> tuple[list[bytes], str]:
    with open_stream(gateway, STREAM, **{"Last-Event-ID": last_id}) as answer:
        next_event(answer)
        events = [next_event(answer) for _ in range(count)]
    return [json.loads(event["data"])["value"].encode() for event in events], events[-1]["id"]


def fetch(raw: RawClient, offset: int, epoch: int, bytes_max: int = 1 << 20):
    fields = {"fetch_offset": offset, "current_leader_epoch": epoch, "partition_max_bytes": bytes_max}
    wanted = part(FETCH, 11, "FetchPartition", partition=0, **fields)
    topic = part(FETCH, 11, "FetchTopic", topic=MESSAGES, partitions=(wanted,))
    limits = {"max_wait": timedelta(seconds=10), "min_bytes": 1, "max_bytes": 1 << 20}
    answer = raw.ask(FETCH, 11, "Fetch", replica_id=-1, topics=(topic,), forgotten_topics_data=(), **limits)
    return answer.responses[0].partitions[0]


def test_clients_of_all_gateways_get_what_is_written_after_a_loss():
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(brokers=3))
        admin = stack.enter_context(millpond.sync.connect(cluster.bootstrap, timeout=60)).admin

        def partition():
            return admin.describe_topic(MESSAGES).partitions[0]

        admin.create_topic(MESSAGES, partitions=1, replicas=2, min_insync=1)
        leader, follower = partition().replicas
        gateway = stack.enter_context(running(cluster.bootstrap, *PORTS))
        staying, away, sharing = (
            stack.enter_context(device(gateway, name)) for name in ("staying", "away", "sharing")
        )
        staying.subscribe("t", qos=1)
        away.subscribe("t", qos=1)
        sharing.subscribe(SHARED, qos=1)
        poll = gateway.ok("POST", "/subscribe", {"group": "http", "topics": [MESSAGES]})["poll"]
        publish(gateway, [b"kept"])
        block_until(lambda: len(partition().isr) == 2, "the follower is in sync")
        cluster.kill(follower - 1)
        block_until(lambda: len(partition().isr) == 1, "the leader is alone")

        publish(gateway, LOST)
        before = [b"kept", *LOST]
        for client in (staying, away, sharing):
            assert client.payloads(len(before)) == before
        assert is_quiet(away)
        away.cut()
        late = stack.enter_context(device(gateway, "late"))
        late.subscribe("t", qos=1)
        values, done = polled(gateway, poll, "", len(before))
        assert values == before
        values, last_id = streamed(gateway, "", len(before))
        assert values == before
        raw = stack.enter_context(RawClient(gateway.ready["kafka"]))
        old_epoch = partition().leader_epoch
        assert b"kept" in fetch(raw, 0, old_epoch, bytes_max=1).records  # the rest is read ahead

        def shared_offset():
            return admin.describe_group(group_of(SHARED)).offsets[0].committed

        block_until(lambda: shared_offset() == len(before), "the share has committed")
        cluster.kill(leader - 1)
        cluster.restart(follower - 1)
        block_until(lambda: partition().leader is None, "the leader is missed")
        admin.elect_leaders(MESSAGES, unclean=True)
        cluster.restart(leader - 1)
        with millpond.sync.connect(cluster.bootstrap, timeout=60) as client, client.producer() as producer:
            for payload in NEW[:2]:
                producer.send(MESSAGES, payload, key=b"t")
            assert sharing.payloads(2) == NEW[:2]
            block_until(lambda: shared_offset() == 3, "the share has committed a lower offset")
            for payload in NEW[2:]:
                producer.send(MESSAGES, payload, key=b"t")

        assert staying.payloads(len(NEW)) == NEW
        assert late.payloads(len(NEW)) == NEW
        assert sharing.payloads(len(NEW) - 2) == NEW[2:]
        with running(cluster.bootstrap, *PORTS) as later, device(later, "away") as back:
            assert back.payloads(len(NEW)) == NEW
        assert streamed(gateway, last_id, len(NEW))[0] == NEW
        first = gateway.ok("POST", poll, {"done": done, "wait": 20})["messages"][0]
        assert first["value"].encode() == NEW[0]
        assert polled(gateway, poll, done, len(NEW))[0] == NEW, "as if that answer had been lost"
        assert b"new 0" in fetch(raw, 1, partition().leader_epoch).records
        assert fetch(raw, len(before), old_epoch).error_code == ErrorCode.fenced_leader_epoch
