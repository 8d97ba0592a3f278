"""Preallocated space: who gets it, when it is given back, and what a start makes of it."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest

from millpond.wire.errors import StorageFull
from millpond_broker.core.storage.segment_repair import Hole
from millpond_broker.storage import preallocation
from millpond_broker.storage.group_commit import GroupCommit
from millpond_broker.storage.log import Log
from millpond_broker.storage.recovery import corruptions
from millpond_broker.storage.salvage import walk
from millpond_broker.storage.segment import Segment, segment_bases, segment_path
from tests.sim.disk import SimFiles, SimulatedCrash
from tests.sim.pages import SECTOR_BYTES
from tests.support.builders.storage import (
    DIRECTORY,
    EPOCH,
    EVERYTHING,
    STORED_BYTES,
    VALUE_BYTES,
    batch,
    begun,
    disk,
    fill,
    open_log,
    sync,
    tiny,
)

OPTIONS = replace(tiny(segment_bytes=12_000), preallocate_after_syncs=4)
FIRST = segment_path(DIRECTORY, 0)
BATCH_BYTES = STORED_BYTES + VALUE_BYTES
SECTOR_VALUE_BYTES = SECTOR_BYTES - STORED_BYTES
"""A value whose batch takes one sector, and so survives a crash or not by itself."""


def one_by_one(log: Log, count: int) -> None:
    for _ in range(count):
        fill(log, 1)
        sync(log)


def spare_bytes(files: SimFiles, log: Log) -> int:
    return sum(segment_bases(files, DIRECTORY).values()) - log.size_bytes


def busy(count: int = 6) -> tuple[SimFiles, Log]:
    files = disk()
    log = open_log(files, OPTIONS)
    one_by_one(log, count)
    assert spare_bytes(files, log)
    return files, log


def test_small_synced_appends_do_not_change_the_length_of_the_file() -> None:
    files, log = busy()
    before = segment_bases(files, DIRECTORY)
    one_by_one(log, 20)
    assert segment_bases(files, DIRECTORY) == before
    assert log.size_bytes == 26 * BATCH_BYTES, "retention and quotas count only batches"


@pytest.mark.parametrize("kind", ["few", "large", "unsynced", "in a group", "nearly full"])
def test_other_logs_get_no_space(kind: str) -> None:
    files = disk(capacity_bytes=1 << 20 if kind == "nearly full" else None)
    log = open_log(files, replace(OPTIONS, segment_bytes=1 << 20))
    group = GroupCommit(files, DIRECTORY, one_by_one_max=0 if kind == "in a group" else 1)
    for _ in range(4 if kind == "few" else 12):
        log.append([batch(bytes(5000 if kind == "large" else 5))], EPOCH)
        if kind != "unsynced":
            group.sync([begun(log)])[0].settle()
        assert not spare_bytes(files, log)


@pytest.mark.parametrize("rests", [False, True])
def test_an_idle_log_gives_its_space_back(rests: bool) -> None:
    files, log = busy()
    for _ in range(2):
        if rests:
            log.rest()
        one_by_one(log, 1)
        log.release_idle_space()
        assert spare_bytes(files, log)
    log.release_idle_space()
    one_by_one(log, 1)
    assert not spare_bytes(files, log)


def test_a_closed_log_has_only_batches() -> None:
    files, log = busy()
    log.close(7)
    files.crash()
    assert not spare_bytes(files, log)
    assert open_log(files, OPTIONS).recovery.clean_epoch == 7


@pytest.mark.parametrize("stop", [SimFiles.kill, SimFiles.crash])
def test_preallocated_space_is_no_loss_after_a_crash(stop) -> None:
    files, _ = busy()
    stop(files)
    assert not list(corruptions(files, DIRECTORY))
    log = open_log(files, OPTIONS)
    assert (log.log_end, log.recovery.may_have_lost, log.corruption) == (6, False, None)
    assert not spare_bytes(files, log)


def test_a_last_batch_that_the_disk_has_zeroed_is_reported() -> None:
    files, _ = busy()
    files.open(FIRST).write_at(5 * BATCH_BYTES, [bytes(BATCH_BYTES)])
    files.kill()
    found = open_log(files, OPTIONS).recovery
    assert (found.log_end, found.cut_bytes, found.may_have_lost) == (5, BATCH_BYTES, True)


@pytest.mark.parametrize("is_last", [False, True])
def test_filler_in_place_of_a_durable_batch_is_damage(is_last: bool) -> None:
    files, log = busy()
    if is_last:
        log.note_high_watermark(6)
        log.checkpoint()
    offset = 5 if is_last else 3
    files.open(FIRST).write_at(offset * BATCH_BYTES, [preallocation.FILLER * BATCH_BYTES])
    files.kill()
    corruption = open_log(files, OPTIONS).corruption
    assert corruption is not None
    assert corruption.offset == offset


def test_batches_may_end_like_filler() -> None:
    files, log = busy()
    log.append([batch(preallocation.FILLER * 100)], EPOCH)
    sync(log)
    files.crash()
    holes = [at for at in walk(files.open(FIRST), 0, None, may_have_gaps=False) if isinstance(at, Hole)]
    assert not holes
    damaged = files.clone(Random(0))
    assert open_log(files, OPTIONS).log_end == 7
    damaged.flip_bit(FIRST, 8 * (6 * BATCH_BYTES + STORED_BYTES))
    *_, hole = walk(damaged.open(FIRST), 0, 7, may_have_gaps=False)
    assert hole[:3] == (6, 7, STORED_BYTES + 100), "a repair must find the batch that fits"


def test_a_disk_that_fills_up_meanwhile_takes_what_fits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preallocation, "FREE_BYTES_MIN", 0)
    files = disk()
    log = open_log(files, OPTIONS)
    one_by_one(log, 4)
    files.capacity_bytes = sum(files.list(DIRECTORY).values()) + 3 * BATCH_BYTES + 10
    with pytest.raises(StorageFull):
        one_by_one(log, 4)
    assert (log.log_end, log.failure, spare_bytes(files, log)) == (7, None, 0)
    files.crash()
    files.capacity_bytes = None
    assert open_log(files, OPTIONS).log_end == 7


def crash_everywhere() -> None:
    """Lose power at each step of a log that prepares, appends several batches for a sync, and rolls. Then
    write batches of the same size, behind which a stale one would fit, and lose power again.
    """
    for seed in range(600):
        files = disk(seed)
        log = open_log(files, replace(OPTIONS, segment_bytes=6_000, preallocate_after_syncs=1))
        log.append([batch(b"o" * SECTOR_VALUE_BYTES)], EPOCH)
        sync(log)
        files.crash_after(seed % 60)
        with suppress(SimulatedCrash):
            while True:
                log.append([batch(b"o" * SECTOR_VALUE_BYTES)] * 3, EPOCH)
                sync(log)
        confirmed = log.durable_end
        files.crash()
        log = open_log(files, OPTIONS)
        assert log.corruption is None
        assert log.log_end >= confirmed
        end = log.append([batch(b"n" * SECTOR_VALUE_BYTES)], EPOCH).next_offset
        sync(log)
        files.crash()
        log = open_log(files, OPTIONS)
        assert (log.log_end, log.corruption) == (end, None)
        assert len(log.read(0, EVERYTHING, EVERYTHING)) == end


@pytest.mark.simulations
def test_a_crash_at_any_step_loses_nothing_confirmed_and_brings_nothing_back() -> None:
    crash_everywhere()


@pytest.mark.parametrize("skipped", ["release_preallocated", "discard_torn_tail"])
def test_the_crashes_reveal_a_planted_bug(skipped: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A sealed segment keeps its filler; a start leaves what follows a lost page."""
    monkeypatch.setattr(Segment, skipped, lambda _: None)
    with pytest.raises(AssertionError):
        crash_everywhere()
