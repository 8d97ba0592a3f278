"""Real connections in a pool that has room for one credential."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import pytest

from millpond.errors import BrokerNotReady
from millpond.testing import LocalCluster
from millpond_gateway.mqtt.hubs import Hubs, Options
from millpond_gateway.mqtt.packets import Connect
from millpond_gateway.mqtt.queues import WorkQueues
from millpond_gateway.shared import pool
from millpond_gateway.shared.cluster import Cluster


@pytest.fixture
def secured() -> Iterator[LocalCluster]:
    with LocalCluster(config={"security.required": True}) as found:
        yield found


async def test_a_second_credential_gets_a_hub_only_when_the_first_is_idle(secured, monkeypatch):
    monkeypatch.setattr(pool, "PROVEN_MAX", 1)
    async with secured.client() as client:
        tokens = [secured.admin_token, *[await client.admin.create_token("admin") for _ in range(2)]]
    first, second, third = (
        Connect(client_id="c", user_name="any", password=each.encode()) for each in tokens
    )
    async with Hubs(partial(Cluster, secured.bootstrap, 5.0), WorkQueues, Options()) as hubs:
        async with hubs.of(first) as old:
            with pytest.raises(BrokerNotReady, match="too many credentials"):
                async with hubs.of(second):
                    pass
        async with hubs.of(third) as new:
            assert [await runner.hub() for runner in hubs] == [new]
        await old.cluster.stopping.wait()
