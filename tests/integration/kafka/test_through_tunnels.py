"""Gateways that do not reach their broker at the address that it advertises (rule N3)."""

import asyncio
import socket
import tomllib

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from millpond._local.up.checks import CONFIG
from millpond.testing import LocalCluster
from tests.support.gateway import running
from tests.support.mqtt_client import MqttClient

pytestmark = pytest.mark.proofs

WAIT_SECONDS = 90


@pytest.fixture
def gateway(tmp_path):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        config = {"broker.advertise": f"127.0.0.1:{closed.getsockname()[1]}"}
        with LocalCluster(data_dir=tmp_path, config=config):
            entry = tomllib.loads((tmp_path / "broker-1" / CONFIG).read_text())["broker"]["listen"]
            with running(entry, "--kafka", "127.0.0.1:0", "--mqtt", "127.0.0.1:0") as made:
                yield made


async def test_all_three_protocols_write_and_read(gateway):
    topic, kafka = gateway.topic(3), {"bootstrap_servers": gateway.ready["kafka"]}
    async with asyncio.timeout(WAIT_SECONDS):
        async with AIOKafkaProducer(enable_idempotence=True, **kafka) as producer:
            for partition in range(3):
                await producer.send(topic, b"kafka", partition=partition)
        sent = [{"value": "http", "partition": partition} for partition in range(3)]
        gateway.ok("POST", f"/v1/topics/{topic}/messages", sent)
        async with AIOKafkaConsumer(topic, group_id="g", auto_offset_reset="earliest", **kafka) as consumer:
            records = [await consumer.getone() for _ in range(6)]
            await consumer.commit()
    assert {(each.partition, each.value) for each in records} == {
        (partition, value) for partition in range(3) for value in (b"kafka", b"http")
    }
    assert gateway.ok("POST", f"/v1/queues/{topic}/receive", {"group": "q", "wait": 25})["messages"]
    with MqttClient(gateway.ready["mqtt"]) as device:
        device.subscribe("far/#")
        for qos in range(3):
            device.publish(f"far/{qos}", b"%d" % qos, qos)
        assert sorted(device.payloads(3)) == [b"0", b"1", b"2"]
