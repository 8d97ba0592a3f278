"""The types that consumers return: `Record`, `Headers` and `TopicPartition`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from datetime import UTC, datetime
from itertools import chain, repeat
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, TypeVar

if TYPE_CHECKING:
    from millpond.wire.errors import MillpondError

K = TypeVar("K")
V = TypeVar("V")


class TopicPartition(NamedTuple):
    """A topic name and a partition number, which together identify a partition."""

    topic: str
    partition: int


class Headers(Mapping[str, bytes]):
    """A record's headers: an immutable mapping from `str` names to `bytes` values.

    If a name is repeated, a lookup returns its last value, and `Headers.multi_items` returns every pair.

    Args:
        headers: A mapping, or an iterable of `(name, value)` pairs.

    Raises:
        TypeError: A name is not `str`, or a value is not `bytes`.
        UnicodeEncodeError: A name cannot be encoded as UTF-8.
    """

    __slots__ = ("_items",)

    _items: tuple[tuple[str, bytes], ...]

    def __init__(self, headers: Mapping[str, bytes] | Iterable[tuple[str, bytes]] = ()) -> None:
        if isinstance(headers, Headers):
            pairs: Iterable[tuple[str, bytes]] = headers.multi_items()
            if type(headers) is _Consumed:
                pairs = [pair for pair in pairs if pair[0] not in NOT_PASSED_ON]
        else:
            pairs = headers.items() if isinstance(headers, Mapping) else headers
        self._items = tuple((name, value) for name, value in pairs)
        for name, value in self._items:
            if type(value) is _Steering:
                self._items = tuple(item for item in self._items if type(item[1]) is not _Steering)
            elif type(name) is not str or type(value) is not bytes:
                kinds = f"{type(name).__name__} to {type(value).__name__}"
                raise TypeError(f"headers must map str to bytes, but {name!r} maps {kinds}")
            if not name.isascii():
                name.encode()  # raises here, since encoding would fail the whole batch

    @classmethod
    def from_items(cls, items: tuple[tuple[str, bytes], ...]) -> Headers:
        """Create headers without checks, from pairs whose types are known, such as decoded ones."""
        made = cls.__new__(cls)
        made._items = items  # noqa: SLF001 - an alternative constructor
        return made

    def multi_items(self) -> tuple[tuple[str, bytes], ...]:
        """Return all `(name, value)` pairs in order, including repeated names."""
        return self._items

    def _measure(self) -> tuple[int, int]:
        """Return the number of pairs, and the bytes of their names and values."""
        size_bytes = 0
        for name, value in self._items:
            size_bytes += len(name if name.isascii() else name.encode()) + len(value)
        return len(self._items), size_bytes

    def __getitem__(self, name: str) -> bytes:
        for candidate, value in reversed(self._items):
            if candidate == name:
                return value
        raise KeyError(name)

    def __iter__(self) -> Iterator[str]:
        return iter(dict.fromkeys(name for name, _ in self._items))

    def __len__(self) -> int:
        return len({name for name, _ in self._items})

    def __bool__(self) -> bool:
        return bool(self._items)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Headers):
            return self._items == other._items
        return isinstance(other, Mapping) and dict(self) == dict(other)

    def __hash__(self) -> int:
        return hash(self._items)

    def __repr__(self) -> str:
        return f"Headers({list(self._items)!r})"


NO_HEADERS: Final = Headers()


class _DictHeaders(Headers):
    """Headers that keep a copy of a dict, which saves a producer an object for each pair of each record."""

    __slots__ = ("_dict", "_size_bytes")
    __init__ = object.__init__

    _dict: dict[str, bytes]
    _size_bytes: int

    @property
    def _items(self) -> tuple[tuple[str, bytes], ...]:  # type: ignore[override]  # nothing sets it
        return tuple(self._dict.items())

    def _measure(self) -> tuple[int, int]:
        return len(self._dict), self._size_bytes

    def __reduce__(self) -> tuple[Any, ...]:
        return Headers, (self._items,)


def headers_of(headers: Headers | Mapping[str, bytes] | Any | None) -> Headers:
    """Convert what a user passed as headers. Raises TypeError."""
    if headers is None:
        return NO_HEADERS
    if type(headers) is dict:  # the usual case needs few of the constructor's checks
        copy = headers.copy()
        size_bytes = 0
        for name, value in copy.items():
            if type(name) is not str or type(value) is not bytes or not name.isascii():
                break
            size_bytes += len(name) + len(value)
        else:
            made: _DictHeaders = _DictHeaders()
            made._dict = copy  # noqa: SLF001 - of this module
            made._size_bytes = size_bytes  # noqa: SLF001 - as above
            return made
    if type(headers) in (Headers, _DictHeaders):
        return headers  # type: ignore[return-value]  # either is a Headers
    return Headers(headers)


def join_headers(column: Sequence[Headers]) -> tuple[list[str], list[bytes], Sequence[Sized]]:
    """Return the names and values of all records' headers, and each record's pairs, for counting them."""
    dicts = [each._dict for each in column if type(each) is _DictHeaders]  # type: ignore[attr-defined]  # noqa: SLF001 - of that class
    if len(dicts) == len(column):
        return list(chain.from_iterable(dicts)), list(chain.from_iterable(map(dict.values, dicts))), dicts
    rows = [each._items for each in column]  # noqa: SLF001 - as above
    pairs = list(chain.from_iterable(rows))
    return [name for name, _ in pairs], [value for _, value in pairs], rows


def split_headers(names: Iterable[str], values: Iterable[bytes], counts: Iterable[int]) -> list[Headers]:
    """Divide decoded headers among records that have `counts` of them each."""
    pairs = tuple(zip(names, values, strict=True))
    column = []
    start = 0
    for count in counts:
        headers = NO_HEADERS
        if count:
            headers = object.__new__(Headers)
            headers._items = pairs[start : start + count]
            start += count
        column.append(headers)
    return column


class _Steering(bytes):
    """The value of a `millpond-` header, such as an expiry, which applies only to the message that it came
    with.

    New `Headers` leave such values out, so a handler that copies a message's headers does not pass them on.
    The mark is the value's type, so that it survives `{**message.headers, …}`.
    """

    __slots__ = ()


class _Marked(Headers):
    """Headers with `_Steering` values. Producers rebuild them as plain `Headers`, which drops those
    values.
    """

    __slots__ = ()


def mark_steering(headers: Headers) -> Headers:
    """Mark a work queue message's `millpond-` headers, so that they are not copied to another message."""
    items = headers.multi_items()
    for name, _ in items:
        if name.startswith("millpond-"):
            return _Marked.from_items(
                tuple(
                    (each, _Steering(value) if each.startswith("millpond-") else value)
                    for each, value in items
                )
            )
    return headers


NOT_PASSED_ON: Final = frozenset(("millpond-expires", "millpond-reply-to"))
"""The headers that must not be copied to another record: that record would expire with this one, or its
handler would reply to this one's request.
"""


class _Consumed(Headers):
    """The headers of a consumed record. New `Headers` that are made from them leave out `NOT_PASSED_ON`.

    Unlike `_Steering` values, these stay plain bytes, because consumers hand them to encoders that refuse a
    subclass.
    """

    __slots__ = ()


def mark_consumed(headers: Headers) -> Headers:
    """Mark the headers of a consumed record, so that a record which copies them gets no expiry or reply
    address.
    """
    items = headers._items  # noqa: SLF001 - saves a call per record
    for name, _ in items:
        if name in NOT_PASSED_ON:
            return _Consumed.from_items(items)
    return headers


# A NamedTuple, because its instances are created in C, and consumers create hundreds of thousands per second.
class Record(NamedTuple, Generic[K, V]):
    """A record read from a topic."""

    topic: str
    partition: int
    offset: int
    """The record's position in its partition."""
    timestamp: int
    """The record's time, in milliseconds since the Unix epoch (1970, UTC)."""
    key: K
    """The key, or None if the record has no key."""
    value: V
    """The value, or None for a tombstone."""
    headers: Headers = NO_HEADERS

    @property
    def datetime(self) -> datetime:
        """The timestamp as a timezone-aware datetime in UTC."""
        return datetime.fromtimestamp(self.timestamp / 1000, tz=UTC)

    @property
    def error(self) -> MillpondError | None:
        """The error if the record could not be read, or else None.

        Consumers return such records only with `on_bad_record="deliver"`, with the key and value as raw
        bytes. If a whole batch is unreadable, one record stands for it, and `value` holds the batch's bytes.
        """
        return None


_RECORD_TYPES: Final = repeat(Record)
_NO_KEYS: Final = repeat(None)
_EMPTY_HEADERS: Final = repeat(NO_HEADERS)


def build_records(  # noqa: PLR0917 - in the order of a record's fields
    key: tuple[str, int],
    offsets: Sequence[int],
    timestamps: Sequence[int],
    keys: Sequence[K] | None,
    values: Sequence[V],
    headers: Sequence[Headers] | None,
) -> list[Record[K, V]]:
    """Turn columns of one partition into records.

    No Python code runs for each record: `zip` collects its fields, and `tuple.__new__` bypasses the
    constructor, which would halve a consumer's throughput.
    """
    topics, partitions = repeat(key[0]), repeat(key[1])
    rows = zip(topics, partitions, offsets, timestamps, keys or _NO_KEYS, values, headers or _EMPTY_HEADERS)  # noqa: B905 - some are endless, and a keyword makes the call slower
    return [*map(tuple.__new__, _RECORD_TYPES, rows)]


class BadRecord(Record[K, V]):
    """A record that could not be read, or a whole batch, whose bytes are then the `value`."""

    _error: MillpondError

    @classmethod
    def of(cls, record: Record[K, V], error: MillpondError) -> BadRecord[K, V]:
        """Return `record` with the error that prevented reading it."""
        made = cls(*record)
        made._error = error
        return made

    @property
    def error(self) -> MillpondError:
        return self._error
