"""Whole clusters, and copies of them, that start at new addresses (rule 78)."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
import tomllib
from contextlib import ExitStack
from pathlib import Path

import pytest

from millpond._local.ports import free_ports
from millpond.testing import LocalCluster
from millpond_broker.core.metadata.image import UNKNOWN_ADDRESS
from tests.support.cluster import healed, values
from tests.support.load import Load
from tests.support.recipes import recipe


def config_of(directory: Path, broker_id: int) -> Path:
    return directory / f"broker-{broker_id}" / "broker.toml"


def peer_address(directory: Path, broker_id: int) -> str:
    return tomllib.loads(config_of(directory, broker_id).read_text())["cluster"]["peer_listen"]


def replace_in_configs(directory: Path, old: str, new: str) -> None:
    for path in directory.glob("broker-*/broker.toml"):
        path.write_text(path.read_text().replace(old, new))


async def fill(directory: Path, **options) -> None:
    """Leave a stopped cluster with a topic and a committed offset."""
    async with LocalCluster(data_dir=directory, **options) as cluster, cluster.client(timeout=30) as client:
        await client.admin.create_topic("orders", partitions=1, replicas=3)
        async with client.producer() as producer:
            await producer.send_many("orders", [b"first", b"second"])
        async with client.consumer("orders", group="billing", stop="end") as consumer:
            assert len([record async for record in consumer]) == 2


async def test_a_copy_with_the_same_secret_stays_apart_from_the_live_cluster(tmp_path: Path) -> None:
    """The copy lacks broker 4, which is not a voter. A copy at new addresses is also a whole move."""
    live_dir, copy_dir = tmp_path / "live", tmp_path / "copy"
    await fill(live_dir, brokers=4, voters=3)
    shutil.copytree(live_dir, copy_dir, ignore=shutil.ignore_patterns("broker-4"))
    for broker_id, port in enumerate(free_ports(3), 1):
        replace_in_configs(copy_dir, peer_address(copy_dir, broker_id), f"127.0.0.1:{port}")
    load = Load("t", range(3))
    async with (
        LocalCluster(brokers=4, voters=3, data_dir=live_dir) as live,
        live.client(timeout=30) as client,
    ):
        await client.admin.create_topic("t", partitions=3)
        async with (
            load.running(client),
            LocalCluster(brokers=3, data_dir=copy_dir) as copy,
            copy.client(timeout=30) as in_copy,
        ):
            for broker in range(4):
                await live.aio.stop(broker)
                await live.aio.restart(broker)
                await healed(client)
                await load.progress()
            assert [each.address for each in await client.admin.brokers()] == live.bootstrap.split(",")
            advertised = [each.address for each in await in_copy.admin.brokers()]
            assert advertised == [*copy.bootstrap.split(","), UNKNOWN_ADDRESS]
            assert [topic.name for topic in await in_copy.admin.list_topics()] == ["orders"]
            assert await values(in_copy, "orders") == [b"first", b"second"]
            async with in_copy.consumer("orders", group="billing", stop="end") as consumer:
                assert [record async for record in consumer] == []
        assert not load.failures
        await load.audit(live.bootstrap)


@pytest.mark.parametrize("voters", [3, 1])
async def test_a_rolling_restart_can_rename_all_voters(tmp_path: Path, voters: int) -> None:
    """A single voter cannot tell this from a move, so the running brokers have to register again."""
    async with (
        LocalCluster(brokers=3, voters=voters, data_dir=tmp_path) as cluster,
        cluster.client(timeout=30) as client,
    ):
        await client.admin.create_topic("orders", partitions=3, replicas=3)
        replace_in_configs(tmp_path, "@127.0.0.1:", "@localhost:")
        for broker in range(voters):
            await cluster.aio.stop(broker)
            await cluster.aio.restart(broker)
            await healed(client)
            assert [each.address for each in await client.admin.brokers()] == cluster.bootstrap.split(",")


async def test_the_restore_drill_of_the_backup_guide(tmp_path: Path) -> None:
    await fill(tmp_path / "live", brokers=3, secure=True, config={"security.required": True})
    for broker_id in 1, 2, 3:
        shutil.copytree(tmp_path / f"live/broker-{broker_id}/data", tmp_path / f"snapshots/b{broker_id}")
    places = dict(zip((":8070", ":8071", ":8072"), (f":{port}" for port in free_ports(3)), strict=True))
    places["/mnt/snapshots"] = str(tmp_path / "snapshots")
    variables = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def follow(script: str) -> str:
        for place, ours in places.items():
            script = script.replace(place, ours)
        return subprocess.check_output(
            ["sh", "-ec", script], cwd=tmp_path, env=variables, timeout=90, text=True
        )

    with ExitStack() as stack:
        stack.callback(follow, recipe("backup.md", "rm -rf drill"))
        await asyncio.to_thread(follow, recipe("backup.md", "mkdir -m 700 drill"))
        printed = await asyncio.to_thread(follow, recipe("backup.md", "cluster wait"))
    assert "billing" in printed
    assert printed.endswith("first\nsecond\n")
    assert not (tmp_path / "drill").exists()
