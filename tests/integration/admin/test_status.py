"""`admin.status()`: whose word it is, how old, and who answers. Brokers say what a test has them say."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

import millpond
from millpond import cli
from millpond._core.cluster_view import NotReady
from millpond._local.ports import free_ports
from millpond._transport.admin import metadata
from millpond._transport.admin import status as survey
from millpond._transport.connection.connection import Connection
from millpond.errors import BrokerNotReady, ClientClosed, ClusterUnavailable, InternalError, MillpondError
from millpond.v1 import metadata_pb2
from tests.support.awake import awake
from tests.support.scripted_broker import ScriptedBroker
from tests.support.waiting import until

Pair = tuple[ScriptedBroker, ScriptedBroker]


@pytest_asyncio.fixture
async def pair(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pair]:
    """Broker 1 and broker 2 of one cluster. A client is told of broker 1."""
    monkeypatch.setattr(
        "millpond._transport.connection.search.COMPARE_SECONDS", 60.0
    )  # the first address is watched
    one, two = ScriptedBroker(), ScriptedBroker()
    one.told_by, two.told_by = 1, 2
    # Each says to be broker 1 in its list, too, as scripted: what counts is who is asked where.
    one.others = [metadata_pb2.Broker(id=2, address=two.address, state=metadata_pb2.BROKER_STATE_RUNNING)]
    for broker in (one, two):
        await broker.start()
    yield one, two
    for broker in (one, two):
        await broker.stop()


async def test_the_status_asks_every_broker_and_waits_two_seconds_for_one_that_hangs(
    pair: Pair,
) -> None:
    one, two = pair
    async with millpond.connect(one.address) as client:
        well = await client.admin.status()
        assert (well.current, well.told_by, well.silent) == (True, 1, {})
        assert [broker.id for broker in well.brokers if broker.controller] == [1]
        two.stalled = True
        began = awake()
        assert (await client.admin.status()).silent == {2: "no answer within 2 s"}
        assert awake() - began < 10.0
        await two.stop()
        async with asyncio.timeout(60):  # the first call may still find the connection, which is closing
            while (silent := (await client.admin.status()).silent) != {2: "connection refused"}:
                assert list(silent) == [2]


async def test_the_status_prefers_a_broker_in_contact_with_the_controller(pair: Pair) -> None:
    one, two = pair
    one.unheard_ms, two.version = 14_000, 2
    async with millpond.connect(one.address) as client:
        status = await client.admin.status()
        assert (status.current, status.told_by, status.unheard_seconds) == (True, 2, 0.0)


async def test_without_a_controller_the_status_is_not_current(pair: Pair) -> None:
    one, two = pair
    one.unheard_ms = two.unheard_ms = 14_000
    async with millpond.connect(one.address) as client:
        status = await client.admin.status()
        assert (status.current, status.told_by, status.unheard_seconds) == (False, 1, 14.0)
        assert [(broker.id, broker.state, broker.controller) for broker in status.brokers] == [
            (1, "running", False),
            (2, "running", False),
        ]
        await two.stop()
        assert [broker.state for broker in (await client.admin.status()).brokers] == [
            "running",
            "unreachable",
        ]
        assert [topic.name for topic in status.topics] == ["t"]


async def test_another_broker_at_the_address_is_not_the_one_that_was_asked_for(pair: Pair) -> None:
    one, two = pair
    two.told_by = 7
    async with millpond.connect(one.address) as client:
        assert (await client.admin.status()).silent == {2: "broker 7 answers there"}
        two.cluster_id = b"d" * 16
        assert (await client.admin.status()).silent == {2: "a broker of another cluster answers there"}


@pytest_asyncio.fixture
async def left_behind(pair: Pair) -> AsyncIterator[tuple[ScriptedBroker, millpond.Client]]:
    """Broker 2, and a client that was told of newer by broker 1, which is down."""
    one, two = pair
    one.version, two.version = 100, 99
    async with millpond.connect(f"{one.address},{two.address}") as client:
        await client.admin.status()
        await one.stop()
        yield two, client


@pytest.mark.parametrize("timeout", [30.0, 1.0])
async def test_the_last_broker_is_believed_even_if_the_client_knows_newer_metadata(
    left_behind: tuple[ScriptedBroker, millpond.Client], monkeypatch: pytest.MonkeyPatch, timeout: float
) -> None:
    """With no majority nobody's metadata grow: it will never catch up."""
    monkeypatch.setattr(metadata, "BEHIND_SECONDS", 3600.0)
    two, client = left_behind
    two.unheard_ms = 14_000
    async with asyncio.timeout(30):
        status = await client.admin.status(timeout=timeout)
        assert (status.current, status.behind, status.told_by) == (False, True, 2)
        assert [topic.name for topic in status.topics] == ["t"]
        assert [broker.controller for broker in status.brokers] == [False]
        brief = await client.admin.status(brief=True, timeout=timeout)
        assert (brief.current, brief.behind) == (False, True)
        assert [broker.controller for broker in await client.admin.brokers(timeout=timeout)] == [False]


async def test_status_waits_for_a_connected_broker_to_catch_up(
    left_behind: tuple[ScriptedBroker, millpond.Client],
) -> None:
    two, client = left_behind
    asking = asyncio.ensure_future(client.admin.status(brief=True))
    await until(lambda: two.described)
    two.version = 100
    status = await asking
    assert (status.current, status.behind) == (True, False)


async def test_status_finally_accepts_a_broker_that_stays_behind(
    left_behind: tuple[ScriptedBroker, millpond.Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metadata, "BEHIND_SECONDS", 0.2)
    _, client = left_behind
    async with asyncio.timeout(30):
        status = await client.admin.status()
    assert (status.current, status.behind, status.told_by) == (False, True, 2)


@pytest.mark.parametrize(
    ("error", "says"),
    [
        (BrokerNotReady(reason="broker 2 is starting"), "broker 2 is starting"),
        (InternalError(reason="a bug"), "the broker failed: a bug"),
    ],
)
async def test_a_broker_that_says_it_is_not_ready_answers(
    pair: Pair, error: MillpondError, says: str
) -> None:
    one, two = pair
    two.refuses = error
    async with millpond.connect(one.address) as client:
        status = await client.admin.status()
        assert (status.silent, status.not_ready) == ({}, {2: says})
        assert [broker.state for broker in status.brokers] == ["running", "running"], (
            "as the controller has it"
        )
        one.unheard_ms = 14_000
        status = await client.admin.status()
        assert [broker.state for broker in status.brokers] == ["running", "not_ready"]


async def test_if_no_broker_is_ready_the_error_says_so_for_each_address(pair: Pair) -> None:
    """Not in words that would have to be read: what to do about it depends on it."""
    one, two = pair
    async with millpond.connect(one.address) as client:
        await one.stop()
        await two.stop()
        one.refuses = BrokerNotReady(reason="broker 1 is starting")
        await one.start()
        with pytest.raises(ClusterUnavailable) as by_call:
            await client.admin.list_topics(timeout=1.0)
        with pytest.raises(ClusterUnavailable) as at_first:
            await millpond.connect(one.address, timeout=0.5)
    for raised in (by_call, at_first):
        reason = raised.value.tried[one.address]
        assert isinstance(reason, NotReady)
        assert reason == "the broker is not ready: broker 1 is starting"


async def test_a_brief_status_asks_a_second_broker_only_if_the_first_is_not_current(pair: Pair) -> None:
    one, two = pair
    async with millpond.connect(one.address) as client:
        status = await client.admin.status(brief=True)
        assert (status.current, status.told_by, status.topics) == (True, 1, ())
        assert [broker.id for broker in status.brokers] == [1, 2]
        assert (one.described, two.described) == (["."], []), "one of all, and no topic"
        one.unheard_ms = 14_000
        status = await client.admin.status(brief=True)
        assert (status.current, status.told_by, status.topics) == (True, 2, ())


async def test_a_list_of_brokers_needs_the_metadata_of_only_one(
    pair: Pair, capsys: pytest.CaptureFixture[str]
) -> None:
    one, two = pair
    assert await asyncio.to_thread(cli.main, ["cluster", "brokers", "-b", one.address]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 3
    assert (one.described, two.described) == (["."], [])


async def test_closing_the_client_during_a_status_request_reports_no_broker_as_silent(
    pair: Pair,
) -> None:
    one, two = pair
    async with millpond.connect(one.address) as client:
        two.stalled = True
        asking = asyncio.ensure_future(client.admin.status())
        await until(lambda: "." in one.described)
    with pytest.raises(ClientClosed):
        await asking


async def test_a_failed_status_request_cancels_the_requests_to_other_brokers(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rule 10."""
    one, two = pair
    two.stalled = True
    ask, under_way = survey._ask_broker, set()

    async def asked(connection: Connection, broker: metadata_pb2.Broker, *rest: Any) -> Any:
        if broker.id == 1:
            await asyncio.sleep(0)  # the other has begun
            raise RuntimeError("a bug")
        under_way.add(broker.id)
        try:
            return await ask(connection, broker, *rest)
        finally:
            under_way.remove(broker.id)

    monkeypatch.setattr(survey, "_ask_broker", asked)
    async with millpond.connect(one.address) as client:
        with pytest.raises(ExceptionGroup):
            await client.admin.status()
        assert not under_way


async def test_the_status_of_an_unreachable_cluster_is_an_error() -> None:
    (port,) = free_ports(1)
    with pytest.raises(ClusterUnavailable):
        async with millpond.connect(f"127.0.0.1:{port}", timeout=0.5) as client:
            await client.admin.status()
