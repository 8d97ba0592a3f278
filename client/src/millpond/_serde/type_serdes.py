"""Chooses the Serde that a type stands for, as in `value_deserializer=list[Order]`.

`str` is UTF-8, a union of models is JSON that names the class, and the other types are plain JSON. A class
that can be called with bytes, such as `bytearray` or a user's own, is left to `serdes` as a callable.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from contextlib import suppress
from enum import Enum
from types import UnionType
from typing import Annotated, Any, Final, Generic, Literal, Protocol, TypeVar, Union, get_origin, overload

from millpond._serde.key_forms import Quoted, has_plain_form
from millpond._serde.model_unions import belongs_to_rival
from millpond._serde.models import (
    TAG,
    is_model,
    json_names,
    matching_name,
    names_of,
    takes_bytes,
    underlying_type,
    union_members,
)
from millpond._serde.typed_json import Json, decode_strictly, without_schema_id
from millpond._serde.unknown_fields import dropped_keys
from millpond.wire.errors import InvalidRecord

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

_JSON_CLASSES: Final = (dict, list, tuple, set, frozenset, bool, int, float)
_JSON_MODULES: Final = ("collections.abc", "datetime", "decimal", "uuid")
"""No class of these modules is built from a record's bytes."""


class UnionOf(Protocol[T_co]):
    """A union of classes, as type checkers see it."""

    @property
    def __args__(self) -> tuple[T_co, ...]: ...


class Text:
    """The Serde of `str`."""

    def encode(self, value: object, _ctx: object = None, /) -> bytes:
        """Return a string as UTF-8. Raises InvalidRecord."""
        if not isinstance(value, str):
            raise InvalidRecord(reason=f"expected str, not {type(value).__name__}")
        try:
            return value.encode()
        except UnicodeEncodeError as error:
            raise InvalidRecord(reason=str(error)) from None

    def decode(self, data: bytes, _ctx: object = None, /) -> str:
        """Return the string. Raises ValueError unless the bytes are UTF-8."""
        return str(data, "utf-8")


class JsonUnion(Generic[T]):
    """A JSON serializer and deserializer for a union of models.

    It stores each value's class name in the `"@type"` field. Wherever a serializer is expected,
    `Paid | Refunded` is shorthand for `JsonUnion(Paid | Refunded)`. A renamed class lists its former names in
    the class attribute `__aliases__`.

    Args:
        union: A union of dataclasses, Pydantic models or msgspec structs with distinct names.
        untagged: The class for records that have no `"@type"`, such as those written when the topic had only
            one event type. With `None`, such a record is valid only if its fields identify exactly one class.

    Raises:
        TypeError: `union` is not a union of models with distinct names, or `untagged` is not one of them.
    """

    @overload
    def __init__(self, union: UnionOf[T], *, untagged: type | None = None) -> None: ...

    @overload
    def __init__(self: JsonUnion[Any], union: object, *, untagged: type | None = None) -> None: ...

    def __init__(self, union: Any, *, untagged: type | None = None) -> None:
        models = union_members(underlying_type(union))
        if len(models) < 2 or not all(map(is_model, models)):
            raise TypeError(f"JsonUnion takes a union of models, such as Paid | Refunded, not {union!r}")
        self._name = " | ".join(model.__name__ for model in models)
        self._by_name: dict[str, Json[Any]] = {model.__name__: Json(model) for model in models}
        if len(self._by_name) < len(models):
            raise TypeError(f"the classes of {self._name} need different names")
        self._names = {tag: model.__name__ for tag, model in names_of(models).items()}
        """The class name for each name and alias."""
        if untagged is not None and untagged not in models:
            raise TypeError(f"untagged= must be one of {self._name}, not {untagged!r}")
        self._untagged = None if untagged is None else self._by_name[untagged.__name__]
        self._heads = {get_origin(it) or it: f'{{"{TAG}":"{it.__name__}"'.encode() for it in models}
        """How the JSON of each class starts."""
        self._by_head = dict(zip(self._heads.values(), self._by_name.values(), strict=True))

    def encode(self, value: T, ctx: object = None, /) -> bytes:
        """Serialize a value as JSON, tagged with its class name.

        Args:
            value: An instance of one of the union's classes.
            ctx: The `SerdeContext` that a producer passes. You can omit it.

        Raises:
            InvalidRecord: The value's class is not in the union, or the value is invalid for its class.
        """
        head = self._heads.get(type(value))
        if head is None:
            raise InvalidRecord(reason=f"expected {self._name}, not {type(value).__name__}")
        data = self._by_head[head].encode(value, ctx)
        if not data.startswith(b"{"):
            raise InvalidRecord(reason=f"{type(value).__name__} is in a union, so it must be a JSON object")
        return head + b"}" if data == b"{}" else head + b"," + data[1:]

    def decode(self, data: bytes, _ctx: object = None, /) -> T:
        """Deserialize JSON into an instance of the class that its `"@type"` names.

        Without a tag, the class is `untagged` if that is set, or else the one that matches the fields.

        Args:
            data: The JSON document, with or without the prefix that `JsonSchema` writes.
            _ctx: Unused.

        Raises:
            ValueError: The data is invalid, or does not identify exactly one of the union's classes.
        """
        value: T
        if data and not data[0]:  # no JSON begins with a zero byte
            data = without_schema_id(data)
        head, comma, rest = data.partition(b",")
        if comma and head in self._by_head:
            member = self._by_head[head]
            value = member.decode(data if member._has_tag_field else b"{" + rest)  # noqa: SLF001 - not for users
            return value
        fields = json.loads(data)
        if isinstance(fields, dict) and TAG in fields:
            value = self._decode_tagged(data, fields)
        elif self._untagged is not None:
            value = self._untagged.decode(data)
        else:
            value = self._decode_untagged(data, fields if isinstance(fields, dict) else ())
        return value

    def _decode_tagged(self, data: bytes, fields: dict[str, Any]) -> Any:
        from millpond._serde.type_tags import parse_tagged  # noqa: PLC0415 - it imports msgspec

        tag = str(fields.pop(TAG))
        if (name := matching_name(tag, self._names)) is None:
            raise ValueError(f"expected {self._name}, not {tag}; add it to the union, or to `__aliases__`")
        member = self._by_name[self._names[name]]
        if member._has_tag_field:  # noqa: SLF001 - not for users
            return member.decode(data)
        # `fields` has rounded numbers, so it serves only for what strict JSON forbids, such as NaN.
        tagged = parse_tagged(data)
        return member.decode(json.dumps(fields).encode() if tagged is None else tagged.without_tag())

    def _decode_untagged(self, data: bytes, keys: Collection[str]) -> Any:
        """Use the only class that fits; or among several, the only one that has all the value's fields."""
        fitting = {}
        reasons = []
        for name, converter in self._by_name.items():
            try:
                value = converter.decode(data)
            except ValueError as error:
                reasons.append(f"{name}: {error}")
                continue
            given = [field for key, field in (json_names(type(value)) or {}).items() if key in keys]
            dropped = dropped_keys(value, keys)
            if lost := [key for key in dropped if belongs_to_rival(value, key, self._heads, given)]:
                reasons.append(f"{name}: it has no field `{min(lost)}`")
            else:
                fitting[name] = value
        if not fitting:
            raise ValueError("; ".join(reasons))
        if len(fitting) == 1:
            return next(iter(fitting.values()))
        complete = []
        for name in fitting:
            with suppress(ValueError):
                complete.append(decode_strictly(self._by_name[name], data))
        if len(complete) != 1:
            raise ValueError(
                f"the value fits {' and '.join(fitting)}, and has no {TAG!r} to choose by. To add an event "
                f"type, first deploy readers with millpond.JsonUnion({self._name}, untagged=the original "
                "class), and then producers with the union"
            )
        return complete[0]


def serde_type(given: Any) -> Any:
    """Unwrap a NewType, a `type` alias and `| None`, since serializers never get None."""
    kind = underlying_type(given)
    if get_origin(kind) is Annotated:
        # JSON keeps the annotations, which may be constraints or a discriminator.
        inner = serde_type(kind.__origin__)
        return kind if _is_json(inner) else inner
    return kind


def serde_of(kind: Any) -> Text | JsonUnion[Any] | Quoted | Json[Any] | None:
    """Return the Serde for a result of `serde_type`, or None if it is not a type that stands for one.

    Raises TypeError if the type has no JSON form.
    """
    if kind is str:
        return Text()
    members = union_members(kind)
    if members and all(map(is_model, members)) and not all(map(_is_tagged_struct, members)):
        return JsonUnion(kind)
    if not _is_json(kind):
        return None
    return Quoted(kind) if has_plain_form(kind) else Json(kind)


def _is_tagged_struct(model: Any) -> bool:
    return hasattr(model, "__struct_config__") and model.__struct_config__.tag is not None


def _is_json(kind: Any) -> bool:
    origin = get_origin(kind) or kind
    if origin in (Union, UnionType, Literal, Annotated, *_JSON_CLASSES):
        return True
    if not isinstance(origin, type):
        return False
    is_named_tuple = issubclass(origin, tuple) and hasattr(origin, "_fields")
    if is_model(origin) or is_named_tuple:
        return not takes_bytes(origin)
    if issubclass(origin, Enum):
        has_own_lookup = origin._missing_.__module__ != "enum"
        return not (has_own_lookup or any(isinstance(member.value, bytes) for member in origin))
    is_typed_dict = issubclass(origin, dict) and hasattr(origin, "__total__")
    return is_typed_dict or origin.__module__ in _JSON_MODULES
