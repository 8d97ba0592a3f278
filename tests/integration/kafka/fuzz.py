"""Decodes damaged requests and batches: `python -m tests.integration.kafka.fuzz SEED ROUNDS`.

It is a program of its own with little address space, so that an abort or a huge allocation in a library shows
as its exit status. It prints how many inputs were taken and refused.
"""

from __future__ import annotations

import gzip
import json
import random
import resource
import sys
from collections import Counter
from pathlib import Path

import cramjam
import lz4.frame
import zstandard

from millpond.errors import MillpondError
from millpond.gateways import BatchProducer
from millpond_gateway.kafka.large import ITEMS_MAX
from millpond_gateway.kafka.protocol import messages, records
from millpond_gateway.kafka.protocol.batch_limits import LARGEST, BatchTooLarge
from millpond_gateway.kafka.protocol.reading import Malformed
from tests.integration.kafka.samples import frame_of, record, request_classes, sample, sealed, varint

ROOM_BYTES = 256 << 20
EXTREMES = (
    *(b"\xff" * size for size in (1, 2, 4, 8, 11)),
    *(b"\x7f\xff\xff\xff", b"\x80\0\0\0", b"\xff\xff\xff\xff\x0f", b"\0"),
    *map(varint, (-2, 1 << 30, (1 << 31) - 1, 1 << 40, 1 << 62, (1 << 63) - 1, (1 << 63) - 80, -(1 << 63))),
)
PACKERS = (bytes, gzip.compress, cramjam.snappy.compress_raw, lz4.frame.compress, zstandard.compress)
"""By Kafka's numbers for the codecs."""


def damaged(data: bytes, chance: random.Random) -> bytes:
    for _ in range(chance.randint(1, 3)):
        at = chance.randrange(len(data) + 1)
        new = chance.choice(EXTREMES) if chance.random() < 0.6 else chance.randbytes(chance.randrange(3))
        data = data[:at] + new + data[at + chance.choice((0, 1, 1, len(new), len(data))) :]
    return data


def decode_request(key: int, version: int, frame: bytes) -> None:
    messages.types_of(key, version).read(frame, messages.header_of(frame).end, ITEMS_MAX)


def damaged_batch(chance: random.Random) -> bytes:
    count, codec = chance.randint(1, 3), chance.randrange(len(PACKERS))
    body = b"".join(record(at, b"value", chance.randrange(3), b"\x02k\x02v") for at in range(count))
    if chance.random() < 0.3:
        return sealed(damaged(bytes(PACKERS[codec](body)), chance), count, codec)
    body = damaged(body, chance)
    if chance.random() < 0.01:  # long enough for its headers to be counted
        body, count = record(0, bytes(1 << 20)) + body, count + 1
    return sealed(bytes(PACKERS[codec](body)), count, codec)


def main(seed: int, rounds: int) -> None:
    chance, seen = random.Random(seed), Counter[str]()
    frames = [
        (key, version, frame_of(key, version, sample(kind, chance, lambda _: 2)))
        for key, version, kind in request_classes()
    ]
    limit = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize() + ROOM_BYTES
    resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
    for _ in range(rounds):
        key, version, frame = chance.choice(frames)
        try:
            decode_request(key, version, damaged(frame, chance))
            seen["requests taken"] += 1
        except Malformed:
            seen["requests refused"] += 1
        batch = damaged_batch(chance)
        try:
            records.from_kafka(batch, records.header_of(batch), BatchProducer(), 4 << 20, LARGEST)
            seen["batches taken"] += 1
        except (MillpondError, BatchTooLarge):
            seen["batches refused"] += 1
    print(json.dumps(seen))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
