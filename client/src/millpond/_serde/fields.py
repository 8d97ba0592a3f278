"""Lists the fields of a model and the parts of a value, whichever library defines the class."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, NamedTuple, get_type_hints

from millpond._serde.models import is_pydantic

MISSING: Final = object()
"""Stands for a default or a part that does not exist."""
_EMPTY: Final = (list, dict, set, tuple)
"""The only default factories that are called. Others may give another value each time."""


class Field(NamedTuple):
    """What a class declares about one of its fields."""

    annotation: Any
    default: Any
    """If there is none, a marker that equals no value."""
    is_sent: bool = True
    """Whether a reader should get the field's value."""


def _find_fields(kind: Any) -> Mapping[str, Field]:
    """Return the fields of a dataclass, or of a class of attrs, msgspec or Pydantic. Others have none."""
    if is_pydantic(kind) and hasattr(kind, "model_fields_set"):
        return {
            name: Field(it.annotation, _default(it.default, it.default_factory), not _excludes(it))
            for name, it in kind.model_fields.items()
        }
    fields = {}
    hints = hints_of(kind) if has_fields(kind) else {}
    if hasattr(kind, "__struct_fields__"):
        defaults = dict(zip(kind.__struct_fields__[::-1], kind.__struct_defaults__[::-1], strict=False))
        for name in kind.__struct_fields__:
            default = defaults.get(name, MISSING)
            fields[name] = Field(hints.get(name, Any), _default(default, getattr(default, "factory", None)))
    elif dataclasses.is_dataclass(kind):
        for it in dataclasses.fields(kind):
            hint = hints.get(it.name, Any)
            declared = getattr(kind, "__pydantic_fields__", {}).get(it.name)
            is_excluded = any(map(_excludes, (declared, it.default, *getattr(hint, "__metadata__", ()))))
            is_sent = (it.init or it.compare) and not is_excluded
            fields[it.name] = Field(hint, _default(it.default, it.default_factory), is_sent)
    else:
        for it in getattr(kind, "__attrs_attrs__", ()):
            fields[it.name] = Field(hints.get(it.name, Any), it.default, it.init or it.name[0] != "_")
    return fields


fields_of: Final[Callable[[Any], Mapping[str, Field]]] = lru_cache(maxsize=1024)(_find_fields)


def _find_hints(kind: Any) -> Mapping[str, Any]:
    """Return the resolved annotations of a class. There are none if one of them names a local class."""
    with suppress(NameError, TypeError):
        return get_type_hints(kind, include_extras=True)
    return {}


hints_of: Final[Callable[[Any], Mapping[str, Any]]] = lru_cache(maxsize=1024)(_find_hints)


def _default(default: Any, factory: Any) -> Any:
    return factory() if factory in _EMPTY else default


def _excludes(option: object) -> bool:
    """Whether this is a `pydantic.Field` that is declared not to be written."""
    return getattr(option, "exclude", None) is True or bool(getattr(option, "exclude_if", None))


def _has_fields(kind: Any) -> bool:
    """Whether `fields_of` knows this kind of class. It may declare no field."""
    marks = ("__dataclass_fields__", "__struct_fields__", "__pydantic_validator__", "__attrs_attrs__")
    return any(hasattr(kind, mark) for mark in marks)


has_fields: Final[Callable[[Any], bool]] = lru_cache(maxsize=1024)(_has_fields)


def field_names(kind: type) -> Collection[str]:
    """Return the names of `fields_of`."""
    return fields_of(kind).keys()


def is_base_model(value: object) -> bool:
    """Whether this is a model of Pydantic, and not one of its dataclasses."""
    return hasattr(type(value), "__pydantic_root_model__") and has_fields(type(value))


def label_of(key: object) -> str:
    """Return the label of a dict's item."""
    return key if type(key) is str else repr(key)


def parts_of(value: Any) -> dict[str, Any]:
    """Return the items or the fields of a value, each by its *label*: its key, index or name, as a string."""
    if isinstance(value, dict):
        return {key if type(key) is str else repr(key): part for key, part in value.items()}
    if isinstance(value, list | tuple):
        return {str(index): part for index, part in enumerate(value)}
    fields = fields_of(type(value))
    if is_base_model(value):
        return {name: it for name, it in vars(value).items() if name in fields} | (value.model_extra or {})
    return {name: getattr(value, name) for name in fields if hasattr(value, name)}


def all_parts(value: Any, path: str = "$") -> Iterator[tuple[str, Any]]:
    """Yield a value and its parts at any depth, each with its path."""
    yield path, value
    for label, part in parts_of(list(value) if isinstance(value, set | frozenset) else value).items():
        yield from all_parts(part, f"{path}.{label}")
