"""Copies of a queue, made while it is in use."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from millpond import embedded
from millpond.errors import DirectoryInUse, InvalidConfig, NotADataDirectory
from tests.unit.sdk.embedded.taking import taken


def values(queue: embedded.Queue, group: str = "new") -> list[bytes]:
    return sorted(record.value or b"" for record in queue.consume(group, timeout=0))


def numbered(first: int, end: int) -> list[tuple[bytes, bytes]]:
    return [(b"%d" % number, b"%04d" % number) for number in range(first, end)]


def test_a_copy_has_records_groups_work_and_dead_letters(directory: Path, tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    with embedded.open(directory, partitions=2) as queue:
        queue.produce_many(numbered(0, 10))
        with queue.worker("mailers") as worker:
            done, dead = taken(worker, 2)
            done.ack().result()
            dead.reject("unreadable").result()
        for record in queue.consume("billing", timeout=0):
            queue.commit("billing", record)
        queue.backup(copy)
        queue.produce_many(numbered(10, 15))
        places = {(each.partition, each.offset): each.value for each in queue.consume("all", timeout=0)}
        with embedded.open(copy) as restored:
            assert values(restored) == [value for _, value in numbered(0, 10)]
            assert not values(restored, "billing")
            assert [each.value for each in restored.dead_letters()] == [dead.value]
            with restored.worker("mailers") as worker:
                left = {message.value for message in taken(worker, 8)}
                assert not worker.poll(timeout=0.1)
            assert left == {value for _, value in numbered(0, 10)} - {done.value, dead.value}
            found = {(each.partition, each.offset): each.value for each in restored.consume("x", timeout=0)}
            assert found.items() <= places.items()


def test_the_next_copy_adds_what_is_new_and_drops_what_was_deleted(directory: Path, tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    settings = {"segment_bytes": 4096, "retention_bytes": 8192}
    for end in (100, 200, 400):
        with embedded.open(directory, partitions=1, config=settings) as queue:
            queue.produce_many(numbered(end - 100, end))
            queue.backup(copy)
            expected = queue.stats().partitions[0]
        with embedded.open(copy) as restored:
            found = restored.stats().partitions[0]
            assert (found.log_start, found.log_end) == (expected.log_start, expected.log_end)
            assert values(restored, f"up-to-{end}")[-1] == b"%04d" % (end - 1)


def test_groups_are_never_ahead_while_others_produce_and_commit(directory: Path, tmp_path: Path) -> None:
    stop = threading.Event()
    with embedded.open(directory, partitions=1, flush="interval") as queue:

        def use() -> None:
            while not stop.is_set():
                queue.produce_many(numbered(0, 20))
                for record in queue.consume("billing", timeout=0):
                    queue.commit("billing", record)

        user = threading.Thread(target=use)
        user.start()
        try:
            for _ in range(5):
                queue.backup(tmp_path / "copy")
                with embedded.open(tmp_path / "copy", flush="interval") as restored:
                    stats = restored.stats()
                    committed = stats.groups["billing"].committed if stats.groups else {}
                    assert committed.get(0, 0) <= stats.partitions[0].log_end
        finally:
            stop.set()
            user.join()


def test_a_directory_with_something_else_is_refused(directory: Path, tmp_path: Path) -> None:
    with embedded.open(directory, partitions=1) as queue, embedded.open(tmp_path / "other") as other:
        queue.produce(b"k", b"v")
        (tmp_path / "files").mkdir()
        (tmp_path / "files" / "letter").touch()
        for to in (tmp_path / "files", tmp_path / "missing" / "copy"):
            with pytest.raises(NotADataDirectory):
                queue.backup(to)
        with pytest.raises(DirectoryInUse):
            queue.backup(other.path)
        with pytest.raises(InvalidConfig, match="in the queue itself"):
            queue.backup(directory / "copy")
        other.backup(tmp_path / "copy")
        with pytest.raises(NotADataDirectory, match="another queue"):
            queue.backup(tmp_path / "copy")


def test_a_copy_that_was_used_takes_no_more_additions(directory: Path, tmp_path: Path) -> None:
    with embedded.open(directory, partitions=1) as queue:
        queue.produce(b"k", b"v")
        queue.backup(tmp_path / "copy")
        with embedded.open(tmp_path / "copy") as restored:
            restored.produce(b"k", b"of the copy")
        queue.produce(b"k", b"of the queue")
        with pytest.raises(NotADataDirectory, match="does not have"):
            queue.backup(tmp_path / "copy")


def test_a_compacted_queue_is_copied_whole(directory: Path, tmp_path: Path) -> None:
    with embedded.open(directory, partitions=1, config={"cleanup_policy": "compact"}) as queue:
        queue.produce_many([(b"a", b"1"), (b"b", b"1"), (b"a", None)])
        queue.backup(tmp_path / "first")
        with pytest.raises(InvalidConfig, match="new directory"):
            queue.backup(tmp_path / "first")
        with (
            embedded.open(tmp_path / "first", config={"cleanup_policy": "compact"}) as restored,
            restored.table() as table,
        ):
            assert dict(table) == {b"b": b"1"}
