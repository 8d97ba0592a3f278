"""A stored key index is what its log would give, or it does not count (rule K1)."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from millpond.wire.companions import EXPIRES
from millpond.wire.jobs import MARK
from millpond.wire.records.batch import encode_batch
from millpond.wire.records.record import Headers, TopicPartition
from millpond_broker.core.keys import entries
from millpond_broker.core.keys.index import KeyIndex, digest_of
from millpond_broker.storage.cleaning import CleanedSegment, clean
from millpond_broker.storage.key_index_file import FILE_NAME, StoredIndex, prefix_of, read_index, write_index
from millpond_broker.storage.keys import catch_up, is_current
from millpond_broker.storage.log import Log, LogOptions
from millpond_broker.storage.options import CompactionOptions
from tests.sim.disk import SimFiles

KEYS = [b"%d" % number for number in range(3000)]
MARKS = b"", b"01", b"10 3", b"11 9", b"10 0 tentative"


class Table:
    """A compacted log with random records, whose index is stored."""

    def __init__(self, records, name="log"):
        self.files, self.random = SimFiles(Random(1)), Random(1)
        options = LogOptions(segment_bytes=20_000, segment_ms=None, compaction=CompactionOptions())
        self.log = Log.open(self.files, Path("/", name), TopicPartition("t", 0), options)
        self.path = self.log.directory / FILE_NAME
        self.write(records)
        self.prefix = prefix_of(self.log, records)
        write_index(self.files, self.log.directory, StoredIndex(self.prefix, self.caught_up(KeyIndex(0))))

    def write(self, records, epoch=1):
        pick = self.random.choices
        for _ in range(records // 10):
            headers = [Headers([(MARK, it), (EXPIRES, *pick(KEYS))]) for it in pick(MARKS, k=10)]
            values = pick((b"v", b"w", b"x", None), k=10)
            self.log.append([encode_batch(values, 7, keys=pick(KEYS, k=10), headers=headers)], epoch)
        pending = self.log.begin_sync()
        pending.file.sync()
        self.log.confirm(pending)

    def caught_up(self, index):
        while not is_current(index, self.log):
            catch_up(index, self.log, lambda offset, size: self.log.read(offset, size, self.log.log_end))
        return index

    def stored(self):
        return read_index(self.files, self.log.directory)

    def compact(self):
        job = self.log.plan_cleaning(below=1000, settled_below=0, now_ms=9, unique="1", is_forced=True)
        for result in clean(self.files, job):
            if isinstance(result, CleanedSegment):
                assert self.log.put_cleaned(job, result)


def contents(index):
    table, jobs = index.entries, index.jobs
    return (
        (index.end, index.deleted_end, table.count, table.next_expiry_ms),
        [table.get(digest_of(key)) for key in KEYS],
        sorted(version for step in table.expired(500) for version in step),
        (jobs.count, jobs.checked, jobs.newest, jobs.latest_ms, jobs.next_due_ms, jobs.tentative),
        (jobs.due(5, index.end), jobs.checked_after(0, index.end)),
        [*filter(jobs.is_protected, range(index.end))],
    )


@pytest.mark.parametrize("tail", [0, 2000])
def test_another_process_gets_from_the_file_and_the_tail_what_the_whole_log_gives(tail, monkeypatch):
    monkeypatch.setattr(entries, "_STEP_BUCKETS", 5)
    table = Table(3000)
    monkeypatch.setattr(entries, "hash", lambda _: 12345, raising=False)
    if tail:
        table.write(tail, epoch=2)
    index = KeyIndex(0)
    index.feed([it.batch for it in table.log.read(0, 1 << 20, 3000)], table.log.producers.transactions)
    index.work(1)
    assert index.is_busy

    index.skip_to(table.stored().keys)

    assert table.stored().prefix == prefix_of(table.log, 3000)
    assert contents(table.caught_up(index)) == contents(table.caught_up(KeyIndex(0)))


def test_a_file_that_is_damaged_or_cut_anywhere_is_ignored():
    table = Table(10)
    size_bytes = table.files.list(table.log.directory)[FILE_NAME]
    for bit in range(0, 8 * size_bytes, 7):
        table.files.flip_bit(table.path, bit)
        assert table.stored() is None
        table.files.flip_bit(table.path, bit)
    assert table.stored() is not None
    for size in reversed(range(size_bytes)):
        table.files.cut(table.path, size)
        assert table.stored() is None


CHANGES = {
    "cut": lambda table: table.log.truncate(990),
    "cut and grown again": lambda table: (table.log.truncate(990), table.write(20, epoch=2)),
    "trimmed": lambda table: table.log.trim(1),
    "emptied": lambda table: table.log.restart_at(1000),
    "compacted": Table.compact,
    "followed by a compacted copy": lambda table: table.log.adopt_settled(1001),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_file_does_not_fit_a_log_that_has_changed(change):
    table = Table(1000)
    CHANGES[change](table)
    assert prefix_of(table.log, 1000) != table.prefix


def test_a_file_does_not_fit_another_log():
    assert Table(10).prefix == Table(10).prefix != Table(10, "other").prefix


def test_a_file_that_finds_no_room_gives_back_what_it_took():
    table = Table(1000)
    stored = table.stored()
    table.files.capacity_bytes = sum(table.files.list(table.log.directory).values()) - 100
    with pytest.raises(OSError, match="short write"):
        write_index(table.files, table.log.directory, stored)
    assert not table.files.exists(table.path)
