"""Messages in pieces arrive whole, within a bound, and only slow links keep getting pieces."""

import asyncio
import random

import pytest

from millpond._streams.notices import PIECE, RECEIVING
from millpond._streams.pieces import FAST_SECONDS, PIECE_BYTES, Pieces
from millpond.errors import InvalidRequest


@pytest.mark.parametrize(("seconds_each", "count"), [(0.001, 18), (0.1, 40)])
async def test_the_rest_of_a_message_goes_at_once_when_the_link_proves_fast(seconds_each, count):
    message, joined = random.Random(0).randbytes(40 * PIECE_BYTES), []
    writer, reader = Pieces(0), Pieces(len(message))
    writer.is_wanted = True

    async def carry(piece):
        now = 100 + seconds_each * len(joined)
        joined.append(reader.join(piece, now, lambda _: writer.note_fast()))

    await writer.write(message, carry)
    assert joined == [None] * (count - 1) + [message]


@pytest.mark.virtual_time
async def test_a_link_that_may_have_turned_slow_during_a_pause_gets_pieces_again():
    writer, counts = Pieces(0), []

    async def count(_piece):
        counts[-1] += 1

    writer.note_fast()
    for pause in 0.9, 0.9, 1.1:
        await asyncio.sleep(pause * FAST_SECONDS)
        counts.append(0)
        await writer.write(bytes(3 * PIECE_BYTES), count)
    assert counts == [1, 1, 3]


def test_the_receiver_of_a_slow_message_is_not_silent():
    reader, told = Pieces(100), []
    for second in range(1, 13):
        reader.join(PIECE + b"x", second, told.append)
    assert told == [RECEIVING] * 2


def test_pieces_beyond_the_limit_of_a_message_are_refused():
    reader = Pieces(10)
    reader.join(PIECE + bytes(10), 0.0, print)
    with pytest.raises(InvalidRequest, match="10 bytes"):
        reader.join(PIECE + b"x", 0.0, print)
