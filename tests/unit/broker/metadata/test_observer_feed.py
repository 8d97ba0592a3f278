"""What travels between a leader and its followers, and how few messages that takes (rules 7, 37 and 38)."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import pytest

from millpond_broker.peers.replication_messages import Acknowledgements, Credits, Pushes
from millpond_broker.replication import follower_stream, leader_stream
from millpond_broker.storage.log import Log
from tests.support.fakes.brokers import Brokers, End, brokers
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


@pytest.fixture
def said(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Everything that is sent on any stream."""
    messages: list[Any] = []
    send = End.send

    def noting(end: End, message: Any) -> None:
        messages.extend((type(message), row) for row in getattr(message, "rows", ()))
        send(end, message)

    monkeypatch.setattr(End, "send", noting)
    return messages


async def written_to(cluster: Brokers, said: list[Any], records: int) -> None:
    """One record after another, each acknowledged by all."""
    await cluster.create()
    await cluster.settled()
    said.clear()
    for number in range(records):
        await cluster.send(b"%d" % number)


async def test_a_partition_that_is_written_to_tells_its_high_watermark_with_the_next_batch(
    said: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rule 7: a follower's only lags. Rule 38: a little credit is not worth a message."""
    monkeypatch.setattr(leader_stream, "ANNOUNCE_SECONDS", 60.0)
    async with brokers() as cluster:
        await written_to(cluster, said, 10)
        leader = cluster.leader()
        for node in cluster.nodes.values():
            assert node.partition().high_watermark >= (10 if node is leader else 9)
        sent = Counter(kind for kind, _ in said)
        assert all(row[-1] for kind, row in said if kind is Pushes)
        assert sent == {Pushes: 2 * 10, Acknowledgements: 2 * 10}


async def test_followers_of_a_partition_at_rest_are_told_its_high_watermark_once(said: list[Any]) -> None:
    """Rule 7: after a moment, and with no batch."""
    async with brokers() as cluster:
        await written_to(cluster, said, 1)
        assert await cluster.settled() == 1
        pushes = [row[2:] for kind, row in said if kind is Pushes]
        assert [push.high_watermark for push, data in pushes if not data] == [1, 1]


async def test_credit_returns_for_dropped_pushes_too(said: list[Any]) -> None:
    """Rule 38: for every push, dropped ones too: a follower whose disk is full acknowledges nothing."""
    async with brokers() as cluster:
        await cluster.create()
        await cluster.settled()
        node = cluster.nodes[3]
        node.files.capacity_bytes = node.used_bytes()
        said.clear()
        task = asyncio.ensure_future(cluster.send(b"x" * follower_stream.CREDIT_BYTES))
        await until(lambda: any(kind is Credits for kind, _ in said))
        node.files.capacity_bytes = None
        await task
        assert await cluster.settled() == 1


async def test_small_records_are_pushed_without_a_read(monkeypatch: pytest.MonkeyPatch) -> None:
    reads: list[int] = []
    read_framed = Log.read_framed

    def counting(log: Log, offset: int, bytes_max: int, end: int) -> tuple[bytes, int]:
        reads.append(offset)
        return read_framed(log, offset, bytes_max, end)

    monkeypatch.setattr(Log, "read_framed", counting)
    async with brokers() as cluster:
        await cluster.create()
        await cluster.settled()
        for number in range(5):
            await cluster.send(b"%d" % number)
        assert await cluster.settled() == 5
        assert not reads
        assert all(cluster.values(node) == [b"%d" % i for i in range(5)] for node in cluster.nodes.values())
