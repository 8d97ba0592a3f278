"""Inspects dataclasses, Pydantic models and msgspec structs without importing their libraries."""

from __future__ import annotations

import dataclasses
import inspect
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from types import NoneType, UnionType
from typing import Annotated, Any, Final, NewType, Union, get_args, get_origin

TAG: Final = "@type"
"""The property that names the class of a union's value. No Python field has this name."""

_SEPARATORS: Final = str.maketrans("", "", "_-. ")
_CONTAINER: Final = re.compile(r"\b(?!Optional|Union|InitVar|Annotated)\w+\[.*\]")
_ALLOWS_BYTES: Final = re.compile(r"\b(bytes|bytearray|memoryview|Buffer|Any|object|_empty)\b")


def is_model(kind: object) -> bool:
    """Whether this is the class of a dataclass, a Pydantic model or a msgspec struct."""
    kind = getattr(kind, "__origin__", kind)  # `Page[Order]`
    marks = ("__dataclass_fields__", "__struct_fields__", "__pydantic_validator__")
    return isinstance(kind, type) and any(hasattr(kind, mark) for mark in marks)


def is_pydantic(kind: object) -> bool:
    """Whether this is a class that Pydantic validates."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__")


def union_members(kind: Any) -> list[Any]:
    """Return the members of a union, except None. Other types have none."""
    if get_origin(kind) not in (Union, UnionType):
        return []
    return [member for member in get_args(kind) if member is not NoneType]


def underlying_type(given: Any) -> Any:
    """Unwrap a NewType, a `type` alias and `| None`."""
    if isinstance(given, NewType):
        return underlying_type(given.__supertype__)
    if type(given).__name__ == "TypeAliasType":  # Python 3.11 lacks the class
        return underlying_type(given.__value__)
    members = union_members(given)
    return underlying_type(members[0]) if len(members) == 1 else given


def bare_type(given: Any) -> Any:
    """Like `underlying_type`, but also unwrap `Annotated`."""
    kind = underlying_type(given)
    return bare_type(kind.__origin__) if get_origin(kind) is Annotated else kind


def takes_bytes(model: Any) -> bool:
    """Whether a model's constructor takes bytes as its only argument, which makes it a deserializer."""
    model = getattr(model, "__origin__", model)
    try:
        signature = inspect.signature(model)
        (name,) = signature.bind(b"").arguments
    except (TypeError, ValueError):
        return False
    with suppress(NameError):  # the annotation then stays text
        signature = inspect.signature(model, eval_str=True)
    annotation = signature.parameters[name].annotation
    if name == "root" and getattr(model, "__pydantic_root_model__", False):
        annotation = model.model_fields[name].annotation
        if annotation is str:
            return True  # Pydantic decodes bytes that are given for a str
    return _ALLOWS_BYTES.search(_CONTAINER.sub("", str(annotation))) is not None


def matching_name(tag: str, names: Collection[str]) -> str | None:
    """Return the class name that equals a tag, or else the only one that differs in case and separators."""
    if tag in names:
        return tag
    folded = tag.translate(_SEPARATORS).casefold()
    similar = [name for name in names if name.translate(_SEPARATORS).casefold() == folded]
    return similar[0] if len(similar) == 1 else None


def aliases_of(kind: Any) -> tuple[str, ...]:
    """Return the former names of a class, from its own `__aliases__`."""
    aliases = vars(getattr(kind, "__origin__", kind)).get("__aliases__", ())
    return (aliases,) if isinstance(aliases, str) else tuple(aliases)


def names_of(models: Collection[Any]) -> dict[str, Any]:
    """Return the classes by their names and aliases. A name wins over another class's alias."""
    former = {alias: model for model in models for alias in aliases_of(model)}
    return former | {model.__name__: model for model in models}


def json_names(kind: Any) -> dict[str, str] | None:
    """Map each JSON key that a class reads to the attribute that it sets. None if it is not a model."""
    if hasattr(kind, "__pydantic_validator__"):
        names = _pydantic_names(kind)
    elif hasattr(kind, "__struct_fields__"):
        tag = kind.__struct_config__.tag_field
        names = {} if tag is None else {tag: ""}
        names.update(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))
    elif hasattr(kind, "__attrs_attrs__"):
        names = {each.name: each.name for each in kind.__attrs_attrs__}
    elif dataclasses.is_dataclass(kind):
        names = {each.name: each.name for each in dataclasses.fields(kind)}
    else:
        return None
    return names


def _pydantic_names(kind: Any) -> dict[str, str]:
    names: dict[str, str] = {}
    config = pydantic_config(kind)
    fields = kind.model_fields if hasattr(kind, "model_fields") else kind.__pydantic_fields__
    for name, field in fields.items():
        alias = field.validation_alias or name
        for choice in getattr(alias, "choices", [alias]):
            names |= {choice: name} if isinstance(choice, str) else {choice.path[0]: ""}
        if config.get("populate_by_name") or config.get("validate_by_name"):
            names[name] = name
    return names


def pydantic_config(kind: type) -> Mapping[str, Any]:
    """Return the Pydantic configuration of a class, which is empty if it has none."""
    name = "model_config" if hasattr(kind, "model_fields_set") else "__pydantic_config__"
    return getattr(kind, name, {})
