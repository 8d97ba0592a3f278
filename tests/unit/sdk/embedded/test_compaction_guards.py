"""An embedded queue is compacted or has workers, and erases in time what it was told to (rule 34)."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from millpond import embedded
from millpond.errors import InvalidConfig
from tests.integration.stored.archives import extracted
from tests.support.awake import awake

COMPACT = {"cleanup_policy": "compact"}


def is_on_disk(directory: Path, value: bytes) -> bool:
    """Also true while files are being replaced."""
    try:
        return any(value in path.read_bytes() for path in directory.rglob("*.log"))
    except FileNotFoundError:
        return True


def test_a_compacted_queue_gets_no_worker(directory: Path) -> None:
    with embedded.open(directory, config=COMPACT) as queue, pytest.raises(InvalidConfig, match="no workers"):
        queue.worker("mailers")
    embedded.open(directory, config=COMPACT).close()


def test_a_queue_that_has_had_a_worker_is_not_compacted(directory: Path) -> None:
    with embedded.open(directory) as queue:
        queue.worker("mailers").close()
    with pytest.raises(InvalidConfig, match="has workers"):
        embedded.open(directory, config=COMPACT)
    embedded.open(directory).close()


def test_a_queue_with_workers_of_an_earlier_version_opens_and_loses_no_job(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    expected = extracted("queue", "519d3508", tmp_path)
    with embedded.open(tmp_path, config=COMPACT) as queue:
        queue.produce_many([(b"same", b"first"), (b"same", b"second")])
        for partition in queue._store.data:
            queue._store.upkeep.compact(partition, is_forced=True)
        queue.worker(next(iter(expected["queues"]))).close()
        assert len(list(queue.consume("new", timeout=0))) == len(expected["records"]) + 2
    assert "is not compacted, because it has workers" in caplog.text


def test_a_deleted_value_leaves_the_disk_while_the_queue_is_open(directory: Path) -> None:
    with embedded.open(directory, config=COMPACT | {"compaction_lag_ms_max": 100}) as queue:
        queue.produce(b"ann", b"her address")
        queue.produce(b"ann", None)
        deadline = awake() + 30
        while is_on_disk(directory, b"her address"):
            assert awake() < deadline
            threading.Event().wait(0.02)


def test_an_overwritten_value_is_gone_when_the_queue_has_closed(directory: Path) -> None:
    with embedded.open(directory, config=COMPACT | {"compaction_lag_ms_max": 3_600_000}) as queue:
        queue.produce(b"ann", b"old address")
        queue.produce(b"ann", b"new address")
    assert not is_on_disk(directory, b"old address")
    assert is_on_disk(directory, b"new address")


def test_a_time_to_erase_needs_compaction(directory: Path) -> None:
    with pytest.raises(InvalidConfig, match="needs cleanup_policy"):
        embedded.open(directory, config={"compaction_lag_ms_max": 1000})
