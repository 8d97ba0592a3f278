"""Reads and checks the `"@type"` property, in which `JsonUnion` writes the name of a value's class."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from millpond._core.models import TAG, json_names, matching_name
from millpond._core.serde_warnings import warn_once

_decode_object: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_string: Final = msgspec.json.Decoder(str).decode


class Tagged(NamedTuple):
    """A JSON object that names its class."""

    name: str
    fields: dict[str, msgspec.Raw]
    """The properties other than the tag."""

    @property
    def is_class_name(self) -> bool:
        """Other formats use the same property for URLs, as JSON-LD and Protobuf's `Any` do."""
        return self.name.partition("[")[0].isidentifier()

    def without_tag(self) -> bytes:
        return msgspec.json.encode(self.fields)


def parse_tagged(data: bytes) -> Tagged | None:
    """Split a JSON object into its tag and its fields. Returns None unless its tag is a string."""
    try:
        fields = _decode_object(data)
        name = _decode_string(fields.pop(TAG))
    except (KeyError, ValueError):
        return None
    return Tagged(name, fields)


def check_tag(model: Any, tagged: Tagged) -> None:
    """Raise ValueError if a record's tag shows that it is not a `model`. Warn if it may not be one."""
    kind = getattr(model, "__origin__", model)
    names = json_names(kind) or {}
    if TAG in names or any(matching_name(tagged.name, [name]) for name in _class_names(kind)):
        return
    name = kind.__name__
    advice = (
        f"add {tagged.name} to a union with {name}, "
        f"or read every record as {name} with millpond.Json({name}, ignore_tags=True)"
    )
    is_narrow = not tagged.fields.keys() <= names.keys()
    is_wide = _is_mostly_optional(kind) and set(map(names.get, tagged.fields)) != set(names.values())
    if not (is_narrow or is_wide):
        raise ValueError(f"expected {name}, but the record's {TAG!r} is {tagged.name}: {advice}")
    # A class with only some of the fields may be a view of several event types, and a wide one their sum.
    warn_once(("tag", kind), f"a record whose {TAG!r} is {tagged.name} is being read as {name}: {advice}")


@lru_cache(maxsize=1024)
def _is_mostly_optional(kind: Any) -> bool:
    """Whether more than half of a model's fields default to None."""
    if dataclasses.is_dataclass(kind):  # a default may be a `pydantic.Field`
        defaults = [getattr(each.default, "default", each.default) for each in dataclasses.fields(kind)]
    elif issubclass(kind, msgspec.Struct):
        defaults = [each.default for each in msgspec.structs.fields(kind)]
    else:
        defaults = [each.default for each in kind.model_fields.values()]
    return 2 * sum(each is None for each in defaults) > len(defaults)


def _class_names(kind: type) -> Iterator[str]:
    """Yield the names of a class and of its loaded subclasses."""
    yield kind.__name__
    subclasses: list[type] = kind.__subclasses__()
    for subclass in subclasses:
        yield from _class_names(subclass)
