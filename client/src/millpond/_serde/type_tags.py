"""Reads and checks the `"@type"` property, in which `JsonUnion` writes the name of a value's class."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgspec

from millpond._serde.models import TAG, aliases_of, matching_name

_decode_object: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_string: Final = msgspec.json.Decoder(str).decode


class Tagged(NamedTuple):
    """A JSON object that names its class."""

    name: str
    fields: dict[str, msgspec.Raw]
    """The properties other than the tag."""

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


def is_class_name(tag: str) -> bool:
    """Other formats use a tag for URLs, as JSON-LD and Protobuf's `Any` do, and a title for prose."""
    return tag.partition("[")[0].isidentifier()


def check_tag(model: Any, tag: str, serde: str = "millpond.Json(") -> None:
    """Raise ValueError unless a record of the class named `tag` is a `model`. `serde` starts the remedy."""
    kind = getattr(model, "__origin__", model)
    if not any(matching_name(tag, [name]) for name in _class_names(kind)):
        name = kind.__name__
        raise ValueError(
            f"expected {name}, but the record was written as {tag}. Give the reader a class for {tag}; or if "
            f"the class was renamed, set {name}.__aliases__ = [{tag!r}]; or read every record as {name} with "
            f"{serde}{name}, ignore_tags=True)"
        )


def _class_names(kind: type) -> Iterator[str]:
    """Yield the names and aliases of a class and of its loaded subclasses."""
    yield kind.__name__
    yield from aliases_of(kind)
    subclasses: list[type] = kind.__subclasses__()
    for subclass in subclasses:
        yield from _class_names(subclass)
