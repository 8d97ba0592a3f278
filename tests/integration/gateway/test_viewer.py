"""A viewer sees messages, groups and jobs through every gateway, and changes nothing.

`tests/integration/security/calls.py` tries every method of gRPC.
"""

from __future__ import annotations

import re
from concurrent.futures import Future
from contextlib import closing, contextmanager
from copy import copy
from functools import partial
from types import SimpleNamespace

import pytest
from confluent_kafka import (
    Consumer,
    ConsumerGroupTopicPartitions,
    KafkaError,
    KafkaException,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
)

from millpond.tasks import App
from millpond.testing import LocalCluster
from millpond_gateway.http.app import OPERATIONS
from millpond_gateway.mqtt.packets import ReasonCode
from tests.integration.tasks.conftest import working
from tests.support.gateway import running
from tests.support.mqtt_client import MqttClient
from tests.support.waiting import WAIT_SECONDS, block_until

NAMES = {"topic": "orders", "partition": "0", "group": "billing", "member": "m", "app": "shop", "job": "late"}
RULE = {"subject": "viewer", "operation": "administer", "resource": "cluster"}
BODIES = {
    "/produce": {"topic": "orders", "value": "v"},
    "/subscribe": {"group": "billing", "topics": ["orders"]},
    "/v1/access/rules": RULE,
    "/v1/apps/{app}/bulk": {"action": "cancel", "state": "queued"},
    "/v1/apps/{app}/erase": {"ids": ["late"]},
    "/v1/apps/{app}/jobs": {"task": "mail"},
    "/v1/apps/{app}/jobs/{job}/messages": {"channel": "chat"},
    "/v1/apps/{app}/jobs/{job}/signals": {"name": "approved"},
    "/v1/apps/{app}/pause": {"order": "acme"},
    "/v1/apps/{app}/resume": {"order": "acme"},
    "/v1/apps/{app}/skip": {"failure_id": "broken:1:0"},
    "/v1/groups/{group}/members/{member}/commit": {"done": "x"},
    "/v1/groups/{group}/offsets": {"topic": "orders", "to": "end"},
    "/v1/groups/{group}/skips": {"topic": "orders", "partition": 0, "offset": 1},
    "/v1/queues": {"topic": "orders", "group": "new"},
    "/v1/queues/{topic}": {"lease": 7},
    "/v1/queues/{topic}/bulk": {"action": "purge"},
    "/v1/queues/{topic}/receive": {"group": "mailer"},
    "/v1/sign-in": dict.fromkeys(("issuer", "code", "verifier", "redirect_uri", "nonce"), "x"),
    "/v1/topics": {"name": "new"},
    "/v1/topics/{topic}": {"partitions": 2},
    "/v1/topics/{topic}/erase": {"keys": ["ann"]},
    "/v1/topics/{topic}/messages": [{"value": "v"}],
}
QUERIES = {
    "/consume": "topic=orders",
    "/v1/access/test": "principal=viewer&operation=view&resource=cluster",
    "/v1/trace": "topic=orders&partition=0&offset=0",
}
SECRET = ("/v1/access/tokens", "/v1/access/users", "/v1/access/issuers")


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    """A topic that a group has begun to read, a queue with a dead letter and a lease, and three jobs."""
    with LocalCluster(config={"security.required": True}) as cluster, cluster.sync_client() as client:
        admin = client.admin
        admin.create_topic("orders", partitions=1)
        admin.alter_queue("orders", group="mailer", lease=3600)
        with client.producer() as producer:
            for value in b"1", b"2", b"3":
                producer.send("orders", value)
            producer.schedule("orders", b"4", delay=3600, id="later")
        with client.consumer("orders", group="billing") as consumer:
            consumer.poll(max_records=1, timeout=WAIT_SECONDS)
            consumer.commit()
        app = App("shop", bootstrap=cluster.bootstrap, token=cluster.admin_token)

        @app.task(name="mail", retries=0)
        def mail() -> None:
            raise OSError

        broken = mail.using(id="broken").enqueue()
        with working(app):
            block_until(lambda: broken.info().state == "failed")
        mail.using(id="late").enqueue()
        mail.using(id="later").enqueue_many([()])
        app.close()
        admin.add_viewer("viewer")
        (file := tmp_path_factory.mktemp("viewer") / "token").write_text(cluster.admin_token)
        options = (
            "--schemas",
            "127.0.0.1:0",
            "--mqtt",
            "127.0.0.1:0",
            "--kafka",
            "127.0.0.1:0",
            "--token-file",
            str(file),
        )
        with running(cluster.bootstrap, *options) as gateway:
            gateway.token = cluster.admin_token
            receive = partial(gateway.ok, "POST", "/v1/queues/orders/receive?group=mailer&max=1&wait=30")
            taken, dead = receive(), receive()["messages"][0]
            gateway.ok("POST", "/v1/queues/settle", [{"receipt": dead["receipt"], "outcome": "reject"}])
            block_until(lambda: admin.describe_queue("orders", group="mailer").dead)
            gateway.ok("POST", "/v1/queues", {"topic": "orders", "group": "failing"})
            (failed,) = gateway.ok("POST", "/v1/queues/orders/receive?group=failing&max=1&wait=30")[
                "messages"
            ]
            nack = {"receipt": failed["receipt"], "outcome": "nack", "delay": 3600}
            gateway.ok("POST", "/v1/queues/settle", [nack])
            gateway.token = admin.create_token("viewer")
            yield SimpleNamespace(
                cluster=cluster, admin=admin, gateway=gateway, receipt=taken["messages"][0]["receipt"]
            )


@pytest.fixture(autouse=True)
def nothing_changes(world):
    def state():
        admin, queue = world.admin, world.admin.describe_queue("orders", group="mailer")
        return (
            admin.describe_topic("orders").as_dict(),
            [each.committed for each in admin.describe_group("billing").offsets],
            (queue.ready, queue.leased, queue.dead, queue.paused, admin.list_queues(topic="orders")),
            admin.list_rules(),
            world.gateway.ok("GET", "/v1/topics/orders/scheduled"),
            world.gateway.ok("GET", "/v1/apps/shop/jobs/late")["state"],
        )

    before = state()
    yield
    assert state() == before


def call(world, operation):
    path = re.sub(r"{(\w+)}", lambda it: NAMES.get(it[1], "later"), operation.path)
    path = path.replace("late/retry", "broken/retry")
    path = path.replace("late/output", "broken/output")  # the stream of an unfinished job would stay open
    query = QUERIES.get(operation.path, "")
    if path.startswith("/v1/queues/orders") and not path.endswith("receive"):
        query = "group=mailer&since=1500000000000" if path.endswith("replay") else "group=mailer"
    if path.endswith("skips") and operation.method == "DELETE":
        query = "topic=orders&partition=0&offset=1"
    if path.endswith("orders/skip"):
        query = "group=mailer&id=orders-0-0"
    if path.endswith("retry-now"):
        query = "group=failing"
    bodies = BODIES | {
        "/v1/queues/settle": [{"receipt": world.receipt, "outcome": "ack"}],
        "/v1/sign-in/revoke": {"token": world.gateway.token},
        "/v1/queues/extend": {"receipts": [world.receipt], "lease": 1},
    }
    has_body = operation.method in ("POST", "PATCH") or operation.path == "/v1/access/rules"
    body = bodies.get(operation.path) if has_body and operation.method != "GET" else None
    return world.gateway.call(operation.method, f"{path}?{query}", body)


def test_every_route_that_only_looks_answers(world):
    looking = [each for each in OPERATIONS if each.method == "GET" and each.path not in SECRET]
    answers = {each.path: call(world, each) for each in looking if not each.path.endswith("/stream")}
    with closing(world.gateway.connect()) as stream:
        stream.request(
            "GET", "/v1/topics/orders/stream", headers={"Authorization": f"Bearer {world.gateway.token}"}
        )
        assert stream.getresponse().status == 200
    assert answers.pop("/v1/traces/{id}").status in (400, 404), "there is no such trace"
    assert {path: it.body for path, it in answers.items() if it.status != 200} == {}
    assert len(answers["/consume"].json["messages"]) == 3
    assert answers["/v1/queues/{topic}/messages"].json["messages"]
    assert b"late" in answers["/v1/apps/{app}/jobs"].body


def test_every_other_route_is_refused(world):
    others = [each for each in OPERATIONS if each.method != "GET" or each.path in SECRET]
    answers = {(each.method, each.path): call(world, each) for each in others}
    for key in [key for key in answers if "{member}" in key[1]]:  # it cannot become one
        assert b"UNKNOWN_MEMBER" in (answer := answers.pop(key)).body or answer.status == 204, answer.body
    assert b"no issuer" in answers.pop(("POST", "/v1/sign-in")).body  # anybody may try
    assert answers.pop(("POST", "/v1/sign-in/revoke")).status == 204
    assert world.gateway.ok("GET", "/v1/me")["name"] == "viewer", "only the token of a sign-in is revoked"
    assert {key: it.body for key, it in answers.items() if b"FORBIDDEN" not in it.body} == {}


def test_the_registry_lists_and_takes_nothing(world):
    registry = copy(world.gateway)
    registry.address = registry.ready["schemas"]
    assert registry.ok("GET", "/subjects") == []
    assert registry.call("POST", "/subjects/orders-value/versions", {"schema": '"string"'}).status == 403
    assert registry.call("PUT", "/config", {"compatibility": "NONE"}).status == 403
    assert registry.call("DELETE", "/subjects/orders-value").status == 403


def test_over_kafka_it_reads_without_a_group(world):
    settings = {
        "bootstrap.servers": world.gateway.ready["kafka"],
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "any",
        "sasl.password": world.gateway.token,
        "log_level": 0,
    }
    consumer = Consumer(settings | {"group.id": "billing", "enable.auto.commit": False})
    consumer.assign([TopicPartition("orders", 0, 0)])
    assert [each.value() for each in consumer.consume(3, WAIT_SECONDS)] == [b"1", b"2", b"3"]
    assert consumer.committed([TopicPartition("orders", 0)], WAIT_SECONDS)[0].offset == 1
    with pytest.raises(KafkaException, match="AUTHORIZATION"):
        consumer.commit(asynchronous=False)
    consumer.close()
    for protocol in "classic", "consumer":
        member = Consumer(settings | {"group.id": "billing", "group.protocol": protocol})
        member.subscribe(["orders"])
        assert "uthorization" in member.poll(WAIT_SECONDS).error().str()
        member.close()
    producer, refusal = Producer(settings), Future()
    producer.produce("orders", b"v", on_delivery=lambda error, _: refusal.set_result(error.code()))
    producer.flush(WAIT_SECONDS)
    assert refusal.result(0) == KafkaError.TOPIC_AUTHORIZATION_FAILED
    admin, end = AdminClient(settings), [TopicPartition("orders", 0, 3)]
    entry = ConfigEntry("retention.ms", "60000", incremental_operation=AlterConfigOpType.SET)
    for futures in (
        admin.create_topics([NewTopic("new", 1)]),
        admin.create_partitions([NewPartitions("orders", 2)]),
        admin.incremental_alter_configs([ConfigResource("topic", "orders", incremental_configs=[entry])]),
        admin.delete_records(end),
        admin.delete_consumer_groups(["billing"]),
        admin.delete_topics(["orders"]),
    ):
        with pytest.raises(KafkaException, match="AUTHORIZATION"):
            next(iter(futures.values())).result(WAIT_SECONDS)
    moved = admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions("billing", end)])["billing"]
    assert "AUTHORIZATION" in moved.result(WAIT_SECONDS).topic_partitions[0].error.name()


@pytest.mark.parametrize("has_token", [True, False], ids=["gateway with a token", "gateway without one"])
def test_over_mqtt_it_subscribes_but_shares_nothing(world, has_token):
    with (
        MqttClient(world.gateway.ready["mqtt"], user=("any", world.cluster.admin_token.encode())) as sender,
        running_for(world, has_token) as address,
        MqttClient(address, user=("any", world.gateway.token.encode())) as viewer,
    ):
        assert viewer.subscribe("news/#") == (2,)
        sender.publish("news/today", b"sun")
        assert viewer.payloads(1) == [b"sun"]
        for taking in "$share/readers/news/#", "$queue/orders":
            assert viewer.subscribe(taking) == (ReasonCode.NOT_AUTHORIZED,)
        for topic in "news/today", "$queue/orders", "$queue/orders/$ack":
            assert viewer.publish(topic, b"v").is_failure


@contextmanager
def running_for(world, has_token):
    if has_token:
        yield world.gateway.ready["mqtt"]
        return
    with running(world.cluster.bootstrap, "--mqtt", "127.0.0.1:0") as gateway:
        yield gateway.ready["mqtt"]


def test_over_mqtt_it_neither_takes_nor_blocks_a_client_id(world):
    address, user = world.gateway.ready["mqtt"], ("any", world.gateway.token.encode())
    device = ("any", world.admin.create_token("device").encode())
    world.admin.add_rule("device", "read", "mqtt:alerts")
    lasting = {"clean": False, "session_expiry_s": 60}
    try:
        with (
            MqttClient(address, "panel", user=("any", world.cluster.admin_token.encode())) as panel,
            MqttClient(address, "panel", user=user) as viewer,
        ):
            assert panel.subscribe("alerts") == viewer.subscribe("alerts") == (2,)
            panel.publish("alerts", b"fire")
            assert viewer.payloads(1) == [b"fire"]
        for is_resumed in False, True:
            with MqttClient(address, "pump", user=user, **lasting) as viewer:
                assert viewer.connack.session_present == is_resumed
        with MqttClient(address, "pump", user=device) as pump:
            assert pump.subscribe("alerts") == (2,)
    finally:
        world.admin.remove_rule("device", "read", "mqtt:alerts")
