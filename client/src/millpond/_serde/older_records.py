"""Decodes the records that were written before a class gained a field that only Pydantic supports.

Such a *forcing* field switches the whole annotation from msgspec to Pydantic, and the two disagree: msgspec
writes `bytes` as Base64 and Pydantic as text, and only Pydantic applies its validators in `Annotated`.
Pydantic writes every field, so a record that lacks the forcing fields was written by msgspec.

This module follows an annotation down to its forcing fields, and lets msgspec decode all other parts.
"""

from __future__ import annotations

import dataclasses
import typing
from collections import abc
from collections.abc import Callable
from functools import partial
from typing import Annotated, Any, Final, get_args, get_origin

from msgspec import Raw, json

from millpond._serde.models import is_pydantic, pydantic_config, underlying_type, union_members

Load = Callable[[Any], Any]

_SEQUENCES: Final[dict[Any, Any]] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    frozenset: frozenset,
    tuple: tuple,
}
"""The class that msgspec builds for each annotation."""
_HIDING_OPTIONS: Final = ("serialization_alias", "exclude", "exclude_if")
"""With these options of `pydantic.Field`, Pydantic may not write a field under its name."""
_decode_object: Final = json.Decoder(dict[str, Raw]).decode
_decode_array: Final = json.Decoder(list[Raw]).decode


@dataclasses.dataclass
class _Evidence:
    """What a record shows about the classes that contain forcing fields."""

    present: set[Any] = dataclasses.field(default_factory=set)
    """The annotations of which it has a value. That value lacks the forcing fields."""
    unknown: set[Any] = dataclasses.field(default_factory=set)
    """The annotations for which it has only `null`, an empty container, or a value that proves nothing."""


_Read = Callable[[Any, _Evidence], Any]


class OlderRecords:
    """Reads an annotation's values as msgspec wrote them. Raises TypeError if it cannot have written any.

    `loader_of` returns msgspec's decoder for an annotation, or raises TypeError.
    """

    def __init__(self, annotation: Any, loader_of: Callable[[Any], Load]) -> None:
        self._loader_of = loader_of
        self._classes: dict[Any, _Read] = {}
        self._read = self._reader(annotation)

    def decode(self, data: bytes) -> tuple[Any, bool]:
        """Return the value, and whether the record shows that msgspec wrote it.

        Raises ValueError if the record has a forcing field, or does not fit.
        """
        evidence = _Evidence()
        return self._read(data, evidence), evidence.unknown <= evidence.present

    def _reader(self, annotation: Any) -> _Read:
        try:
            load = self._loader_of(annotation)
        except TypeError:
            pass
        else:
            return lambda data, _: load(data)
        kind = _bare(annotation)
        origin, arguments = get_origin(kind) or kind, get_args(kind)
        if len(members := union_members(kind)) == 1:
            return partial(_read_optional, self._item_reader(members[0]))
        if origin is tuple and arguments[-1:] != (...,):
            readers = [self._reader(each) for each in arguments]
            return lambda data, evidence: tuple(
                read(item, evidence) for read, item in zip(readers, _decode_array(data), strict=True)
            )
        if origin in _SEQUENCES and arguments:
            read_items = self._item_reader(arguments[0])
            return lambda data, evidence: _SEQUENCES[origin](read_items(_decode_array(data), evidence))
        if origin in (dict, abc.Mapping, abc.MutableMapping) and arguments:
            load_items = self._loader_of(dict[arguments[0], Raw])  # type: ignore[valid-type] # built at run time
            return partial(_read_dict, load_items, self._item_reader(arguments[1]))
        if kind not in self._classes:
            self._classes[kind] = partial(self._read_recursive, kind)
            try:
                self._classes[kind] = self._class_reader(kind)
            except TypeError:
                del self._classes[kind]
                raise
        return self._classes[kind]

    def _read_recursive(self, kind: Any, data: Any, evidence: _Evidence) -> Any:
        return self._classes[kind](data, evidence)

    def _item_reader(self, annotation: Any) -> Callable[[abc.Collection[Raw], _Evidence], list[Any]]:
        read, kind = self._reader(annotation), _bare(annotation)

        def read_items(items: abc.Collection[Raw], evidence: _Evidence) -> list[Any]:
            (evidence.present if items else evidence.unknown).add(kind)
            return [read(item, evidence) for item in items]

        return read_items

    def _class_reader(self, annotation: Any) -> _Read:
        kind = get_origin(annotation) or annotation
        hints, optional = _fields(annotation)
        readers: dict[str, _Read] = {}
        for name, hint in hints.items():
            try:
                readers[name] = self._reader(hint)
            except TypeError:
                if name not in optional:
                    raise
        forcing = hints.keys() - readers.keys()
        is_inconclusive = forcing and all(_may_be_omitted(kind, name, hints[name]) for name in forcing)
        required = hints.keys() - optional

        def read(data: Any, evidence: _Evidence) -> Any:
            is_array = issubclass(kind, tuple)
            found = dict(zip(hints, _decode_array(data), strict=False)) if is_array else _decode_object(data)
            if not forcing.isdisjoint(found) or not required <= found.keys():
                raise ValueError("msgspec did not write this record")
            if is_inconclusive:
                evidence.unknown.add(None)
            values = {name: readers[name](part, evidence) for name, part in found.items() if name in readers}
            return _new_dataclass(kind, values) if dataclasses.is_dataclass(kind) else kind(**values)

        return read


def _bare(annotation: Any) -> Any:
    """Strip what does not affect msgspec's choice of a class, but keep `| None`."""
    while get_origin(annotation) in (Annotated, typing.Required, typing.NotRequired):
        annotation = get_args(annotation)[0]
    return annotation if union_members(annotation) else underlying_type(annotation)


def _fields(annotation: Any) -> tuple[dict[str, Any], abc.Set[str]]:
    """Return the annotations of a class's fields, and the names of those that a record may lack."""
    kind = get_origin(annotation) or annotation
    if not isinstance(kind, type):
        raise TypeError(f"msgspec does not write {annotation}")
    if dataclasses.is_dataclass(kind):
        fields = dataclasses.fields(kind)
        names = [each.name for each in fields]
        optional = {each.name for each in fields if _has_default(each)}
    elif issubclass(kind, tuple) and hasattr(kind, "_field_defaults"):
        names, optional = kind._fields, set(kind._field_defaults)  # type: ignore[attr-defined] # a named tuple
    elif issubclass(kind, dict) and hasattr(kind, "__optional_keys__"):
        names, optional = list(kind.__annotations__), kind.__optional_keys__
    else:
        raise TypeError(f"msgspec does not write {annotation}")
    hints = typing.get_type_hints(kind, include_extras=True)
    arguments = dict(zip(getattr(kind, "__parameters__", ()), get_args(annotation), strict=False))
    return {name: _substituted(hints[name], arguments) for name in names}, optional


def _substituted(hint: Any, arguments: dict[Any, Any]) -> Any:
    """Replace the type variables of a generic class's field."""
    if isinstance(hint, typing.TypeVar):
        return arguments.get(hint, Any)
    variables = () if isinstance(hint, type) else getattr(hint, "__parameters__", ())
    return hint[tuple(arguments.get(each, Any) for each in variables)] if variables else hint


def _has_default(field: Any) -> bool:
    if hasattr(field.default, "is_required"):  # `= pydantic.Field(…)`
        return not field.default.is_required()
    return not (field.default is field.default_factory is dataclasses.MISSING)


def _default(field: Any) -> Any:
    if hasattr(field.default, "is_required"):
        return field.default.get_default(call_default_factory=True)
    return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()


def _may_be_omitted(kind: Any, name: str, hint: Any) -> bool:
    """Whether a record without this field may still be meant for Pydantic, which may omit or rename it."""
    if issubclass(kind, dict) or pydantic_config(kind) or is_pydantic(kind):
        return True
    field = getattr(kind, "__dataclass_fields__", {}).get(name)
    options = (*getattr(hint, "__metadata__", ()), getattr(field, "default", None))
    return any(getattr(each, option, None) for each in options for option in _HIDING_OPTIONS)


def _new_dataclass(kind: Any, values: dict[str, Any]) -> Any:
    """Build an instance as msgspec does, without calling `__init__`."""
    instance = object.__new__(kind)
    for field in dataclasses.fields(kind):
        value = values[field.name] if field.name in values else _default(field)
        object.__setattr__(instance, field.name, value)
    if hasattr(instance, "__post_init__"):
        instance.__post_init__()
    return instance


def _read_optional(read_items: Any, data: Any, evidence: _Evidence) -> Any:
    values = read_items([] if bytes(data).strip() == b"null" else [data], evidence)
    return values[0] if values else None


def _read_dict(load_items: Load, read_items: Any, data: Any, evidence: _Evidence) -> dict[Any, Any]:
    items = load_items(data)
    return dict(zip(items, read_items(items.values(), evidence), strict=True))
