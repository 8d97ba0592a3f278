"""Sets of offsets against Python's own sets."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from millpond.wire.ranges import OffsetSet, Range, ranges_of

ranges = st.tuples(st.integers(0, 40), st.integers(0, 40))


@given(st.lists(st.tuples(st.booleans(), ranges)), ranges)
def test_a_set_of_offsets_is_a_set(changes, asked):
    made, model = OffsetSet(), set()
    for is_added, (start, end) in changes:
        if is_added:
            made.add(start, end)
            model |= set(range(start, end))
        else:
            made.discard(start, end)
            model -= set(range(start, end))
        parts = list(made)
        assert {offset for start, end in parts for offset in range(start, end)} == model
        assert all(before.end < after.start for before, after in pairwise(parts))
    wanted = set(range(*asked))
    assert {offset for part in made.within(*asked) for offset in range(*part)} == wanted & model
    assert {offset for part in made.missing(*asked) for offset in range(*part)} == wanted - model
    assert ranges_of(sorted(model, reverse=True)) == list(made)
    assert made.count == len(model)
    assert [offset in made for offset in range(41)] == [offset in model for offset in range(41)]
    assert made.copy() == made == OffsetSet(made)


def test_pop_removes_a_range_and_returns_what_the_set_had_of_it():
    offsets = OffsetSet([(0, 3), (5, 9)])
    assert offsets.pop(Range(2, 6)) == [(2, 3), (5, 6)]
    assert (list(offsets), offsets.count) == ([(0, 2), (6, 9)], 5)
    assert offsets.pop(Range(0, 2)) == [(0, 2)]
    assert offsets.pop(Range(6, 9)) == [(6, 9)]
    assert (offsets.pop(Range(6, 9)), offsets.count) == ([], 0)


def test_the_offsets_before_one_are_counted_from_either_side():
    offsets = OffsetSet([(1, 4), (6, 7), (9, 12), (14, 16), (18, 21)])
    for end in range(23):
        assert offsets.count_before(end) == sum(offset in offsets for offset in range(end))
    assert OffsetSet().count_before(5) == 0
