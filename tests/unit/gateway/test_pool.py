"""Which credentials get a connection to the cluster, and for how long. Time is simulated."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack

import pytest

from millpond.errors import BrokerNotReady, ClientClosed, InvalidConfig, Unauthenticated
from millpond_gateway.shared.credential import ANONYMOUS, Credential
from millpond_gateway.shared.pool import (
    IDLE_SECONDS,
    POLL_SECONDS,
    PROVEN_MAX,
    REFUSED_MAX,
    REFUSED_SECONDS,
    UNPROVEN_MAX,
    Pool,
)
from tests.sim.loop import SimLoop, simulated

CHECK_SECONDS = 0.001


class Connection:
    """A stand-in whose cluster accepts the tokens that begin with "good"."""

    def __init__(self, credential: Credential) -> None:
        if credential.token == "malformed":
            raise InvalidConfig(key="token", reason="that is no token")
        self.is_known = (credential.token or "").startswith("good")
        self.is_busy = self.is_open = False
        self.stopped = asyncio.Event()

    async def run(self, admit) -> None:
        await asyncio.sleep(CHECK_SECONDS)
        if self.is_known and admit():
            self.is_open = True
            await self.stopped.wait()
            self.is_open = False

    def stop(self) -> None:
        self.stopped.set()


def with_pool(test: Callable) -> Callable[[], None]:
    async def run() -> None:
        async with Pool(Connection) as pool:
            await test(pool)

    def simulate() -> None:
        with simulated(SimLoop()) as loop:
            loop.run_for(run(), 10 * IDLE_SECONDS)

    return simulate


async def visit(pool: Pool, token: str | None, *, is_known: bool | None = None) -> Connection:
    """Use a token until the cluster has decided about it."""
    with pool.use(Credential(token)) as connection:
        if is_known is not None:
            connection.is_known = is_known
        await asyncio.sleep(2 * CHECK_SECONDS)
    return connection


async def fill(pool: Pool) -> list[Connection]:
    return [await visit(pool, f"good-{number}") for number in range(PROVEN_MAX)]


@with_pool
async def test_clients_share_a_connection_only_if_they_share_a_credential(pool):
    first = await visit(pool, "good-a")
    assert await visit(pool, "good-a") is first
    assert await visit(pool, "good-b") is not first
    with pytest.raises(Unauthenticated, match="that is no token"):
        pool.use(Credential("malformed"))


@with_pool
async def test_a_refusal_is_remembered_for_a_few_seconds(pool):
    refused = await visit(pool, "bad")
    await asyncio.sleep(REFUSED_SECONDS - 1)
    assert await visit(pool, "bad") is refused
    await asyncio.sleep(1)
    assert (await visit(pool, "bad", is_known=True)).is_open


@with_pool
async def test_only_the_latest_refusals_are_remembered(pool):
    refused = [await visit(pool, f"bad-{number}") for number in range(REFUSED_MAX + 1)]
    assert await visit(pool, "bad-1") is refused[1]
    assert await visit(pool, "bad-0") is not refused[0]


@with_pool
async def test_unproven_credentials_are_limited_and_displace_nobody(pool):
    known = await fill(pool)
    for number in range(UNPROVEN_MAX):
        pool.use(Credential(f"bad-{number}"))
    with pytest.raises(BrokerNotReady):
        pool.use(Credential("one more"))
    pool.use(ANONYMOUS)
    assert await visit(pool, "good-0") is known[0]
    assert list(pool) == known
    assert all(connection.is_open for connection in known)


@with_pool
async def test_a_proven_credential_replaces_the_one_that_has_been_idle_longest(pool):
    anonymous = await visit(pool, None, is_known=True)
    known = await fill(pool)
    known[0].is_busy = True
    await visit(pool, "good-2")
    with pool.use(Credential("good-1")):
        assert (await visit(pool, "good-new")).is_open
    assert [each for each in (anonymous, *known) if not each.is_open] == [known[3]]


@with_pool
async def test_a_pool_whose_connections_are_all_in_use_refuses_a_proven_credential(pool):
    known = await fill(pool)
    with ExitStack() as users:
        for number in range(PROVEN_MAX):
            users.enter_context(pool.use(Credential(f"good-{number}")))
        assert not (await visit(pool, "good-new")).is_open
        assert (await visit(pool, None, is_known=True)).is_open
    assert all(connection.is_open for connection in known)
    await asyncio.sleep(REFUSED_SECONDS)
    assert (await visit(pool, "good-new")).is_open


@with_pool
async def test_a_connection_expires_once_it_has_been_idle_for_long(pool):
    anonymous = await visit(pool, None, is_known=True)
    idle, busy = await visit(pool, "good-idle"), await visit(pool, "good-busy")
    busy.is_busy = True
    await asyncio.sleep(IDLE_SECONDS + POLL_SECONDS)
    assert (idle.is_open, busy.is_open) == (False, True)
    assert (await visit(pool, "good-idle")).is_open, "an expired credential is not a refused one"
    busy.is_busy = False
    await asyncio.sleep(IDLE_SECONDS - POLL_SECONDS)
    assert busy.is_open
    await asyncio.sleep(2 * POLL_SECONDS)
    assert (busy.is_open, anonymous.is_open) == (False, True)


@with_pool
async def test_the_pool_knows_whether_the_cluster_refuses_anonymous_clients(pool):
    await visit(pool, "bad")
    assert not pool.refuses_anonymous
    await visit(pool, None)
    assert pool.refuses_anonymous
    await asyncio.sleep(REFUSED_SECONDS)
    await visit(pool, None, is_known=True)
    assert not pool.refuses_anonymous


@with_pool
async def test_a_closed_pool_stops_its_connections_and_opens_no_more(pool):
    known = await visit(pool, "good")
    with pool.use(Credential("good-late")) as connecting:
        pool.close()
        await asyncio.sleep(2 * CHECK_SECONDS)
    assert (known.is_open, connecting.is_open) == (False, False)
    with pytest.raises(ClientClosed):
        pool.use(Credential("good"))
