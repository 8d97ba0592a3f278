"""One sync makes the small appends of many logs durable (rule 72)."""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from millpond.wire.errors import StorageFailed
from millpond.wire.records.record import TopicPartition
from millpond_broker.storage import journal as journal_module
from millpond_broker.storage.directory import DataDirectory, remove_log
from millpond_broker.storage.document import read_document
from millpond_broker.storage.group_commit import GroupCommit
from millpond_broker.storage.journal import Journal, journal_files
from millpond_broker.storage.journal_file import pack
from millpond_broker.storage.log import Log
from millpond_broker.storage.log.append import JOURNALED_BYTES_MAX
from millpond_broker.storage.preallocation import FILLER
from millpond_broker.storage.set_aside import copies_in
from tests.sim.disk import SimulatedCrash
from tests.support.builders.storage import batch, begun, contents, disk, expected, fill, per_segment, tiny

DATA = Path("/data")
FIRST = f"{0:020d}.log"


class Broker:
    """Three logs and their journal, as after a start."""

    def __init__(self, files, options=None):
        self.files = files
        directory = DataDirectory.open(files, DATA, role="broker", new_id="disk")
        self.journal = Journal(files, directory)
        self.commit = GroupCommit(files, directory.partitions, one_by_one_max=3)
        self.paths = [directory.partitions / f"orders-{number}" for number in range(3)]
        self.options, self.logs = replace(options or tiny(), postpones_files=True), []

    def open(self):
        for number, path in enumerate(self.paths):
            self.journal.release_to_open(path)
            self.logs.append(Log.open(self.files, path, TopicPartition("orders", number), self.options))
        return self

    def write(self, records=2):
        """Append to all logs, and sync them. Return how many the journal was asked for."""
        for log in self.logs:
            fill(log, records)
        small = [log for log in self.logs if self.journal.has_room and log.fits_journal(self.journal.device)]
        others = [begun(log) for log in self.logs if log not in small]
        results = self.journal.sync([log.begin_sync(for_journal=True) for log in small]) if small else []
        for result in (*results, *self.commit.sync(others)):
            result.settle()
        for log in self.logs:
            log.postponed.catch_up()
            log.note_written()
        return len(small)

    def check_after_a_power_loss(self):
        self.files.crash()
        after = Broker(self.files, self.options).open()
        after.journal.write_back()  # a file without a whole record holds no log
        assert not journal_files(self.files, DATA)
        assert not copies_in(self.files, DATA)
        for old, new in zip(self.logs, after.logs, strict=True):
            assert new.corruption is None
            assert old.durable_end <= new.log_end
            assert contents(new) == expected(0, new.log_end)


def test_a_round_takes_one_sync_and_its_records_survive_a_power_loss():
    broker, synced = Broker(disk()).open(), []
    broker.write()
    broker.files.on_sync = synced.append
    assert [broker.write() for _ in range(4)] == [3] * 4
    assert synced == [DATA / "appends-1"] * 4
    assert [log.durable_end for log in broker.logs] == [10] * 3
    broker.check_after_a_power_loss()


@pytest.mark.parametrize("dies_first", [False, True])
@pytest.mark.parametrize("preallocated_bytes", [600, 1 << 20], ids=["preallocated", "growing"])
@pytest.mark.simulations
def test_nothing_durable_is_lost_wherever_the_power_fails(monkeypatch, dies_first, preallocated_bytes):
    """Also between segments and files of the journal, and in the start after the process has died."""
    monkeypatch.setattr(journal_module, "FILE_BYTES", 1000)
    monkeypatch.setattr(journal_module, "PREALLOCATED_BYTES", preallocated_bytes)
    for operations in range(1000):
        broker = Broker(disk(operations), per_segment(7, 8)).open()
        broker.files.crash_after(operations)
        with suppress(SimulatedCrash):
            for turn in range(6):
                broker.write()
                broker.journal.save_ends()
                if turn in (2, 4):
                    broker.journal.write_back()
            break
        if dies_first:
            broker.files.kill()
            broker.files.crash_after(operations % 12)
            with suppress(SimulatedCrash):
                Broker(broker.files, broker.options).open()
        broker.check_after_a_power_loss()
    assert 50 < operations < 999


@pytest.mark.parametrize("fails", [False, True])
def test_no_file_follows_one_that_may_end_in_filler(monkeypatch, fails):
    monkeypatch.setattr(journal_module, "PREALLOCATED_BYTES", 100)
    monkeypatch.setattr(journal_module, "FILE_BYTES", 1)
    broker = Broker(files := disk()).open()
    broker.write()
    assert files.open(DATA / "appends-1").read_at(0, 1 << 20).endswith(FILLER * 100)
    if fails:
        files.fail_next_sync(DATA / "appends-1")
    broker.write()
    assert files.exists(DATA / "appends-2") is not fails
    assert [log.durable_end for log in broker.logs] == [2 if fails else 4] * 3
    broker.check_after_a_power_loss()


def test_a_routine_write_back_restores_the_segments_without_reading_the_journal():
    broker = Broker(files := disk()).open()
    for number in (1, 2):
        size_bytes = broker.logs[0].size_bytes
        broker.write()
        files.cut(broker.paths[0] / FIRST, size_bytes)
        files.fail_reads(DATA / f"appends-{number}")
        broker.journal.write_back()
    broker.check_after_a_power_loss()


def test_after_an_interrupted_write_back_the_copies_come_from_the_files():
    broker = Broker(files := disk()).open()
    broker.write()
    with patch.object(files, "list", side_effect=PermissionError), pytest.raises(PermissionError):
        broker.journal.write_back()
    broker.write()
    files.cut(broker.paths[0] / FIRST, 0)
    broker.journal.write_back()
    broker.check_after_a_power_loss()


def test_a_failed_journal_confirms_nothing_and_fails_no_log():
    broker = Broker(disk()).open()
    broker.write()
    broker.files.fail_next_sync(DATA / "appends-1")
    assert broker.write() == 3
    assert [(log.durable_end, log.failure) for log in broker.logs] == [(2, None)] * 3
    broker.journal.write_back()
    assert broker.write() == 0, "it lacks the copy of what has failed"
    assert broker.write() == 3
    assert [log.durable_end for log in broker.logs] == [8] * 3
    broker.check_after_a_power_loss()


def test_pages_that_a_failed_sync_has_lost_come_back_from_the_journal():
    """Rule 40: a second sync of the segments would succeed without them."""
    broker = Broker(disk()).open()
    broker.write()
    broker.files.fail_next_sync()
    with pytest.raises(OSError, match="Input/output"):
        broker.journal.write_back()
    assert sum(map(broker.journal.holds, broker.paths)) == 1
    broker.files.evict()
    broker.journal.write_back()
    assert broker.journal.is_empty
    broker.check_after_a_power_loss()


def test_a_start_without_room_keeps_the_journal_until_there_is_some():
    broker = Broker(files := disk()).open()
    broker.write()
    files.crash()
    for log in broker.logs:
        files.cut(log.directory / FIRST, 0)  # as the power loss may have
    files.capacity_bytes = 0
    started = Broker(files)
    with pytest.raises(OSError, match="No space"):
        started.open()
    files.capacity_bytes = None
    assert [log.log_end for log in started.open().logs] == [2] * 3


@pytest.mark.parametrize(("bytes_per_log", "is_due"), [(1, True), (10_000, False)])
def test_a_file_is_due_early_once_it_is_large_for_its_number_of_logs(monkeypatch, bytes_per_log, is_due):
    monkeypatch.setattr(journal_module, "DUE_BYTES_MIN", 1)
    monkeypatch.setattr(journal_module, "DUE_BYTES_PER_LOG", bytes_per_log)
    broker = Broker(disk()).open()
    broker.write()
    assert (broker.journal.is_full, broker.journal.has_room) == (is_due, True)


def test_beyond_its_bounds_logs_sync_their_own_files(monkeypatch):
    monkeypatch.setattr(journal_module, "FILE_BYTES", 1)
    broker = Broker(disk()).open()
    assert [broker.write() for _ in range(4)] == [3, 3, 0, 0]
    assert broker.journal.is_full
    broker.journal.write_back()
    broker.logs[0].append([batch(bytes(JOURNALED_BYTES_MAX))], 3)
    assert broker.write() == 2
    broker.journal.write_back()
    broker.files.capacity_bytes = journal_module.FREE_BYTES_MIN
    broker.write()
    assert not broker.journal.has_room
    assert not journal_files(broker.files, DATA)


def test_it_takes_no_log_on_another_device():
    broker = Broker(disk()).open()
    broker.files.mount(broker.paths[0])
    assert broker.write() == 2


def test_a_segment_that_cannot_be_written_holds_up_only_its_own_log():
    broker = Broker(files := disk()).open()
    broker.write()
    files.crash()
    bad, *others = broker.paths
    files.fail_writes(bad / FIRST)
    started = Broker(files)
    for path in others:
        started.journal.release(path)
    with pytest.raises(OSError, match="Input/output"):
        started.journal.release(bad)
    files.crash()
    files.cut(bad / FIRST, 0)
    files.heal()
    broker.check_after_a_power_loss()


def test_a_log_that_cannot_be_written_can_be_deleted():
    broker = Broker(disk()).open()
    broker.write()
    broker.files.fail_writes(broker.paths[0] / FIRST)
    broker.journal.release_to_delete(broker.paths[0])
    assert broker.journal.is_empty
    assert not journal_files(broker.files, DATA)


def stuck():
    """A start at which the first log cannot be written, and nothing new either."""
    broker = Broker(files := disk()).open()
    broker.write()
    files.crash()
    files.fail_writes(broker.paths[0] / FIRST)
    files.fail_writes(DATA / "appends-1.new")
    started = Broker(files)
    with pytest.raises(OSError, match="Input/output"):
        started.journal.release_to_open(started.paths[0])
    return started


def test_other_logs_open_and_take_appends_while_the_whole_journal_has_to_stay():
    broker, synced = stuck(), []
    broker.files.on_sync = synced.append
    for path in broker.paths[1:]:
        broker.journal.release_to_open(path)
        with pytest.raises(OSError, match="Input/output"):
            broker.journal.release(path)
    assert not synced, "the write-back is not repeated for each"
    log = Log.open(broker.files, broker.paths[1], TopicPartition("orders", 1), broker.options)
    broker.logs = [log]
    assert broker.write() == 0
    broker.files.crash()
    broker.files.heal()
    logs = Broker(broker.files).open().logs
    assert [contents(log) for log in logs] == [expected(0, end) for end in (2, 4, 2)]


def test_a_log_that_is_deleted_meanwhile_is_not_made_anew_before_its_copies_are_gone():
    broker = stuck()
    broker.journal.release_to_delete(path := broker.paths[1])
    remove_log(broker.files, path)
    with pytest.raises(FileNotFoundError):
        broker.journal.release_to_open(path)
    broker.files.heal()
    broker.journal.write_back()
    assert [log.log_end for log in broker.open().logs] == [2, 0, 2]


def start_stuck(broker):
    broker.files.fail_writes(broker.paths[0] / FIRST)
    broker.files.fail_writes(DATA / "appends-1.new")
    return Broker(broker.files, broker.options)


def test_a_log_that_retention_has_trimmed_opens_meanwhile():
    broker = Broker(files := disk(), per_segment(3, 8)).open()
    for _ in range(3):
        broker.write()
    broker.logs[1].trim(3)
    broker.logs[1].postponed.catch_up()
    assert not files.exists(broker.paths[1] / FIRST)
    files.crash()
    start_stuck(broker).journal.release_to_open(broker.paths[1])


def test_a_log_that_recovery_cuts_before_its_copies_takes_no_appends_meanwhile():
    """The next write-back would put the copies over them."""
    broker = Broker(files := disk()).open()
    fill(log := broker.logs[1], 2)
    own = log.begin_sync()
    for each in broker.logs:
        fill(each, 2)  # these batches cannot say that the first ones are durable
    own.file.sync()
    log.confirm(own)
    assert broker.write(0) == 3
    files.crash()
    files.flip_bit(log.directory / FIRST, 8 * 60)
    started = start_stuck(broker)
    started.journal.release_to_open(log.directory)
    assert Log.open(files, log.directory, TopicPartition("orders", 1), broker.options).log_end == 0
    with pytest.raises(OSError, match="Input/output"):
        started.journal.release_to_open(log.directory)


def test_damage_at_the_end_of_an_earlier_file_is_marked_and_needs_no_room_twice(monkeypatch):
    monkeypatch.setattr(journal_module, "FILE_BYTES", 1)
    broker = Broker(files := disk()).open()
    assert [broker.write(), broker.write()] == [3, 3]
    files.crash()
    files.flip_bit(DATA / "appends-1", 8 * 40)
    Broker(files)
    assert copies_in(files, DATA) == (DATA / "set-aside/journal.damaged",)
    files.kill()
    files.capacity_bytes = 0
    assert Broker(files).journal.has_found_damage


def test_a_file_that_was_being_written_beside_another_is_no_damage():
    broker = Broker(files := disk()).open()
    broker.write()
    files.open(DATA / "appends-1.new", create=True).write_at(0, [b"torn", pack((), "disk")])
    files.kill()
    assert not Broker(files).journal.has_found_damage


def test_a_damaged_record_is_reported_and_those_behind_it_are_kept():
    broker = Broker(files := disk()).open()
    for _ in range(3):
        broker.write()
    whole = [files.open(path / FIRST).read_at(0, 1 << 20).rstrip(b"\xa5") for path in broker.paths]
    files.crash()
    files.flip_bit(DATA / "appends-1", 8 * 40)
    for path in broker.paths:
        files.cut(path / FIRST, 0)
    started = Broker(files).open()
    assert copies_in(files, DATA) == (DATA / "set-aside/journal.damaged",)
    for log, before in zip(started.logs, whole, strict=True):
        assert log.corruption is not None
        assert files.open(log.directory / FIRST).read_at(0, len(before)).endswith(before[-100:])


def listed_and_crashed():
    """Return the disk after a power loss, and the size of its journal, which has two records."""
    broker = Broker(files := disk()).open()
    assert [broker.write(), broker.write()] == [3, 3]
    broker.journal.save_ends()
    files.crash()
    return files, files.list(DATA)["appends-1"]


LOSSES = {
    "removed": lambda files, _size: files.unlink(DATA / "appends-1"),
    "emptied": lambda files, _size: files.cut(DATA / "appends-1", 0),
    "cut between records": lambda files, size: files.cut(DATA / "appends-1", size // 2),
    "last record damaged": lambda files, size: files.flip_bit(DATA / "appends-1", 8 * size - 1),
    "list damaged": lambda files, _size: files.cut(DATA / "journal-ends", 10),
}


@pytest.mark.parametrize("loss", LOSSES)
def test_a_loss_at_the_end_is_noticed_and_remembered_until_it_is_reported(loss):
    files, size_bytes = listed_and_crashed()
    LOSSES[loss](files, size_bytes)
    Broker(files).open().journal.write_back()
    assert copies_in(files, DATA) == (DATA / "set-aside/journal.damaged",)
    files.crash()
    journal = Broker(files).journal
    assert journal.has_lost
    journal.note_loss_reported()
    files.crash()
    assert not Broker(files).journal.has_lost


def test_an_interrupted_write_after_the_listed_end_is_no_loss():
    files, size_bytes = listed_and_crashed()
    files.open(DATA / "appends-1").write_at(size_bytes, [pack((), "disk")[:-1]])
    assert not Broker(files).journal.has_lost


def test_a_journal_that_an_earlier_version_has_retired_is_not_missed():
    files, _ = listed_and_crashed()
    files.unlink(DATA / "appends-1")
    DataDirectory.open(files, DATA, role="broker", new_id="disk").note_journal(files, is_used=False)
    files.crash()
    assert not Broker(files).journal.has_lost
    assert not files.exists(DATA / "journal-ends")


def test_an_unreadable_journal_stops_the_start_and_stays():
    broker = Broker(files := disk()).open()
    broker.write()
    files.crash()
    files.fail_reads(DATA / "appends-1")
    with pytest.raises(StorageFailed, match="its journal"):
        Broker(files)
    files.heal()
    broker.check_after_a_power_loss()


def test_earlier_versions_are_shut_out_until_it_is_retired():
    """They would open the logs without it, and the next upgrade would write its copies over theirs."""
    broker = Broker(files := disk()).open()
    identity = partial(read_document, files, DATA / "identity", "identity")
    assert identity()["layout"] == 1
    broker.write()
    files.crash()
    assert identity()["layout"] == 2
    Broker(files).journal.retire()
    assert identity()["layout"] == 1
    assert not journal_files(files, DATA)


def test_a_stored_journal_stays_readable():
    """Its record has the bytes "new" for position 3 of t/0.log. Most of another one follows."""
    record = bytes.fromhex("a76d706a602496d1180000000700030000000000000003000000742f302e6c6f676e6577")
    files = Broker(disk()).files
    files.make_directory(DATA / "partitions/t")
    files.open(DATA / "partitions/t/0.log", create=True).write_at(0, [b"old"])
    files.open(DATA / "appends-7", create=True).write_at(0, [record, record[:-2]])
    files.kill()
    Broker(files).journal.write_back()
    assert files.open(DATA / "partitions/t/0.log").read_at(0, 99) == b"oldnew"
