"""Which records an erasure covers, and what is left of their batch (rules E1 and E3)."""

from __future__ import annotations

from random import Random

import pytest

from millpond.wire.erasures import Covered, Erasing, digests_of
from millpond.wire.records.batch import decode_batch, encode_batch, parse_batch, seal
from millpond.wire.records.compacted import is_lost
from millpond.wire.records.compression import Codec
from millpond.wire.records.header import HEADER_BYTES, Attributes

SALT = bytes(range(16))
KEYS = [b"ann", b"bob", b"", None]


def stored(keys, codec=Codec.NONE):
    """A transaction's batch at offset 100, in leader epoch 3."""
    values = [b"value %d" % at * 9 for at in range(len(keys))]
    batch = encode_batch(values, range(1000, 1000 + len(keys)), keys=keys, codec=codec)
    header = batch.header._replace(base_offset=100, leader_epoch=3, producer_id=7, base_sequence=40)
    header = header._replace(producer_epoch=1, attributes=header.attributes | Attributes.TRANSACTIONAL)
    return seal(header, batch.data[HEADER_BYTES:])


def erasing(*keys, end=1000, epoch=3):
    return Erasing((Covered(1, SALT, digests_of(keys, SALT), end, epoch),))


def rows(batch):
    return [(it.offset, it.timestamp, it.key, it.value) for it in decode_batch(batch).records("t", 0)]


def place(header):
    producer = header.producer_id, header.producer_epoch, header.base_sequence
    flags = header.attributes & Attributes.TRANSACTIONAL
    return header.base_offset, header.next_offset, header.leader_epoch, producer, flags


@pytest.mark.parametrize("codec", [Codec.NONE, Codec.GZIP, Codec.LZ4, Codec.ZSTD])
def test_repeated_erasures_leave_the_other_records_and_the_place_of_the_batch(codec):
    random = Random(codec)
    for _ in range(50):
        batch = original = stored(random.choices(KEYS, k=random.randint(1, 12)), codec)
        expected = rows(batch)
        for key in random.sample(KEYS[:3], 3):
            end = random.choice((1000, random.randint(100, 112)))
            expected = [row for row in expected if row[2] != key or row[0] >= end]
            batch = parse_batch(erasing(key, end=end).filtered(batch, 0).data)
            assert (rows(batch), place(batch.header)) == (expected, place(original.header))
            assert not is_lost(batch.header)


def test_a_later_leader_epoch_or_offset_is_not_covered():
    batch = stored([b"ann"])
    for other in (erasing(b"ann", epoch=2), erasing(b"ann", end=100), erasing(b"an")):
        assert other.filtered(batch, 0) is batch


def test_trimmed_batches_are_emptied_only_behind_the_log_start():
    batch, trimmed = stored([None, None]), Erasing(trimmed_to=102)
    assert [len(rows(trimmed.filtered(batch, start))) for start in (0, 101, 102)] == [2, 2, 0]
