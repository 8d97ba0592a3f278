"""Serializers and deserializers, which convert keys and values to bytes and back.

Each is a callable with one argument, or a Serde, which also gets a context. None, which means a tombstone or
a missing key, is never passed to them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple, Protocol, TypeVar

from millpond.wire.record import NO_HEADERS, Headers

T = TypeVar("T")


class SerdeContext(NamedTuple):
    """The context of a key or value: the topic, which of the two it is, and the headers of the record."""

    topic: str
    field: Literal["key", "value"]
    headers: Headers = NO_HEADERS


class Serde(Protocol[T]):
    """A serializer and deserializer in one object. Its methods get a context, which schemas need."""

    def encode(self, value: T, ctx: SerdeContext, /) -> bytes | None:
        """Serialize a key or value."""

    def decode(self, data: bytes, ctx: SerdeContext, /) -> T:
        """Deserialize a key or value."""


Serializer = Callable[[T], bytes | None] | Serde[T]
Deserializer = Callable[[bytes], T] | Serde[T]

Encode = Callable[[Any, SerdeContext], bytes | None]
Decode = Callable[[bytes, SerdeContext], Any]


def encode_with(serializer: Serializer[Any], what: str) -> Encode:
    """Turn a callable or a Serde into one function. Raises TypeError, which names `what`, for others."""
    method: Encode | None = _serde_method(serializer, "encode")
    if method is not None:
        return method
    if not callable(serializer):
        raise TypeError(f"{what}= takes a callable or a Serde, not {type(serializer).__name__}")
    return lambda value, _: serializer(value)


def decode_with(deserializer: Deserializer[Any], what: str) -> Decode:
    """Turn a deserializing callable or a Serde into one function. Raises TypeError as `encode_with` does."""
    method: Decode | None = _serde_method(deserializer, "decode")
    if method is not None:
        return method
    if not callable(deserializer):
        raise TypeError(f"{what}= takes a callable or a Serde, not {type(deserializer).__name__}")
    return lambda data, _: deserializer(data)


def _serde_method(serde: object, name: str) -> Any:
    # `str` and `bytes` have methods of these names too. The types themselves are plain callables. An
    # instance, such as the name of an encoding, is neither a callable nor a Serde.
    return None if isinstance(serde, type | str | bytes) else getattr(serde, name, None)


class Decoded(NamedTuple):
    """A decoded column. `errors` has the failures by index; the items there are the raw bytes."""

    items: Sequence[Any]
    errors: dict[int, Exception]


def decode_column(
    decode: Decode,
    topic: str,
    field: Literal["key", "value"],
    column: Sequence[bytes | None],
    headers: Sequence[Headers] | None,
) -> Decoded:
    """Decode every item that is not None."""
    errors: dict[int, Exception] = {}
    items: list[Any] = list(column)
    context = SerdeContext(topic, field)
    for index, data in enumerate(column):
        if data is None:
            continue
        try:
            if headers is not None:
                context = SerdeContext(topic, field, headers[index])
            items[index] = decode(data, context)
        except Exception as error:  # an error in the user's function affects only this record
            errors[index] = error
    return Decoded(items, errors)
