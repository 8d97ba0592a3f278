"""The two forms of a key whose JSON is a string, such as a UUID: quoted, and plain."""

from __future__ import annotations

import json
from enum import Enum
from typing import Any, Final, Generic, Literal, TypeVar, get_args, get_origin

from millpond._serde.models import bare_type, union_members
from millpond._serde.typed_json import Json

T = TypeVar("T")

_MODULES: Final = ("datetime", "decimal", "uuid")


class Plain(Generic[T]):
    """A serializer and deserializer that stores a UUID, enum, date, time or Decimal without JSON quotes.

    `key_serializer=Plain(UUID)` writes the same bytes as `str(id)`, so it selects the same partition. An enum
    is stored as its value, and a date or time in ISO 8601 format.

    Consumers and workers read keys with or without quotes. A table reads only the form that it writes.

    Args:
        annotation: The class of the values, or a `Literal`.

    Raises:
        TypeError: The annotation is not one of the supported types.
    """

    def __init__(self, annotation: type[T]) -> None:
        if not has_plain_form(annotation):
            raise TypeError(f"Plain takes a UUID, enum, date, time or Decimal class, not {annotation!r}")
        self._json = Json(annotation)

    def encode(self, value: T, ctx: object = None, /) -> bytes:
        """Serialize a value as unquoted UTF-8 text.

        Args:
            value: A value of the annotated type.
            ctx: The `SerdeContext` that a producer passes. You can omit it.

        Raises:
            InvalidRecord: The value does not match the annotation.
        """
        data = self._json.encode(value, ctx)
        text: str | None = json.loads(data) if data.startswith(b'"') else None
        return data if text is None else text.encode()

    def decode(self, data: bytes, _ctx: object = None, /) -> T:
        """Deserialize a value from text, with or without JSON quotes.

        Args:
            data: The UTF-8 text.
            _ctx: Unused.

        Raises:
            ValueError: The text is not a valid value of the annotated type.
        """
        try:
            return self._json.decode(json.dumps(str(data, "utf-8")).encode())
        except ValueError as error:
            try:
                return self._json.decode(data)
            except ValueError:
                raise error from None


class Quoted:
    """The Serde of a bare type that has both forms. It writes values as JSON, and also reads plain keys."""

    def __init__(self, annotation: Any) -> None:
        self._json: Json[Any] = Json(annotation)
        self._plain: Plain[Any] = Plain(annotation)

    def encode(self, value: object, ctx: object = None, /) -> bytes:
        """Return the JSON of a value. Raises InvalidRecord."""
        return self._json.encode(value, ctx)

    def decode(self, data: bytes, ctx: object = None, /) -> Any:
        """Return the value of some JSON, or of a plain key. Raises ValueError."""
        try:
            return self._json.decode(data)
        except ValueError:
            if getattr(ctx, "field", None) != "key" or data.startswith(b'"'):
                raise
        return self._plain.decode(data)


class _OnlyQuoted:
    """Deserializes only JSON, and explains why a plain key is invalid."""

    def __init__(self, quoted: Json[Any]) -> None:
        self._json = quoted

    def decode(self, data: bytes, _ctx: object = None, /) -> Any:
        try:
            return self._json.decode(data)
        except ValueError as error:
            if data.startswith(b'"'):
                raise
            raise ValueError(
                f"{error}; to read keys without quotes, open the table with millpond.Plain"
            ) from None


class _OnlyPlain:
    """Deserializes only the exact bytes that a `Plain` writes."""

    def __init__(self, plain: Plain[Any]) -> None:
        self._plain = plain

    def decode(self, data: bytes, _ctx: object = None, /) -> Any:
        key = self._plain.decode(data)
        if (written := self._plain.encode(key)) != data:
            raise ValueError(f"this table stores the key {data!r} as {written!r}")
        return key


def has_plain_form(annotation: Any) -> bool:
    """Whether this is a scalar type whose JSON may be a string."""
    kind = bare_type(annotation)
    if not isinstance(kind, type):
        return get_origin(kind) is Literal
    return issubclass(kind, Enum) or kind.__module__ in _MODULES


def check_key_type(annotation: Any) -> None:
    """Raise TypeError for a bare type whose keys would be written in JSON's quotes."""
    if _may_be_quoted(annotation):
        kind = bare_type(annotation)
        name = kind.__name__ if isinstance(kind, type) else kind
        plain = f"millpond.Plain({name})" if has_plain_form(kind) else "a function that returns bytes"
        raise TypeError(
            f"key_serializer={name} would write keys in JSON's quotes, and so to other partitions than the "
            f"same keys from other clients. For a new topic or table, pass {plain}. For one that has such "
            f"keys already, pass millpond.Json({name})"
        )


def _may_be_quoted(annotation: Any) -> bool:
    kind = bare_type(annotation)
    if getattr(kind, "__pydantic_root_model__", False):
        return _may_be_quoted(kind.model_fields["root"].annotation)
    if get_origin(kind) is Literal:
        parts = [type(each) for each in get_args(kind)]
    elif isinstance(kind, type) and issubclass(kind, Enum):
        parts = [type(each.value) for each in kind]
    else:
        parts = union_members(kind)
    return any(map(_may_be_quoted, parts)) if parts else kind in (str, bytes) or has_plain_form(kind)


def one_form(serializer: object, deserializer: object) -> Any:
    """Return a table's key deserializer, given the Serdes that its two arguments stand for.

    Compaction compares bytes, so a tombstone in one form does not remove a record in the other. A table that
    read both forms would show deleted keys again. Raises TypeError if the two arguments disagree.
    """
    serdes = (Plain, Quoted, Json)
    are_known = isinstance(serializer, serdes) and isinstance(deserializer, serdes)
    if are_known and isinstance(serializer, Plain) != isinstance(deserializer, Plain):
        raise TypeError("pass millpond.Plain as both key_serializer and key_deserializer, or as neither")
    if isinstance(deserializer, Quoted):
        return _OnlyQuoted(deserializer._json)  # noqa: SLF001 - of this module
    return _OnlyPlain(deserializer) if isinstance(deserializer, Plain) else deserializer
