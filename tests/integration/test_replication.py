"""The main job of a cluster, for `make test`. The proofs in `cluster/` have the other faults."""

import pytest

from millpond.testing import LocalCluster
from tests.support.cluster import led_by
from tests.support.load import Load
from tests.support.waiting import WAIT_SECONDS

pytestmark = pytest.mark.everyday


async def test_three_brokers_lose_nothing_when_a_leader_is_killed():
    async with LocalCluster(brokers=3) as cluster, cluster.client(timeout=WAIT_SECONDS) as client:
        await client.admin.create_topic("orders", partitions=3)
        load = Load("orders", range(3), delivery_timeout=WAIT_SECONDS)
        async with load.running(client):
            await load.progress(timeout=WAIT_SECONDS)
            await led_by(client, "orders", 1)
            cluster.kill(0)
            await load.progress(timeout=WAIT_SECONDS)
        assert not load.failures
        await load.audit(cluster.bootstrap)
