"""Any text that Kafka takes names a group, and everything else that handles groups can name it too."""

from __future__ import annotations

import json
import urllib.request
from urllib.parse import quote

import pytest
from kio.schema.errors import ErrorCode

import millpond
from millpond import TopicPartition
from millpond.errors import Forbidden, UnknownGroup
from millpond.gateways import GroupOffset, committed_offsets, set_offsets
from millpond.testing import LocalCluster
from millpond_broker.groups.lag import label_of
from tests.integration.kafka.members import Member, coordinator_of
from tests.integration.kafka.raw import RawClient
from tests.support.cli import Cli, run_command
from tests.support.gateway import running
from tests.support.waiting import block_until

NAMES = (
    *("billing:prod", "billing_prod", "$Default", "..", "__own", "*", 'a "b"\\\n\x1b[2J', "\0", "grüße 🦆"),
    *("team/app", "team%2Fapp", "team/app/members/x", "x" * 32_766 + "a", "x" * 32_766 + "b"),
)


def command(cluster, *words):
    done = run_command(words, Cli(cluster.bootstrap).environment)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode()


@pytest.fixture(scope="module")
def named():
    """A cluster in which a Kafka client has committed offset N for the Nth name, and its gateway."""
    with LocalCluster() as cluster, running(cluster.bootstrap, "--kafka", "127.0.0.1:0") as gateway:
        with cluster.sync_client() as client:
            client.admin.create_topic("orders", partitions=1)
            with client.producer() as producer:
                producer.send_many("orders", [b"x"] * 20)
        for number, name in enumerate(NAMES):
            with RawClient(coordinator_of([gateway.ready["kafka"]], name)) as raw:
                member = Member(raw, name)
                assert member.join().error_code is member.sync().error_code is ErrorCode.none
                assert member.commit("orders", number) is member.leave() is ErrorCode.none
        yield cluster, gateway


def test_each_name_has_its_own_offsets_for_kafka_and_for_the_sdk(named):
    cluster, gateway = named
    with RawClient(gateway.ready["kafka"]) as raw, cluster.sync_client() as client:
        assert {each.group for each in client.admin.list_groups()} == set(NAMES)
        for number, name in enumerate(NAMES):
            assert Member(raw, name).committed("orders") == (number, "")
            assert client.admin.describe_group(name).offsets[0].committed == number
        with client.consumer("orders", group=NAMES[2], commit="manual") as consumer:
            assert next(iter(consumer)).offset == 2
        with pytest.raises(UnknownGroup):
            client.admin.describe_group("ü" * 16_000)


def test_http_names_a_group_in_one_segment_of_the_path(named):
    _, gateway = named
    for number, name in enumerate(NAMES):
        found = gateway.ok("GET", f"/v1/groups/{quote(name, safe='')}")
        assert (found["group"], found["offsets"][0]["committed"]) == (name, number)
    name = "web/members/%2F"
    member = gateway.ok("POST", "/subscribe", {"group": name, "topics": ["orders"]})
    gateway.ok("POST", member["poll"], {"wait": 0})
    gateway.ok("DELETE", member["poll"].removesuffix("/poll"))
    gateway.ok("DELETE", f"/v1/groups/{quote(name, safe='')}")
    assert gateway.call("GET", f"/v1/groups/{quote(name, safe='')}").status == 404


def test_the_command_line_shows_each_group_on_one_line(named):
    cluster, _ = named
    table = command(cluster, "group", "list")
    assert (len(table.splitlines()), "\x1b" in table) == (1 + len(NAMES), False)
    assert json.loads(command(cluster, "group", "describe", "-o", "json", "team/app"))["group"] == "team/app"


def test_metrics_tell_all_groups_apart(named):
    cluster, _ = named

    def lags():
        with urllib.request.urlopen(f"http://{cluster.http_address()}/metrics") as answer:
            lines = answer.read().decode().split("\n")
        found = [line.rpartition(" ") for line in lines if line.startswith("millpond_group_lag_records{")]
        return {labels: float(value) for labels, _, value in found}

    block_until(lambda: sorted(lags().values()) == sorted(20 - number for number in range(len(NAMES))))
    assert len(label_of(NAMES[-1])) < 300


async def test_a_backup_restores_them(named, tmp_path):
    cluster, _ = named
    command(cluster, "backup", str(tmp_path / "backup"))
    async with LocalCluster() as other:
        command(other, "restore", str(tmp_path / "backup"))
        async with other.client() as client:  # an earlier client might not have heard of the topic yet
            for number, name in enumerate(NAMES):
                assert (await client.admin.describe_group(name)).offsets[0].committed == number


async def test_rules_and_tenants_name_them():
    async with LocalCluster(config={"security.required": True}) as cluster, cluster.client() as admin:
        await admin.admin.add_members("tenant:acme", "anna")
        await admin.admin.add_rule("anna", "administer", "topic:acme.*")
        allowed = ("billing:prod", "__own", "team/app", "x" * 30_000)
        for pattern in (*allowed[:2], "team/*", allowed[3]):
            await admin.admin.add_rule("anna", "administer", f"group:acme.{pattern}")
        async with millpond.connect(cluster.bootstrap, token=await admin.admin.create_token("anna")) as anna:
            await anna.admin.create_topic("orders", partitions=1)
            offsets = {TopicPartition("orders", 0): GroupOffset(0)}
            for name in allowed:
                await set_offsets(anna, name, offsets)
                assert await committed_offsets(anna, name) == offsets
            with pytest.raises(Forbidden):
                await set_offsets(anna, "billing:test", offsets)
        assert {each.group for each in await admin.admin.list_groups()} == {f"acme.{x}" for x in allowed}
