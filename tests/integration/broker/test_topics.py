"""Changes of topics side by side: what holds for one at a time holds for many."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
import pytest_asyncio

import millpond
from millpond import errors
from millpond.v1 import admin_pb2, metadata_pb2
from millpond_broker.core.storage.batch_checks import AdmissionLimits
from tests.support.raw_client import RawClient, code_of, detail_of
from tests.support.served_broker import OPTIONS, Served, serving


@pytest_asyncio.fixture(loop_scope="session")
async def served(tmp_path: Path) -> AsyncIterator[Served]:
    async with serving(tmp_path / "data", options=replace(OPTIONS, partitions_max=200)) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="session")
async def raw(served: Served) -> AsyncIterator[RawClient]:
    async with RawClient(served.address) as made:
        yield made


async def outcome(call: Any) -> str:
    """The code of a refusal, or "ok"."""
    try:
        await call
    except grpc.aio.AioRpcError as error:
        detail = detail_of(error)
        return "no name" if detail is None else code_of(detail)
    return "ok"


def alter(client: RawClient, name: str, partitions: int) -> Any:
    return client.call(
        "AdminService", "AlterTopic", admin_pb2.AlterTopicRequest(name=name, partitions=partitions)
    )


async def taken_in(client: RawClient) -> None:
    """What was sent before has reached the broker: calls of one connection begin in order."""
    for _ in range(2):
        await client.call("MetadataService", "Describe", metadata_pb2.DescribeRequest())


async def partitions_held(client: RawClient) -> int:
    found = await client.call("MetadataService", "Describe", metadata_pb2.DescribeRequest())
    return sum(len(topic.partitions) for topic in found.topics)


async def side_by_side(served: Served, client: RawClient, *calls: Any) -> list[str]:
    """The outcomes of calls that all begin before any of them may change the metadata."""
    served.disk.hold()
    began = []
    for call in calls:
        began.append(asyncio.ensure_future(outcome(call)))
        await taken_in(client)
    served.disk.release()
    return await asyncio.gather(*began)


async def test_creations_side_by_side_keep_to_the_bound_together(served: Served, raw: RawClient) -> None:
    codes = await side_by_side(
        served, raw, *(raw.create_topic(f"topic-{number}", 150) for number in range(4))
    )
    assert sorted(codes) == ["INVALID_CONFIG"] * 3 + ["ok"]
    assert await partitions_held(raw) == 150


async def test_topics_that_grow_side_by_side_keep_to_the_bound_together(
    served: Served, raw: RawClient
) -> None:
    await raw.create_topic("a", 20)
    await raw.create_topic("b", 20)
    codes = await side_by_side(served, raw, alter(raw, "a", 150), alter(raw, "b", 150))
    assert sorted(codes) == ["INVALID_CONFIG", "ok"]
    assert await partitions_held(raw) == 170


async def test_two_concurrent_requests_for_the_same_number_of_partitions_succeed(
    served: Served, raw: RawClient
) -> None:
    await raw.create_topic("a", 2)
    assert await side_by_side(served, raw, alter(raw, "a", 4), alter(raw, "a", 4)) == ["ok", "ok"]
    assert await partitions_held(raw) == 4


@pytest.mark.parametrize("first", ["alter", "delete"])
async def test_a_topic_that_is_deleted_while_it_is_altered_is_unknown_by_its_name(
    served: Served, raw: RawClient, first: str
) -> None:
    """Both changes may be in one entry of the Raft log: the answer to the first finds the topic gone."""
    await raw.create_topic("going")
    request = admin_pb2.AlterTopicRequest(name="going", set={"retention_ms": "1000"})
    told: list[str] = []

    async def altered() -> None:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await raw.call("AdminService", "AlterTopic", request)
        detail = detail_of(refused.value)
        assert detail is not None
        told.extend((code_of(detail), detail.facts["topic"]))

    changes = [altered(), raw.delete_topic("going")]
    if first == "delete":
        changes.reverse()
    codes = await side_by_side(served, raw, raw.create_topic("before"), *changes)
    assert codes == ["ok"] * 3
    assert told == ["UNKNOWN_TOPIC", "going"]


async def test_a_creation_that_is_repeated_is_told_of_the_topic(
    raw: RawClient,
) -> None:
    """A client whose first attempt had no answer in time takes it as done."""
    assert await outcome(raw.create_topic("twice", 150)) == "ok"
    assert await outcome(raw.create_topic("twice", 150)) == "TOPIC_EXISTS"
    assert await outcome(raw.create_topic("another", 150)) == "INVALID_CONFIG"


async def test_a_broker_with_small_batches_has_topics_whose_default_limit_is_above_them(
    tmp_path: Path,
) -> None:
    """The example at the top of the configuration page. The lower limit counts; what is asked for is kept."""
    options = replace(OPTIONS, limits=AdmissionLimits(batch_bytes_max=1_000_000))
    async with (
        serving(tmp_path / "data", options=options) as served,
        millpond.connect(served.address) as client,
        client.producer() as producer,
    ):
        await client.admin.create_topic("small", partitions=1)
        await producer.send("small", b"x" * 990_000)
        with pytest.raises(errors.RecordTooLarge):
            await producer.send("small", b"x" * 1_000_000)
        with pytest.raises(errors.InvalidConfig, match=r"limits\.batch_bytes_max"):
            await client.admin.alter_topic("small", config={"record_bytes_max": 1_000_000})
        await client.admin.alter_topic("small", config={"record_bytes_max": 998_976, "segment_ms": 5000})
        await client.admin.alter_topic("small", config={"segment_ms": 6000})
