"""The items of a JSON text are counted without parsing it."""

from __future__ import annotations

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from millpond_gateway.http.json_limits import DEPTH_MAX, count_items

TEXTS = st.text('[]{},:"\\ a🐟', max_size=6)
VALUES = st.recursive(TEXTS | st.integers(), lambda part: st.lists(part) | st.dictionaries(TEXTS, part))


def items_in(value: object) -> int:
    if not isinstance(value, list | dict):
        return 0
    parts = [*value, *value.values()] if isinstance(value, dict) else value
    return max(len(parts), 1) + sum(map(items_in, parts))


@pytest.mark.simulations
@given(VALUES)
@settings(derandomize=True, database=None, deadline=None)
def test_the_count_is_that_of_the_parsed_value(value: object):
    assert count_items(json.dumps(value).encode() + b" " * DEPTH_MAX) == items_in(value)


def test_brackets_in_a_long_string_are_text():
    assert count_items(json.dumps(["[" * 200_001, [1, 2], '\\",' * 100_000]).encode()) == 5
