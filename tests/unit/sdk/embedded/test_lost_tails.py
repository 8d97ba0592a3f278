"""A log loses its last records, and gives their offsets to new ones. These are handled all the same."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Literal

import pytest

from millpond import embedded
from millpond.embedded.running import Begun, Running
from millpond.errors import NotADataDirectory
from tests.sim.disk import SimFiles, SimulatedCrash
from tests.unit.sdk.embedded.taking import taken
from tests.unit.sdk.embedded.watched import end_thread

HOME = Path("/queue")
Flush = Literal["commit", "interval"]


def opened(files: SimFiles, flush: Flush = "interval") -> embedded.Queue:
    config = {"flush_interval_ms": 3_600_000} if flush == "interval" else {}
    return embedded.open(HOME, partitions=1, flush=flush, config=config, files=files)


def produce(queue: embedded.Queue, name: str, count: int, **options) -> list[bytes]:
    values = [b"%s %d" % (name.encode(), number) for number in range(count)]
    queue.produce_many([(None, value) for value in values], **options)
    return values


def handle(queue: embedded.Queue, count: int) -> list[bytes]:
    values = []
    with queue.worker("workers", retries=[0.0] * 9) as worker:
        for _ in range(count):
            (message,) = taken(worker, 1)
            message.ack().result(30)
            values.append(message.value)
    return values


@contextmanager
def forgotten(files: SimFiles, log: str = "queue-0") -> Iterator[None]:
    """The disk forgets what one log gets within the block, and leaves no trace of it."""
    (name,) = (each for each in files.list(HOME / "partitions") if each.startswith(log))
    directories = HOME / "partitions" / name, HOME / "inventory"

    def paths() -> list[Path]:
        return [directory / each for directory in directories for each in files.list(directory)]

    before = {path: read(files, path) for path in paths()}
    yield
    for path in paths():
        files.unlink(path)
    for path, data in before.items():
        with closing(files.open(path, create=True)) as file:
            file.write_at(0, [data])
            file.sync()
    for directory in directories:
        files.sync_directory(directory)


def read(files: SimFiles, path: Path) -> bytes:
    with closing(files.open(path)) as file:
        return bytes(file.read_at(0, file.size()))


def lose_handled_messages(flush: Flush = "interval") -> SimFiles:
    """Return a disk whose queue has two messages, and whose workers have handled seven."""
    files = SimFiles(Random(0))
    with opened(files, flush) as queue:
        produce(queue, "kept", 2)
    with forgotten(files), opened(files, flush) as queue:
        produce(queue, "lost", 5)
        handle(queue, 7)
    return files


@pytest.mark.parametrize("flush", ["commit", "interval"])
def test_workers_get_the_messages_at_offsets_that_they_had_handled(flush, caplog):
    files = lose_handled_messages(flush)
    with opened(files, flush) as queue:  # this process only produces
        new = produce(queue, "new", 9)
    assert "queue-0 has lost messages from offset 2 on that group workers had got" in caplog.text
    caplog.clear()
    with opened(files, flush) as queue:
        assert queue.describe("workers").ready == 9
        assert handle(queue, 9) == new
    with opened(files, flush):
        assert "has lost" not in caplog.text


def test_the_same_holds_for_a_priority():
    files = SimFiles(Random(0))
    with opened(files) as queue:
        produce(queue, "kept", 1, priority="high")
    with forgotten(files, "queue.high"), opened(files) as queue:
        produce(queue, "lost", 2, priority="high")
        handle(queue, 3)
    with opened(files) as queue:
        new = produce(queue, "new", 2, priority="high")
        assert queue.describe("workers").ready == 2
        assert handle(queue, 2) == new


def test_a_new_dead_letter_is_not_taken_for_a_lost_one_that_was_purged():
    def reject(queue: embedded.Queue, key: bytes) -> None:
        queue.produce(key, b"v")
        with queue.worker("workers") as worker:
            taken(worker, 1)[0].reject(key.decode()).result(30)
        queue.redrive("workers", dry_run=True)  # it waits until the letter is produced

    files = SimFiles(Random(0))
    with opened(files, "commit") as queue:
        reject(queue, b"kept")
    with forgotten(files, "queue.dlq"), opened(files, "commit") as queue:
        reject(queue, b"lost")
        queue.purge("workers", state="dead", reason="lost")
        assert [letter.key for letter in queue.dead_letters()] == [b"kept"]
    with opened(files, "commit") as queue:
        reject(queue, b"new")
        assert [letter.key for letter in queue.dead_letters()] == [b"kept", b"new"]


def test_a_new_message_is_not_charged_with_the_crash_of_a_lost_one():
    files = SimFiles(Random(0))
    with opened(files) as queue:
        queue.worker("workers").close()
    running = Running(files, HOME, "workers")
    running.begin(Begun(0, 0, 0))
    running.close()
    with opened(files) as queue:
        new = produce(queue, "new", 1)
    with opened(files) as queue, queue.worker("workers", retries=[0.0]) as worker:
        (message,) = taken(worker, 1)
        assert ([message.value], message.attempt) == (new, 1)


def test_a_backup_with_lost_records_is_not_continued():
    """The batch that has their offsets now reaches past the end of the copy."""
    files = SimFiles(Random(0))
    opened(files).close()
    with forgotten(files), opened(files) as queue:
        produce(queue, "lost", 2)
        queue.backup("/copy")
    with opened(files) as queue:
        produce(queue, "new", 5)
        with pytest.raises(NotADataDirectory, match="use a new directory"):
            queue.backup("/copy")


@pytest.mark.simulations
def test_a_power_loss_at_any_operation_of_the_next_start_hides_no_new_message():
    lost = lose_handled_messages()
    files = lost.clone(Random(0))
    before = files.operations
    with opened(files):
        total = files.operations - before
    for operations in range(total + 1):
        files = lost.clone(Random(operations))
        files.crash_after(operations)
        with suppress(SimulatedCrash):
            end_thread(opened(files))
        files.crash()
        with opened(files) as queue:
            produce(queue, "new", 9)
            assert queue.describe("workers").ready == 9, operations


@pytest.mark.simulations
@pytest.mark.parametrize("seed", range(12))
def test_in_a_life_of_power_losses_every_record_that_stays_is_handled_and_consumed(seed):
    """Each process produces, may work and consume, and loses power when only some of its logs are synced."""
    random = Random(seed)
    files = SimFiles(random, whole_system_sync=False)
    handled, consumed = set[bytes](), set[bytes]()

    def work_and_consume(queue: embedded.Queue) -> None:
        counts = queue.describe("workers")
        handled.update(handle(queue, counts.ready + counts.waiting))
        for record in queue.consume("consumers", timeout=0):
            consumed.add(record.value)
            queue.commit("consumers", record)

    for life in range(8):
        queue = opened(files)
        for part in range(random.randint(1, 3)):
            produce(queue, f"{life} {part} {'x' * 200}", random.randint(1, 4))
        if random.random() < 0.6:
            work_and_consume(queue)
        store = queue._store
        store.work.close()
        store.commits.sync([log for log in store._partitions if random.random() < 0.5])
        end_thread(queue)
        files.crash()
    with opened(files) as queue:
        last = produce(queue, "last", 3)
        work_and_consume(queue)
        stayed = {record.value for record in queue.consume("reader", timeout=0)}
    assert stayed >= set(last)
    assert stayed <= handled
    assert stayed <= consumed
