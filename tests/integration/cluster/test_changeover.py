"""A running cluster of the last release gets today's code, and encryption, one broker at a time."""

from __future__ import annotations

from pathlib import Path

import pytest

import millpond
from millpond._local.encryption import set_up_tls
from millpond.errors import ClusterUnavailable
from tests.support.cluster import healed
from tests.support.history import RELEASED, extract_source
from tests.support.load import Load
from tests.upgrade.cluster import UpgradedCluster


@pytest.fixture
def last_release(tmp_path: Path) -> Path:
    """The source of that commit."""
    extract_source(RELEASED[-1], tmp_path)
    return tmp_path


@pytest.mark.timeout(300)
async def test_brokers_change_over_one_by_one_while_records_are_written(last_release: Path) -> None:
    """Twice: first both kinds of connections are accepted, which gives clients time, and then only one. Until
    all brokers have the new version, they can go back to the old one. Every record is accounted for.
    """
    async with UpgradedCluster(last_release) as cluster:
        encrypted = set_up_tls(cluster.data_dir)
        ca = encrypted["tls.peer_ca"]
        load = Load("written", range(3))
        async with cluster.client() as client:
            await client.admin.create_topic("written", partitions=3)
            async with load.running(client):
                await load.progress()
                await cluster.upgrade(0, {**encrypted, "tls.optional": True})
                await healed(client, elect=False)
                await load.progress()
                await cluster.go_back(0)
                await healed(client, elect=False)
                await load.progress()
                for broker in range(3):
                    await cluster.upgrade(broker, {**encrypted, "tls.optional": True})
                    await healed(client, elect=False)
                    await load.progress()
        async with cluster.client(ca=ca) as client:
            async with load.running(client):
                await load.progress()
                for broker in range(3):
                    await cluster.upgrade(broker, encrypted)
                    await healed(client, elect=False)
                    await load.progress()
            assert not load.failures
            await load.audit(cluster.bootstrap, ca=ca)
            with pytest.raises(ClusterUnavailable, match="accepts encrypted connections only"):
                await millpond.connect(cluster.bootstrap)
