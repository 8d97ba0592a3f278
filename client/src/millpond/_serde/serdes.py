"""Serializers and deserializers, which convert keys and values to bytes and back.

Each is a callable with one argument; a Serde, which also gets a context; or a type, which stands for a
Serde (`type_serdes`). None, which means a tombstone or a missing key, is never passed to them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol, TypeAlias, TypeVar

from millpond._serde.key_forms import Plain, Quoted, check_key_type, has_plain_form, one_form
from millpond._serde.models import is_model, takes_bytes
from millpond._serde.type_serdes import JsonUnion, Text, UnionOf, serde_of, serde_type
from millpond._serde.typed_json import Json
from millpond.wire.records.record import NO_HEADERS, Headers

T = TypeVar("T")

MaybeNone: TypeAlias = Any
"""`Invoice | MaybeNone` is checked as an `Invoice`, and lets a handler choose whether it expects None too."""

# Keys and values are bytes where no argument says otherwise. `typing` has such defaults from Python 3.13 on.
if TYPE_CHECKING:
    import typing_extensions

    Key = typing_extensions.TypeVar("Key", default=bytes)
    Value = typing_extensions.TypeVar("Value", default=bytes)
else:
    Key = TypeVar("Key")
    Value = TypeVar("Value")


class SerdeContext(NamedTuple):
    """The context in which a key or value is serialized or deserialized."""

    topic: str
    """The record's topic."""
    field: Literal["key", "value"]
    """Which part of the record is being converted."""
    headers: Headers = NO_HEADERS
    """The record's headers."""


class Serde(Protocol[T]):
    """The protocol for an object that is both a serializer and a deserializer.

    Unlike a plain function, it receives a `SerdeContext`, which schema-based serializers need.
    """

    def encode(self, value: T, ctx: SerdeContext, /) -> bytes | None:
        """Serialize a key or value.

        Args:
            value: The key or value. Never `None`.
            ctx: The record's topic and headers, and whether this is its key or its value.
        """

    def decode(self, data: bytes, ctx: SerdeContext, /) -> T:
        """Deserialize a key or value.

        Args:
            data: The stored bytes. Never `None`.
            ctx: The record's topic and headers, and whether this is its key or its value.
        """


# `bytes` fits in two ways, which leaves T undecided. So signatures use Key and Value, which have a default.
Serializer = Callable[[T], bytes | None] | Serde[T] | type[T] | UnionOf[T]
Deserializer = Callable[[bytes], T] | Serde[T] | type[T] | UnionOf[T]

Encode = Callable[[Any, SerdeContext], bytes | None]
Decode = Callable[[bytes, SerdeContext], Any]


def encode_with(serializer: Serializer[Any], what: str) -> Encode:
    """Turn a serializer into one function. Raises TypeError, which names `what`, for anything else."""
    given = serde_type(serializer)
    if is_model(given) and takes_bytes(given):
        raise TypeError(
            f"{what}= got a class that is made from bytes, so as a deserializer it would not read JSON; "
            "pass millpond.Json(the class) for both"
        )
    serde = serde_of(given)
    if what == "key_serializer" and isinstance(serde, Json | Quoted):
        check_key_type(given)
    return _function_of(serde or given, "encode", what)


def decode_with(deserializer: Deserializer[Any], what: str) -> Decode:
    """Turn a deserializer into one function. Raises TypeError as `encode_with` does."""
    given = serde_type(deserializer)
    parses_bytes = given is int or given is float  # these also read what JSON does not, such as b"007"
    serde = None if parses_bytes else serde_of(given)
    return _function_of(serde or given, "decode", what)


def table_key_deserializer(serializer: Serializer[Any] | None, deserializer: Any) -> Any:
    """Return a deserializer that reads only one form of each key: by default the serializer, since a table
    has to find the keys that it writes. Raises TypeError: see `one_form`.
    """
    if deserializer is None and serializer is not None:
        if serde_of(serde_type(serializer)) is None and not hasattr(serializer, "decode"):
            raise TypeError(
                "a table also needs a key_deserializer to find the keys that a function serializes"
            )
        deserializer = serializer
    writer, reader = (
        (serde_of(serde_type(given)) if has_plain_form(given) else None) or given
        for given in (serializer, deserializer)
    )
    return one_form(writer, reader)


def is_stateless(decode: Decode) -> bool:
    """Whether a result of `decode_with` is the SDK's own decoder, which keeps no state between records, and
    uses only the `field` of its context.
    """
    return type(getattr(decode, "__self__", None)) in (Json, JsonUnion, Plain, Quoted, Text)


def _function_of(given: object, name: str, what: str) -> Callable[[Any, SerdeContext], Any]:
    method: Callable[[Any, SerdeContext], Any] | None = _serde_method(given, name)
    if method is not None:
        return method
    if not callable(given):
        raise TypeError(f"{what}= takes a callable or a Serde, not {type(given).__name__}")
    return lambda item, _: given(item)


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
