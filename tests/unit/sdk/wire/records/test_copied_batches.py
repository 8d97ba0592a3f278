"""Batches of a backup, as another cluster takes them; and what of an earlier copy is still good."""

from __future__ import annotations

import pytest

from millpond._core.backup.planning import durable, usable
from millpond._core.backup.snapshot import PartitionCopy, Piece, Snapshot, decode, encode
from millpond.wire.errors import CorruptBatch
from millpond.wire.records.batch import Producer, decode_batch, encode_batch, parse_batch, seal
from millpond.wire.records.copied_batches import nothing_in, parts_of
from millpond.wire.records.header import HEADER_BYTES, Attributes, parse_header


def stored(offset: int, *values: bytes) -> bytes:
    """A batch as a broker has it."""
    batch = encode_batch(values, 1000, producer=Producer(7, 0, offset))
    return bytes(seal(batch.header._replace(base_offset=offset), bytes(batch.data)[HEADER_BYTES:]).data)


def test_batches_keep_their_offsets_and_lose_their_producers() -> None:
    data = stored(5, b"a", b"b") + stored(9, b"c")
    (part,) = parts_of(data, 0)
    assert (part.start, part.end) == (5, 10)
    first = parse_header(part.data)
    assert (first.producer_id, first.producer_epoch, first.base_sequence) == (-1, -1, -1)
    assert decode_batch(parse_batch(part.data[: first.size_bytes])).values == [b"a", b"b"]


def test_records_of_a_transaction_need_none_and_its_markers_are_empty() -> None:
    both = parse_header(memoryview(stored(0, b"a")))
    body = stored(0, b"a")[HEADER_BYTES:]
    sent = both._replace(attributes=both.attributes | Attributes.TRANSACTIONAL)
    marker = sent._replace(base_offset=1, attributes=sent.attributes | Attributes.CONTROL)
    (part,) = parts_of(b"".join(bytes(seal(header, body).data) for header in (sent, marker)), 0)
    first = parse_batch(part.data[: sent.size_bytes])
    second = parse_batch(part.data[sent.size_bytes :])
    assert not (first.header.attributes | second.header.attributes) & (
        Attributes.TRANSACTIONAL | Attributes.CONTROL
    )
    assert (decode_batch(first).values, decode_batch(second).values) == ([b"a"], [])
    assert (second.header.base_offset, second.header.next_offset) == (1, 2)


def test_what_is_there_is_left_out() -> None:
    data = stored(5, b"a", b"b") + stored(7, b"c")
    (part,) = parts_of(data, 7)
    assert (part.start, part.end) == (7, 8)
    assert list(parts_of(data, 8)) == []
    with pytest.raises(CorruptBatch, match="reaches over 6"):
        list(parts_of(data, 6))


def test_one_request_has_so_many_batches() -> None:
    data = b"".join(stored(offset, b"v") for offset in range(2500))
    assert [(part.start, part.end) for part in parts_of(data, 0)] == [(0, 1000), (1000, 2000), (2000, 2500)]


def test_offsets_without_records_are_covered() -> None:
    (part,) = nothing_in(3, 10)
    batch = parse_batch(part.data)
    assert (batch.header.base_offset, batch.header.next_offset, batch.header.record_count) == (3, 10, 0)
    assert decode_batch(batch).values == []
    assert [part.end for part in nothing_in(0, 3 << 31)] == [
        (1 << 31) - 1,
        (2 << 31) - 2,
        (3 << 31) - 3,
        3 << 31,
    ]


COPY = PartitionCopy(
    log_start=0, end=20, term=1, pieces=(Piece("f", 0, 9, 0, 0, 10, 1), Piece("g", 0, 9, 0, 10, 20, 1))
)
HERE = {"f", "g"}


@pytest.mark.parametrize(
    ("log_start", "end", "files", "only_at_end", "pieces"),
    [
        (0, 30, HERE, None, 2),
        (12, 30, HERE, None, 1),
        (20, 30, HERE, None, 0),
        (25, 30, HERE, None, -1),
        (0, 30, {"g"}, None, -1),
        (0, 30, HERE, 20, -1),
        (0, 20, HERE, 10, -1),
        (0, 20, HERE, 20, 2),
    ],
)
def test_an_earlier_copy_is_used_as_far_as_it_is_right(
    log_start: int, end: int, files: set[str], only_at_end: int | None, pieces: int
) -> None:
    """-1: nothing of it."""
    found = usable(COPY, files, log_start=log_start, end=end, term=1, only_at_end=only_at_end)
    assert (found.log_start, found.end) == (log_start, log_start if pieces < 0 else 20)
    assert len(found.pieces) == max(0, pieces)


def test_only_files_that_are_written_count() -> None:
    assert durable(COPY, {"f"}).end == 10
    assert durable(COPY, {"g"}) == PartitionCopy(log_start=0, end=0, term=1)
    assert COPY.up_to(15).end == 10


def test_a_snapshot_that_is_cut_short_is_recognised() -> None:
    data = encode(Snapshot(id="i", created_ms=1, cluster="c"))
    assert decode(data).id == "i"
    for size in (0, 5, len(data) // 2, len(data) - 1):
        with pytest.raises(CorruptBatch):
            decode(data[:size])
