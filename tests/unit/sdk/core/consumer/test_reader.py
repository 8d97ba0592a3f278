"""What a consumer has in hand, and where it stands."""

from __future__ import annotations

import pytest

from millpond._core.consumer.cursor import FetchedPart
from millpond._core.consumer.record_batch import Reading
from millpond._serde.serdes import decode_with
from millpond.wire.errors import ClientClosed, CorruptBatch, DeserializationError
from millpond.wire.records.record import TopicPartition
from tests.unit.sdk.core.consumer.reading import Table


def test_the_position_is_the_first_record_not_handed_out() -> None:
    table = Table()
    table.deal(0, 0, [b"a", b"b"])
    table.deal(1, 0, [b"c"])
    assert table.positions == [0, 0]
    assert table.take_record() == b"a"
    assert table.positions == [1, 0]
    assert table.take_record() == b"b"
    assert table.positions == [2, 0]
    assert table.take_record() == b"c"
    assert table.positions == [2, 1]
    assert not table.hand.load(0.0)
    assert table.positions == [2, 1]


def test_a_whole_batch_is_handed_out_at_once_and_the_rest_of_one_begun() -> None:
    table = Table()
    table.deal(0, 0, [b"a", b"b", b"c"])
    table.deal(0, 3, [b"d"])
    assert table.take_record() == b"a"
    rest = table.hand.take(0.0)
    assert rest is not None
    assert list(rest.values) == [b"b", b"c"]
    assert table.positions == [3, 0]
    whole = table.hand.take(0.0)
    assert whole is not None
    assert list(whole.values) == [b"d"]
    assert table.positions == [4, 0]
    assert table.hand.take(0.0) is None


def test_an_error_is_raised_once_in_its_place_and_passed() -> None:
    table = Table(Reading(decode_value=decode_with(int, "v")))
    table.deal(0, 0, [b"1", b"x", b"3"])
    assert table.take_record() == 1
    with pytest.raises(DeserializationError):
        table.hand.load(0.0)
    assert table.positions == [2, 0]
    assert table.take_record() == 3


def test_an_error_put_off_comes_first_the_next_time() -> None:
    table = Table()
    table.deal(0, 0, [b"a"])
    table.hand.defer(ClientClosed(what="x"))
    assert not table.hand.finished
    with pytest.raises(ClientClosed):
        table.hand.load(0.0)
    assert table.take_record() == b"a"


def test_moving_a_partition_drops_it_from_the_hand_and_no_other() -> None:
    table = Table()
    table.deal(0, 0, [b"a", b"b"])
    table.deal(1, 0, [b"c", b"d"])
    assert table.take_record() == b"a"
    table.fetcher.seek(TopicPartition("t", 1), 1)
    table.hand.moved(table.cursors[1])
    assert table.take_record() == b"b", "the one in hand stays"
    table.fetcher.seek(TopicPartition("t", 0), 7)
    table.hand.moved(table.cursors[0])
    assert table.positions == [7, 1]
    assert not table.hand.load(0.0)


def test_a_gap_is_told_before_what_follows_it() -> None:
    table = Table()
    table.deal(0, 5, [b"f"], log_start=5)
    assert table.take_record() == b"f"
    assert [(gap.skipped, gap.resumed_at) for gap in table.gaps] == [(5, 5)]
    assert table.positions == [6, 0]


def test_a_bounded_reader_is_finished_when_all_wanted_records_were_handed_out() -> None:
    table = Table(stop_at=1)
    table.deal(0, 0, [b"a", b"b"])
    table.deal(1, 0, [b"c"])
    assert table.take_record() == b"a"
    assert not table.hand.finished
    assert table.take_record() == b"c"
    assert table.hand.finished
    assert table.positions == [1, 1]


def test_a_leaders_refusal_is_raised_after_the_records_it_sent() -> None:
    table = Table()
    table.deal(0, 0, [b"a"])
    broken = CorruptBatch(reason="disk", offset=1)
    table.fetcher.received(table.session, [FetchedPart(1, b"", 0, 0, broken)], 0.0)
    assert table.take_record() == b"a"
    with pytest.raises(CorruptBatch):
        table.hand.load(0.0)
    assert table.positions == [1, 0]
