"""The inventory of a data directory: what it costs, and what it knows after a crash."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from random import Random

import pytest

from millpond_broker.storage.document import write_document
from millpond_broker.storage.inventory import Inventory, KnownEnd, LostRange
from millpond_broker.storage.line_file import APPENDED_BYTES_MIN
from tests.sim.disk import SimFiles, SimulatedCrash
from tests.sim.pages import Pages

DATA = Path("/data")


class CountingFiles(SimFiles):
    """A disk that counts what is written to it."""

    written_bytes = 0

    def _write(self, path: Path, pages: Pages, position: int, data: bytes) -> int:
        self.written_bytes += len(data)
        return super()._write(path, pages, position, data)


@pytest.fixture
def files() -> CountingFiles:
    files = CountingFiles(Random(1))
    files.make_directory(DATA)
    return files


def name_of(number: int, topic: int = 0) -> str:
    return f"t-{number}-{topic:032x}"


def listed(inventory: Inventory) -> dict[str, KnownEnd | None]:
    return {name: inventory.known(name) for name in inventory}


def test_each_new_partition_costs_the_same(files: CountingFiles) -> None:
    """Not a new copy of the entries of its whole topic."""
    inventory = Inventory(files, DATA)
    costs = []
    for number in range(4000):
        before = files.written_bytes
        inventory.note(name_of(number), KnownEnd(0, 0, 0))
        inventory.save()
        costs.append(files.written_bytes - before)
    assert sum(costs[2000:]) < 3 * sum(costs[:2000])
    assert listed(Inventory(files, DATA)) == {name_of(number): KnownEnd(0, 0, 0) for number in range(4000)}


def test_the_ends_of_all_logs_are_written_together(files: CountingFiles) -> None:
    inventory = Inventory(files, DATA)
    costs = []
    for records, topics in ((1, 100), (2, 1), (3, 100)):
        for topic in range(topics):
            inventory.note(name_of(0, topic), KnownEnd(0, records, 0))
        before = files.operations
        inventory.save()
        costs.append(files.operations - before)
    assert costs[1] == costs[2], "as many topics as there are, it is one write and one sync"


def test_entries_survive_a_crash_once_they_are_saved(files: CountingFiles) -> None:
    """Whether they were appended or have replaced the file."""
    for seed in range(20):
        inventory = Inventory(files, DATA)
        for number in range(30):
            inventory.note(name_of(number), KnownEnd(0, seed, number))
            inventory.save()
        inventory.note_lost(name_of(1), [LostRange(2, 3)])
        inventory.forget(name_of(2))
        expected = listed(inventory)
        inventory.note(name_of(0), KnownEnd(0, 99, 99))
        files.crash_after(1)  # the last line is written, and not synced
        with pytest.raises(SimulatedCrash):
            inventory.save()
        files.crash()
        found = Inventory(files, DATA)
        assert {**listed(found), name_of(0): None} == {**expected, name_of(0): None}
        assert found.lost(name_of(1)) == (LostRange(2, 3),)


def test_the_file_does_not_grow_for_ever(files: CountingFiles) -> None:
    inventory = Inventory(files, DATA)
    for records in range(5000):
        inventory.note(name_of(0), KnownEnd(0, records, 0))
        inventory.save()
    assert files.list(DATA / "inventory")["logs"] < 2 * APPENDED_BYTES_MIN


def test_a_log_can_be_deleted_on_a_full_disk(files: CountingFiles) -> None:
    inventory = Inventory(files, DATA)
    for number in (0, 1):
        inventory.note(name_of(number), KnownEnd(0, 0, 0))
    inventory.save()
    files.capacity_bytes = 0
    inventory.forget(name_of(0))
    inventory.note(name_of(1), KnownEnd(0, 1, 0))
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        inventory.save()
    files.capacity_bytes = None
    inventory.save()
    assert listed(Inventory(files, DATA)) == {name_of(1): KnownEnd(0, 1, 0)}


def test_a_damaged_inventory_is_not_complete(files: CountingFiles) -> None:
    """The metadata then have to say which logs are missing."""
    inventory = Inventory(files, DATA)
    for number in range(3):
        inventory.note(name_of(number), KnownEnd(0, 0, 0))
        inventory.save()
    inventory.complete()
    inventory.note(name_of(3), KnownEnd(0, 0, 0))
    inventory.close()
    assert Inventory(files, DATA).was_complete
    files.flip_bit(DATA / "inventory" / "logs", 300)
    damaged = Inventory(files, DATA)
    assert (damaged.was_complete, damaged.was_closed) == (False, False)


def test_an_inventory_with_one_document_for_each_topic_is_taken_over(files: CountingFiles) -> None:
    """As earlier versions wrote it."""
    Inventory(files, DATA)
    for topic in (1, 2):
        name = name_of(0, topic)
        content = {"logs": {name: (0, 7, 1)}, "lost": {name: [(2, 3)]}}
        write_document(files, DATA / "inventory" / f"{topic:032x}", "inventory", content)
    write_document(files, DATA / "inventory" / "complete", "complete", {})
    for _ in range(2):
        inventory = Inventory(files, DATA)
        assert inventory.was_complete
        assert listed(inventory) == {name_of(0, topic): KnownEnd(0, 7, 1) for topic in (1, 2)}
        assert inventory.lost(name_of(0, 1)) == (LostRange(2, 3),)
        inventory.note(name_of(0, 1), KnownEnd(0, 7, 1))
        inventory.note_lost(name_of(0, 1), [LostRange(2, 3)])
        inventory.save()
        assert set(files.list(DATA / "inventory")) == {"logs", "complete"}


def test_a_deleted_log_leaves_nothing_behind(files: CountingFiles) -> None:
    """Otherwise a broker whose topics live for a short time would grow."""
    inventory = Inventory(files, DATA)
    inventory.note(name_of(0), KnownEnd(0, 0, 0), is_exact=True)
    inventory.note_lost(name_of(0), [LostRange(0, 1)])
    inventory.save()
    inventory.forget(name_of(0))
    held = [value for value in vars(inventory).values() if isinstance(value, dict | set | list)]
    assert not any(held)
