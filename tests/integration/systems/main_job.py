"""The main job, as a program that needs only `millpond[all]`: `python main_job.py` in an empty directory.

It runs the `millpond up` of its own environment, uses each gateway and each compiled dependency, and then the
embedded queue. It ends with status 0 if all results are right.
"""

import asyncio
import http.client
import json
import socket
import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

import millpond.sync
from millpond import embedded
from millpond.serde import Avro, JsonSchema

SECONDS_MAX = 60
MILLPOND = Path(sys.executable).with_name("millpond")
VALUE = b"compress me " * 100


@contextmanager
def cluster():
    """Yield the addresses of three brokers and their gateways, and stop them."""
    command = [MILLPOND, "up", "--data", "data", "--port", "0", "-o", "json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stdin=subprocess.DEVNULL) as up:
        try:
            said = {}
            while said.get("event") != "gateway_ready":
                said |= json.loads(up.stdout.readline())
                assert said["event"] in ("starting", "ready", "gateway_ready"), said
            assert len(said["brokers"]) == 3
            yield said
        finally:
            up.terminate()
            up.communicate(timeout=SECONDS_MAX)


def values_of(client, topic, **options):
    with client.consumer(topic, stop="end", **options) as consumer:
        return [record.value for record in consumer]


def use_logs(client):
    """The names differ only in case, as the names of files on macOS cannot."""
    for topic, compression in ("log", "lz4"), ("LOG", "zstd"):
        client.admin.create_topic(topic, partitions=1)
        with client.producer(compression=compression) as producer:
            producer.send(topic, topic.encode() + VALUE, key=b"key")
    for topic in "log", "LOG":
        assert values_of(client, topic, group=topic) == [topic.encode() + VALUE]


def use_jobs(client):
    def handle(message):
        attempts.append(message.attempt)
        if message.is_last_attempt:
            worker.close()
        raise ConnectionError("no mail server")

    attempts = []
    client.admin.create_topic("jobs", partitions=1)
    with client.producer() as producer:
        producer.send("jobs", b"job")
    with client.worker("jobs", group="mailer", retries=[0.01]) as worker:
        worker.run(handle)
    assert attempts == [1, 2]
    with client.worker("jobs", group="review", dead_letters=True) as letters:
        assert next(letters).value == b"job"


def use_schemas(client):
    avro = {"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]}
    for topic, kind, schema in ("avro", Avro, avro), ("json", JsonSchema, {"type": "object"}):
        client.admin.create_topic(topic, partitions=1)
        serde = kind(client, schema, register=True)
        with client.producer(value_serializer=serde) as producer:
            producer.send(topic, {"id": 7})
        assert values_of(client, topic, value_deserializer=serde) == [{"id": 7}]


def use_http(client, address):
    def post(path, body):
        with closing(http.client.HTTPConnection(address, timeout=SECONDS_MAX)) as connection:
            text = body if isinstance(body, str) else json.dumps(body)
            connection.request("POST", path, text, {"Content-Type": "application/json"})
            answer = connection.getresponse()
            print(path, answer.status, answer.read().decode())
            return answer.status

    client.admin.create_topic("web", partitions=1)
    messages = "/v1/topics/web/messages"
    assert post(messages, [{"key": "customer-7", "value": {"total": 17.5}}]) == 200
    assert [json.loads(value) for value in values_of(client, "web")] == [{"total": 17.5}]
    assert post(messages, "{no JSON") == 400
    assert (
        post(messages, {"value": "report", "id": "a", "cron": "0 2 * * *", "timezone": "US/Eastern"}) == 200
    )
    assert post(messages, {"value": "report", "id": "b", "cron": "0 2 30 2 *"}) == 400
    proto = {"schemaType": "PROTOBUF", "schema": 'syntax = "proto3"; message Order { int64 id = 1; }'}
    assert post("/schemas/subjects/proto/versions", proto) == 200


def use_mqtt(client, address):
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), SECONDS_MAX) as link, link.makefile("rb") as answers:
        link.sendall(b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01c")  # CONNECT
        assert answers.read(4) == b"\x20\x02\x00\x00"
        link.sendall(b"\x32\x09\x00\x01t\x00\x0121.5")  # PUBLISH with QoS 1
        assert answers.read(4) == b"\x40\x02\x00\x01"
    assert b"21.5" in values_of(client, "mqtt.messages")


async def use_kafka(address):
    async with asyncio.timeout(SECONDS_MAX):
        async with AIOKafkaProducer(bootstrap_servers=address, compression_type="lz4") as producer:
            await producer.send_and_wait("log", b"kafka" + VALUE)
        async with AIOKafkaConsumer(
            "log", bootstrap_servers=address, auto_offset_reset="earliest"
        ) as consumer:
            assert [(await consumer.getone()).value for _ in range(2)] == [b"log" + VALUE, b"kafka" + VALUE]


def use_embedded():
    Path("queue").mkdir()
    Path("queue/.DS_Store").touch()  # Finder has shown it
    with embedded.open("queue") as queue:
        queue.produce(b"order-17", b"paid")
    with embedded.open("queue") as queue:
        assert [record.value for record in queue.consume("billing", timeout=0)] == [b"paid"]


def main():
    with cluster() as addresses, millpond.sync.connect(addresses["bootstrap"]) as client:
        use_logs(client)
        use_jobs(client)
        use_schemas(client)
        use_http(client, addresses["http"])
        use_mqtt(client, addresses["mqtt"])
        asyncio.run(use_kafka(addresses["kafka"]))
        subprocess.run([MILLPOND, "backup", "backup", "-b", addresses["bootstrap"]], check=True)
    use_embedded()
    print(
        f"the main job is right on {sys.platform}, Python {sys.version.split()[0]}, from {millpond.__file__}"
    )


if __name__ == "__main__":
    main()
