"""Marked secrets and arguments are planted, and looked for in all that each role can get."""

from __future__ import annotations

import base64
import json
import os
import re
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from millpond.errors import Forbidden, UnknownTopic
from millpond.tasks import App
from millpond.testing import LocalCluster
from millpond_gateway.mqtt.packets import ReasonCode
from tests.integration.kafka import raw_records
from tests.integration.kafka.raw import RawClient, part
from tests.support.cli import run_command
from tests.support.gateway import Gateway, running
from tests.support.mqtt_client import MqttClient
from tests.support.waiting import block_until

QUEUE: Final = "tasks.payroll.queue-default"
ACCEPTED: Final = 0
DESCRIBE_GROUPS, LIST_GROUPS, HANDSHAKE, CONFIGS, AUTHENTICATE = 15, 16, 17, 32, 36
TOPIC, GROUP = 2, 32


def secret(word: bytes) -> str:
    return "whsec_" + base64.b64encode(word.ljust(33, b"-")).decode()


MARKS: Final = {
    "argument": "marked-argument",
    "failure": "marked-failure",
    "address": "marked-queue-address",
    "secret": secret(b"queue"),
    "default address": "marked-default-address",
    "default secret": secret(b"default"),
    "mqtt address": "marked-mqtt-address",
    "mqtt secret": secret(b"mqtt"),
    "old address": "marked-old-address",
    "old secret": secret(b"old"),
    "password": "marked-password",
}
"""The old ones are stored as earlier gateways did it. The tokens of all roles are looked for, too."""
DATA: Final = {"argument", "failure"}
RULES: Final = {
    "monitor": [("view", "cluster")],
    "writer": [("write", "topic:*"), ("write", "group:*")],
    "reader": [("read", "topic:*"), ("read", "group:*")],
    "other tenant": [("administer", "topic:*"), ("administer", "group:*")],
}
SHOWN: Final = {
    "monitor": set(),
    "writer": set(),
    "other tenant": set(),
    "viewer": DATA,
    "reader": DATA,
    "administrator": MARKS.keys() - {"secret", "default secret", "password"},
}


class Planted(NamedTuple):
    cluster: LocalCluster
    gateway: Gateway
    tokens: dict[str, str]
    topics: list[str]
    job: str
    gateway_log: Path


def address(mark: str) -> str:
    return f"http://127.0.0.1:1/{MARKS[mark]}"


def device(gateway: Gateway, token: str) -> MqttClient:
    return MqttClient(gateway.ready["mqtt"], user=("any", token.encode()))


def fail_a_job(cluster: LocalCluster) -> str:
    app = App("payroll")

    @app.task(retries=0, name="pay")
    def pay(person: str) -> None:
        raise LookupError(f"{MARKS['failure']}: no account for {person}")

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MILLPOND_BOOTSTRAP", cluster.bootstrap)
        patch.setenv("MILLPOND_TOKEN", cluster.admin_token)
        job = pay.enqueue(MARKS["argument"])
        app.run(burst=True)
        app.close()
    return job.id


@pytest.fixture(scope="module")
def planted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Planted]:
    with LocalCluster(config={"security.required": True}) as cluster, cluster.sync_client() as client:
        admin = client.admin
        tokens = {role: admin.create_token(role.replace(" ", "-")) for role in (*RULES, "viewer")}
        tokens["administrator"] = cluster.admin_token
        admin.add_viewer("viewer")
        admin.add_members("tenant:acme", "other-tenant")
        for role, rules in RULES.items():
            for operation, resource in rules:
                admin.add_rule(role.replace(" ", "-"), operation, resource)

        admin.create_user("anna", MARKS["password"])
        job = fail_a_job(cluster)
        admin.alter_queue(QUEUE, QUEUE, webhook=address("address"), webhook_secret=MARKS["secret"])
        admin.set_queue_defaults(
            "other*", webhook=address("default address"), webhook_secret=MARKS["default secret"]
        )
        admin.create_topic("old", partitions=1)
        admin.create_topic("mqtt.queues", partitions=1, config={"cleanup_policy": "compact"})
        old = {"partitions": 1, "webhook": address("old address"), "webhook_secret": MARKS["old secret"]}
        with client.producer() as producer:
            producer.send("mqtt.queues", json.dumps(old).encode(), key=b"old")

        log = tmp_path_factory.mktemp("gateway") / "log"
        protocols = ("--mqtt", "127.0.0.1:0", "--kafka", "127.0.0.1:0")
        with log.open("wb") as file, running(cluster.bootstrap, *protocols, log=file) as gateway:
            with device(gateway, cluster.admin_token) as owner:
                new = {"name": "mail", "partitions": 1, "webhook": address("mqtt address")}
                new["webhook_secret"] = MARKS["mqtt secret"]
                assert owner.publish("$admin/queue/create", json.dumps(new).encode()) == ACCEPTED
                path = "/v1/topics/mqtt.queues/partitions/0/messages"
                gateway.token = cluster.admin_token
                block_until(lambda: MARKS["old secret"] not in json.dumps(gateway.ok("GET", path)))
                for queue in ("mail", "old"):
                    assert owner.subscribe(f"$share/g/$queue/{queue}", qos=1) == (1,)
            yield Planted(cluster, gateway, tokens, [each.name for each in admin.list_topics()], job, log)


def over_http(planted: Planted, token: str) -> Iterator[tuple[str, str]]:
    """Every route that only reads, with every topic in turn."""
    gateway = planted.gateway
    names = {"app": "payroll", "job": planted.job, "group": QUEUE, "partition": "0"}
    for route, methods in gateway.ok("GET", "/openapi.json")["paths"].items():
        if "get" not in methods or route.endswith("/stream"):
            continue
        for topic in planted.topics if "{topic}" in route else [""]:
            values = names | {"topic": topic}
            path = route.format_map({name: values.get(name, "x") for name in re.findall(r"{(\w+)}", route)})
            if route == "/v1/topics/{topic}/messages":
                path += "?timeout=0"
            yield path, gateway.call("GET", path, Authorization=f"Bearer {token}").body.decode()


def over_the_sdk(planted: Planted, token: str) -> Iterator[tuple[str, str]]:
    with planted.cluster.sync_client(token=token) as client:
        yield "measure", repr(client.admin.measure())
        yield "queues", repr(client.admin.list_queues())
        yield "defaults", repr(client.admin.queue_defaults())
        with suppress(Forbidden, UnknownTopic), client.table("mqtt.webhooks") as table:
            yield "table", repr(dict(table.items()))


def over_commands(planted: Planted, token: str) -> Iterator[tuple[str, str]]:
    environment = os.environ | {"MILLPOND_BOOTSTRAP": planted.cluster.bootstrap, "MILLPOND_TOKEN": token}
    for words in (["export"], ["queue", "describe", QUEUE]):
        done = run_command(words, environment)
        yield words[0], (done.stdout + done.stderr).decode()


def over_kafka(planted: Planted, token: str) -> Iterator[tuple[str, str]]:
    """The records and settings of every topic, and the groups."""
    with RawClient(planted.gateway.ready["kafka"]) as client:
        client.ask(HANDSHAKE, 1, "SaslHandshake", mechanism="PLAIN")
        signed_in = client.ask(AUTHENTICATE, 1, "SaslAuthenticate", auth_bytes=f"\0any\0{token}".encode())
        assert signed_in.error_code == raw_records.OK
        yield "kafka groups", repr(client.ask(LIST_GROUPS, 0, "ListGroups"))
        yield "kafka group", repr(client.ask(DESCRIBE_GROUPS, 0, "DescribeGroups", groups=(QUEUE, "g")))
        for kind, name in ((GROUP, QUEUE), *((TOPIC, topic) for topic in planted.topics)):
            fields = {"resource_type": kind, "resource_name": name, "configuration_keys": None}
            resources = (part(CONFIGS, 1, "DescribeConfigsResource", **fields),)
            yield f"kafka {kind} {name}", repr(client.ask(CONFIGS, 1, "DescribeConfigs", resources=resources))
        for topic in planted.topics:
            answer = raw_records.read(client, topic, 0)
            yield f"kafka records of {topic}", (answer.records or b"").decode("latin-1")


def found_in(planted: Planted, texts: dict[str, str]) -> dict[str, list[str]]:
    """The places of each mark that was found."""
    marks = MARKS | {f"token of {role}": token for role, token in planted.tokens.items()}
    places = {name: [place for place, text in texts.items() if mark in text] for name, mark in marks.items()}
    return {name: its for name, its in places.items() if its}


@pytest.mark.parametrize("role", SHOWN)
def test_each_role_is_shown_what_it_may_see_and_no_more(planted, role):
    token = planted.tokens[role]
    texts = dict((*over_http(planted, token), *over_the_sdk(planted, token), *over_commands(planted, token)))
    found = found_in(planted, texts)
    print(f"{role}: {len(texts)} answers: { {name: len(its) for name, its in found.items()} }")
    assert found.keys() == SHOWN[role], found


@pytest.mark.parametrize("role", SHOWN)
def test_clients_of_kafka_are_shown_no_more(planted, role):
    found = found_in(planted, dict(over_kafka(planted, planted.tokens[role])))
    print(f"{role} over Kafka's protocol: {sorted(found)}")
    assert found.keys() <= SHOWN[role], found
    assert ("argument" in found) is (role in ("reader", "administrator", "viewer"))


@pytest.mark.parametrize("role", SHOWN)
def test_only_an_administrator_gets_a_backup_and_it_has_no_token_or_password(planted, role, tmp_path):
    environment = os.environ | {"MILLPOND_TOKEN": planted.tokens[role]}
    done = run_command(["backup", str(tmp_path), "-b", planted.cluster.bootstrap], environment)
    assert found_in(planted, {"output": (done.stdout + done.stderr).decode()}) == {}
    files = {str(path): path.read_bytes().decode("latin-1") for path in tmp_path.rglob("*") if path.is_file()}
    found = found_in(planted, files)
    print(f"{role} in a backup: {sorted(found)}")
    if role == "administrator":
        assert done.returncode == 0
        assert {"argument", "secret"} <= found.keys() <= MARKS.keys() - {"password"}
    else:
        assert (done.returncode, found) == (1, {})


def test_logs_and_metrics_have_none_of_it(planted):
    block_until(planted.gateway_log.read_text)  # it has no token, and says what that keeps it from
    texts = {"log": planted.cluster.logs(0), "gateway's log": planted.gateway_log.read_text()}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for path in ("/metrics", "/readyz"):
        with opener.open(f"http://{planted.cluster.http_address()}{path}", timeout=30) as answer:
            texts[path] = answer.read().decode()
    assert "administrative_call" in texts["log"]
    assert QUEUE in texts["/metrics"]
    assert found_in(planted, texts) == {}


def test_groups_that_come_later_get_the_webhook_also_if_it_was_moved(planted):
    with planted.cluster.sync_client() as client:
        for queue, mark in (("mail", "mqtt address"), ("old", "old address")):
            assert [each.settings.webhook for each in client.admin.list_queues(queue)] == [address(mark)]


def test_a_report_over_mqtt_has_no_webhook(planted):
    with device(planted.gateway, planted.tokens["administrator"]) as client:
        client.subscribe("$admin/queue/mail/config")
        (report,) = client.payloads(1)
    assert json.loads(report)["groups"]
    assert found_in(planted, {"report": report.decode()}) == {}


def test_who_may_not_read_a_webhook_may_declare_it_but_not_change_it(planted):
    def declared(mark: str) -> ReasonCode:
        settings = {"name": "mail", "partitions": 1, "webhook": address(mark)}
        return client.publish("$admin/queue/create", json.dumps(settings).encode())

    with device(planted.gateway, planted.tokens["reader"]) as client:
        assert declared("mqtt address") == ACCEPTED
        assert declared("address") is ReasonCode.NOT_AUTHORIZED


def test_a_webhook_outlasts_other_changes_until_it_is_removed(planted):
    def webhook_of_new_group(group: str, **changes: object) -> str | None:
        settings = {"name": "changing", "partitions": 1} | changes
        assert owner.publish("$admin/queue/create", json.dumps(settings).encode()) == ACCEPTED
        assert owner.subscribe(f"$share/{group}/$queue/changing", qos=1) == (1,)
        return {each.group: each.settings.webhook for each in client.admin.list_queues("changing")}[group]

    url = "http://127.0.0.1:1/unmarked"
    with (
        planted.cluster.sync_client() as client,
        device(planted.gateway, planted.cluster.admin_token) as owner,
    ):
        assert webhook_of_new_group("a", webhook=url) == url
        assert webhook_of_new_group("b", rate=5) == url
        assert webhook_of_new_group("c", webhook=None) is None
