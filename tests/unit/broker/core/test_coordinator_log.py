"""What a coordinator loads from its log (rules H6 and H7)."""

from __future__ import annotations

import pytest

from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.records.batch import decode_batch, encode_batch, parse_batch
from millpond_broker.core.coordinator_log import StoredState, event_batch, snapshot_batch


def stored(*batches, log_start=0):
    """What a log with these batches says."""
    state, offset = StoredState(log_start), log_start
    for data in batches:
        batch = parse_batch(data)
        decoded = decode_batch(batch._replace(header=batch.header._replace(base_offset=offset)))
        state.add(decoded)
        offset += len(decoded.values)
    return state


def test_a_complete_snapshot_stands_for_what_came_before_it():
    """Events between its slices came later."""
    state = stored(
        event_batch([b"a", b"b"], 0),
        snapshot_batch(2, [b"ab"], 0),
        event_batch([b"c"], 0),
        snapshot_batch(2, [b"more"], 0),
        snapshot_batch(2, [], 0),
        event_batch([b"d"], 0),
    )
    assert list(state.records()) == [b"ab", b"more", b"c", b"d"]
    assert (state.snapshot_bytes, state.event_bytes) == (6, 2)


def test_a_snapshot_that_was_given_up_does_not_count():
    given_up = snapshot_batch(1, [b"half"], 0)
    assert list(stored(event_batch([b"a"], 0), given_up, event_batch([b"b"], 0)).records()) == [b"a", b"b"]
    later = (snapshot_batch(3, [b"ab"], 0), snapshot_batch(3, [], 0))
    assert list(stored(event_batch([b"a"], 0), given_up, event_batch([b"b"], 0), *later).records()) == [b"ab"]


def test_a_log_that_lacks_its_beginning_is_refused_without_a_snapshot():
    with pytest.raises(CorruptBatch, match="begins at 5"):
        list(stored(event_batch([b"a"], 0), log_start=5).records())
    whole = (snapshot_batch(5, [b"all"], 0), snapshot_batch(5, [], 0))
    assert list(stored(*whole, log_start=5).records()) == [b"all"]


def test_a_record_of_a_kind_from_a_later_version_is_refused():
    with pytest.raises(UnsupportedFormat):
        stored(bytes(encode_batch([b"x"], 0, keys=[b"other"]).data))
