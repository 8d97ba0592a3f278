"""An excerpt has exactly the wanted records of its batch, whichever columns that has."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from millpond.wire.ranges import ranges_of
from millpond.wire.records.batch import decode_batch, encode_batch, parse_batch
from millpond.wire.records.compression import Codec
from millpond.wire.records.excerpts import Unpacked
from millpond.wire.records.record import Headers
from millpond_broker.queues import unpacked

BLOBS = st.none() | st.binary(max_size=3)
HEADERS = st.dictionaries(st.sampled_from(["a", "é"]), st.binary(max_size=3)).map(Headers)
ROWS = st.lists(st.tuples(BLOBS, BLOBS, HEADERS, st.integers(0, 2)), min_size=1, max_size=12)
OFFSETS = st.sets(st.integers(0, 11), min_size=1)


@given(ROWS, st.sets(st.sampled_from(["keys", "headers"])), st.tuples(OFFSETS, OFFSETS))
def test_excerpts_and_their_blocks_have_the_wanted_records(rows, names, cuts):
    values, keys, headers, times = zip(*rows, strict=True)
    columns = {name: {"keys": keys, "headers": headers}[name] for name in names}
    batch = encode_batch(values, times, codec=Codec.ZSTD, **columns)
    expected = decode_batch(batch).records("t", 0)
    for wanted in cuts:
        if batch.header.record_count:
            batch = parse_batch(Unpacked(batch).excerpt(ranges_of(sorted(wanted))).data)
        expected = [record for record in expected if record.offset in wanted]
        assert decode_batch(batch).records("t", 0) == expected
        if expected:
            cut = [parse_batch(Unpacked(batch).block(offset, 250).data) for offset in range(len(rows))]
            spans = {each: range(each.header.base_offset, each.header.next_offset) for each in cut}
            assert all(offset in spans[each] for offset, each in enumerate(cut))
            assert [offset for span in spans.values() for offset in span] == [*range(len(rows))]
            assert [record for each in spans for record in decode_batch(each).records("t", 0)] == expected


def test_a_broker_keeps_the_batches_that_it_used_last_within_a_bound_and_not_for_long(monkeypatch):
    batch, kept = Unpacked(encode_batch([b"x"] * 9, 0)), unpacked.Recent()
    monkeypatch.setattr(unpacked, "BYTES_MAX", 2 * batch.size_bytes)
    for leader in "abc":
        kept.add(leader, batch, 0.0)
        assert kept.find("a", 8, 0.0) is batch
    assert [kept.find("b", 0, 0.0), kept.find("c", 0, 0.0), kept.find("c", 9, 0.0)] == [None, batch, None]
    kept.trim(unpacked.IDLE_SECONDS)
    assert not kept.size_bytes


def test_keys_that_take_turns_in_more_batches_than_fit_find_their_next_records(monkeypatch):
    batch, kept = Unpacked(encode_batch([bytes(1000)] * 500, 0)), unpacked.UnpackedBatches()
    monkeypatch.setattr(unpacked, "BYTES_MAX", batch.size_bytes)
    for leader in range(20):
        kept.add(leader, batch, 0, 0.0)
    assert all(kept.find(leader, 1, 0.0) for leader in range(20))
    assert kept.find(0, 499, 0.0) is None
