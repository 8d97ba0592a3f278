"""Pagination. Each page has a cursor for the next one, an opaque text that callers send back.

The gateway keeps nothing between pages, so any gateway can serve the next one. The handlers in `routes/` call
`page_of` and `listing_of`. The same opaque encoding serves for the ids of members (`members`) and the cursors
of scans (`steps`).
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Callable, Iterable
from typing import Annotated, Any, TypeVar

import msgspec

from millpond import TopicPartition
from millpond.errors import InvalidRequest
from millpond_gateway.http.operations import Count, Offset, Partition

T = TypeVar("T")
K = TypeVar("K")

Next = Annotated[
    str | None,
    msgspec.Meta(description="Ask for the next page with this as `after`. Null on the last page."),
]
After = Annotated[str | None, msgspec.Meta(description="The `next` of the page before.")]


Offsets = dict[str, dict[Partition, Offset]]
"""The next offset for each topic and partition."""


Search = Annotated[str, msgspec.Meta(max_length=1000, description="A part of the name, in any case.")]
Rows = Annotated[int, msgspec.Meta(ge=1, le=1000)]
Total = Annotated[int, msgspec.Meta(description="How many match, on all pages.")]


class Page(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Which part of a list: by default all of it."""

    search: Search = ""
    limit: Count | None = None
    after: After = None


class Listing(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Which part of a list: by default its first hundred."""

    search: Search = ""
    limit: Rows = 100
    after: After = None


def page_of(
    items: Iterable[T], wanted: Page, key: Callable[[T], K], kind: type[K]
) -> tuple[list[T], str | None]:
    """Return one page of the items and the cursor of the next, as `listing_of` does."""
    return listing_of(items, wanted, key, kind)[:2]


def listing_of(
    items: Iterable[T], wanted: Page | Listing, key: Callable[[T], K], kind: type[K]
) -> tuple[list[T], str | None, int]:
    """Return one page of the items, sorted by `key`; the cursor of the next page, or None; and how many items
    match.

    `wanted.search` is looked for in the strings that an item's key consists of. A cursor is the last key of a
    page, so that items may come and go between pages. `kind` is the type of the keys, into which a cursor is
    decoded. Raises InvalidRequest.
    """
    if search := wanted.search.casefold():
        items = [item for item in items if search in _text_of(key(item)).casefold()]
    found = sorted(items, key=key)  # type: ignore[arg-type]  # keys are texts, numbers and tuples of them
    total = len(found)
    if wanted.after is not None:
        last: Any = decode_cursor(wanted.after, kind)
        found = [item for item in found if key(item) > last]
    if wanted.limit is None or len(found) <= wanted.limit:
        return found, None, total
    page = found[: wanted.limit]
    return page, encode_opaque(key(page[-1])), total


def _text_of(key: object) -> str:
    return " ".join(part for part in (key if isinstance(key, tuple) else (key,)) if isinstance(part, str))


def decode_cursor(text: str, kind: type[K]) -> K:
    """Decode the cursor `after`. Raises InvalidRequest."""
    try:
        return decode_opaque(text, kind)
    except ValueError:
        raise InvalidRequest(
            reason="parameter 'after' must be the `next` value of a page of this list"
        ) from None


def flatten_offsets(offsets: Offsets) -> dict[TopicPartition, int]:
    """Flatten offsets by topic and partition into the SDK's mapping from TopicPartition to offset."""
    return {
        TopicPartition(topic, partition): offset
        for topic, partitions in offsets.items()
        for partition, offset in partitions.items()
    }


def encode_opaque(value: object) -> str:
    """Encode a value as a text that is safe in a URL."""
    return base64.urlsafe_b64encode(msgspec.json.encode(value)).decode("ascii").rstrip("=")


def decode_opaque(text: str, kind: type[T]) -> T:
    """Decode a text from `encode_opaque`. Raises ValueError."""
    try:
        data = base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
        return msgspec.json.decode(data, type=kind)
    except (binascii.Error, RecursionError):
        raise ValueError(text) from None
