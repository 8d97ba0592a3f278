"""The positions that HTTP callers keep have leader epochs, in formats that older gateways read."""

from __future__ import annotations

import random

import pytest

from millpond import Record, TopicPartition
from millpond.errors import InvalidRequest
from millpond.gateways import TopicView, topic_mark_of
from millpond.wire.origins import notes_of_complete_copy, request_for_copy
from millpond.wire.records.record import NO_HEADERS
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.pages import Offsets, decode_opaque, encode_opaque
from millpond_gateway.http.positions import (
    Done,
    EventId,
    EventIdWriter,
    Position,
    carrier_into,
    decode_done,
    encode_done,
    parse_event_id,
    with_positions,
)

KEY = TopicPartition("t", 0)


def topic(topic_id, config=None):
    return TopicView("t", topic_id, (), 1, 1, config or {})


def encode_event_id(event_id):
    writer = EventIdWriter(event_id.topic_mark)
    for number, position in event_id.positions.items():
        writer.move(number, position)
    return writer.encode()


def test_the_id_after_each_event_has_exactly_the_positions_of_all_partitions():
    chance, writer = random.Random(1), EventIdWriter(5312096274)
    positions, marks = {}, {}
    for offset in range(500):
        number = chance.choice([*range(100), 10_000, 10_001])
        positions[number] = Position(offset, chance.choice((None, 0, 3)))
        writer.move(number, positions[number])
        if number >= 10_000:
            marks[10_000] = 6000000000 + offset
            positions.setdefault(10_000, Position(0))
            writer.mark_priority(10_000, marks[10_000])
        expected = EventId(5312096274, positions, marks)
        assert parse_event_id(writer.encode().decode()) == writer.snapshot() == expected


def test_an_event_id_names_a_partition_with_its_offset_last():
    event_id = EventId(5312096274, {0: Position(17, 2), 1: Position(5)})
    assert encode_event_id(event_id) == b"0:5312096274,0:2,0:17,1:5"
    assert parse_event_id("0:5312096274,0:2,0:17,1:5") == event_id


@pytest.mark.parametrize("position", [Position(0), Position(17, 2), Position(1 << 40), Position(1 << 40, 2)])
def test_an_event_id_tells_its_topic_from_another_and_is_read_by_older_gateways(position):
    text = encode_event_id(EventId(topic_mark_of(b"old"), {3: position})).decode()
    parsed = parse_event_id(text)
    assert parsed.positions == {3: position}
    assert carrier_into(topic(b"new"), parsed.topic_mark).is_unrelated
    assert carrier_into(topic(b"old"), parsed.topic_mark).carry(3, position) == position
    assert dict(entry.split(":") for entry in text.split(",")) == {"3": str(position.offset)}


def test_the_event_id_of_an_older_gateway_fits_any_topic():
    parsed = parse_event_id("0:5312096274,1:5")
    assert parsed.positions == {0: Position(5312096274), 1: Position(5)}
    assert carrier_into(topic(b"any"), parsed.topic_mark).carry(1, Position(5)) == Position(5)


@pytest.mark.parametrize(
    ("partition", "offset", "carried"),
    [(0, 9, Position(9, 1)), (0, 10, Position(10, 1)), (0, 11, Position(10, 1)), (1, 4, Position(0))],
    ids=["before the copy's end", "at it", "beyond it", "in a partition that came later"],
)
def test_a_position_in_an_origin_goes_no_further_than_the_copy_and_gets_its_epoch(partition, offset, carried):
    notes = notes_of_complete_copy(b"old", {}, copy_id=b"new", ends=[10], epochs=[1])
    carrier = carrier_into(topic(b"new", notes), topic_mark_of(b"old"))
    assert not carrier.is_unrelated
    assert carrier.carry(partition, Position(offset, 7)) == carried


def test_only_a_position_in_its_origin_has_to_wait_while_a_copy_is_filled():
    copy = topic(b"new", request_for_copy(b"old", {})["config"])
    with pytest.raises(Refusal, match="promoted or restored"):
        carrier_into(copy, topic_mark_of(b"old"))
    assert carrier_into(copy, topic_mark_of(b"new")).carry(0, Position(5, 2)) == Position(5, 2)
    assert carrier_into(copy, topic_mark_of(b"other")).is_unrelated


def test_done_is_read_by_older_gateways_and_theirs_by_this_one():
    positions = {
        KEY: Position(17, 2),
        TopicPartition("t", 1): Position(5),
        TopicPartition("u", 0): Position(3),
    }
    marks = {"t": topic_mark_of(b"t"), "u": topic_mark_of(b"u")}
    done = encode_done(Done(marks, positions))
    assert decode_done(done) == Done(marks, positions)
    assert decode_opaque(done, Offsets) == {"t": {0: 17, 1: 5}, "u": {0: 3}}
    assert decode_done(encode_opaque({"t": {0: 17}})) == Done({}, {KEY: Position(17)})


@pytest.mark.parametrize("epoch", [-1, "x"])
def test_done_with_a_wrong_epoch_is_refused(epoch):
    with pytest.raises(InvalidRequest):
        decode_done(encode_done(Done({}, {KEY: Position(17, epoch)})))


@pytest.mark.parametrize(
    ("offsets", "end", "epochs"),
    [([8, 9], 10, [1, 1]), ([5, 9, 7, 8], 9, [0, 0, 1, 1]), ([8, 9], 7, [0, 0])],
    ids=["no loss", "a loss between them", "a loss after them"],
)
def test_a_later_epoch_is_not_given_to_records_before_a_loss(offsets, end, epochs):
    records = [Record("t", 0, offset, 0, None, None, NO_HEADERS) for offset in offsets]
    polled = with_positions(records, {KEY: 0}, {KEY: Position(end, 1)})
    assert [each.after.epoch for each in polled] == epochs


def test_a_position_does_not_cover_lower_offsets_of_a_later_epoch():
    assert not Position(10, 0).covers(Position(8, 1))
    assert Position(10, 1).covers(Position(8, 0))
    assert Position(10).covers(Position(8, 1))


def test_done_of_a_long_poll_does_not_cover_the_next_records_of_a_short_one():
    """Nothing is lost: a new leader has begun at offset 8. Of the long poll, two records fit an answer."""
    records = [Record("t", 0, offset, 0, None, None, NO_HEADERS) for offset in range(10)]
    done = with_positions(records, {KEY: 0}, {KEY: Position(10, 1)})[1].after
    at_another_gateway = with_positions(records[2:5], {KEY: 0}, {KEY: Position(5, 0)})
    assert not any(done.covers(each.after) for each in at_another_gateway)
