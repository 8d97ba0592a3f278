"""Single keys of an embedded queue: reads, waits, conditional writes and expiry."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from threading import Barrier

import pytest

from millpond import ABSENT, Entry, VersionConflict, Write, embedded
from millpond.errors import (
    ClientClosed,
    InvalidConfig,
    OperationTimeout,
    RecordTooLarge,
    StorageFailed,
    TooManyKeys,
)
from tests.sim.disk import SimFiles
from tests.support.waiting import block_until

INDEXED = {"cleanup_policy": "compact", "key_index": "true"}


def test_versions_decide_writes_also_after_reopening(directory):
    keys = [b"%d" % number for number in range(3000)]
    with embedded.open(directory, config=INDEXED) as queue:
        table = queue.table(lazy=True)
        old = table.set_many(Write(key, b"old") for key in keys[::7])
        outcomes = table.set_many(Write(key, key, ABSENT) for key in keys)
        assert [each.current for each in outcomes[::7]] == [Entry(b"old", version) for version in old]
        table.delete(b"1", if_version=outcomes[1])
    with embedded.open(directory, config=INDEXED) as queue:
        table = queue.table(lazy=True)
        assert table.get_many([b"1", b"2999"]) == [None, Entry(b"2999", outcomes[2999])]
        assert table.set(b"1", b"again", if_version=ABSENT) > outcomes[1]
        with pytest.raises(VersionConflict):
            table.set(b"1", b"late", if_version=outcomes[1])


def test_threads_lose_no_update_and_are_woken(directory):
    with embedded.open(directory, config=INDEXED) as queue, ThreadPoolExecutor(5) as threads:
        table = queue.table(lazy=True)
        finished = threads.submit(table.wait, b"finished", ABSENT)
        counts = threads.map(lambda _: table.update(b"n", lambda old: b"%d" % (int(old or 0) + 1)), range(30))
        assert sorted(map(int, counts)) == list(range(1, 31))
        version = table.set(b"finished", b"yes")
        assert finished.result() == Entry(b"yes", version)
        with pytest.raises(OperationTimeout):
            table.wait(b"finished", version, timeout=0.01)
        never = threads.submit(table.wait, b"never", ABSENT)
        queue.close()
        assert isinstance(never.exception(), ClientClosed)


def test_a_read_sees_what_another_producer_has_written(directory):
    with embedded.open(directory, config=INDEXED) as queue, embedded.producer(directory) as producer:
        table = queue.table(lazy=True)
        for value in (b"one", b"two"):
            producer.produce(b"k", value)
            assert table.get(b"k").value == value
        version = table.get(b"k").version
        queue.produce(b"k", b"three")
        with pytest.raises(VersionConflict):
            table.delete(b"k", if_version=version)


def test_expired_keys_are_absent_and_leave_the_files(directory):
    with embedded.open(directory, config=INDEXED | {"compaction_lag_ms_max": 3_600_000}) as queue:
        table = queue.table(lazy=True)
        table.set(b"stays", b"v", ttl=3600)
        assert table.wait(b"k", table.set(b"k", b"secret", ttl=0.02)) is None
        queue.produce(b"unread", b"secret", ttl=0.02)
        with queue.table() as loaded:
            block_until(lambda: list(loaded) == [b"stays"])
    assert not any(b"secret" in path.read_bytes() for path in directory.rglob("*.log"))


def test_a_write_whose_sync_fails_is_not_read_afterwards():
    files = SimFiles(Random(1))
    with embedded.open(Path("/queue"), partitions=1, config=INDEXED, files=files) as queue:
        table = queue.table(lazy=True)
        version = table.set(b"k", b"durable")
        files.fail_next_sync(written=0.0)
        with pytest.raises(StorageFailed):
            table.set(b"k", b"lost", if_version=version)
        assert table.get(b"k") == Entry(b"durable", version)


def test_what_cannot_be_done_is_refused(directory):
    with (
        embedded.open(directory, partitions=1, config={"cleanup_policy": "compact"}) as queue,
        pytest.raises(InvalidConfig, match="key_index"),
    ):
        queue.table(lazy=True)
    with embedded.open(directory, config=INDEXED | {"keys_max": 1, "record_bytes_max": 10}) as queue:
        table = queue.table(lazy=True)
        table.set(b"a", b"v")
        for error, key, value in (
            (TooManyKeys, b"b", b"v"),
            (RecordTooLarge, b"a", bytes(10)),
            (TypeError, "a", b"v"),
        ):
            with pytest.raises(error):
                table.set(key, value)


def test_an_update_waits_for_that_of_another_thread_until_its_timeout(directory):
    with embedded.open(directory, config=INDEXED) as queue, ThreadPoolExecutor(1) as thread:
        update = queue.table(lazy=True).update

        def meanwhile(_old):
            assert thread.submit(update, b"other", lambda _: b"free").result() == b"free"
            with pytest.raises(OperationTimeout, match="earlier updates"):
                thread.submit(update, b"key", lambda _: b"late", timeout=0.01).result()
            return b"first"

        queue.table(lazy=True).update(b"key", meanwhile)
        assert thread.submit(update, b"key", lambda old: old + b"!").result() == b"first!"


def test_changes_that_update_each_others_keys_do_not_wait_for_each_other(directory):
    with embedded.open(directory, config=INDEXED) as queue, ThreadPoolExecutor(2) as threads:
        table, both = queue.table(lazy=True), Barrier(2, timeout=60)

        def cross(key, *others):
            left = list(others)

            def change(old):
                if left:
                    both.wait()
                    table.update(left.pop(), lambda old: (old or b"") + b".")
                return (old or b"") + b"."

            table.update(key, change)

        list(threads.map(cross, (b"a", b"b"), (b"b", b"a")))
        assert [table.get(key).value for key in (b"a", b"b")] == [b"..", b".."]
