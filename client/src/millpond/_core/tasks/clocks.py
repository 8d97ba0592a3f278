"""Recognizes stored times that a wrong clock has written, so that they hold nothing up (rule S3)."""

from __future__ import annotations

from typing import Final

AHEAD_MS: Final = 600_000
"""How far the clocks of two machines may differ before one of them counts as wrong."""


def is_ahead(past_ms: int, now_ms: int) -> bool:
    """Whether the time of something that has already happened lies far in the future."""
    return past_ms > now_ms + AHEAD_MS
