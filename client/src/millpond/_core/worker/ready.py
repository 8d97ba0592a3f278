"""The queue of messages that may start. `Message` objects are created a few at a time, as they are needed.

Thousands of waiting objects would keep Python's garbage collector busy.

Each `Tier` (`tier.py`) fills a `Ready`, and `prefetcher.py` takes from it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import repeat
from operator import attrgetter
from typing import Any, Final, NamedTuple

from millpond._core.consumer.record_batch import RecordBatch
from millpond._core.queue_topics import revived
from millpond._core.worker.lease import Lease
from millpond._core.worker.messages import Message
from millpond.wire.companions import EXPIRES
from millpond.wire.records.record import NO_HEADERS, Record, mark_steering

MESSAGES_PER_FILL: Final = 250
"""How many `Message` objects are created at once."""


class Now(NamedTuple):
    """The current time on two clocks: `s`, seconds of the event loop's clock, and `ms`, ms since 1970."""

    s: float
    ms: float


class Part(NamedTuple):
    """The records of a batch from index `first` up to `last` (exclusive), which arrived at `now`."""

    batch: RecordBatch[Any, Any]
    first: int
    last: int
    lease: Lease
    now: Now
    ttl_ms: int = 0
    """The time to live of the messages, counted from their timestamps; 0: unlimited."""

    def messages(self) -> list[Message[Any, Any]]:
        """Create the messages of this part."""
        messages = _create_messages(self.batch, self.first, self.last, self.lease, self.now)
        if self.ttl_ms:
            _apply_queue_ttl(messages, self.ttl_ms, self.now)
        return messages


class Ready:
    """A queue of messages: objects at the front, followed by parts of batches that are not converted yet."""

    __slots__ = ("_parts", "_sized_bytes", "_sized_count", "_sizes", "count", "made", "may_expire")

    def __init__(self) -> None:
        self.made: Final[deque[Message[Any, Any]]] = deque()
        """The messages at the front. `fill` creates more when it is empty."""
        self.may_expire = False
        """Whether some messages may have an expiry time."""
        self._parts: deque[Part] = deque()
        self.count = 0
        """The number of messages in `made` and `_parts`."""
        self._sizes: deque[tuple[int, int]] = deque()
        """A (number of messages, bytes of each) for each addition, oldest first. Taking a message does not
        update this, to keep that cheap. `size_bytes` catches up.
        """
        # The messages and the bytes that `_sizes` adds up to.
        self._sized_count = self._sized_bytes = 0

    def _count_in(self, count: int, lease: Lease) -> None:
        self.count += count
        self._sizes.append((count, lease.message_bytes))
        self._sized_count += count
        self._sized_bytes += count * lease.message_bytes

    def size_bytes(self) -> int:
        """Estimate the memory that the messages take."""
        while self._sized_count > self.count:
            count, message_bytes = self._sizes.popleft()
            removed = min(count, self._sized_count - self.count)
            if removed < count:
                self._sizes.appendleft((count - removed, message_bytes))
            self._sized_count -= removed
            self._sized_bytes -= removed * message_bytes
        return self._sized_bytes

    def add(self, part: Part) -> None:
        """Add the records of a part at the end."""
        count = part.last - part.first
        if 2 * count < len(part.batch.offsets):  # a few messages must not keep a large batch in memory
            small_batch = part.batch.slice(part.first, part.last)
            part = Part(small_batch, 0, count, part.lease, part.now, part.ttl_ms)
        self._parts.append(part)
        self._count_in(count, part.lease)
        if not self.may_expire:
            # A message's own time to live is in a header.
            self.may_expire = part.ttl_ms > 0 or part.batch.has_headers

    def extend(self, messages: list[Message[Any, Any]], lease: Lease) -> None:
        """Add messages of one lease in an ordered partition. They overtake the unordered ones in parts."""
        self.may_expire = self.may_expire or {*map(attrgetter("expires_at"), messages)} != {None}
        self.made.extend(messages)
        self._count_in(len(messages), lease)

    def fill(self) -> None:
        """Create the next messages from the first part. There must be a part."""
        part = self._parts.popleft()
        if part.last - part.first > MESSAGES_PER_FILL:
            self._parts.appendleft(part._replace(first=part.first + MESSAGES_PER_FILL))
            part = part._replace(last=part.first + MESSAGES_PER_FILL)
        self.made.extend(part.messages())

    def popleft(self) -> Message[Any, Any]:
        """Remove and return the first message. There must be one."""
        if not self.made:
            self.fill()
        self.count -= 1
        return self.made.popleft()

    def remove(self, lease: Lease, offset: int) -> Message[Any, Any] | None:
        """Remove and return a lease's message at this offset of its partition; None if it is not here."""
        # Create the messages up to the lease's last part, so that the message can be removed by itself.
        numbers = (number for number, part in enumerate(self._parts, 1) if part.lease is lease)
        for _ in range(max(numbers, default=0)):
            self.made.extend(self._parts.popleft().messages())
        for index, message in enumerate(self.made):
            if message.lease is lease and message.offset + lease.shift == offset:
                del self.made[index]
                self.count -= 1
                return message
        return None

    def drop(self, is_gone: Callable[[Lease], bool]) -> None:
        """Forget the messages of some leases."""
        kept = [message for message in self.made if not is_gone(lease_of(message))]
        self.made.clear()
        self.made.extend(kept)
        self._parts = deque(part for part in self._parts if not is_gone(part.lease))
        self.count = len(kept) + sum([part.last - part.first for part in self._parts])


def lease_of(message: Message[Any, Any]) -> Lease:
    """The lease that a message belongs to."""
    lease = message.lease
    assert isinstance(lease, Lease), "it came from a broker"
    return lease


def _create_messages(
    batch: RecordBatch[Any, Any], first: int, last: int, lease: Lease, now: Now
) -> list[Message[Any, Any]]:
    """Return the records of a batch from index `first` up to `last` as messages.

    `zip` and `map` build the tuples in C, without a call of Python code for each, as for a consumer's
    records.
    """
    part = batch
    if last - first != len(batch.offsets):
        part = batch.slice(first, last)
    has_headers = part.has_headers
    headers: Iterable[Any]
    if has_headers:
        headers = map(mark_steering, part.headers)
    else:
        headers = repeat(NO_HEADERS)
    columns = zip(
        repeat(part.topic),
        repeat(part.partition),
        part.offsets,
        part.timestamps,
        part.keys,
        part.values,
        headers,
        strict=False,
    )
    rows: Iterable[tuple[Any, ...]] = columns
    if lease.partition.is_redriven and first < last:
        (letter,) = columns  # redriven dead letters are leased one by one
        record = revived(Record(*letter))
        rows = [record]
        lease.shift = lease.start - record.offset
    messages: list[Message[Any, Any]] = list(map(tuple.__new__, repeat(Message), rows))
    for message in messages:
        message.lease = lease
    for index, error in part.errors.items():
        messages[index].bad = error
    if has_headers and not (lease.partition.has_letters or lease.is_redriven):  # dead letters do not expire
        for message in messages:
            expires_ms = message.headers.get(EXPIRES)
            if expires_ms is not None and expires_ms.isdigit():
                message.expires_at = now.s + (int(expires_ms) - now.ms) / 1000
    return messages


def _apply_queue_ttl(messages: Iterable[Message[Any, Any]], ttl_ms: int, now: Now) -> None:
    """Apply the queue's time to live, unless a message's own ends earlier."""
    for message in messages:
        expires_at = now.s + (message.timestamp + ttl_ms - now.ms) / 1000
        message.expires_at = min(expires_at, message.expires_at or expires_at)
