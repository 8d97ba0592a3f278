"""Limits on the depth of a JSON text and the number of its parts, which are checked before it is parsed.

A parser makes an object of a hundred bytes or more from as few as two bytes of text, so a limit on bytes does
not bound memory. The checks look only at the punctuation outside strings.

Every JSON body goes through `count_items`. `message_bodies` and `routes.producing` check further counts with
`check_count`.
"""

from __future__ import annotations

from array import array
from itertools import accumulate
from typing import Final

from millpond.errors import InvalidRequest
from millpond_gateway.http.errors import Refusal

DEPTH_MAX: Final = 200
"""The limit for the nesting of objects and lists. Parsers recurse, and Python's stack has 1,000 frames."""
ITEMS_MAX: Final = 1_000_000
"""The limit for all names and values in objects and lists together. An empty object or list counts as holding
one item.
"""
MESSAGES_MAX: Final = 100_000
"""The limit for the items of the outermost list."""

_STEP_BYTES: Final = 1 << 16
_BRACES_AS_BRACKETS: Final = bytes.maketrans(b"{}", b"[]")
_OTHER_BYTES: Final = bytes(set(range(256)).difference(b'[]{},:"'))
_BRACKETS_AS_STEPS: Final = bytes.maketrans(b"[]", b"\x01\xff")
"""Turns `[` into 1 and `]` into -1, as signed bytes. Their running sum is the depth."""


def check_count(count: int, count_max: int, what: str) -> None:
    """Raise Refusal if a request has more than `count_max` of something."""
    if count > count_max:
        raise Refusal(413, "REQUEST_TOO_LARGE", f"a request may have {count_max:,} {what}; send several")


def count_items(text: bytes) -> int:
    """Return the number of items in a JSON text, or an upper bound if the text is short.

    Raises InvalidRequest and Refusal beyond the limits. The text need not be valid.
    """
    # So short a text cannot exceed any limit.
    if len(text) <= DEPTH_MAX:
        return len(text) // 2
    punctuation = _punctuation_of(text)
    # Each item follows an opening bracket, a comma or a colon.
    items = len(punctuation) - punctuation.count(b"]")
    check_count(items, ITEMS_MAX, "names and values of JSON")
    # Valid JSON has at most two brackets for each item, so the rest can be cut off.
    steps = punctuation.translate(_BRACKETS_AS_STEPS, b",:")[: 2 * items]
    depths = list(accumulate(array("b", steps)))
    if max(depths, default=0) > DEPTH_MAX:
        raise InvalidRequest(reason=f"the body is nested more than {DEPTH_MAX} levels deep")
    if items > MESSAGES_MAX:  # the depth is 1 after the first bracket, and after each message
        check_count(depths.count(1) - 1, MESSAGES_MAX, "messages")
    return items


def _punctuation_of(text: bytes) -> bytes:
    """Return the commas, colons and brackets outside strings, with braces as brackets."""
    # Drop escaped backslashes and quotes, so that each remaining quote begins or ends a string.
    if b"\\" in text:
        text = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = text.translate(_BRACES_AS_BRACKETS, _OTHER_BYTES).replace(b'""', b"")
    outside = []
    is_in_string = 0
    for start in range(0, len(marks), _STEP_BYTES):  # in steps, since `split` makes an object of each part
        parts = marks[start : start + _STEP_BYTES].split(b'"')
        outside.append(b"".join(parts[is_in_string::2]))
        is_in_string ^= (len(parts) - 1) % 2
    return b"".join(outside)
