"""Prints who may do what through each door: `python -m tests.integration.security.doors`.

To compare two versions, run it again with the `client/src` and `broker/src` of the other one in PYTHONPATH.
`calls.py` has the same for every single method of gRPC.
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.errors import KafkaError

import millpond.sync
from millpond.errors import Forbidden, Unauthenticated
from millpond.testing import LocalCluster
from millpond_gateway.mqtt.packets import ReasonCode
from tests.support.gateway import Gateway, running
from tests.support.mqtt_client import MqttClient

RULES = {
    "no rule": (),
    "reader": ("read",),
    "writer": ("write",),
    "both": ("read", "write"),
    "topic admin": ("administer",),
    "in a tenant": ("administer",),
    "left a tenant": ("administer",),
}
"""What each caller is allowed for `topic:*`. All but the first may also read `group:*`."""
WAIT_SECONDS = 3.0
"""How long it is watched whether a record arrives that may be refused without an answer."""


class Doors:
    """Each method tries one thing as the caller with a token, and returns whether it had its effect on a
    topic that belongs to no tenant.
    """

    def __init__(self, cluster: LocalCluster, admin: Any, gateway: Gateway) -> None:
        self._cluster = cluster
        self._admin = admin
        self._gateway = gateway

    def _topic(self, *, is_filled: bool = True) -> str:
        name = f"t-{uuid.uuid4().hex[:8]}"
        self._admin.admin.create_topic(name, partitions=1)
        with self._admin.producer() as producer:
            if is_filled:
                producer.send(name, b"v")
            producer.schedule(name, b"v", delay=3600, id="x")
        return name

    def _has_records(self, topic: str) -> bool:
        with self._admin.consumer(pattern=topic) as consumer:
            return bool(consumer.poll(max_records=1, timeout=WAIT_SECONDS))

    def _client(self, token: str) -> Any:
        return millpond.sync.connect(self._cluster.bootstrap, token=token)

    def _http(self, token: str, method: str, path: str, body: object = None) -> Any:
        return self._gateway.call(method, path, body, Authorization=f"Bearer {token}")

    def _mqtt(self, token: str) -> MqttClient:
        return MqttClient(self._gateway.ready["mqtt"], user=("any", token.encode()))

    def _kafka(self, token: str) -> dict[str, Any]:
        sasl = {"sasl_mechanism": "PLAIN", "sasl_plain_username": "any", "sasl_plain_password": token}
        address = self._gateway.ready["kafka"]
        return {"bootstrap_servers": address, "security_protocol": "SASL_PLAINTEXT", **sasl}

    def grpc_write(self, token: str) -> bool:
        with self._client(token) as client, client.producer() as producer:
            producer.send(self._topic(), b"v")
        return True

    def grpc_read(self, token: str) -> bool:
        with self._client(token) as client, client.consumer(self._topic(), stop="end") as consumer:
            return bool(list(consumer))

    def grpc_delete_the_topic(self, token: str) -> bool:
        with self._client(token) as client:
            client.admin.delete_topic(self._topic())
        return True

    def grpc_make_a_dead_letter(self, token: str) -> bool:
        topic = self._topic()
        with self._client(token) as client, client.worker(topic, group=topic) as worker:
            next(iter(worker)).reject("no")
        return self._has_records(f"{topic}.dlq")

    def grpc_cancel_a_schedule_of_another(self, token: str) -> bool:
        with self._client(token) as client, client.producer() as producer:
            return bool(producer.cancel(self._topic(), "x"))

    def http_write(self, token: str) -> bool:
        return self._http(token, "POST", "/produce", {"topic": self._topic(), "value": "v"}).status < 300

    def http_read(self, token: str) -> bool:
        return self._http(token, "GET", f"/consume?topic={self._topic()}&partition=0").status < 300

    def http_delete_the_topic(self, token: str) -> bool:
        return self._http(token, "DELETE", f"/v1/topics/{self._topic()}").status < 300

    def http_make_a_dead_letter(self, token: str) -> bool:
        topic = self._topic()
        got = self._http(token, "POST", f"/v1/queues/{topic}/receive", {"group": topic, "wait": 10})
        if got.status >= 300:
            return False
        messages = got.json["messages"] if isinstance(got.json, dict) else got.json
        outcomes = [{"receipt": each["receipt"], "outcome": "reject"} for each in messages]
        self._http(token, "POST", "/v1/queues/settle", outcomes)
        return self._has_records(f"{topic}.dlq")

    def http_cancel_a_schedule_of_another(self, token: str) -> bool:
        return self._http(token, "DELETE", f"/v1/topics/{self._topic()}/scheduled/x").status < 300

    def mqtt_write(self, token: str) -> bool:
        topic = uuid.uuid4().hex
        with self._mqtt(self._cluster.admin_token or "") as witness, self._mqtt(token) as client:
            witness.subscribe(topic)
            if client.connack.reason is ReasonCode.SUCCESS:
                client.publish(topic, b"v")
            return witness.read(WAIT_SECONDS) is not None

    def mqtt_read(self, token: str) -> bool:
        topic = uuid.uuid4().hex
        with self._mqtt(self._cluster.admin_token or "") as sender, self._mqtt(token) as client:
            if client.connack.reason is not ReasonCode.SUCCESS or client.subscribe(topic) != (2,):
                return False
            sender.publish(topic, b"v")
            return getattr(client.read(WAIT_SECONDS), "payload", None) == b"v"

    def kafka_write(self, token: str) -> bool:
        topic = self._topic(is_filled=False)

        async def send() -> None:
            async with AIOKafkaProducer(**self._kafka(token)) as producer, asyncio.timeout(WAIT_SECONDS):
                await producer.send_and_wait(topic, b"v")

        asyncio.run(send())
        return self._has_records(topic)

    def kafka_read(self, token: str) -> bool:
        topic = self._topic()

        async def read() -> bool:
            async with AIOKafkaConsumer(auto_offset_reset="earliest", **self._kafka(token)) as consumer:
                consumer.assign([TopicPartition(topic, 0)])
                return bool(await consumer.getmany(timeout_ms=int(1000 * WAIT_SECONDS)))

        return asyncio.run(read())


def cell(attempt: Callable[[str], bool], token: str) -> str:
    """A caller in a tenant is told that the topic is unknown; MQTT and Kafka may answer nothing."""
    with suppress(Forbidden, Unauthenticated, millpond.errors.UnknownTopic, KafkaError, TimeoutError):
        if attempt(token):
            return "yes"
    return "no"


def main() -> None:
    """Print the table."""
    logging.disable(logging.ERROR)
    with (
        LocalCluster(config={"security.required": True}) as cluster,
        cluster.sync_client() as client,
        running(cluster.bootstrap, "--mqtt", "127.0.0.1:0", "--kafka", "127.0.0.1:0") as gateway,
    ):
        admin, tokens = client.admin, []
        for title, operations in RULES.items():
            name = title.replace(" ", "-")
            if title.endswith("tenant"):
                admin.add_members("tenant:acme", name)
            for operation in operations:
                admin.add_rule(name, operation, "topic:*")
                admin.add_rule(name, "read", "group:*")
            tokens.append(admin.create_token(name))
        admin.remove_members("tenant:acme", "left-a-tenant")
        doors = Doors(cluster, client, gateway)
        print(f"| door | does | {' | '.join(RULES)} |\n|{' --- |' * (2 + len(RULES))}")
        for name in (name for name in vars(Doors) if not name.startswith("_")):
            cells = (cell(getattr(doors, name), token) for token in tokens)
            door, *words = name.split("_")
            print(f"| {door} | {' '.join(words)} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
