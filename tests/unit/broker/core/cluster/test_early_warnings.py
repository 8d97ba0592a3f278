"""From when limits and tokens are announced, and that many make one line."""

from __future__ import annotations

import pytest

from millpond_broker.core.access.credentials import Token
from millpond_broker.core.cluster.early_warnings import DAY_MS, Use, expiring_tokens, near_limits


@pytest.mark.parametrize(
    ("life_days", "now_ms", "says"),
    [
        (90, 76 * DAY_MS - 1, ""),
        (90, 76 * DAY_MS, "a token expires within 14 days"),
        (90, 90 * DAY_MS - 1, "a token expires within a day"),
        (90, 90 * DAY_MS, ""),
        (8, 6 * DAY_MS - 1, ""),
        (8, 6 * DAY_MS, "a token expires within 2 days"),
        (6, 6 * DAY_MS - 1, ""),
    ],
)
def test_a_token_is_announced_near_its_end(life_days: int, now_ms: int, says: str) -> None:
    tokens = [Token("shop", b"", 0, life_days * DAY_MS), Token("for ever", b"")]
    assert expiring_tokens(tokens, now_ms) == says


def test_many_tokens_make_one_line() -> None:
    tokens = [Token("device", b"", 0, 90 * DAY_MS + number) for number in range(2000)]
    assert expiring_tokens(tokens, 85 * DAY_MS) == "2,000 tokens expire soon, the first within 5 days"


def test_limits_make_one_line_with_the_fullest_first() -> None:
    assert near_limits([Use("a", 79, 100)]) == ""
    uses = [Use(f"q{used}", used, 100) for used in range(101)]
    assert near_limits(uses) == "q100 (100 of 100), q99 (99 of 100), q98 (98 of 100) and 18 more"
