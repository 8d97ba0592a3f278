"""What compaction makes of batches (rules 34 and 43)."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from millpond.wire.records.batch import ANONYMOUS, Batch, Producer, decode_batch, encode_batch, parse_batch
from millpond.wire.records.compacted import delete_at_ms
from millpond.wire.records.compression import Codec
from millpond_broker.core.storage.compaction import Compaction, Rules, is_due
from millpond_broker.core.storage.key_map import KeyMap

Row = tuple[bytes | None, bytes | None]
NOW_MS, RETENTION_MS = 10_000, 500


def log(*batches: Sequence[Row], producer: Producer = ANONYMOUS, epochs: Sequence[int] = ()) -> list[Batch]:
    """Batches that follow each other."""
    made, offset = [], 0
    for number, rows in enumerate(batches):
        batch = encode_batch(
            [value for _, value in rows], 1000 + offset, keys=[key for key, _ in rows], producer=producer
        )
        epoch = epochs[number] if epochs else 0
        header = batch.header._replace(base_offset=offset, leader_epoch=epoch)
        made.append(Batch(header, header.pack() + bytes(batch.data)[61:]))
        offset = header.next_offset
    return made


def compacted(
    batches: list[Batch], *, settled: int = 1 << 30, now_ms: int = NOW_MS, remembered: Sequence[int] = ()
) -> list[Batch]:
    """What one pass over all of them leaves."""
    end = batches[-1].header.next_offset
    latest = KeyMap(0, end)
    for batch in batches:
        decoded = decode_batch(batch)
        keyed = [
            (key, offset)
            for key, offset in zip(decoded.keys or (), decoded.offsets, strict=False)
            if key is not None
        ]
        latest.note([key for key, _ in keyed], [offset for _, offset in keyed])
    rules = Rules(
        clean_end=end,
        settled_below=settled,
        now_ms=now_ms,
        delete_retention_ms=RETENTION_MS,
        remembered=frozenset(remembered),
    )
    work = Compaction(latest, rules, 0)
    left = [left for batch in batches for left in work.take(batch)] + list(work.finish(end))
    return [parse_batch(batch.data) if batch not in batches else batch for batch in left]


def rows(batches: list[Batch]) -> list[tuple[int, bytes | None, bytes | None]]:
    """All records with their offsets."""
    found: list[tuple[int, bytes | None, bytes | None]] = []
    for batch in batches:
        decoded = decode_batch(batch)
        found += zip(
            decoded.offsets, decoded.keys or [None] * len(decoded.values), decoded.values, strict=True
        )
    return found


def bounds(batches: list[Batch]) -> list[tuple[int, int]]:
    """From where to where each batch reaches."""
    return [(batch.header.base_offset, batch.header.next_offset) for batch in batches]


def test_the_latest_record_of_each_key_stays_at_its_offset() -> None:
    batches = log([(b"a", b"1"), (b"b", b"2")], [(b"a", b"3")], [(b"c", b"4"), (b"a", b"5")])
    assert rows(compacted(batches)) == [(1, b"b", b"2"), (3, b"c", b"4"), (4, b"a", b"5")]


def test_small_batches_are_joined_without_gaps_where_every_replica_has_them() -> None:
    """Each batch costs its readers more than a record."""
    batches = log(*[[(b"%d" % number, b"x")] for number in range(20)], [(b"3", b"y")])
    assert bounds(compacted(batches)) == [(0, 21)]


def test_batches_keep_their_bounds_where_a_replica_may_ask_for_them() -> None:
    """Rule 37: it goes on where its last batch ended."""
    batches = log([(b"a", b"1")], [(b"b", b"2"), (b"a", b"3")], [(b"c", b"4")], [(b"a", b"5")])
    left = compacted(batches, settled=0)
    assert bounds(left) == [(1, 3), (3, 4), (4, 5)]
    assert rows(left) == [(1, b"b", b"2"), (3, b"c", b"4"), (4, b"a", b"5")]


def test_a_segment_ends_where_it_did_although_its_last_records_are_gone() -> None:
    """Rule 41: each segment begins where the one before it ends."""
    batches = log([(b"a", b"1")], [(b"b", b"2")])
    for settled in (0, 2):
        later = KeyMap(0, 9)
        later.note([b"a", b"b"], [5, 6])
        rules = Rules(clean_end=2, settled_below=settled, now_ms=0, delete_retention_ms=0)
        work = Compaction(later, rules, 0)
        left = [left for batch in batches for left in work.take(batch)] + list(work.finish(2))
        assert rows(left) == []
        assert left[-1].header.next_offset == 2


def test_a_tombstone_stays_for_a_while_after_its_first_pass() -> None:
    batches = log([(b"a", b"1"), (b"b", b"2")], [(b"a", None)])
    first = compacted(batches)
    assert rows(first) == [(1, b"b", b"2"), (2, b"a", None)]
    assert delete_at_ms(first[-1].header) == NOW_MS + RETENTION_MS
    assert rows(compacted(first, now_ms=NOW_MS + RETENTION_MS - 1)) == rows(first)
    assert rows(compacted(first, now_ms=NOW_MS + RETENTION_MS)) == [(1, b"b", b"2")]


def test_a_tombstone_that_a_replica_lacks_stays() -> None:
    """Rule 43: that replica still has the value, and would keep it."""
    first = compacted(log([(b"a", b"1")], [(b"a", None)]))
    late = NOW_MS + 10 * RETENTION_MS
    assert rows(compacted(first, now_ms=late, settled=1)) == [(1, b"a", None)]
    assert rows(compacted(first, now_ms=late, settled=2)) == []


def test_the_times_of_records_are_theirs_also_beside_a_tombstone() -> None:
    """Rule 36: searches by time go by them."""
    batches = log([(b"a", b"1"), (b"b", b"2")], [(b"a", None)])
    (left,) = compacted(batches)
    assert list(decode_batch(left).timestamps) == [1000, 1002]
    assert left.header.max_timestamp == 1002


def test_records_without_a_key_stay() -> None:
    """They are from before the topic was compacted."""
    batches = log([(None, b"1"), (b"a", b"2")], [(None, None), (b"a", b"3")])
    assert rows(compacted(batches)) == [(0, None, b"1"), (2, None, None), (3, b"a", b"3")]


def test_leader_epochs_stay_apart() -> None:
    """Rule 3: they tell where logs part."""
    batches = log([(b"a", b"1")], [(b"b", b"2")], [(b"c", b"3")], epochs=[1, 1, 4])
    assert [
        (*bound, batch.header.leader_epoch)
        for bound, batch in zip(bounds(compacted(batches)), compacted(batches), strict=True)
    ] == [(0, 2, 1), (2, 3, 4)]


def test_batches_by_which_retries_are_recognized_stay_without_their_records() -> None:
    """Rule 16: their sequences are in the header."""
    batches = log([(b"a", b"1"), (b"a", b"2")], [(b"a", b"3")], producer=Producer(7, 0, 0))
    left = compacted(batches, remembered=[0])
    assert bounds(left) == [(0, 2), (2, 3)]
    assert left[0].header.producer_id == 7
    assert left[0].header.last_offset_delta == 1
    assert rows(left) == [(2, b"a", b"3")]


def test_a_batch_that_nobody_can_read_stays_as_it_is() -> None:
    """Its producer encoded it so; whoever reads it is told."""
    intact, other = log([(b"a", b"1")], [(b"a", b"2")])
    header = other.header._replace(attributes=other.header.attributes | Codec.GZIP)
    bad = Batch(header, other.data)
    latest = KeyMap(0, 2)
    rules = Rules(clean_end=2, settled_below=2, now_ms=0, delete_retention_ms=0)
    work = Compaction(latest, rules, 0)
    left = [*work.take(intact), *work.take(bad), *work.finish(2)]
    assert left == [intact, bad]


def test_a_second_pass_finds_nothing_to_do() -> None:
    batches = log(*[[(b"%d" % number, b"x" * 500)] for number in range(900)], [(b"3", b"y")])
    first = compacted(batches)
    again = compacted(first)
    assert len(first) > 1
    assert all(left is before for left, before in zip(again, first, strict=True))


@pytest.mark.parametrize(
    ("clean", "dirty", "due"), [(0, 1 << 20, True), (1 << 30, 1 << 20, False), (0, 9, False)]
)
def test_a_pass_is_due_once_half_of_the_log_is_new(clean: int, dirty: int, due: bool) -> None:
    assert is_due(clean, dirty, 50) is due
