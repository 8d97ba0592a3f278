"""Refuses a JSON text with too many values before it is parsed. Parsed, they take up to thirty times its
size.
"""

from __future__ import annotations

import re
from itertools import islice
from typing import Final

VALUES_MAX: Final = 1_000_000
"""The most keys and values of one text. No record of the default size has that many."""

_VALUE: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"?|[\[{]|[^\s"\[\]{},:]++', re.DOTALL)


def check_size(text: str) -> None:
    """Raise ValueError if the text has too many keys and values."""
    # A text this short cannot have too many, because each value takes a separator or a bracket too.
    if len(text) <= 2 * VALUES_MAX:
        return
    # A Python loop and not one call of `findall`, so that other threads get to run.
    count = sum(1 for _ in islice(_VALUE.finditer(text), VALUES_MAX + 1))
    if count > VALUES_MAX:
        raise ValueError(f"has more than {VALUES_MAX:,} keys and values")
