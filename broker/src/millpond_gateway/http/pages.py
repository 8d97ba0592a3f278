"""Pagination. Each page has a cursor for the next one, an opaque text that callers send back."""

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


class Page(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Which part of a list: by default all of it."""

    limit: Count | None = None
    after: After = None


def page_of(
    items: Iterable[T], wanted: Page, key: Callable[[T], K], kind: type[K]
) -> tuple[list[T], str | None]:
    """Return one page of the items, sorted by `key`, and the cursor of the next page, or None.

    A key is the last one of a page, so that items may come and go between two pages. Raises InvalidRequest.
    """
    found = sorted(items, key=key)  # type: ignore[arg-type]  # keys are texts and tuples of them
    if wanted.after is not None:
        last: Any = decode_cursor(wanted.after, kind)
        found = [item for item in found if key(item) > last]
    if wanted.limit is None or len(found) <= wanted.limit:
        return found, None
    page = found[: wanted.limit]
    return page, encode_opaque(key(page[-1]))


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
