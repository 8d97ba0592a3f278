"""Many logs are opened with one sync, and are as durable as if each had been synced (rules 40 and 41)."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from millpond.wire.records.record import TopicPartition
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.inventory import Inventory
from millpond_broker.storage.journal import Journal
from millpond_broker.storage.opening import Opener
from millpond_broker.storage.shared_sync import LOGS_MIN
from tests.sim.disk import SimulatedCrash
from tests.support.builders.storage import disk, fill, tiny

OPTIONS = replace(tiny(), postpones_files=True, segment_bytes=1 << 20)


class Start:
    """The logs of a broker that has just started."""

    def __init__(self, files, count=3):
        directory = DataDirectory.open(files, Path("/data"), role="broker", new_id="disk")
        self.opener = Opener(files, Inventory(files, directory.path), Journal(files, directory))
        self.wanted = {
            directory.partitions / f"orders-{number}": (TopicPartition("orders", number), OPTIONS)
            for number in range(count)
        }

    def together(self):
        return list(self.opener.open_many(self.wanted).values())

    def one_by_one(self):
        return [self.opener.open(directory, *rest) for directory, rest in self.wanted.items()]


def killed_with_unsynced_records(files, count=3):
    for log, _ in Start(files, count).together():
        fill(log, 2, epoch=5)
    files.kill()
    return files


def states(opened):
    return [
        (log.log_end, log.epochs.entries(), log.corruption, log.recovery.may_have_lost, missing)
        for log, missing in opened
    ]


INTACT = [(2, [(5, 0)], None, False, None)] * 3


def test_the_number_of_syncs_does_not_grow_with_the_logs():
    def syncs(count):
        files, synced = disk(), []
        files.on_sync = synced.append
        killed_with_unsynced_records(files, count)
        start = Start(files, count)
        logs = [log for log, _ in start.together()]
        for log in logs:
            fill(log, 1, epoch=6)
        start.opener.journal.sync([log.begin_sync(for_journal=True) for log in logs])
        start.opener.journal.write_back()
        return len(synced)

    assert syncs(LOGS_MIN) == syncs(3 * LOGS_MIN)


@pytest.mark.parametrize("seed", range(10))
def test_recovered_records_survive_a_power_loss(seed):
    files = killed_with_unsynced_records(disk(seed))
    assert states(Start(files).together()) == INTACT
    files.crash()
    assert states(Start(files).one_by_one()) == INTACT


@pytest.mark.parametrize("seed", range(10))
def test_after_a_failed_sync_no_log_is_open_and_single_syncs_save_the_records(seed):
    files = killed_with_unsynced_records(disk(seed))
    start = Start(files)
    files.fail_next_sync()
    assert start.together() == []
    assert states(start.one_by_one()) == INTACT
    files.crash()
    assert states(Start(files).together()) == INTACT


def test_a_log_on_another_device_is_left_out():
    start = Start(files := disk())
    other = next(iter(start.wanted))
    files.make_directory(other)
    files.mount(other)
    assert [log.partition.partition for log, _ in start.together()] == [1, 2]


@pytest.mark.parametrize("how", ["kill", "crash"])
def test_an_interrupted_creation_loses_nothing_then_or_later(how):
    for operations in range(25):
        start = Start(files := disk(operations))
        files.crash_after(operations)
        with suppress(SimulatedCrash):
            start.together()
        getattr(files, how)()
        for log, missing in Start(files).one_by_one():
            assert (missing, log.recovery.may_have_lost) == (None, False)
            fill(log, 2, epoch=5)
            log.close(1)
        files.crash()
        assert states(Start(files).together()) == INTACT
