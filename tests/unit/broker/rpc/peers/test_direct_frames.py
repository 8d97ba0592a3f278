"""Frames of direct connections: what was packed comes out whole, however the bytes arrive, or not at all."""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from itertools import chain

import pytest
from hypothesis import given
from hypothesis import strategies as st

from millpond.wire.frame_buffer import BUFFER_BYTES_MIN, BUFFER_KEPT_BYTES_MAX, FrameBuffer
from millpond_broker.rpc.peers.direct_frames import FRAME_BYTES_MAX, SMALL_BYTES_MAX, Direction
from millpond_broker.rpc.peers.frames import PeerEnvelope
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason

KEY = b"k" * 32


def packed(*messages: Sequence[PeerEnvelope]) -> list[bytes]:
    """The bytes of each call."""
    frames = map(b"".join, map(Direction(KEY).pack, messages))
    return [len(frame).to_bytes(4, "big") + frame for frame in frames]


class Unpacker(FrameBuffer):
    def __init__(self, key: bytes) -> None:
        super().__init__(FRAME_BYTES_MAX)
        self.unpack = Direction(key).unpack


def taken(unpacker: Unpacker, data: bytes, at_once: int = 1 << 30) -> list[PeerEnvelope]:
    """What the receiver makes of the bytes if so many arrive at a time."""
    envelopes: list[PeerEnvelope] = []
    while data:
        room = unpacker.room()
        count = min(len(room), len(data), at_once)
        room[:count] = data[:count]
        for frame in unpacker.received(count):
            envelopes += unpacker.unpack(frame)
        data = data[count:]
    return envelopes


def refused(data: bytes) -> Reason:
    with pytest.raises(LinkRefused) as caught:
        taken(Unpacker(KEY), data)
    return caught.value.reason


_ENVELOPES = st.lists(
    st.tuples(st.binary(min_size=1, max_size=50), st.binary(max_size=200)), min_size=1, max_size=20
)


@given(st.lists(_ENVELOPES, max_size=4), st.integers(1, 300))
def test_envelopes_arrive_whole_and_in_order_however_the_bytes_are_split(
    calls: list[list[PeerEnvelope]], at_once: int
) -> None:
    assert taken(Unpacker(KEY), b"".join(packed(*calls)), at_once) == [*chain(*calls)]


def test_large_and_small_envelopes_share_a_connection_and_its_buffer_stays_small() -> None:
    small, large = (b"small", b"s" * 1000), (b"large", b"l" * (5 << 20))
    edge = b"edge", b"e" * SMALL_BYTES_MAX
    envelopes = [small] * 100 + [large, small, edge, edge, large] + [small] * 100
    unpacker = Unpacker(KEY)
    assert taken(unpacker, packed(envelopes)[0], 100_000) == envelopes
    assert len(unpacker.room()) <= BUFFER_KEPT_BYTES_MAX
    fresh = Unpacker(KEY)
    assert taken(fresh, packed([small])[0]) == [small]
    assert len(fresh.room()) == BUFFER_BYTES_MIN


def test_a_length_without_its_frame_reserves_little_memory() -> None:
    unpacker = Unpacker(KEY)
    assert taken(unpacker, FRAME_BYTES_MAX.to_bytes(4, "big")) == []
    assert len(unpacker.room()) <= BUFFER_KEPT_BYTES_MAX


def test_frames_that_were_altered_repeated_dropped_or_mirrored_are_refused() -> None:
    one, two = packed([(b"one", b"body")], [(b"two", b"")])
    for at in range(4, len(one)):
        assert refused(one[:at] + bytes([one[at] ^ 1]) + one[at + 1 :]) is Reason.ALTERED
    assert refused(one + one) is Reason.ALTERED
    assert refused(two) is Reason.ALTERED
    assert refused(b"\0\0\0\1x") is Reason.MALFORMED
    with pytest.raises(ValueError, match="a frame of"):
        taken(Unpacker(KEY), b"\xff" * 100)
    with pytest.raises(LinkRefused):
        taken(Unpacker(b"of the other direction"), one)


@given(st.binary(max_size=64), st.lists(st.tuples(st.binary(), st.binary()), min_size=1, max_size=3))
def test_the_mac_is_the_hmac_of_the_standard_library(key: bytes, envelopes: list[PeerEnvelope]) -> None:
    for frame in map(b"".join, map(Direction(key).pack, (envelopes, envelopes))):
        assert frame[:16] == hmac.digest(key, frame[16:], "sha256")[:16]


@pytest.mark.parametrize("size", [0, 2030, 2031, 100_000])
def test_only_the_unchanged_next_frame_is_taken(size):
    sender = Direction(KEY)
    envelopes = [(b"m", bytes(size))]
    first, second, third = (b"".join(sender.pack(envelopes)) for _ in range(3))

    def after_first(frame):
        receiver = Direction(KEY)
        receiver.unpack(memoryview(first))
        return receiver.unpack(memoryview(frame))

    assert after_first(second) == envelopes
    for wrong in first, third, second[:-1], second[:-1] + b"x":
        with pytest.raises(LinkRefused):
            after_first(wrong)
    is_hmac = first[:16] == hmac.digest(KEY, first[16:], "sha256")[:16]
    assert is_hmac == (size < 2031)
