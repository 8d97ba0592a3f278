"""The stored format of a scheduled message: a fixed head, optional fields marked by flags, and the value.

A coordinator that loads its log reads only each message's head, and its id if it has one.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from millpond.wire.companions import DUE, EXPIRES, LAST_RUN, PRIORITIES
from millpond.wire.schedules import version_of

MESSAGE: Final = 1
"""The first byte of a message. Other events begin with `[`."""
_HEAD: Final = struct.Struct(">BBQ16s")
"""The fixed head: MESSAGE, the flags, the due time in ms, and the topic id."""
_NUMBER: Final = struct.Struct(">Q")
NUMBER_BYTES: Final = _NUMBER.size
_SHORT: Final = struct.Struct(">H")
_LONG: Final = struct.Struct(">I")
_HAS_NUMBER: Final = 1
_HAS_ID: Final = 2
_HAS_PRIORITY: Final = 4
_HAS_CRON: Final = 8
_HAS_KEY: Final = 16
_HAS_HEADERS: Final = 32
_HAS_VALUE: Final = 64
_HAS_OWNER: Final = 128
"""The last free flag. A message with further parts needs another first byte."""
_UNUSUAL: Final = _HAS_NUMBER | _HAS_ID | _HAS_PRIORITY
"""The flags whose parts `decode_head` must read in addition to the fixed head."""

NORMAL: Final = PRIORITIES.index("normal")
"""The index of the default priority, whose messages go to the topic itself."""
NEW: Final = -1
"""The `number` of a message whose record is its first copy. Its number is then the offset of that record."""
TIME_DIGITS_MAX: Final = 16
"""A time in a header is ignored unless it has fewer digits than this."""
RUN_TTL: Final = "millpond-run-ttl"
"""A header of a stored cron schedule: each run's time to live, in ms. A produced run has `EXPIRES`
instead.
"""
_DELAYED_AT: Final = b"\xff"
"""The name of the first header, if that stores `delayed_at_ms`. It is not valid UTF-8, so no user's header
has this name.
"""
_DELAY_HEAD: Final = _LONG.pack(len(_DELAYED_AT)) + _DELAYED_AT + _LONG.pack(_NUMBER.size)
_ONLY_DELAY: Final = _LONG.pack(1) + _DELAY_HEAD
"""How the headers of a delayed message begin if it has no others."""


class Message(NamedTuple):
    """A scheduled message, with its due time and destination topic."""

    due_ms: int
    topic_id: bytes
    value: bytes | None
    key: bytes | None = None
    headers: tuple[tuple[str, bytes], ...] = ()
    id: str = ""
    """The id that the user chose, or a generated one that does not follow from `number` (rule S2)."""
    priority: int = NORMAL
    cron: str = ""
    timezone: str = ""
    number: int = NEW
    """The offset at which the message was first written, or NEW if this record is the first copy."""
    owner: str = ""
    """The principal that scheduled the message. Empty if unknown, and then any writer may cancel it."""
    delayed_at_ms: int = 0
    """When the delay of a delayed message began; 0 for other messages. See rule S5."""

    @property
    def size_bytes(self) -> int:
        """The size of the key, value and headers as they will be produced."""
        size = len(self.key or b"") + len(self.value or b"")
        for name, value in self.produced_headers:
            size += len(name.encode()) + len(value)
        return size

    @property
    def last_run_ms(self) -> int:
        """When the previous run was due, or 0 if there was none."""
        text = next((value for name, value in self.headers if name == LAST_RUN), b"")
        return min(int(text), self.due_ms) if text.isdigit() and len(text) < TIME_DIGITS_MAX else 0

    @property
    def ttl_ms(self) -> int:
        """The time to live of each run of a cron schedule, or 0 for no limit."""
        text = next((value for name, value in self.headers if name == RUN_TTL), b"") if self.cron else b""
        return int(text) if text.isdigit() and len(text) < TIME_DIGITS_MAX else 0

    @property
    def given_headers(self) -> tuple[tuple[str, bytes], ...]:
        """The headers that the client has set, without the internal `RUN_TTL`."""
        return tuple(header for header in self.headers if header[0] != RUN_TTL) if self.cron else self.headers

    @property
    def produced_headers(self) -> tuple[tuple[str, bytes], ...]:
        """The headers with which the message is produced."""
        if not self.cron:
            return self.headers
        headers = (*self.given_headers, (DUE, str(self.due_ms).encode()))
        return (
            (*headers, (EXPIRES, str(self.due_ms + ttl_ms).encode())) if (ttl_ms := self.ttl_ms) else headers
        )

    @property
    def version(self) -> str:
        """What a cancellation names, so that it spares a replacement (rule S1)."""
        when = (self.cron, self.timezone) if self.cron else self.due_ms
        return version_of(self.value, self.key, self.headers, priority=PRIORITIES[self.priority], when=when)

    def as_single_run(self) -> Message:
        """Return a copy that is produced with the same headers, but does not recur. It has no id, which may
        belong to another message by now.
        """
        return self._replace(headers=self.produced_headers, id="", cron="", timezone="")

    def after(self, last_run_ms: int) -> Message:
        """Return a copy whose header records `last_run_ms` as the previous run."""
        headers = [header for header in self.headers if header[0] != LAST_RUN]
        return self._replace(headers=(*headers, (LAST_RUN, str(last_run_ms).encode())))


class Head(NamedTuple):
    """The fields of a stored message that are needed to rebuild the index from the log."""

    due_ms: int
    topic_id: bytes
    priority: int
    number: int
    id: bytes


def encode_message(message: Message) -> bytes:
    """Encode a message for the log."""
    flags = 0
    parts = []
    if message.number != NEW:
        flags |= _HAS_NUMBER
        parts.append(_NUMBER.pack(message.number))
    if message.id:
        flags |= _HAS_ID
        parts += _length_prefixed(_SHORT, message.id.encode())
    if message.priority != NORMAL:
        flags |= _HAS_PRIORITY
        parts.append(bytes((message.priority,)))
    if message.cron:
        flags |= _HAS_CRON
        parts += _length_prefixed(_SHORT, message.cron.encode())
        parts += _length_prefixed(_SHORT, message.timezone.encode())
    if message.key is not None:
        flags |= _HAS_KEY
        parts += _length_prefixed(_LONG, message.key)
    if message.headers or message.delayed_at_ms:
        flags |= _HAS_HEADERS
        parts.append(_LONG.pack(len(message.headers) + bool(message.delayed_at_ms)))
        if message.delayed_at_ms:
            parts.append(_DELAY_HEAD + _NUMBER.pack(message.delayed_at_ms))
        for name, value in message.headers:
            parts += _length_prefixed(_LONG, name.encode())
            parts += _length_prefixed(_LONG, value)
    if message.owner:
        flags |= _HAS_OWNER
        parts += _length_prefixed(_SHORT, message.owner.encode())
    if message.value is not None:
        flags |= _HAS_VALUE
        parts.append(message.value)
    return b"".join((_HEAD.pack(MESSAGE, flags, message.due_ms, message.topic_id), *parts))


def _length_prefixed(length: struct.Struct, data: bytes) -> tuple[bytes, bytes]:
    return length.pack(len(data)), data


def with_number(data: bytes, number: int) -> bytes:
    """Return an encoded message with its number added, so that it keeps the number when it is rewritten."""
    _, flags, *others = _HEAD.unpack_from(data)
    if flags & _HAS_NUMBER:
        return data
    head = _HEAD.pack(MESSAGE, flags | _HAS_NUMBER, *others)
    return b"".join((head, _NUMBER.pack(number), memoryview(data)[_HEAD.size :]))


def is_recurring(data: bytes) -> bool:
    """Whether an encoded message recurs."""
    return bool(data[1] & _HAS_CRON)


def plain_head(data: bytes) -> tuple[int, bytes] | None:
    """Return the due time and topic id of a message without number, id or priority. Else return None."""
    if data[0] != MESSAGE or data[1] & _UNUSUAL:
        return None
    _, _, due_ms, topic_id = _HEAD.unpack_from(data)
    return due_ms, topic_id


def latest_delay_start_ms(records: Iterable[bytes]) -> int:
    """Return an upper bound on the `delayed_at_ms` of these records. It searches their bytes, and does not
    decode them.
    """
    latest_ms = 0
    for data in records:
        start = data.find(_DELAY_HEAD) + len(_DELAY_HEAD)
        if len(_DELAY_HEAD) <= start <= len(data) - _NUMBER.size:
            latest_ms = max(latest_ms, *_NUMBER.unpack_from(data, start))
    return latest_ms


def decode_head(data: bytes) -> Head:
    """Decode only the fields that the index needs, skipping key, headers and value."""
    _, flags, due_ms, topic_id = _HEAD.unpack_from(data)
    if not flags & _UNUSUAL:
        return Head(due_ms, topic_id, NORMAL, NEW, b"")
    reader = _Reader(data, flags)
    number = reader.number()
    chosen = reader.id()
    priority = reader.priority()
    return Head(due_ms, topic_id, priority, number, chosen)


def decode_message(data: bytes) -> Message:
    """Decode the result of `encode_message`."""
    _, flags, due_ms, topic_id = _HEAD.unpack_from(data)
    if flags == _HAS_VALUE:  # this case and the next are the common ones
        return Message(due_ms, topic_id, data[_HEAD.size :])
    if flags == _HAS_VALUE | _HAS_HEADERS and data.startswith(_ONLY_DELAY, _HEAD.size):
        at = _HEAD.size + len(_ONLY_DELAY)
        (delayed_at_ms,) = _NUMBER.unpack_from(data, at)
        return Message(due_ms, topic_id, data[at + _NUMBER.size :], delayed_at_ms=delayed_at_ms)
    reader = _Reader(data, flags)
    number = reader.number()
    chosen = reader.id()
    priority = reader.priority()
    has_cron = flags & _HAS_CRON
    cron = reader.length_prefixed(_SHORT).decode() if has_cron else ""
    timezone = reader.length_prefixed(_SHORT).decode() if has_cron else ""
    key = reader.length_prefixed(_LONG) if flags & _HAS_KEY else None
    count = reader.integer(_LONG) if flags & _HAS_HEADERS else 0
    delayed_at_ms = reader.delayed_at_ms() if count else 0
    headers = tuple(
        (reader.length_prefixed(_LONG).decode(), reader.length_prefixed(_LONG))
        for _ in range(count - bool(delayed_at_ms))
    )
    owner = reader.length_prefixed(_SHORT).decode() if flags & _HAS_OWNER else ""
    value = data[reader.at :] if flags & _HAS_VALUE else None
    return Message(
        due_ms,
        topic_id,
        value,
        key,
        headers,
        chosen.decode(),
        priority,
        cron,
        timezone,
        number,
        owner,
        delayed_at_ms,
    )


class _Reader:
    """Reads the optional fields after a stored message's fixed header, in order."""

    def __init__(self, data: bytes, flags: int) -> None:
        self._data = data
        self._flags = flags
        self.at = _HEAD.size

    def number(self) -> int:
        return self.integer(_NUMBER) if self._flags & _HAS_NUMBER else NEW

    def id(self) -> bytes:
        return self.length_prefixed(_SHORT) if self._flags & _HAS_ID else b""

    def delayed_at_ms(self) -> int:
        if not self._data.startswith(_DELAY_HEAD, self.at):
            return 0
        self.at += len(_DELAY_HEAD)
        return self.integer(_NUMBER)

    def priority(self) -> int:
        if not self._flags & _HAS_PRIORITY:
            return NORMAL
        self.at += 1
        return self._data[self.at - 1]

    def integer(self, kind: struct.Struct) -> int:
        (found,) = kind.unpack_from(self._data, self.at)
        self.at += kind.size
        assert isinstance(found, int), "all kinds are whole numbers"
        return found

    def length_prefixed(self, length: struct.Struct) -> bytes:
        size = self.integer(length)
        self.at += size
        return self._data[self.at - size : self.at]
