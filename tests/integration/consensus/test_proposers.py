"""A broker as one of several: its metadata log proposes barriers, and the broker everything else."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from millpond_broker.broker import Broker
from millpond_broker.cluster_setup import ClusterSetup
from millpond_broker.config import load
from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.storage.files import OsFiles
from millpond_broker.system import DiskThread, SystemClock
from tests.support.served_broker import OPTIONS

SECONDS_MAX = 30.0


def new_id() -> bytes:
    return uuid.uuid4().bytes


@pytest.fixture
async def founder(tmp_path: Path) -> AsyncIterator[Broker]:
    """One that founded a cluster to which others may come."""
    secret = tmp_path / "secret"
    secret.write_bytes(b"s" * 32)
    secret.chmod(0o600)
    settings = {
        "broker.id": "1",
        "broker.data_dir": str(tmp_path / "data"),
        "broker.listen": "127.0.0.1:0",
        "cluster.peer_listen": "127.0.0.1:0",
        "cluster.secret_file": str(secret),
    }
    disk, syncs = DiskThread("disk"), DiskThread("syncs")
    setup = ClusterSetup(load(None, {}, settings), secret, disk, new_id)
    broker = Broker(
        replace(OPTIONS, data_dir=tmp_path / "data"),
        OsFiles(),
        syncs=syncs,
        disk=disk,
        clock=SystemClock(),
        metrics=BrokerMetrics(),
        new_id=new_id,
        streams=setup.streams,
        open_metadata=setup.open_metadata,
        answer_bootstrap=setup.answer_bootstrap,
        voter_role=setup,
    )
    is_ready, stopping = asyncio.Event(), asyncio.Event()
    async with asyncio.timeout(SECONDS_MAX):
        running = asyncio.create_task(broker.run("127.0.0.1:1", is_ready.set, stopping))
        await is_ready.wait()
    yield broker
    stopping.set()
    await running
    disk.close()
    syncs.close()


async def test_a_brokers_proposals_are_never_mistaken_for_barriers_of_its_log(founder: Broker) -> None:
    """Each numbers its own from 1. Under one name, what has the number of a barrier before it would be told
    what that one gave, as the same proposal made again, and not be done.
    """
    metadata = founder.topics()._metadata
    for _ in range(50):
        await metadata.log.barrier(SECONDS_MAX)
    for number in range(10):
        name = f"topic-{number}"
        topic, _ = await founder.topics().create(
            name, partitions=1, replicas=None, min_insync=None, config={}
        )
        assert metadata.image.topic_ids[name] == topic.topic_id
