"""A log remembers its idempotency keys, with blocks so small that every test fills many (rule 71)."""

import tracemalloc
from contextlib import suppress
from dataclasses import replace
from random import Random
from unittest.mock import patch

import pytest

from millpond.wire.errors import OutOfOrderSequence
from millpond.wire.records.batch import Producer
from millpond.wire.records.header import KEYED_ID_MIN
from millpond_broker.core.storage import idempotency_keys
from millpond_broker.core.storage.idempotency_keys import (
    KEY_BYTES,
    MARK_MS,
    WINDOW_MS,
    IdempotencyKeys,
    KeyedBatch,
    share_memory,
)
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.storage import producer_files
from millpond_broker.storage.document import read_document, write_document
from millpond_broker.storage.group_commit import GroupCommit
from millpond_broker.storage.log import durability
from tests.sim.disk import SimulatedCrash
from tests.support.builders.storage import (
    DIRECTORY,
    batch,
    begun,
    disk,
    fill,
    open_log,
    per_segment,
    put,
    segment_path,
)

OLDER = per_segment(7, 1)
OPTIONS = replace(OLDER, postpones_files=True)


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch):
    for name, value in {"KEYS_KEPT": 0, "KEYS_MIN": 3, "BLOCK_KEYS_MIN": 2, "BLOCK_KEYS_MAX": 5}.items():
        monkeypatch.setattr(idempotency_keys, name, value)
    monkeypatch.setattr(durability, "REPLAYED_BATCHES", 3)


def id_of(key):
    return KEYED_ID_MIN + key * 0x9E3779B97F4A7C15 % KEYED_ID_MIN


def named(key, content=0):
    return batch(b"v", producer=Producer(id_of(key), 0, key + content))


def send(files, log, keys):
    for key in keys:
        log.append([named(key)], 1)
        GroupCommit(files, DIRECTORY.parent).sync([begun(log)])[0].settle()
        log.postponed.catch_up()
        log.note_written()


def offsets(log, keys):
    return [seen and seen.base_offset for seen in (log.producers.check(named(key).header) for key in keys)]


def blocks(files):
    return sorted(name for name in files.list(DIRECTORY) if ".keys" in name)


def add(table, keys):
    for key in keys:
        table.add(id_of(key), KeyedBatch(0, 0, 0, key, key))
    return table


@pytest.mark.simulations
@pytest.mark.parametrize("seed", range(20))
def test_the_latest_keys_survive_stops_and_truncations_and_no_cut_one_does(seed):
    random, files = Random(seed), disk(seed)
    options = replace(random.choice([OLDER, OPTIONS]), idempotency_keys_max=random.randint(1, 40))
    log, written, cut, fresh = open_log(files, options), [], [], iter(range(10_000))
    for _ in range(25):
        keys = [next(fresh) for _ in range(random.randint(1, 12))]
        send(files, log, keys)
        written += keys
        kept_from = max(0, len(written) - options.idempotency_keys_max)
        assert offsets(log, written[:kept_from][-9:]) == [None] * min(9, kept_from)
        match random.choice(["cut", "close", "crash", "checkpoint"]):
            case "cut":
                end = log.truncate(max(0, len(written) - random.randint(1, 20)))
                written, cut = written[:end], written[end:]
            case "checkpoint":
                log.note_high_watermark(log.log_end - random.randint(0, 1))
                log.checkpoint()
            case how:
                if how == "crash":
                    files.crash_after(random.randrange(20))
                with suppress(SimulatedCrash):
                    log.close(1)
                files.crash()
                log = open_log(files, options)
        kept_from = max(0, len(written) - options.idempotency_keys_max)
        assert offsets(log, written[kept_from:]) == list(range(kept_from, len(written)))
        assert offsets(log, cut) == [None] * len(cut)


@pytest.mark.parametrize("operations", range(0, 40, 2))
def test_keys_outlive_their_records_wherever_the_trimming_is_interrupted(operations):
    log = open_log(files := disk(operations), OPTIONS)
    send(files, log, range(20))
    log.trim(20)
    files.crash_after(operations)
    with suppress(SimulatedCrash):
        log.postponed.catch_up()
    files.crash()
    log = open_log(files, OPTIONS)
    assert offsets(log, range(20)) == list(range(20))
    with pytest.raises(OutOfOrderSequence):
        log.producers.check(named(3, content=9).header)


def test_records_that_went_without_a_snapshot_of_their_keys_shorten_the_window():
    log = open_log(files := disk(), OPTIONS)
    send(files, log, range(8))
    with (
        patch.object(producer_files, "write_document"),
        patch.object(producer_files.ProducerFiles, "_remove"),
    ):
        send(files, log, range(8, 30))
        log.trim(29)
        log.postponed.catch_up()
    files.crash()
    log = open_log(files, OPTIONS)
    assert offsets(log, [3, 15]) == [3, None]
    assert log.producers.keys.window_ms(10 * WINDOW_MS) == 0


def test_a_log_that_is_opened_before_its_settings_are_known_forgets_nothing():
    send(files := disk(), open_log(files, OPTIONS), range(20))
    files.crash()
    assert open_log(files, replace(OPTIONS, idempotency_keys_max=1)).producers.keys.count == 20


def test_damaged_and_missing_blocks_are_read_from_the_log_and_stored_again():
    log = open_log(files := disk(), OPTIONS)
    send(files, log, range(30))
    log.close(1)
    put(files, DIRECTORY / blocks(files)[0], b"rot")
    files.unlink(DIRECTORY / blocks(files)[4])
    log = open_log(files, OPTIONS)
    log.trim(30)
    log.close(2)
    assert offsets(open_log(files, OPTIONS), range(30)) == list(range(30))


def test_sealing_lists_no_directory_writes_only_new_blocks_and_deletes_old_ones():
    log = open_log(files := disk(), replace(OPTIONS, idempotency_keys_max=100))
    send(files, log, range(210))
    with (
        patch.object(files, "list", wraps=files.list) as listed,
        patch.object(producer_files, "write_beside", wraps=producer_files.write_beside) as written,
    ):
        send(files, log, range(210, 217))
    assert (DIRECTORY,) not in [call.args for call in listed.call_args_list]
    assert 7 <= sum(len(call.args[2]) for call in written.call_args_list) / KEY_BYTES < 7 + 5
    assert len(blocks(files)) <= 100 / 5 + 4


def test_a_start_reads_only_the_batches_since_a_committed_checkpoint():
    log = open_log(files := disk(), OPTIONS)
    send(files, log, range(5))
    log.checkpoint()
    send(files, log, [5])
    assert not blocks(files), "nothing is committed"
    log.note_high_watermark(5)
    log.checkpoint()
    log.leave()
    with patch.object(Producers, "observe", autospec=True, side_effect=Producers.observe) as observed:
        log = open_log(files, OPTIONS)
    assert (observed.call_count, log.producers.keys.count) == (1, 6)


def test_reading_all_segments_again_leaves_none_open():
    log = open_log(files := disk(), OLDER)
    fill(log, 60)
    log.close(1)
    log = open_log(files, OLDER)
    log.truncate(40)
    assert sum(each.open_file is not None for each in log._segments.sealed) <= 1


def test_an_older_version_finds_its_keys_and_hands_them_back(monkeypatch):
    monkeypatch.setattr(producer_files, "OLDER_KEYS_MAX", 9)
    log = open_log(files := disk(), OLDER)
    send(files, log, range(20))
    log.close(1)
    theirs = sorted([id_of(key), 0, [[key, key, key, 1000]]] for key in range(11, 20))
    assert read_document(files, segment_path(20, ".producers"), "producers")["producers"] == theirs
    write_document(files, segment_path(20, ".producers"), "producers", {"producers": theirs})
    assert offsets(open_log(files, OPTIONS), range(11, 20)) == list(range(11, 20))
    assert open_log(files, OPTIONS).producers.keys.window_ms(1500) == 500


def test_a_snapshot_of_many_producers_has_the_state_at_which_it_was_asked_for():
    log = open_log(files := disk())
    log.append([batch(b"v", producer=Producer(number, 0, 0)) for number in range(2001)], 1)
    before = log.producers.snapshot()
    write = producer_files.ProducerFiles(files, DIRECTORY).saving(log.producers, 2001, lists_keys=False)
    log.append([batch(b"v", producer=Producer(7, 0, 1)), named(1)], 1)
    write()
    assert read_document(files, segment_path(2001, ".producers"), "producers") == {"producers": before}


def test_a_key_lasts_a_day_by_the_clock_however_old_its_records_are():
    table, now = add(IdempotencyKeys(), range(9)), 100 * WINDOW_MS
    table.expire(2 * now)  # a wrong clock, which is then put back
    table.expire(now)
    add(table, range(9, 12)).expire(now + MARK_MS)
    table = IdempotencyKeys.restore(table.snapshot(), table.blocks)
    for later, first in ((0, 0), (1, 9), (MARK_MS + 1, None)):
        table.expire(now + WINDOW_MS + later)
        assert table.first_offset == first
    assert (table.size_bytes, table.window_ms(0)) == (0, WINDOW_MS)


def test_the_largest_tables_make_room_and_each_keeps_its_latest_keys():
    tables = [add(IdempotencyKeys(), range(count)) for count in (10, 100, 200, 0)]
    share_memory(tables, 110 * KEY_BYTES)
    assert 105 < sum(each.count for each in tables) <= 110
    assert abs(tables[1].count - tables[2].count) <= 5
    assert [each.window_ms(99) for each in tables[:2]] == [WINDOW_MS, tables[1].count]
    share_memory(tables, 0)
    assert all(3 <= each.count < 3 + 5 for each in tables[:3])


def test_a_key_takes_about_forty_bytes(monkeypatch):
    monkeypatch.undo()
    tracemalloc.start()
    try:
        table = add(IdempotencyKeys(), range(10_000))
        own = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, idempotency_keys.__file__)])
    finally:
        tracemalloc.stop()
    assert KEY_BYTES <= sum(each.size for each in own.traces) / table.count < 42


def test_the_latest_keys_do_not_expire(monkeypatch):
    monkeypatch.setattr(idempotency_keys, "KEYS_KEPT", 4)
    table = add(IdempotencyKeys(), range(9))
    for day in range(30):
        table.expire(day * WINDOW_MS)
    assert (table.first_offset, table.count) == (5, 4)


def test_the_clock_corrects_timestamps():
    table = add(IdempotencyKeys(), [10**15, 10**15 + 1])
    table.note_time(5000, is_current=True)
    table.keep_latest(1)
    assert (table.window_ms(7000), table.time_for(1), table.time_for(10**15)) == (2000, 5000, 5000)
    assert IdempotencyKeys.restore(table.snapshot(), table.blocks).time_for(1) == 5000


def test_a_log_that_begins_late_claims_no_knowledge_of_earlier_keys():
    log = open_log(files := disk(), OPTIONS)
    log.restart_at(50)
    log.close(1)
    send(files, log := open_log(files, OPTIONS), [1])
    log.close(2)
    keys = open_log(files, OPTIONS).producers.keys
    assert (keys.window_ms(1500), keys.window_ms(7 * WINDOW_MS)) == (500, WINDOW_MS)


@pytest.mark.parametrize(("options", "left"), [(OPTIONS, (0, 500)), (OLDER, (20, WINDOW_MS))])
def test_without_blocks_and_records_keys_come_from_the_snapshot_or_count_as_lost(options, left):
    log = open_log(files := disk(), options)
    send(files, log, range(20))
    log.trim(20)
    log.close(1)
    assert bool(blocks(files)) == options.postpones_files, "only a thread writes them"
    for name in blocks(files):
        put(files, DIRECTORY / name, b"rot")
    open_log(files, options).close(2)
    keys = open_log(files, options).producers.keys
    assert (keys.count, keys.window_ms(1500)) == left


@pytest.mark.parametrize("below", range(1, 21))
def test_fetched_keys_continue_a_table_at_any_offset(below):
    source, table = add(IdempotencyKeys(), range(20)), add(Producers(below).keys, range(below, 20))
    source.keep_latest(17)
    assert not table.merge_fetched(table.export_below(below))
    for wrong in (b"", source.export_below(below)[:-1], add(IdempotencyKeys(), [below]).export_below(99)):
        with pytest.raises(ValueError, match="keys"):
            table.merge_fetched(wrong)
    while table.lacks_below:
        assert table.merge_fetched(source.export_below(table.lacks_below))
    found = [each.base_offset for key in range(20) for each in table.find(id_of(key))]
    assert (found, table.window_ms(100)) == (list(range(min(below, 3), 20)), source.window_ms(100))


def test_a_log_whose_snapshots_were_dropped_by_a_repair_knows_that_it_lacks_keys():
    log = open_log(files := disk(), OPTIONS)
    send(files, log, range(20))
    log.trim(20)
    log.close(1)
    producer_files.ProducerFiles(files, DIRECTORY).forget_from(0)
    keys = open_log(files, OPTIONS).producers.keys
    assert (keys.count, keys.lacks_below, keys.window_ms(WINDOW_MS)) == (0, 20, 0)
