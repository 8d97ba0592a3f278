"""What runs out or expires is announced where operators look."""

from __future__ import annotations

import asyncio
import datetime as dt
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

import millpond.sync
from millpond._local.certificates import Authority
from millpond.testing import LocalCluster
from millpond_broker.core.cluster.early_warnings import DAY_MS
from millpond_broker.core.metadata.commands import SetToken
from millpond_broker.observe.load import OVERLOAD_SAMPLES
from tests.integration.security.secured import secured
from tests.sim.cluster.script import health_problems, play, within
from tests.support.cli import run_command
from tests.support.gateway import Gateway, running
from tests.support.waiting import block_until, until


@pytest.fixture(scope="module")
def small() -> Iterator[LocalCluster]:
    config = {"security.required": True, "limits.upkeep_ms": 100, "limits.partitions_max": 100}
    with LocalCluster(config=config) as made:
        yield made


@pytest.fixture(scope="module")
def console(small: LocalCluster) -> Iterator[Gateway]:
    with running(small.bootstrap) as gateway:
        gateway.token = small.admin_token
        yield gateway


def findings(console: Gateway, kind: str) -> list[dict]:
    return [each for each in console.ok("GET", "/v1/attention?fold=true")["items"] if each["kind"] == kind]


def test_limits_are_announced_in_one_line_until_there_is_room(small, console):
    with small.sync_client() as client:
        client.admin.add_members("tenant:acme", "shop")
        client.admin.set_quota("tenant:acme", topics=1)
        client.admin.create_topic("acme.orders", partitions=85)
        config = {"cleanup_policy": "compact", "key_index": "true", "keys_max": 5}
        client.admin.create_topic("keyed", partitions=1, config=config)
        with client.producer() as producer:
            for number in range(4):
                producer.send("keyed", b"x", key=b"%d" % number)
        named = (
            "quota topics of tenant:acme (1 of 1)",
            "limits.partitions_max",
            "keys_max of keyed-0 (4 of 5)",
        )

        def is_announced() -> bool:
            return any(
                all(it in each["cause"] for it in named) for each in findings(console, "broker_trouble")
            )

        block_until(is_announced)
        assert [each["severity"] for each in findings(console, "broker_trouble")] == ["warning"]
        variables = {"MILLPOND_BOOTSTRAP": small.bootstrap, "MILLPOND_TOKEN": small.admin_token}
        status = run_command(["cluster", "status"], os.environ | variables)
        assert status.returncode == 0
        assert b"1 broker near a limit" in status.stdout
        for topic in ("acme.orders", "keyed"):
            client.admin.delete_topic(topic)
    block_until(lambda: not findings(console, "broker_trouble"))


def test_more_than_three_warnings_of_one_kind_fold_into_one(small, console):
    def pause_queues(numbers: range) -> None:
        for number in numbers:
            client.admin.alter_queue("paused", f"g{number}")
            client.admin.pause_queue("paused", f"g{number}")

    with small.sync_client() as client:
        client.admin.create_topic("paused", partitions=1)
        pause_queues(range(3))
        block_until(lambda: len(findings(console, "queue_paused")) == 3)
        pause_queues(range(3, 4))
        block_until(lambda: len(findings(console, "queue_paused")) == 1)
    (line,) = findings(console, "queue_paused")
    assert line["text"] == "Queue g0 on paused is paused. There are 3 more like this."
    assert [each["group"] for each in line["effects"]] == ["g0", "g1", "g2", "g3"]


def test_one_broker_announces_a_token_until_it_is_revoked():
    async def story(world, client):
        broker = world.hosts[1].broker
        now_ms = broker._clock.now_ms()
        old = SetToken("old", "shop", bytes(32), now_ms - 85 * DAY_MS, now_ms + 5 * DAY_MS - 60_000)
        await broker._credentials._propose(old)
        await within(60, lambda: health_problems(world, "token_expires"))
        await asyncio.sleep(30)
        (text,) = health_problems(world, "token_expires").values()
        assert text == "programs will soon be locked out: a token expires within 5 days"
        await broker._credentials.revoke_token("old")
        await within(60, lambda: not health_problems(world, "token_expires"))

    play(story)


def test_the_certificate_of_a_client_is_announced_once_it_is_shown(tmp_path, monkeypatch):
    monkeypatch.setattr("millpond._local.certificates._CLOCK_SKEW", dt.timedelta(days=355))  # issued long ago
    authority = Authority(tmp_path)
    own, fresh = authority.broker(["localhost"]), authority.client("admin")
    old = authority.client("billing", days=10)
    tls = {"certificate": own.certificate, "key": own.key, "client_ca": authority.certificate}
    config = {f"tls.{name}": str(path) for name, path in tls.items()} | {"limits.upkeep_ms": 100}

    def use(issued):
        for name, path in (
            ("CA", authority.certificate),
            ("CERTIFICATE", issued.certificate),
            ("KEY", issued.key),
        ):
            monkeypatch.setenv(f"MILLPOND_{name}", str(path))

    use(fresh)
    with LocalCluster(config=config) as cluster:
        with millpond.sync.connect(cluster.bootstrap) as client:
            token = client.admin.create_token("operator")
        use(old)
        with running(cluster.bootstrap) as gateway:
            gateway.token = token
            block_until(lambda: findings(gateway, "broker_trouble"))
            (line,) = findings(gateway, "broker_trouble")
        assert line["severity"] == "warning"
        assert line["cause"].endswith("a client certificate expires within 10 days")
        status = run_command(["cluster", "status", "-b", cluster.bootstrap], os.environ)
        assert status.returncode == 0
        assert b"1 broker warning of clients' certificates that expire" in status.stdout
        assert "billing" in cluster.logs(0)


async def test_the_overload_warning_names_the_principal_only_to_administrators(tmp_path: Path) -> None:
    async def warning_for(client: millpond.Client) -> str:
        (trouble,) = (await client.admin.status()).troubles[1]
        return trouble.text

    async with secured(tmp_path) as cluster:
        broker = cluster.served.broker
        await cluster.admin.admin.add_rule("watcher", "view", "cluster")
        watcher = await cluster.client("watcher")
        token = await cluster.token("etl")
        async with millpond.connect(cluster.served.address, token=token, client_id="backfill"):
            with broker.metrics.client_load.call("backfill", "etl") as traffic:
                traffic.bytes_in += 1 << 40
            for _ in range(OVERLOAD_SAMPLES):
                broker.metrics.process_load.sample(0.4, 0.9)
            await until(lambda: "'backfill'" in str([each.text for each in broker.health_monitor.current]))
            shown, hidden = await asyncio.gather(warning_for(cluster.admin), warning_for(watcher))
        assert "quota set etl write_rate=" in shown
        assert hidden.count("quota set PRINCIPAL write_rate=") == 1
