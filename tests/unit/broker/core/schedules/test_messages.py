"""Scheduled messages as bytes."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from millpond.wire.errors import UnsupportedFormat
from millpond_broker.core.schedules.events import CODEC, Closed, Scheduled
from millpond_broker.core.schedules.messages import (
    NEW,
    Message,
    decode_head,
    decode_message,
    encode_message,
    with_number,
)

MESSAGES = st.builds(
    Message,
    due_ms=st.integers(0, 1 << 44),
    topic_id=st.binary(min_size=16, max_size=16),
    value=st.none() | st.binary(),
    key=st.none() | st.binary(),
    headers=st.lists(st.tuples(st.text(), st.binary()), max_size=3).map(tuple),
    id=st.text(max_size=50),
    priority=st.integers(0, 4),
    cron=st.sampled_from(["", "* * * * *"]),
    timezone=st.just(""),
    number=st.just(NEW) | st.integers(0, 1 << 62),
    owner=st.text(max_size=50),
    delayed_at_ms=st.integers(0, 1 << 44),
)


@given(MESSAGES, st.integers(0, 1 << 62))
def test_a_message_is_read_as_it_was_written_also_when_it_is_written_again(message, offset):
    data = encode_message(message)
    assert decode_message(data) == message
    head = decode_head(data)
    assert head[:4] == (message.due_ms, message.topic_id, message.priority, message.number)
    assert head.id.decode() == message.id
    number = offset if message.number == NEW else message.number
    assert decode_message(with_number(data, offset)) == message._replace(number=number)
    assert CODEC.decode(CODEC.encode(Scheduled(data))) == Scheduled(data)


def test_messages_of_a_later_version_are_refused():
    data = bytearray(encode_message(Message(1, b"t" * 16, b"v")))
    data[0] += 1
    with pytest.raises(UnsupportedFormat):
        CODEC.decode(bytes(data))


def test_other_events_are_text():
    closed = Closed("00", 2, 7)
    assert CODEC.decode(CODEC.encode(closed)) == closed
