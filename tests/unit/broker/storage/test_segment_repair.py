"""A damaged segment is written anew from its own intact batches and those that others serve (rule 48)."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from random import Random

import pytest

from millpond.wire.erasures import Covered, Erasing, digests_of
from millpond.wire.errors import CorruptBatch
from millpond.wire.records.batch import Batch, Producer, decode_batch, encode_batch, seal
from millpond.wire.records.frame import FRAME_BYTES
from millpond.wire.records.header import HEADER_BYTES
from millpond_broker.core.storage.compaction import batch_without_records
from millpond_broker.core.storage.leader_epochs import LeaderEpochs
from millpond_broker.core.storage.segment_repair import CompactionMarks, DamagedLog, Filling, Hole
from millpond_broker.core.transactions.log import Transaction, marker
from millpond_broker.storage.log import Log
from millpond_broker.storage.options import CompactionOptions, LogOptions
from millpond_broker.storage.salvage import read_intact
from millpond_broker.storage.segment_repair import SegmentRepair, Unrepairable
from tests.sim.disk import SimFiles, SimulatedCrash
from tests.support.builders.storage import (
    DIRECTORY,
    EPOCH,
    EVERYTHING,
    STORED_BYTES,
    VALUE_BYTES,
    batch,
    disk,
    expected,
    fill,
    open_log,
    per_segment,
    read,
    segment_path,
    sync,
    tiny,
)
from tests.support.seeds import seeds
from tests.unit.broker.storage.compacting import compact

BATCH_BYTES = STORED_BYTES + VALUE_BYTES
OPTIONS = per_segment(4, VALUE_BYTES)
COUNT = 11


def replica(seed: int = 0, options: LogOptions = OPTIONS) -> tuple[SimFiles, Log]:
    files = disk(seed)
    log = open_log(files, options)
    fill(log, COUNT)
    sync(log)
    return files, log


def corrupt(files: SimFiles, offset: int, byte: int = BATCH_BYTES - 1) -> None:
    files.flip_bit(segment_path(offset - offset % 4), 8 * (offset % 4 * BATCH_BYTES + byte))


def is_damaged(log: Log) -> bool:
    with suppress(CorruptBatch):
        log.read_framed(log.first_offset, EVERYTHING, EVERYTHING)
    return log.corruption is not None


def repaired(files: SimFiles, log: Log, *sources: SimFiles) -> Log:
    """What the repairer does, for one segment. Raises Unrepairable."""
    assert is_damaged(log)
    repair = SegmentRepair(files, log, "test")
    try:
        repair.begin()
        while (offset := repair.wanted()) is not None:
            if not any(repair.fill(read_intact(source, DIRECTORY, offset)) for source in sources):
                raise Unrepairable(f"offset {offset}")
    finally:
        repair.close()
    log.abandon()
    repair.put_in_place()
    return open_log(files, log.options)


def restarted(files: SimFiles, log: Log) -> Log:
    log.abandon()
    return open_log(files, log.options)


@pytest.mark.simulations
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("offset", [0, 3, 5, COUNT - 1])
def test_any_byte_of_a_batch_is_repaired(offset: int, *, restarts: bool) -> None:
    source, _ = replica()
    for byte in range(0, BATCH_BYTES, 3):
        files, log = replica()
        log.note_high_watermark(COUNT)
        log.checkpoint()
        corrupt(files, offset, byte)
        assert is_damaged(log)
        log = repaired(files, restarted(files, log) if restarts else log, source)
        assert read(log, 0) == expected(0, COUNT)
        assert not log.recovery.may_have_lost


def test_one_hole_is_filled_from_two_replicas_that_are_damaged_themselves() -> None:
    (files, log), (second, _), (third, _) = replica(), replica(), replica()
    for where, offset in ((files, 5), (files, 6), (second, 5), (third, 6)):
        corrupt(where, offset)
    assert read(repaired(files, log, second, third), 0) == expected(0, COUNT)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_missing_segment_is_fetched(*, restarts: bool) -> None:
    (files, log), (source, _) = replica(), replica(options=per_segment(3, VALUE_BYTES))
    files.unlink(segment_path(4))
    log = restarted(files, log)
    assert is_damaged(log)
    assert read(repaired(files, restarted(files, log) if restarts else log, source), 0) == expected(0, COUNT)


def test_a_replica_that_has_diverged_serves_in_vain_and_nothing_changes() -> None:
    files, log = replica()
    source = disk()
    other = open_log(source, OPTIONS)
    fill(other, 5)
    other.append([batch(b"stranger")], EPOCH + 1)
    corrupt(files, 5)
    before = files.open(segment_path(4)).read_at(0, EVERYTHING)
    with pytest.raises(Unrepairable):
        repaired(files, log, source)
    assert files.open(segment_path(4)).read_at(0, EVERYTHING) == before


@pytest.mark.parametrize("corrupted", [(4,), (5, 6)])
def test_trimmed_records_need_no_source(corrupted: tuple[int, ...]) -> None:
    (files, log), (source, other) = replica(), replica()
    log.trim(6)
    other.trim(6)
    for offset in corrupted:
        corrupt(files, offset)
    log = repaired(files, log, source)
    assert not is_damaged(log)
    assert read(log, 6) == expected(6, COUNT)


def test_a_transaction_whose_trimmed_marker_was_damaged_is_not_open_again() -> None:
    files = disk()
    log = open_log(files)
    first = encode_batch([b"committed"], 1000, producer=Producer(7, 0, 0), is_transactional=True)
    log.append([first, marker(Transaction(7, 0), is_committed=True), batch(b"wanted")], EPOCH)
    sync(log)
    log.note_high_watermark(3)
    log.trim(2)
    files.flip_bit(segment_path(0), 8 * (2 * FRAME_BYTES + first.header.size_bytes + 30))
    log = repaired(files, restarted(files, log))
    assert log.producers.transactions.stable_end(3) == 3


def test_segments_that_were_set_aside_are_served() -> None:
    (files, log), (source, other) = replica(), replica()
    corrupt(source, 1)
    assert is_damaged(other)
    restarted(source, other).restart_at(0)
    corrupt(files, 9)
    assert read(repaired(files, log, source), 0) == expected(0, COUNT)


def test_a_value_that_looks_like_a_batch_is_not_taken_for_one() -> None:
    """The length of the damaged batch is unknown, and the search for the next one finds its value."""
    inner, _ = replica()
    forged = inner.open(segment_path(0)).read_at(BATCH_BYTES, BATCH_BYTES)
    disks = disk(), disk()
    logs = [open_log(files) for files in disks]
    for log in logs:
        log.append([batch(forged), batch(b"the true one")], EPOCH)
        sync(log)
    disks[0].flip_bit(segment_path(0), 8 * FRAME_BYTES)
    with pytest.raises(Unrepairable, match="no certain end"):
        repaired(disks[0], logs[0], disks[1])


@pytest.mark.simulations
@pytest.mark.parametrize("offset", [5, 9])
def test_a_crash_at_any_step_leaves_the_damaged_segment_or_the_repaired_one(offset: int) -> None:
    source, _ = replica()
    for steps in range(200):
        files, log = replica(steps)
        log.note_high_watermark(COUNT)
        log.checkpoint()
        corrupt(files, offset)
        assert is_damaged(log)
        files.crash_after(steps)
        with suppress(SimulatedCrash):
            repaired(files, log, source)
            assert steps > 10
            return
        files.crash()
        log = open_log(files, OPTIONS)
        assert read(repaired(files, log, source) if is_damaged(log) else log, 0) == expected(0, COUNT)
    pytest.fail("the repair does not end")


# --- compacted logs ----------------------------------------------------------------------------------------


def table(log: Log) -> dict[bytes | None, bytes]:
    """What a reader of committed records makes of the log."""
    latest = {
        record.key: record.value
        for stored in log.read(0, EVERYTHING, EVERYTHING)
        if stored.batch.header.record_count and not log.producers.transactions.is_aborted(stored.batch.header)
        for record in decode_batch(stored.batch).records("t", 0)
    }
    return {key: value for key, value in latest.items() if value is not None}


def write(random: Random, logs: Sequence[Log], number: int) -> None:
    """Values and deletions of a few keys; some in transactions, of which half are aborted."""
    keys = [b"%d" % random.randrange(12) for _ in range(random.randint(1, 3))]
    values = [None if random.random() < 0.4 else b"%d" % number for _ in keys]
    batches = [encode_batch(values, 1000, keys=keys)]
    if random.random() < 0.3:
        producer = Producer(number + 1, 0, 0)
        batches = [
            encode_batch(values, 1000, keys=keys, producer=producer, is_transactional=True),
            marker(Transaction(number + 1, 0), is_committed=random.random() < 0.5),
        ]
    for log in logs:
        log.append(batches, EPOCH + number // 15)
        sync(log)


@pytest.mark.simulations
@pytest.mark.search
def test_no_deleted_key_and_no_aborted_record_comes_back_from_a_replica_that_is_compacted_otherwise() -> None:
    options = replace(tiny(segment_bytes=600), compaction=CompactionOptions(delete_retention_ms=1))
    outcomes = []
    for seed in seeds(80, in_search=1000):
        random, disks = Random(seed), (disk(), disk())
        logs = [open_log(files, options) for files in disks]
        for number in range(30):
            write(random, logs, number)
            for files, log in zip(disks, logs, strict=True):
                if random.random() < 0.12:
                    compact(files, log, settled_below=log.log_end, now_ms=2000 + 10 * number)
        wanted = table(logs[0])
        info = random.choice([info for info in logs[0].segments() if info.size_bytes])
        for _ in range(random.choice((1, 4))):
            disks[0].flip_bit(segment_path(info.base_offset), random.randrange(8 * info.size_bytes))
        try:
            log = repaired(disks[0], logs[0], disks[1])
        except Unrepairable:
            outcomes.append(False)
            continue
        outcomes.append(True)
        assert table(log) == wanted, seed
        for now_ms in (9000, 9010):
            compact(disks[0], log, settled_below=log.log_end, now_ms=now_ms)
        assert table(log) == wanted, seed
    assert sum(outcomes) > len(outcomes) / 2


def test_a_source_that_is_one_pass_behind_fills_a_hole_and_the_old_value_goes_again() -> None:
    """Without a leader the source never catches up, so the last replica in sync cannot wait for that."""
    options = replace(tiny(segment_bytes=600), compaction=CompactionOptions(delete_retention_ms=1))
    disks = disk(), disk()
    logs = [open_log(files, options) for files in disks]
    for files, log in zip(disks, logs, strict=True):
        log.append([encode_batch([b"old", b"kept"], 1000, keys=[b"a", b"b"])], EPOCH)
        sync(log)
        compact(files, log, settled_below=2, now_ms=2000)
        log.append([encode_batch([None], 1000, keys=[b"a"])], EPOCH)
        sync(log)
    compact(disks[0], logs[0], settled_below=2, now_ms=2010)
    disks[0].flip_bit(segment_path(0), 8 * (FRAME_BYTES + 30))
    log = repaired(disks[0], logs[0], disks[1])
    assert table(log) == {b"b": b"kept"}
    for now_ms in (9000, 9010):
        compact(disks[0], log, settled_below=3, now_ms=now_ms)
    assert table(log) == {b"b": b"kept"}


@pytest.mark.parametrize("forgets_aborts", [False, True])
def test_a_source_that_has_not_compacted_the_hole_fills_it(monkeypatch, *, forgets_aborts: bool) -> None:
    if forgets_aborts:
        monkeypatch.setattr("millpond_broker.core.transactions.log.GONE_RANGES_MAX", 0)
    options = replace(tiny(segment_bytes=600), compaction=CompactionOptions(delete_retention_ms=1))
    disks = disk(), disk()
    logs = [open_log(files, options) for files in disks]
    aborted = encode_batch([b"no"], 1000, keys=[b"c"], producer=Producer(7, 0, 0), is_transactional=True)
    for log in logs:
        log.append([encode_batch([b"old", b"kept"], 1000, keys=[b"a", b"b"])], EPOCH)
        log.append([aborted], EPOCH)
        log.append([marker(Transaction(7, 0), is_committed=False)], EPOCH)
        log.append([encode_batch([None], 1000, keys=[b"a"])], EPOCH)
        sync(log)
    compact(disks[0], logs[0], settled_below=0, now_ms=2000)
    disks[0].flip_bit(segment_path(0), 8 * (FRAME_BYTES + 30))
    log = repaired(disks[0], logs[0], disks[1])
    assert table(log) == {b"b": b"kept"}
    for now_ms in (9000, 9010):
        compact(disks[0], log, settled_below=log.log_end, now_ms=now_ms)
    assert table(log) == {b"b": b"kept"}


@pytest.mark.parametrize("is_tombstone_in_hole", [True, False])
def test_a_source_that_is_behind_fills_a_hole_after_which_no_tombstone_has_gone(is_tombstone_in_hole) -> None:
    options = replace(tiny(segment_bytes=100), compaction=CompactionOptions(delete_retention_ms=1))
    disks = disk(), disk()
    logs = [open_log(files, options) for files in disks]
    for log in logs:
        log.append([encode_batch([b"old", b"kept"], 1000, keys=[b"a", b"b"])], EPOCH)
        log.append([encode_batch([None, b"too"], 1000, keys=[b"a", b"c"])], EPOCH)
        sync(log)
    for now_ms in (2000, 9000):
        compact(disks[0], logs[0], settled_below=logs[0].log_end, now_ms=now_ms)
    disks[0].flip_bit(segment_path(2 if is_tombstone_in_hole else 0), 8 * (FRAME_BYTES + 30))
    with nullcontext() if is_tombstone_in_hole else pytest.raises(Unrepairable):  # or `a` would come back
        assert table(repaired(disks[0], logs[0], disks[1])) == {b"b": b"kept", b"c": b"too"}


@pytest.mark.parametrize(
    ("source", "first_offset", "filled_to"),
    [
        (CompactionMarks(42, 29), 36, 36),
        (CompactionMarks(42, 29), 33, 33),  # its records from there on could bring a deleted key back
        (CompactionMarks(42, 29), 29, None),
        (CompactionMarks(50, 50), 36, None),  # it may have dropped a tombstone that this log has not applied
    ],
)
def test_a_gap_of_a_source_that_is_compacted_otherwise_fills_a_hole(source, first_offset, filled_to) -> None:
    log = compacted_log(CompactionMarks(47, 47) if source.cleaned_to < 47 else CompactionMarks(20, 0))
    filling = log.filling(Hole(0, 36, 2120), 29, [placed(batch(b"old"), first_offset)], source)
    assert filling == (filled_to and Filling([], filled_to))


def placed(sent: Batch, offset: int) -> Batch:
    return seal(sent.header._replace(base_offset=offset, leader_epoch=EPOCH), sent.data[HEADER_BYTES:])


def compacted_log(marks: CompactionMarks) -> DamagedLog:
    epochs = LeaderEpochs()
    epochs.begin(EPOCH, 0)
    return DamagedLog(log_start=0, epochs=epochs, marks=marks, may_have_gaps=True)


def test_empty_batches_of_a_source_that_is_not_compacted_fill_a_hole() -> None:
    empty = batch_without_records(0, 4, EPOCH)
    offered = [empty, placed(batch(b"old"), 4)]
    filling = compacted_log(CompactionMarks(9, 9)).filling(Hole(0, 5, 300), 0, offered, CompactionMarks())
    assert filling == Filling([empty], 4)


@pytest.mark.parametrize("is_rewritten", [False, True])
def test_the_lost_batch_fits_during_an_erasure_and_loses_the_erased_records(*, is_rewritten: bool) -> None:
    whole = placed(encode_batch([b"a", b"b"], 1000, keys=[b"ann", b"bob"]), 5)
    erasing = Erasing((Covered(1, b"salt", digests_of([b"ann"], b"salt"), 9, EPOCH),))
    lost = (erasing.filtered(whole, 0) if is_rewritten else whole).header
    hole = Hole(5, 7, FRAME_BYTES + lost.size_bytes, checksums=frozenset({lost.crc}))
    filling = compacted_log(CompactionMarks(0, 9)).filling(hole, 5, [whole], CompactionMarks(0, 9), erasing)
    assert [list(decode_batch(it).keys) for it in filling.batches] == [[b"bob"]]


def test_an_aborted_batch_that_is_fetched_after_its_abort_was_forgotten_stays_aborted(monkeypatch) -> None:
    """The first repair sets compaction back, so the second one takes a range that was never compacted."""
    monkeypatch.setattr("millpond_broker.core.transactions.log.GONE_RANGES_MAX", 0)
    options = replace(tiny(segment_bytes=100), compaction=CompactionOptions(delete_retention_ms=1))
    disks = disk(), disk()
    logs = [open_log(files, options) for files in disks]
    aborted = encode_batch([b"no"], 1000, keys=[b"b"], producer=Producer(7, 0, 0), is_transactional=True)
    for files, log in zip(disks, logs, strict=True):
        log.append([encode_batch([b"old"], 1000, keys=[b"a"])], EPOCH)
        sync(log)
        compact(files, log, settled_below=1, now_ms=2000)
        log.append([aborted], EPOCH)
        log.append([marker(Transaction(7, 0), is_committed=False)], EPOCH)
        log.append([encode_batch([b"new"], 1000, keys=[b"a"])], EPOCH)
        sync(log)
    files, log = disks[0], logs[0]
    compact(files, log, settled_below=1, now_ms=2010)
    log.append([encode_batch([b"last"], 1000, keys=[b"c"])], EPOCH)
    sync(log)
    log.close(1)
    log = open_log(files, options)
    for base_offset in (0, 1):
        files.flip_bit(segment_path(base_offset), 8 * (FRAME_BYTES + 30))
        log = repaired(files, log, disks[1])
    assert table(log) == {b"a": b"new", b"c": b"last"}


def test_a_log_is_repaired_although_a_crash_came_before_its_epochs_were_stored():
    log = open_log(files := disk(), replace(OPTIONS, postpones_files=True))
    for _ in range(3):
        fill(log, 1)
        sync(log)
    files.crash()
    corrupt(files, 0)
    log = repaired(files, open_log(files, OPTIONS), replica()[0])
    assert (is_damaged(log), log.log_end) == (False, 3)


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_damage_in_an_epoch_that_began_after_the_last_checkpoint_is_repaired(*, has_checkpoint: bool) -> None:
    files, source = disk(), disk()
    log, other = (open_log(each, replace(OPTIONS, postpones_files=True)) for each in (files, source))
    for each in log, other:
        fill(each, 1)
        sync(each)
        if has_checkpoint:
            each.note_high_watermark(1)
            each.checkpoint()
        each.append([batch(bytes(VALUE_BYTES)), batch(bytes(VALUE_BYTES))], EPOCH + 1)
        sync(each)
    corrupt(files, 1)
    assert read(repaired(files, log, source), 0) == read(other, 0)
