"""Three brokers that ask everybody who they are: tokens count on all of them, and end on all of them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
import pytest_asyncio

import millpond
from millpond._transport.connection.channel import Link
from millpond._transport.connection.connection import METADATA, NOTHING
from millpond.errors import Unauthenticated
from millpond.testing import LocalCluster
from millpond.v1 import metadata_pb2
from tests.support.awake import awake
from tests.support.waiting import until

pytestmark = pytest.mark.proofs


REVOKED_SECONDS_MAX = 3.0
MESSAGES = 60


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def three() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(3, config={"security.required": True}) as made:
        async with made.client() as admin:
            await admin.admin.add_rule("*", "administer", "cluster")
        yield made


async def ended(call: Any) -> grpc.StatusCode:
    """How a stream ended."""
    try:
        while await call.read() is not grpc.aio.EOF:
            pass
    except grpc.aio.AioRpcError as error:
        return error.code()
    return grpc.StatusCode.OK


async def test_a_new_token_is_known_to_every_broker_and_a_revoked_one_to_none(three: LocalCluster) -> None:
    addresses = three.bootstrap.split(",")
    async with three.client() as admin:
        for _ in range(5):
            token = await admin.admin.create_token("briefly")
            links = [Link(address, "tests", lambda: None, None, f"Bearer {token}") for address in addresses]
            calls = [link.watch(METADATA, "Watch", metadata_pb2.WatchRequest()) for link in links]
            for call in calls:
                assert await call.read() is not grpc.aio.EOF
            begun = awake()
            await admin.admin.revoke_token(token)
            codes = await asyncio.gather(*map(ended, calls))
            assert awake() - begun < REVOKED_SECONDS_MAX
            assert codes == [grpc.StatusCode.UNAUTHENTICATED] * len(links)
            for link in links:
                with pytest.raises(Unauthenticated):
                    await link.call(METADATA, "Describe", NOTHING, 10)
                await link.close()


async def test_a_change_of_rights_counts_everywhere_when_the_call_returns(three: LocalCluster) -> None:
    async with three.client() as admin:
        for number in range(5):
            token = await admin.admin.create_token(f"member{number}")
            links = [
                Link(address, "tests", lambda: None, None, f"Bearer {token}")
                for address in three.bootstrap.split(",")
            ]
            for tenant in ("", f"t{number}"):
                if tenant:
                    await admin.admin.add_members(f"tenant:{tenant}", f"member{number}")
                told = [(await link.call(METADATA, "Describe", NOTHING, 10)).tenant for link in links]
                assert told == [tenant] * len(links)
            for link in links:
                await link.close()


async def test_groups_workers_and_fail_over_go_on_with_a_token(three: LocalCluster) -> None:
    async with three.client() as admin:
        token = await admin.admin.create_token("steady")
        # Which broker coordinates a group depends on its full name, which the client does not see.
        await admin.admin.add_members("tenant:acme", "steady")
        await admin.admin.create_topic("acme.jobs", partitions=3, replicas=3)
    async with millpond.connect(three.bootstrap, token=token) as client:
        done: set[bytes] = set()

        async def handle(message: millpond.Message[bytes, bytes]) -> None:
            done.add(message.value or b"")

        async with (
            client.producer() as producer,
            client.consumer("jobs", group="readers") as consumer,
            asyncio.TaskGroup() as tasks,
        ):
            worker = await client.worker("jobs", group="workers")
            working = tasks.create_task(worker.run(handle))
            for number in range(MESSAGES):
                if number == MESSAGES // 2:
                    await three.aio.restart(0)
                await producer.send("jobs", b"%d" % number)
            read = {(await anext(consumer)).value for _ in range(MESSAGES)}
            await until(lambda: len(done) >= MESSAGES)
            working.cancel()
        assert read == done == {b"%d" % number for number in range(MESSAGES)}
        with pytest.raises(Unauthenticated):
            async with millpond.connect(three.bootstrap):
                pass


async def test_a_broker_replaces_an_administrators_token_that_was_revoked_while_it_was_down(three):
    file = three.data_dir / "broker-3" / "data" / "admin-token"
    before = file.read_text()
    await three.aio.stop(2)
    async with three.client() as admin:
        await admin.admin.revoke_token("admin-3")
    await three.aio.restart(2)
    token = file.read_text()
    assert token != before
    async with three.client(token=token.strip()) as admin:
        assert (await admin.admin.identify()).name == "admin"
