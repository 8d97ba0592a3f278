"""Damaged replicas are repaired from each other, and no repair destroys the last intact copy (rule 48)."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from millpond.wire.errors import CorruptBatch
from millpond.wire.feature_levels import PREVIOUS_LEVEL
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.cluster.health_problems import HealthProblemKind
from millpond_broker.core.storage.retention import nothing_needed
from millpond_broker.replication import segment_repairer
from millpond_broker.replication.metadata_view import MetadataView
from tests.support.fakes.brokers import Brokers, Node, brokers
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

VALUES = [b"%04d" % number * 250 for number in range(20)]
"""Three to a segment."""


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segment_repairer, "REPAIR_BACKOFF", Backoff.doubling(0.01, 0.05))


@asynccontextmanager
async def filled(level: int = PREVIOUS_LEVEL) -> AsyncIterator[Brokers]:
    async with brokers(level) as cluster:
        await cluster.create(config=(("segment_bytes", "4096"),))
        for value in VALUES:
            await cluster.send(value)
        await cluster.settled()
        yield cluster


def files_of(node: Node, suffix: str) -> list[Path]:
    directory = node.segment().parent
    return [directory / name for name in sorted(node.files.list(directory)) if name.endswith(suffix)]


def position_of(node: Node, value: bytes, suffix: str = ".log") -> tuple[Path, int] | None:
    """Where a disk has this value whole."""
    for path in files_of(node, suffix):
        file = node.files.open(path)
        position = file.read_at(0, file.size()).find(value)
        file.close()
        if position >= 0:
            return path, position
    return None


def corrupt(node: Node, offset: int) -> None:
    found = position_of(node, VALUES[offset])
    assert found is not None
    node.files.flip_bit(found[0], 8 * (found[1] + 500))


def notice(node: Node, offset: int) -> None:
    """Have the replica read there, as for a consumer."""
    with suppress(CorruptBatch):
        node.log().read(offset, 1, len(VALUES))
    assert node.log().corruption is not None
    node.partitions._assign_role_again(node.partition().key)


async def scrub(node: Node) -> None:
    await node.partitions.scrubber.round(list(node.partitions))


async def is_whole_again(cluster: Brokers) -> None:
    nodes = cluster.nodes.values()
    await until(
        lambda: (
            all(node.partition().leader or node.partition().following for node in nodes)
            and all(position_of(node, value) for node in nodes for value in VALUES)
        )
    )
    assert await cluster.settled() == len(VALUES)
    assert [cluster.values(node) for node in nodes] == [VALUES] * 3
    await cluster.led()
    assert await cluster.send(b"more") == len(VALUES)


@pytest.mark.parametrize("offsets", [(1, 7, 13), (3, 4, 5), (19, 18, 0)])
async def test_damage_in_every_replica_at_once_loses_nothing(offsets: tuple[int, ...]) -> None:
    """All three give up their places, so that the partition is offline; it comes back by itself."""
    async with filled() as cluster:
        for node, offset in zip(cluster.nodes.values(), offsets, strict=True):
            corrupt(node, offset)
        for node, offset in zip(cluster.nodes.values(), offsets, strict=True):
            notice(node, offset)
        await is_whole_again(cluster)
        assert [node.log().cuts for node in cluster.nodes.values()] == [0, 0, 0]  # none was emptied


async def test_the_last_eligible_replica_leads_again_when_a_source_is_back() -> None:
    async with filled() as cluster:
        await cluster.nodes[2].crash()
        corrupt(cluster.nodes[1], 4)
        corrupt(cluster.nodes[3], 4)
        notice(cluster.nodes[3], 4)
        await until(lambda: cluster.state().isr == (1,))
        notice(cluster.nodes[1], 4)
        await until(lambda: cluster.state().is_offline)
        await cluster.nodes[2].up()
        await is_whole_again(cluster)


async def test_damage_on_record_is_repaired_after_a_restart_of_all() -> None:
    """Each log then ends at its damage, and serves what lies behind that all the same."""
    async with filled() as cluster:
        for node, offset in zip(cluster.nodes.values(), (1, 7, 13), strict=True):
            corrupt(node, offset)
            with suppress(CorruptBatch):
                node.log().read(offset, 1, len(VALUES))
            node.log().postponed.catch_up()
        for node in cluster.nodes.values():
            await node.crash()
        for node in cluster.nodes.values():
            await node.up()
        controller = cluster.tasks.create_task(cluster.control())
        await is_whole_again(cluster)
        controller.cancel()


async def test_segments_that_were_set_aside_go_once_the_copy_is_in_sync(monkeypatch) -> None:
    monkeypatch.setattr(MetadataView, "sources_of_batches", lambda *_: [])  # so the follower copies its log
    async with filled() as cluster:
        follower = cluster.nodes[3]
        corrupt(follower, 1)
        notice(follower, 1)
        await is_whole_again(cluster)
        assert files_of(follower, ".aside")

        async def are_gone() -> bool:
            await follower.partitions.maintain_logs(nothing_needed)
            return not files_of(follower, ".aside")

        await until(are_gone)


async def test_the_scrubber_has_damage_repaired_that_nobody_reads() -> None:
    async with filled() as cluster:
        for node, offset in zip(cluster.nodes.values(), (19, 7, 13), strict=True):
            corrupt(node, offset)
        for node in cluster.nodes.values():
            await scrub(node)
        await is_whole_again(cluster)


async def test_the_scrubber_only_reports_where_no_other_replica_is_in_sync() -> None:
    async with filled() as cluster:
        node = cluster.nodes[1]
        await cluster.nodes[2].crash()
        await cluster.nodes[3].crash()
        corrupt(node, 4)
        await scrub(node)
        assert node.log().corruption is None
        (problem,) = node.partitions.health_monitor.current
        assert problem.kind is HealthProblemKind.LOG_DAMAGED
        assert "at offset 4" in problem.text
        await cluster.nodes[2].up()
        await cluster.nodes[3].up()
        await cluster.settled()
        await scrub(node)
        await is_whole_again(cluster)
        assert not node.partitions.health_monitor.current
