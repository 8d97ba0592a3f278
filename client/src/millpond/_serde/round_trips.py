"""Compares a value that is sent with what a reader decodes from its JSON, for `typed_json`."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

from millpond._serde.model_unions import Rivals
from millpond._serde.models import is_model


def check_nothing_lost(sent: Any, read: Any, path: str) -> None:
    """Raise TypeError or ValueError if a reader would miss a part of `sent`. `read` is what its JSON decodes
    to. Another form, such as a list for a tuple, is no loss, nor is a change by the model's own validators.
    """
    if read is None and isinstance(sent, float) and not math.isfinite(sent):
        raise ValueError(f"JSON has no {sent} - at `{path}`")
    if hasattr(sent, "get_secret_value") and hasattr(read, "get_secret_value") and sent != read:
        raise ValueError(f"a secret is written as asterisks unless it has a serializer - at `{path}`")
    if hasattr(sent, "model_fields_set") and hasattr(read, "model_fields_set"):
        _check_pydantic_fields(sent, read, path)
    sent_parts = _parts_of(sent)
    read_parts = _parts_of(read)
    for name, part in sent_parts.items():
        if name in read_parts:
            check_nothing_lost(part, read_parts[name], f"{path}.{name}")


def non_finite_floats(value: Any, path: str) -> Iterator[str]:
    """Yield an error message for each NaN or infinity in a value."""
    if isinstance(value, float) and not math.isfinite(value):
        yield f"JSON has no {value} - at `{path}`"
    for name, part in _parts_of(value).items():
        yield from non_finite_floats(part, f"{path}.{name}")


def check_same_classes(sent: Any, read: Any, path: str) -> None:
    """Raise TypeError for what Pydantic takes but changes: an iterator, or a class with a twin in a union."""
    if isinstance(read, Iterator):
        raise TypeError(f"an iterator can be read only once; use a list - at `{path}`")
    if is_model(type(sent)) and is_model(type(read)) and not isinstance(sent, type(read)):
        names = f"{type(sent).__name__} would be read as {type(read).__name__}"
        raise TypeError(f"{names}; give the union a discriminator - at `{path}`")
    read_parts = _parts_of(read)
    for name, part in _parts_of(sent).items():
        if name in read_parts:
            check_same_classes(part, read_parts[name], f"{path}.{name}")


def check_union_members(sent: Any, read: Any, rivals: Rivals, path: str) -> None:
    """Raise TypeError if a member of a union would be read as another member."""
    if isinstance(sent, set | frozenset) and isinstance(read, set | frozenset):
        pairs = [("item", lost, found) for lost in sent - read for found in read - sent]
    else:
        read_parts = _parts_of(read)
        sent_parts = _parts_of(sent)
        if isinstance(sent, Mapping) and len(sent_parts) == len(read_parts):  # the keys may be converted
            read_parts = dict(zip(sent_parts, read_parts.values(), strict=True))
        pairs = [(name, part, read_parts[name]) for name, part in sent_parts.items() if name in read_parts]
    others = rivals.get(type(read), set())
    if next((kind for kind in type(sent).__mro__ if kind is type(read) or kind in others), None) in others:
        names = f"{type(sent).__name__} would be read as {type(read).__name__}"
        raise TypeError(f"{names}; give the union a discriminator - at `{path}`")
    for name, sent_part, read_part in pairs:
        check_union_members(sent_part, read_part, rivals, f"{path}.{name}")


def is_other_model(sent: object, read: object) -> bool:
    """Whether both are models, of classes that have neither the same name nor a subclass relation."""
    is_related = isinstance(sent, type(read)) or isinstance(read, type(sent))
    are_models = is_model(type(sent)) and is_model(type(read))
    return are_models and not is_related and type(sent).__name__ != type(read).__name__


def is_excluded_field(field: Any) -> bool:
    """Whether a Pydantic field is declared not to be written."""
    return bool(field.exclude or getattr(field, "exclude_if", None))


def _check_pydantic_fields(sent: Any, read: Any, path: str) -> None:
    if not (isinstance(sent, type(read)) or isinstance(read, type(sent))):
        names = f"{type(sent).__name__} would be read as {type(read).__name__}"
        raise TypeError(f"{names}; give the union a discriminator - at `{path}`")
    fields = type(sent).model_fields
    for name in sorted({*fields, *sent.model_fields_set} - read.model_fields_set):
        is_excluded = name in fields and is_excluded_field(fields[name])
        if not is_excluded and getattr(sent, name) != getattr(read, name, None):
            reason = "it belongs to a subclass, or is written under a name that is not read"
            raise ValueError(f"a field would be lost: {reason} - at `{path}.{name}`")


def check_same_bytes(one: Any, other: Any, path: str) -> None:
    """Raise ValueError if the two libraries' readings of a record have different `bytes` in a field."""
    if isinstance(one, bytes | bytearray) and one != other:
        raise ValueError(
            "the record does not show whether its bytes are Base64, as before the class gained a field that "
            "needs Pydantic, or text; annotate them as pydantic.Base64Bytes, or for text declare the class "
            f"with pydantic.dataclasses.dataclass - at `{path}`"
        )
    other_parts = _parts_of(other)
    for name, part in _parts_of(one).items():
        if name in other_parts:
            check_same_bytes(part, other_parts[name], f"{path}.{name}")


def check_no_set(key: Any, path: str) -> None:
    """Raise TypeError for a set: each process may order it differently, and so write another key."""
    if isinstance(key, set | frozenset):
        raise TypeError(f"a key cannot hold a set, whose order varies; use a sorted tuple - at `{path}`")
    for name, part in _parts_of(key).items():
        check_no_set(part, f"{path}.{name}")


def _parts_of(value: Any) -> Mapping[Any, Any]:
    """Return the items or fields of a value, by key, index or name."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    # A set's items cannot be paired by position. The only loss to find is a NaN or infinity that became None.
    if isinstance(value, set | frozenset):
        odd = [
            each for each in value if each is None or (isinstance(each, float) and not math.isfinite(each))
        ]
        return {"item": max(odd, key=bool)} if odd else {}
    names = getattr(value, "__dataclass_fields__", None) or getattr(value, "__struct_fields__", None)
    if names is not None:
        return {name: getattr(value, name) for name in names if hasattr(value, name)}
    return vars(value) | (value.model_extra or {}) if hasattr(value, "model_fields_set") else {}
