"""LZ4 is exchanged with the package lz4, which released clients use, and is unpacked within bounds."""

import random

import pytest

from millpond.errors import CorruptBatch
from millpond.wire.records.compression import Codec, compress, decompress
from millpond.wire.records.lz4_frames import measure_lz4
from millpond_gateway.kafka.protocol import compression as kafka
from millpond_gateway.kafka.protocol.batch_limits import BatchTooLarge

frame = pytest.importorskip("lz4.frame", reason="only the extra dev has lz4")

BODIES = {"empty": b"", "small": b"a", "even": bytes(5 << 20), "random": random.Random(1).randbytes(200_000)}
OPTIONS = [
    {},
    {"block_linked": False, "store_size": False},
    {"block_checksum": True, "content_checksum": True, "block_size": frame.BLOCKSIZE_MAX4MB},
]
SKIPPABLE = bytes.fromhex("502a4d18") + (4).to_bytes(4, "little") + b"skip"


@pytest.mark.parametrize("name", BODIES)
def test_released_clients_and_java_read_what_is_written(name):
    block, reader = compress(Codec.LZ4, BODIES[name]), frame.LZ4FrameDecompressor()
    assert reader.decompress(block, len(BODIES[name]) + 1) == BODIES[name]
    assert reader.eof
    assert not reader.unused_data
    assert not frame.get_frame_info(block)["block_linked"]


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("name", BODIES)
def test_what_others_have_written_is_read(name, options):
    body = BODIES[name]
    block = frame.compress(body, **options)
    assert decompress(Codec.LZ4, block, len(body)) == body
    assert kafka.unpack(kafka.LZ4, block + block, 2 * len(body)) == body + body


@pytest.mark.parametrize("more", [frame.compress(b""), SKIPPABLE])
def test_a_second_frame_is_corrupt_even_if_it_is_empty_because_released_clients_refuse_it(more):
    with pytest.raises(CorruptBatch):
        decompress(Codec.LZ4, frame.compress(b"abc") + more, 3)


def test_a_flood_of_tiny_blocks_is_refused_without_counting_them_all():
    empty = frame.compress(b"", store_size=False)
    flood = empty[:-4] + b"\x01\x00\x00\x80a" * 10_000 + empty[-4:]
    assert frame.decompress(flood) == b"a" * 10_000
    assert measure_lz4(flood, 100).blocks == 101
    with pytest.raises(CorruptBatch, match="blocks"):
        decompress(Codec.LZ4, flood, 10_000)
    with pytest.raises(BatchTooLarge):
        kafka.unpack(kafka.LZ4, flood, 1 << 20)


def test_the_kafka_gateway_tells_too_large_from_damaged():
    block = frame.compress(bytes(1 << 20), content_checksum=True)
    with pytest.raises(BatchTooLarge):
        kafka.unpack(kafka.LZ4, block, (1 << 20) - 1)
    for damaged in block[:-1], block[:-4] + b"oops", block + b"more", b"no frame at all":
        with pytest.raises(kafka.DecompressionFailed):
            kafka.unpack(kafka.LZ4, damaged, 1 << 20)
