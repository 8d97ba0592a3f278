"""A broker says what is wrong with it: in its log, its metrics, and to those who ask for the cluster."""

from __future__ import annotations

import asyncio
import json
import logging
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from millpond.v1 import metadata_pb2
from millpond.wire.errors import CorruptBatch
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.cluster.health_problems import HealthProblemKind
from millpond_broker.core.replication.isr import CommittedPartitionState, IsrTracker, Member
from millpond_broker.observe.logs import JsonLines
from millpond_broker.replication import health_monitor
from millpond_broker.replication.damage import ReplicaDamage
from millpond_broker.replication.health_monitor import FEW_CHECKS_MIN, HealthMonitor
from millpond_broker.storage.files import OsFiles
from millpond_broker.storage.space import FREE_BYTES_MIN, WatchedFiles
from tests.integration.broker.disk_use import used_bytes
from tests.sim.disk import SimFiles
from tests.support.raw_client import RawClient, batch, code_of
from tests.support.served_broker import Served, serving
from tests.support.waiting import until


def kinds(served: Served) -> list[str]:
    return [problem.kind.value for problem in served.broker.health_monitor.current]


def gauge(served: Served, kind: HealthProblemKind) -> float:
    (value,) = (
        value
        for name, labels, value in served.broker.gauges()
        if name == "trouble" and labels["kind"] == kind.value
    )
    return value


def logged(caplog: pytest.LogCaptureFixture, name: str) -> list[dict[str, object]]:
    lines = [json.loads(JsonLines().format(record)) for record in caplog.records]
    return [line for line in lines if line["event"] == name]


async def test_a_full_disk_is_reported_everywhere_until_there_is_space_again(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    disk = SimFiles(Random(8))
    async with serving(Path("/data"), files=disk) as served, RawClient(served.address) as client:
        topic = await client.create_topic("orders")
        assert kinds(served) == []
        disk.capacity_bytes = used_bytes(disk, Path("/")) + 10_000
        (refused,) = await client.send(topic, batch([b"x" * 50_000]))
        assert code_of(refused.error) == "STORAGE_FULL"

        await until(lambda: kinds(served) == ["disk_full"])
        assert gauge(served, HealthProblemKind.DISK_FULL) == 1
        assert gauge(served, HealthProblemKind.DISK_HANGS) == 0
        (line,) = logged(caplog, "trouble")
        assert (line["level"], line["kind"]) == ("error", "disk_full")
        described = await client.call("MetadataService", "Describe", metadata_pb2.DescribeRequest())
        (told,) = described.troubles
        assert told == metadata_pb2.Trouble(kind="disk_full", text=str(line["reason"]))
        assert told.text.startswith("the disk is full, so no records are accepted: no space left for /data/")

        disk.capacity_bytes += FREE_BYTES_MIN
        await until(lambda: kinds(served) == [])
        assert gauge(served, HealthProblemKind.DISK_FULL) == 0
        assert [line["kind"] for line in logged(caplog, "trouble_over")] == ["disk_full"]


async def test_a_health_problem_is_reported_until_it_is_cleared(tmp_path: Path) -> None:
    async with serving(tmp_path) as served:
        monitor = served.broker.health_monitor
        monitor.report(HealthProblemKind.RECORDS_LOST, TopicPartition("orders", 3), reason="offsets 7 to 9")
        monitor.report(HealthProblemKind.RECORDS_LOST, TopicPartition("orders", 3), reason="offsets 7 to 12")
        assert [problem.text for problem in monitor.current] == [
            "records were lost (orders-3): offsets 7 to 12"
        ]
        monitor.clear(HealthProblemKind.RECORDS_LOST, TopicPartition("orders", 3))
        monitor.clear(HealthProblemKind.RECORDS_LOST, TopicPartition("orders", 3))
        assert monitor.current == ()


async def test_a_disk_that_does_not_finish_a_sync_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health_monitor, "FLUSH_STALL_SECONDS", 0.2)
    async with serving(tmp_path) as served, RawClient(served.address) as client:
        topic = await client.create_topic("orders")
        served.syncs.hold()
        sending = asyncio.create_task(client.send(topic, batch([b"v"])))
        await until(lambda: kinds(served) == ["disk_hangs"])
        served.syncs.release()
        await sending
        await until(lambda: kinds(served) == [])


async def test_a_damaged_log_is_reported_by_its_partition_and_where_it_is_damaged() -> None:
    disk = SimFiles(Random(8))
    async with serving(Path("/data"), files=disk) as served, RawClient(served.address) as client:
        topic = await client.create_topic("orders")
        await client.send(topic, batch([b"x" * 20_000]))  # smaller ones are read from memory
        (partition,) = served.broker._partitions or ()
        assert partition.log is not None
        (segment,) = (name for name in disk.list(partition.log.directory) if name.endswith(".log"))
        disk.flip_bit(partition.log.directory / segment, 8 * 500)
        with pytest.raises(CorruptBatch):
            partition.read(0, 1 << 20)
        await until(lambda: kinds(served) == ["log_damaged"])
        assert "the log is damaged (orders-0): " in served.broker.health_monitor.current[0].text


def partition_with_too_few_in_sync() -> Any:
    few = IsrTracker(Member(1, 1), 1, CommittedPartitionState(1, frozenset({1, 2}), frozenset({1}), 2, {}))
    leader = SimpleNamespace(isr_tracker=few)
    name = TopicPartition("orders", 3)
    log = SimpleNamespace(corruption=None, failure=None)
    return SimpleNamespace(key=(b"t", 3), name=name, log=log, leader=leader, damage=ReplicaDamage())


@pytest.mark.parametrize("checks_before_stop", [0, FEW_CHECKS_MIN, FEW_CHECKS_MIN + 1])
def test_a_stopping_broker_reports_only_the_missing_brokers_that_it_reported_before(
    checks_before_stop: int,
) -> None:
    partition = partition_with_too_few_in_sync()
    syncer: Any = SimpleNamespace(pending_seconds=0.0)
    monitor, files = HealthMonitor(), WatchedFiles(OsFiles())
    for check in range(4 * FEW_CHECKS_MIN):
        monitor.is_stopping = check >= checks_before_stop
        monitor.check_states([partition], syncer, files)
        monitor.check_peers([2])
    expected = ["peer_unreachable", "too_few_in_sync"] if checks_before_stop > FEW_CHECKS_MIN else []
    assert [problem.kind for problem in monitor.current] == expected


def test_too_few_replicas_in_sync_are_a_health_problem_once_it_lasts(tmp_path: Path) -> None:
    partition = partition_with_too_few_in_sync()
    syncer: Any = SimpleNamespace(pending_seconds=0.0)
    monitor, files = HealthMonitor(), WatchedFiles(OsFiles())
    for _ in range(FEW_CHECKS_MIN):
        monitor.check_states([partition], syncer, files)
        assert monitor.current == ()
    monitor.check_states([partition], syncer, files)
    (problem,) = monitor.current
    assert problem.kind is HealthProblemKind.TOO_FEW_IN_SYNC
    assert problem.text.endswith("(orders-3): 1 in sync, 2 needed")
    partition.leader = None
    monitor.check_states([partition], syncer, files)
    assert monitor.current == ()
