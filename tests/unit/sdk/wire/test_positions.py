"""Positions of records in errors."""

from __future__ import annotations

import pytest

from millpond.wire.positions import CUT, positions_in, positions_text


@pytest.mark.parametrize(
    ("positions", "text"),
    [([], ""), ([0], "0"), ([0, 1, 2, 7], "0-2,7"), ([3, 5, 6], "3,5-6")],
)
def test_runs_are_short(positions: list[int], text: str) -> None:
    assert positions_text(positions, 100) == text
    assert positions_in(text) == set(positions)


def test_what_has_no_room_is_left_out() -> None:
    text = positions_text(range(0, 1000, 2), 50)
    assert len(text) <= 50 + len(CUT)
    assert text.endswith(CUT)
    assert positions_in(text) < set(range(0, 1000, 2))
    assert positions_in("1,2,30…") == {1, 2}
