"""Real connections in a gateway that has room for one credential."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial

import pytest

from millpond.errors import BrokerNotReady
from millpond.testing import LocalCluster
from millpond_gateway.mqtt.framing import MqttLink
from millpond_gateway.mqtt.packets import Connect, Version, Will
from millpond_gateway.mqtt.packets.codec import encode
from millpond_gateway.mqtt.queues import WorkQueues
from millpond_gateway.mqtt.session_pool import SessionPool
from millpond_gateway.mqtt.session_pools import Options, SessionPools
from millpond_gateway.shared.budget import Budget
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.listener import Listener
from tests.support.gateway import running
from tests.support.waiting import until


@pytest.fixture
def secured() -> Iterator[LocalCluster]:
    with LocalCluster(config={"security.required": True}) as found:
        yield found


async def test_a_second_credential_gets_a_session_pool_only_when_the_first_is_idle(secured):
    async with secured.client() as client:
        tokens = [secured.admin_token, *[await client.admin.create_token("admin") for _ in range(2)]]
    first, second, third = (
        Connect(client_id="c", user_name="any", password=each.encode()) for each in tokens
    )
    async with SessionPools(
        partial(Cluster, secured.bootstrap, 5.0), WorkQueues, Options(credentials_max=1)
    ) as pools:
        async with pools.use_pool(first) as old:
            with pytest.raises(BrokerNotReady, match="too many credentials"):
                async with pools.use_pool(second):
                    pass
        async with pools.use_pool(third) as new:
            assert [await runner.wait_for_pool() for runner in pools] == [new]
        await old.cluster.stopping.wait()


async def test_a_session_pool_is_not_replaced_before_the_will_of_its_last_client_is_stored(
    secured, monkeypatch
):
    begun, allowed, stored = asyncio.Event(), asyncio.Event(), []
    publish_will = SessionPool.publish_will

    async def slowly(pool, will):
        begun.set()
        await allowed.wait()
        await publish_will(pool, will)
        stored.append(will.topic)

    monkeypatch.setattr(SessionPool, "publish_will", slowly)
    async with secured.client() as client:
        other = Connect(client_id="d", password=(await client.admin.create_token("admin")).encode())
    leaving = Connect(client_id="c", password=secured.admin_token.encode(), will=Will("gone", b"c"))
    port = socket.create_server(("127.0.0.1", 0))
    async with (
        SessionPools(
            partial(Cluster, secured.bootstrap, 5.0), WorkQueues, Options(credentials_max=1)
        ) as pools,
        Listener(partial(MqttLink, pools, Budget(), None), None, None, "--certificate").accepting(port),
    ):
        reader, writer = await asyncio.open_connection(*port.getsockname())
        writer.write(encode(leaving, Version.V5_0))
        await reader.readexactly(1)  # of the CONNACK
        writer.transport.abort()
        await begun.wait()
        try:
            with pytest.raises(BrokerNotReady, match="too many credentials"):
                async with pools.use_pool(other):
                    pass
        finally:
            allowed.set()
        await until(lambda: not any(runner.is_busy for runner in pools))
        assert stored == ["gone"]


def test_flags_bound_the_credentials_and_the_reads_of_each_and_refusals_name_them(secured):
    with secured.sync_client() as client:
        client.admin.create_topic("streamed")
        other = client.admin.create_token("admin")
    flags = "--max-credentials=1", "--max-reads=2", "--timeout=60"
    with running(secured.bootstrap, *flags) as gateway, ExitStack() as stack:
        answers = []
        for token in [secured.admin_token] * 3 + [other]:
            caller = stack.enter_context(closing(gateway.connect()))
            caller.request("GET", "/v1/topics/streamed/stream", headers={"Authorization": f"Bearer {token}"})
            answers.append(stack.enter_context(caller.getresponse()))
        assert [each.status for each in answers] == [200, 200, 503, 503]
        assert b"--max-reads" in answers[2].read()
        assert b"--max-credentials" in answers[3].read()
