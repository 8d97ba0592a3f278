"""Embedded queues that keep the latest value of each key, and their dictionaries."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest

from millpond import embedded
from millpond.embedded.queue import Queue
from millpond.errors import ClientClosed, InvalidConfig, InvalidRecord, OperationTimeout

COMPACT = {"cleanup_policy": "compact", "segment_bytes": 4096, "delete_retention_ms": 0}


def opened(directory: Path) -> Queue:
    return embedded.open(directory, partitions=2, config=COMPACT)


def test_a_table_has_what_was_written_and_follows(directory: Path) -> None:
    told: list[tuple[bytes, bytes | None]] = []

    def on_change(key: bytes, value: bytes | None) -> None:
        told.append((key, value))
        if key == b"first":
            table.set(b"second", b"2")

    with opened(directory) as queue:
        queue.produce_many([(b"%d" % (number % 50), b"%d" % number) for number in range(500)])
        queue.produce(b"7", None)
        with queue.table(on_change=on_change) as table:
            assert len(table) == 49
            assert (table[b"8"], table.get(b"7")) == (b"458", None)
            table.set(b"first", b"1")
            queue.produce(b"8", None)
            table.delete(b"none")
            table.set(b"9", b"last")
            assert table[b"9"] == b"last"
            while b"8" in table or b"second" not in table:
                table.set(b"9", b"last")
            assert (b"first", b"1") in told
            assert dict(table) == table.copy()
        with pytest.raises(ClientClosed):
            table.set(b"9", b"late")
    assert table[b"9"] == b"last"


def test_large_batches_with_missing_ends_are_passed_over(directory: Path) -> None:
    """A read returns one of them, of which nothing is left behind the offset."""
    large = os.urandom(600_000)
    with embedded.open(directory, partitions=1, config={"cleanup_policy": "compact"}) as queue:
        queue.produce_many([(b"first", large), (b"a", b"1"), (b"b", b"1")])
        queue.produce_many([(b"a", large), (b"b", b"2")])
        queue._store.upkeep.compact(queue._store.data[0], is_forced=True)
        assert [record.offset for record in queue._store.data[0].read(1, 1 << 20)] == [3, 4]
        with queue.table() as table:
            assert sorted(table) == [b"a", b"b", b"first"]


def test_compaction_leaves_the_latest_records_and_everything_else_works(directory: Path) -> None:
    with opened(directory) as queue:
        for round_ in range(20):
            queue.produce_many([(b"%d" % number, b"%d" % round_) for number in range(50)])
        before = sum(entry.size_bytes for entry in queue.stats().partitions)
        for partition in queue._store.data:
            queue._store.upkeep.compact(partition, is_forced=True)
        assert sum(entry.size_bytes for entry in queue.stats().partitions) < before / 4
        records = list(queue.consume("readers", timeout=0))
        assert sorted((record.key, record.value) for record in records) == sorted(
            (b"%d" % number, b"19") for number in range(50)
        )
    with opened(directory) as queue, queue.table() as table:
        assert len(table) == 50


def test_records_without_a_key_are_refused(directory: Path) -> None:
    with opened(directory) as queue:
        with pytest.raises(InvalidRecord, match="needs a key"):
            queue.produce(None, b"v")
        with pytest.raises(InvalidRecord, match="needs a key"):
            queue.produce_many([(b"k", b"v"), (None, b"v")])
        assert queue.stats().records == 0


def test_a_queue_that_keeps_everything_has_no_table(directory: Path) -> None:
    with embedded.open(directory) as queue, pytest.raises(InvalidConfig, match="compact"):
        queue.table()


def test_a_coroutine_function_that_nobody_would_await_is_refused(directory):
    async def on_change(key, value):
        pass

    with opened(directory) as queue, pytest.raises(InvalidConfig, match="plain function"):
        queue.table(on_change=on_change)


def test_keys_that_retention_removes_leave_the_table(directory):
    config = {"cleanup_policy": "both", "segment_bytes": 4096, "retention_bytes": 8192}
    with embedded.open(directory, partitions=1, config=config) as queue, queue.table() as table:
        for number in range(20):
            table.set(b"%d" % number, os.urandom(2000))
        queue._store.upkeep.retain()
        table.catch_up()
        assert b"0" not in table
        assert table.copy() == {record.key: record.value for record in queue.consume("all", timeout=0)}


def test_a_table_that_has_missed_a_tombstone_drops_the_key(directory):
    is_stuck, may_go_on = threading.Event(), threading.Event()

    def on_change(*_):
        is_stuck.set()
        may_go_on.wait(60)

    with (
        embedded.open(directory, partitions=1, config=COMPACT) as queue,
        queue.table(on_change=on_change) as table,
    ):
        queue.produce(b"gone", b"1")
        assert is_stuck.wait(60)
        queue.produce(b"gone", None)
        while queue._store.data[0].read(0, 1 << 20)[0].key == b"gone":
            queue.produce(b"kept", b"2")
            queue._store.upkeep.compact(queue._store.data[0], is_forced=True)
        for call, *given in ((table.catch_up,), (table.set, b"kept", b"2"), (table.delete, b"other")):
            with pytest.raises(OperationTimeout):
                call(*given, timeout=0.01)
        may_go_on.set()
        table.catch_up()
        assert table.copy() == {b"kept": b"2"}


def test_a_retention_that_compaction_would_ignore_is_rejected(tmp_path) -> None:
    with pytest.raises(InvalidConfig) as rejected:
        embedded.open(tmp_path / "q", config={"cleanup_policy": "compact", "retention_ms": 1000})
    assert rejected.value.key == "retention_ms"
    assert not (tmp_path / "q").exists()


def test_a_directory_stays_a_table_whatever_it_is_opened_with(tmp_path) -> None:
    with embedded.open(tmp_path / "q", config={"cleanup_policy": "compact"}) as queue:
        queue.produce(b"k", b"v")
    with embedded.open(tmp_path / "q", config={"retention_ms": 1000}) as queue:
        queue.backup(tmp_path / "copy")
    with pytest.raises(InvalidConfig) as rejected:
        embedded.open(tmp_path / "q", config={"cleanup_policy": "delete"})
    assert rejected.value.key == "cleanup_policy"
    for name in ("q", "copy"):
        with embedded.open(tmp_path / name) as queue, queue.table() as table:
            assert table.copy() == {b"k": b"v"}
