"""Chooses the Serde that a type stands for, as in `value_deserializer=list[Order]`.

`str` is UTF-8, a union of models is JSON that names the class, and the other types are plain JSON. A class
that can be called with bytes, such as `bytearray` or a user's own, is left to `serdes` as a callable.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NewType, Union, get_args, get_origin

from millpond._core.models import is_model, takes_bytes
from millpond._core.typed_json import Json, decode_strictly
from millpond.wire.errors import InvalidRecord

TAG: Final = "@type"
"""The property that names the class of a union's value. No Python field has this name."""

_JSON_CLASSES: Final = (dict, list, tuple, set, frozenset, bool, int, float)
_JSON_MODULES: Final = ("collections.abc", "datetime", "decimal", "uuid")
"""No class of these modules is built from a record's bytes."""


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


class ModelUnion:
    """The Serde of a union of models. It adds TAG to their JSON, since events often have the same fields."""

    def __init__(self, models: Sequence[Any]) -> None:
        self._name = " | ".join(model.__name__ for model in models)
        self._by_name: dict[str, Json[Any]] = {model.__name__: Json(model) for model in models}
        if len(self._by_name) < len(models):
            raise TypeError(f"the classes of {self._name} need different names")
        self._heads = {get_origin(it) or it: f'{{"{TAG}":"{it.__name__}"'.encode() for it in models}
        """How the JSON of each class starts."""
        self._by_head = dict(zip(self._heads.values(), self._by_name.values(), strict=True))

    def encode(self, value: object, ctx: object = None, /) -> bytes:
        """Return the JSON of a value, with the name of its class. Raises InvalidRecord."""
        head = self._heads.get(type(value))
        if head is None:
            raise InvalidRecord(reason=f"expected {self._name}, not {type(value).__name__}")
        data = self._by_head[head].encode(value, ctx)
        if not data.startswith(b"{"):
            raise InvalidRecord(reason=f"{type(value).__name__} is in a union, so it must be a JSON object")
        return head + b"}" if data == b"{}" else head + b"," + data[1:]

    def decode(self, data: bytes, _ctx: object = None, /) -> Any:
        """Return an instance of the class that the JSON names, or else that it fits. Raises ValueError."""
        head, comma, rest = data.partition(b",")
        if comma and head in self._by_head:
            return self._by_head[head].decode(b"{" + rest)
        fields = json.loads(data)
        if not isinstance(fields, dict) or TAG not in fields:
            return self._decode_untagged(data)
        name = str(fields.pop(TAG))
        if name not in self._by_name:
            raise ValueError(f"expected {self._name}, not {name}")
        return self._by_name[name].decode(json.dumps(fields).encode())

    def _decode_untagged(self, data: bytes) -> Any:
        """Use the only class that fits; or among several, the only one that has all the value's fields."""
        fitting = {}
        reasons = []
        for name, converter in self._by_name.items():
            try:
                fitting[name] = converter.decode(data)
            except ValueError as error:
                reasons.append(f"{name}: {error}")
        if not fitting:
            raise ValueError("; ".join(reasons))
        if len(fitting) == 1:
            return next(iter(fitting.values()))
        complete = []
        for name in fitting:
            with suppress(ValueError):
                complete.append(decode_strictly(self._by_name[name], data))
        if len(complete) != 1:
            raise ValueError(f"the value fits {' and '.join(fitting)}, and has no {TAG!r} to choose by")
        return complete[0]


def underlying_type(given: Any) -> Any:
    """Unwrap a NewType, a `type` alias and `| None`, since serializers never get None."""
    if isinstance(given, NewType):
        return underlying_type(given.__supertype__)
    if type(given).__name__ == "TypeAliasType":  # Python 3.11 lacks the class
        return underlying_type(given.__value__)
    if get_origin(given) is Annotated:
        # JSON keeps the annotations, which may be constraints or a discriminator.
        inner = underlying_type(given.__origin__)
        return given if _is_json(inner) else inner
    members = _union_members(given)
    return underlying_type(members[0]) if len(members) == 1 else given


def serde_of(kind: Any) -> Text | ModelUnion | Json[Any] | None:
    """Return the Serde for a result of `underlying_type`, or None if it is not a type that stands for one.

    Raises TypeError if the type has no JSON form.
    """
    if kind is str:
        return Text()
    members = _union_members(kind)
    if members and all(map(is_model, members)) and not all(map(_is_tagged_struct, members)):
        return ModelUnion(members)
    return Json(kind) if _is_json(kind) else None


def _union_members(kind: Any) -> list[Any]:
    if get_origin(kind) not in (Union, UnionType):
        return []
    return [member for member in get_args(kind) if member is not NoneType]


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
