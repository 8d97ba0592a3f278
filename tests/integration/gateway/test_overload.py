"""A gateway slows a sender that is too fast, and tells one whose message is too large."""

from __future__ import annotations

import os

import pytest
from kio.schema.errors import ErrorCode

from millpond.errors import RecordTooLarge
from millpond.testing import LocalCluster
from tests.integration.kafka.raw import RawClient
from tests.integration.kafka.raw_records import write
from tests.integration.kafka.samples import record, sealed
from tests.support.gateway import Gateway, running
from tests.support.mqtt_client import MqttClient


@pytest.mark.proofs
def test_an_upload_that_a_quota_holds_back_beyond_the_timeout_is_written_once():
    with LocalCluster(config={"security.required": True}) as cluster, cluster.sync_client() as client:
        client.admin.create_topic("rows", partitions=3)
        client.admin.set_quota("admin", write_rate=400_000)
        with running(cluster.bootstrap, "--timeout=4") as gateway:
            gateway.token = cluster.admin_token
            messages = [{"key": str(each), "value": os.urandom(500).hex()} for each in range(6000)]
            gateway.ok("POST", "/v1/topics/rows/messages", messages)
        assert sum(client.admin.list_offsets("rows", at="end").values()) == len(messages)


def test_a_huge_scheduled_message_is_too_large(cluster: LocalCluster, gateway: Gateway):
    topic = gateway.topic()
    with cluster.sync_client() as client, client.producer() as producer:
        with pytest.raises(RecordTooLarge) as refused:
            producer.schedule(topic, bytes(100 << 20), delay=60)
        assert refused.value.size_bytes == 100 << 20
    for size in 15 << 20, 100 << 20:
        answer = gateway.call("POST", f"/v1/topics/{topic}/messages?as=value&delay=60", bytes(size))
        assert (answer.status, answer.error["code"]) == (413, "RECORD_TOO_LARGE")


def test_a_huge_kafka_message_is_too_large_and_its_connection_stays_usable(cluster: LocalCluster):
    with running(cluster.bootstrap, "--kafka", "127.0.0.1:0") as gateway:
        topic = gateway.topic()
        with RawClient(gateway.ready["kafka"]) as client:
            codes = [write(client, topic, sealed(record(0, bytes(n)), 1)).error_code for n in (50 << 20, 9)]
    assert codes == [ErrorCode.message_too_large, ErrorCode.none]


def test_the_metrics_have_the_delivery_lag_of_mqtt(cluster: LocalCluster):
    with running(cluster.bootstrap, "--mqtt", "127.0.0.1:0") as gateway, MqttClient(gateway.ready["mqtt"]):
        lines = gateway.call("GET", "/metrics").body.decode().splitlines()
    assert "millpond_mqtt_delivery_lag_seconds{} 0.0" in lines
