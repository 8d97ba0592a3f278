"""What `millpond bench load` makes of its measurements."""

from __future__ import annotations

import pytest

from millpond.cli.load import Measured


@pytest.mark.parametrize(
    ("seconds", "handled_ms", "verdict"),
    [
        (1.04, [5] * 200, "passed"),
        (2.0, [5] * 200, "failed: only 100 messages a second could be sent"),
        (1.0, [5] * 197, "failed: 3 messages were not handled"),
        (1.0, [5] * 190 + [80] * 10, "failed: p99 is 80 ms, more than 50"),
    ],
)
def test_a_verdict_names_what_was_missed(seconds, handled_ms, verdict):
    handled_ns = [each * 1_000_000 for each in handled_ms]
    measured = Measured(messages=200, seconds=seconds, acked_ns=[], handled_ns=handled_ns)
    assert measured.verdict(rate=200, p99_ms=50) == verdict
