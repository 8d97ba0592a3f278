"""The owner of a log waits for no sync (rules 1 and 70)."""

import errno
import threading
from contextlib import closing, suppress
from dataclasses import replace
from unittest.mock import patch

import pytest

from millpond.wire.records.batch import Producer, encode_batch
from millpond_broker.core.storage.leader_epochs import ENDED_EPOCHS_KEPT
from millpond_broker.storage import epoch_file, sync_pool
from millpond_broker.storage.checkpoint import Checkpoint
from millpond_broker.storage.epoch_file import stored_epochs
from millpond_broker.storage.group_commit import GroupCommit
from millpond_broker.storage.log import Log
from millpond_broker.storage.recovery import corruptions
from millpond_broker.storage.segment import segment_bases, segment_path
from millpond_broker.storage.segments import PINNED_MAX
from millpond_broker.storage.sync_pool import THREADS, SyncPool
from tests.sim.disk import SimulatedCrash
from tests.support.builders.storage import DIRECTORY, PARTITION, begun, disk, fill, open_log, tiny

OPTIONS = replace(tiny(), postpones_files=True)
EPOCHS = [(1, 0), (3, 2), (4, 4)]


def commit(files, log):
    GroupCommit(files, DIRECTORY.parent).sync([begun(log)])[0].settle()
    log.postponed.catch_up()
    log.note_written()


def commit_and_checkpoint(files, log):
    commit(files, log)
    log.note_high_watermark(log.durable_end)
    log.checkpoint()
    log.postponed.catch_up()


def restarted_and_elected_twice(files):
    log = open_log(files, OPTIONS)
    fill(log, 2, epoch=1)
    log.close(7)
    log = open_log(files, OPTIONS)
    with patch.object(files, "_sync", side_effect=AssertionError("an append has synced")):
        fill(log, 2, epoch=3)
        fill(log, 2, epoch=4)
    return log


def test_another_thread_writes_what_the_appends_have_left():
    commit_and_checkpoint(files := disk(), restarted_and_elected_twice(files))
    files.crash()
    assert stored_epochs(files, DIRECTORY).entries() == EPOCHS
    assert Checkpoint.read(files, DIRECTORY).clean is None


@pytest.mark.parametrize("how", ["kill", "crash"])
@pytest.mark.parametrize("operations", range(18))
def test_a_start_has_the_epochs_of_all_batches_wherever_the_sync_was_interrupted(operations, how):
    log = restarted_and_elected_twice(files := disk(operations))
    files.crash_after(operations)
    with suppress(SimulatedCrash):
        commit_and_checkpoint(files, log)
    getattr(files, how)()
    log = open_log(files, OPTIONS)
    assert log.log_end == 6 or how == "crash"
    assert log.epochs.entries() == [each for each in EPOCHS if each[1] < log.log_end]
    assert stored_epochs(files, DIRECTORY).entries() == log.epochs.entries()


def test_a_start_has_the_epochs_that_could_never_be_written():
    log = restarted_and_elected_twice(files := disk())
    with patch.object(epoch_file, "write_document", side_effect=OSError(errno.ENOSPC, "full")):
        commit(files, log)
        log.note_high_watermark(6)
        log.checkpoint()
        log.leave()
    assert Checkpoint.read(files, DIRECTORY).durable_end == 6
    assert open_log(files, OPTIONS).epochs.entries() == EPOCHS


def test_a_truncation_is_not_undone_by_a_write_that_waited():
    log = restarted_and_elected_twice(files := disk())
    log.truncate(3)
    log.postponed.catch_up()
    assert stored_epochs(files, DIRECTORY).entries() == EPOCHS[:2]


def test_many_files_are_synced_at_once_and_their_results_stay_in_order():
    together, items = threading.Barrier(THREADS, timeout=30), [*range(2 * THREADS)]
    with closing(SyncPool()) as threads:
        assert threads.map(lambda item: (together.wait(), item)[1], items) == items


@pytest.mark.parametrize(("dirty", "whole_syncs"), [(20_000, 1), (128 << 20, 0)])
def test_a_group_commit_does_not_write_the_pages_of_a_neighbour(monkeypatch, dirty, whole_syncs):
    monkeypatch.setattr(sync_pool, "dirty_bytes", lambda: dirty)
    files = disk()
    logs = [Log.open(files, DIRECTORY.with_name(name), PARTITION, tiny()) for name in "abc"]
    for log in logs:
        fill(log, 1)
    with closing(SyncPool()) as threads, patch.object(files, "_sync_all", wraps=files._sync_all) as whole:
        GroupCommit(files, DIRECTORY.parent, threads=threads).sync([*map(begun, logs)])
    assert whole.call_count == whole_syncs
    files.crash()
    assert [Log.open(files, log.directory, PARTITION, tiny()).log_end for log in logs] == [1, 1, 1]


def test_a_log_whose_epochs_found_no_room_still_opens_and_is_cut_and_trimmed():
    log = open_log(files := disk(), OPTIONS)
    for epoch in range(1, 90):  # their file outgrows a sector
        fill(log, 1, epoch=epoch)
        if epoch == 10:
            commit_and_checkpoint(files, log)
    files.capacity_bytes = sum(files.list(DIRECTORY).values())
    commit(files, log)
    files.crash()
    log = open_log(files, OPTIONS)
    log.truncate(88)
    log.trim(2 + ENDED_EPOCHS_KEPT)
    assert log.postponed.is_due
    files.capacity_bytes = None
    log.postponed.catch_up()
    assert stored_epochs(files, DIRECTORY).entries() == [(epoch, epoch - 1) for epoch in range(3, 89)]


ROLLING = replace(OPTIONS, segment_bytes=1)


def test_rolls_trims_and_checkpoints_leave_their_syncs_to_others():
    log, synced = open_log(files := disk(), ROLLING), []
    fill(log, 2)
    commit(files, log)
    files.on_sync = synced.append
    fill(log, 2)
    log.note_high_watermark(2)
    log.checkpoint()
    log.trim(2)
    assert (synced, log.log_start, log.stored_start, log.durable_end) == ([], 2, 0, 2)
    commit(files, log)
    files.crash()
    assert list(segment_bases(files, DIRECTORY)) == [2, 3]
    assert open_log(files, ROLLING).position()[:3] == (2, 4, 4)


def test_the_last_segment_grows_while_too_many_wait_for_the_disk():
    log = open_log(files := disk(), ROLLING)
    fill(log, PINNED_MAX + 10)
    assert len(log.segments()) == PINNED_MAX + 1
    commit(files, log)
    fill(log, 1)
    assert len(log.segments()) == PINNED_MAX + 2


@pytest.mark.parametrize("was_synced", [False, True])
def test_a_bad_batch_before_the_last_segment_is_torn_unless_a_later_one_says_that_it_was_durable(was_synced):
    log = open_log(files := disk(), ROLLING)
    fill(log, 2)
    if was_synced:
        GroupCommit(files, DIRECTORY.parent).sync([begun(log)])[0].settle()
    fill(log, 1)
    files.kill()
    files.cut(segment_path(DIRECTORY, 1), 30)
    assert [(each.offset, each.is_torn) for each in corruptions(files, DIRECTORY)] == [(1, not was_synced)]
    log = open_log(files, ROLLING)
    assert (log.corruption is not None, 2 in segment_bases(files, DIRECTORY)) == (was_synced, was_synced)
    assert log.recovery.may_have_lost != was_synced


@pytest.mark.parametrize("operations", range(11))
def test_a_new_log_skips_to_an_offset_or_stays_wherever_that_is_interrupted(operations):
    log = open_log(files := disk(operations), OPTIONS)
    files.crash_after(0)
    log.skip_to(40)
    files.crash_after(operations)
    with suppress(SimulatedCrash):
        log.postponed.catch_up()
    files.crash()
    assert segment_bases(files, DIRECTORY)
    again = open_log(files, OPTIONS)
    assert again.corruption is None
    assert again.log_start == again.log_end in {log.stored_start, 40}


def test_a_start_removes_all_segments_that_a_crash_has_emptied():
    """One that stayed would later be taken for the end of the segment before it."""
    fill(open_log(files := disk(), ROLLING), 3)
    files.kill()
    for base in (1, 2):
        files.cut(segment_path(DIRECTORY, base), 0)
    open_log(files, ROLLING)
    assert list(segment_bases(files, DIRECTORY)) == [0]


def test_a_seal_that_lacks_a_descriptor_confirms_nothing_and_is_repeated():
    fill(log := open_log(files := disk(), ROLLING), 2)
    with patch.object(files, "sync_directory", side_effect=OSError(errno.EMFILE, "too many")):
        GroupCommit(files, DIRECTORY.parent).sync([begun(log)])[0].settle()
    assert (log.failure, log.durable_end) == (None, 0)
    commit(files, log)
    assert log.durable_end == 2


@pytest.mark.parametrize("operations", range(16))
def test_producers_outlive_the_trimming_of_all_their_records_wherever_it_is_interrupted(operations):
    log = open_log(files := disk(), OPTIONS)
    log.append([encode_batch([b"paid"], 1, producer=Producer(7, 0, 0))], 1)
    commit(files, log)
    log.trim(1)
    files.crash_after(operations)
    with suppress(SimulatedCrash):
        log.postponed.catch_up()
    files.kill()
    assert open_log(files, OPTIONS).producers.get(7) is not None
