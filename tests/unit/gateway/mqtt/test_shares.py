"""Closing the shared subscriptions of a pool that shuts down."""

from __future__ import annotations

import asyncio

import pytest

from millpond_gateway.mqtt.packets import Subscription
from millpond_gateway.mqtt.routing.shares import Shares
from millpond_gateway.mqtt.sessions.stored import HeldSubscription
from millpond_gateway.shared.tasks import Background
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


class Consumer:
    """A member of a group that has no partitions."""

    assignment = ()
    is_closed = False

    async def batches(self):
        for batch in ():
            yield batch

    async def close(self):
        await asyncio.sleep(0)
        self.is_closed = True


class Cluster:
    """A client whose consumers join their groups while `may_join` is set."""

    def __init__(self):
        self.may_join = asyncio.Event()
        self.consumers = []

    async def consumer(self, *_topics, **_options):
        await self.may_join.wait()
        self.consumers.append(Consumer())
        return self.consumers[-1]


def subscribe(shares, client):
    return shares.subscribe(client, HeldSubscription(Subscription(f"$share/{client}/t", 1)))


async def test_a_share_that_is_being_opened_holds_up_no_shutdown_and_is_closed_afterwards():
    cluster = Cluster()
    async with Background() as background:
        shares = Shares(cluster, background, lambda _name: True, lambda: None)
        background.start_for_result(subscribe(shares, "a"), "subscribe")
        await until(lambda: shares.names)
        shares.remove_client("a")
        await shares.close()
        cluster.may_join.set()
    assert [consumer.is_closed for consumer in cluster.consumers] == [True]


async def test_a_client_may_leave_while_the_shares_are_being_closed():
    cluster = Cluster()
    cluster.may_join.set()
    async with Background() as background:
        shares = Shares(cluster, background, lambda _name: True, lambda: None)
        for client in "abc":
            await subscribe(shares, client)
        asyncio.get_running_loop().call_soon(shares.remove_client, "b")
        await shares.close()
    assert [consumer.is_closed for consumer in cluster.consumers] == [True] * 3
