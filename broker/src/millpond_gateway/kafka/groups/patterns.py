"""Regular expressions for pattern subscriptions. RE2 matches in linear time, whatever clients send.

Classic members match patterns themselves.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

CHARACTERS_MAX: Final = 1024
PATTERN_BYTES_MAX: Final = 1 << 20
"""The memory that one compiled pattern may take."""


@lru_cache(maxsize=1000)
def _compile_pattern(pattern: str) -> Any | None:
    import re2  # noqa: PLC0415 - few clients use patterns

    options = re2.Options()
    options.log_errors = False
    options.max_mem = PATTERN_BYTES_MAX
    try:
        return re2.compile(pattern, options) if len(pattern) <= CHARACTERS_MAX else None
    except re2.error:
        return None


def is_valid_pattern(pattern: str) -> bool:
    """Whether this is a valid regular expression in RE2 syntax, which Kafka uses."""
    return _compile_pattern(pattern) is not None


def matching_names(pattern: str, names: Iterable[str]) -> frozenset[str]:
    """Return the names that a pattern matches in full."""
    compiled = _compile_pattern(pattern)
    return frozenset(name for name in names if compiled is not None and compiled.fullmatch(name))
