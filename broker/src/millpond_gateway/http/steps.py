"""Splits a long search or bulk change over many requests: each scans for a moment, and answers with a cursor
for the next.

The gateway keeps nothing between these requests. A `Walk` takes the steps of one request. A `Reach` lets a
bulk change affect only what its dry run has counted.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import aclosing
from typing import Annotated, Any, Final, Generic, TypeVar

import msgspec

from millpond import Record
from millpond.admin.scans import Cursor, Scan
from millpond.errors import InvalidRequest
from millpond_gateway.http.errors import encode
from millpond_gateway.http.pages import Next, decode_cursor, decode_opaque, encode_opaque
from millpond_gateway.http.readers import PIECE_BYTES_MAX

T = TypeVar("T")
R = TypeVar("R")

WORK_SECONDS: Final = 0.5
"""After this long, a request begins no further step."""
EACH_MAX: Final = 5000
"""The most items that one step takes from a partition."""

Scanned = Annotated[int, msgspec.Meta(description="How many messages this request has looked at.")]
Needle = Annotated[str, msgspec.Meta(max_length=1000)]
JsonField = Annotated[
    str, msgspec.Meta(max_length=1000, description="A field of JSON: PATH, or PATH=VALUE, as in user.id=7.")
]
Most = Annotated[
    Annotated[int, msgspec.Meta(ge=1)] | None,
    msgspec.Meta(description="The most that this step takes. Once it has that many, there is no `next`."),
]
Counted = Annotated[
    str | None,
    msgspec.Meta(
        description="How far a dry run has counted. Pass the latest one to its next step, and then to the "
        "change, which leaves out all that came later."
    ),
]


class Reach(msgspec.Struct, array_like=True):
    """How far a dry run has counted. The change that follows leaves out everything beyond.

    `ends` has the end offsets by topic and partition. `at_ms` is the latest time among the counted things
    that have no record. Both come from the counted things themselves, so no two clocks are compared.
    """

    ends: dict[str, dict[int, int]] = {}
    at_ms: int = 0

    @classmethod
    def of(cls, counted: str | None) -> Reach:
        """Decode the parameter `counted`. Raises InvalidRequest."""
        try:
            return cls() if counted is None else decode_opaque(counted, cls)
        except ValueError:
            raise InvalidRequest(reason="parameter 'counted' must be the `counted` of a dry run") from None

    def extend(self, topic: str, partition: int, end: int) -> None:
        """Include the offsets before `end`."""
        ends = self.ends.setdefault(topic, {})
        ends[partition] = max(end, ends.get(partition, 0))

    def add(self, place: Record[Any, Any] | int) -> None:
        """Include a record or a time, and all before it."""
        if isinstance(place, int):
            self.at_ms = max(self.at_ms, place)
        else:
            self.extend(place.topic, place.partition, place.offset + 1)

    def has(self, place: Record[Any, Any] | int) -> bool:
        """Whether a record or a time is included."""
        if isinstance(place, int):
            return place <= self.at_ms
        return place.offset < self.ends.get(place.topic, {}).get(place.partition, 0)


class Affected(msgspec.Struct, kw_only=True):
    """How many this request has changed, or would change. Repeat it until `next` is null, and add up."""

    count: int
    scanned: Scanned
    counted: Counted = None
    next: Next = None


async def verdicts(items: Iterable[T], matches: Callable[[T], bool]) -> list[bool]:
    """Return whether each item matches. This runs in a thread, since a large value can take seconds."""
    return await asyncio.to_thread(lambda: [matches(item) for item in items])


class Walk(Generic[T]):
    """One request's part of a scan. `cursor` is where the next request goes on, or None at the end."""

    def __init__(
        self, scan: Callable[[Cursor | None, int], Awaitable[Scan[T]]], after: Cursor | str | None
    ) -> None:
        """`scan(cursor, each)` takes one step from a cursor, with at most `each` items of each partition.
        `after` is where to begin. Raises InvalidRequest if it is a text that is no cursor.
        """
        self._scan = scan
        self.cursor = decode_cursor(after, Cursor) if isinstance(after, str) else after
        self.scanned = 0
        self.is_timed = True
        """False makes this request go on to the end of the scan."""
        self._step: Scan[T] = Scan([], lambda _: None)

    @property
    def next(self) -> str | None:
        """The cursor as the opaque text for an answer's `next`, or None at the end."""
        return None if self.cursor is None else encode_opaque(self.cursor)

    async def _steps(self, each: int) -> AsyncGenerator[Scan[T], None]:
        """Yield steps of a growing size, until the scan or the time is over."""
        loop = asyncio.get_running_loop()
        until = loop.time() + WORK_SECONDS
        while True:
            step = self._step = await self._scan(self.cursor, each)
            self.cursor, self.scanned = step.rest(len(step.items)), self.scanned + len(step.items)
            yield step
            if self.cursor is None or (self.is_timed and loop.time() >= until):
                return
            each = min(8 * each, EACH_MAX)

    def go_on_after(self, taken: int) -> None:
        """Move the cursor back to just after the first `taken` items of the current step."""
        self.cursor = self._step.rest(taken)
        self.scanned -= len(self._step.items) - taken

    async def all(self) -> AsyncIterator[list[T]]:
        """Yield the items of each step, until the scan or this request's time is over."""
        async for step in self._steps(EACH_MAX):
            yield step.items

    async def page(self, limit: int, rows_of: Callable[[list[T]], Awaitable[Iterable[R | None]]]) -> list[R]:
        """Return up to `limit` rows. `rows_of` gives a row for each item, or None to skip the item."""
        rows = list[R]()
        size_bytes = 0
        async with aclosing(self._steps(limit)) as steps:
            async for step in steps:
                for taken, row in enumerate(await rows_of(step.items), 1):
                    if row is not None:
                        rows.append(row)
                        size_bytes += len(encode(row))
                        if len(rows) == limit or size_bytes >= PIECE_BYTES_MAX:
                            self.go_on_after(taken)
                            return rows
        return rows
