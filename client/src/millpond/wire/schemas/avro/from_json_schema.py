"""Derives an Avro schema from the JSON Schema of a model, for the same values.

What JSON writes as text, such as times and enums, is a string in Avro too.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

_PRIMITIVES: Final = {
    "null": "null",
    "boolean": "boolean",
    "integer": "long",
    "number": "double",
    "string": "string",
}
_OF_VALUES: Final = {type(None): "null", bool: "boolean", int: "long", float: "double", str: "string"}
_EMPTY: Final[Mapping[str, Any]] = {
    "null": None,
    "boolean": False,
    "long": 0,
    "double": 0.0,
    "string": "",
    "array": [],
    "map": {},
}


def avro_schema_of(
    document: Mapping[str, Any],
    aliases: Mapping[str, Sequence[str]] | None = None,
    *,
    fills_defaults: bool = True,
) -> Any:
    """Return the Avro schema. Raises TypeError, which names the field, for a type that Avro lacks.

    JSON Schema has no default for a field with a `default_factory`. With `fills_defaults`, such a field gets
    the empty value of its type, because Avro allows a new field only if it has a default. `aliases` has
    the former names of classes, by their titles.
    """
    return _Translation(document.get("$defs", {}), aliases or {}, fills_defaults).type_of(
        document, "the value"
    )


def record_name(title: str) -> str:
    """Return the Avro name of the class with this JSON Schema title."""
    return re.sub(r"\W", "_", title, flags=re.ASCII)


class _Translation:
    """Remembers the records that are defined, since Avro defines each once and then refers to its name."""

    def __init__(
        self, definitions: Mapping[str, Any], aliases: Mapping[str, Sequence[str]], fills_defaults: bool
    ) -> None:
        self._aliases = aliases
        self._fills_defaults = fills_defaults
        self._empty_records: dict[str, Any] = {}
        self._definitions = definitions
        self._records: dict[str, Any] = {}

    def type_of(self, schema: Any, where: str) -> Any:
        if not isinstance(schema, Mapping):
            schema = {}
        if "$ref" in schema:
            return self.type_of(self._definitions[schema["$ref"].rpartition("/")[2]], where)
        if branches := schema.get("anyOf") or schema.get("oneOf"):
            return _union([self.type_of(branch, where) for branch in branches])
        if "enum" in schema:
            return _union([_OF_VALUES[type(value)] for value in schema["enum"]])
        kind = schema.get("type")
        if kind in _PRIMITIVES:
            return _PRIMITIVES[kind]
        if kind == "array" and "prefixItems" not in schema:
            return {"type": "array", "items": self.type_of(schema.get("items"), where)}
        if kind == "object" and "properties" not in schema:
            return {"type": "map", "values": self.type_of(schema.get("additionalProperties"), where)}
        if kind == "object" and not schema.get("additionalProperties"):
            return self._record(schema)
        raise TypeError(f"Avro has no type for {where}: it needs one type for each field and list")

    def _record(self, schema: Mapping[str, Any]) -> Any:
        name = record_name(schema["title"])
        if name in self._records:
            if self._records[name] != schema["properties"]:
                raise TypeError(f"Avro needs different names for the two classes named {name}")
            return name
        self._records[name] = schema["properties"]
        fields = [self._field(name, *each) for each in schema["properties"].items()]
        empty = {field["name"]: field.get("default", self._empty(field["type"])) for field in fields}
        self._empty_records[name] = empty
        for field in fields:
            if self._fills_defaults and field["name"] not in schema.get("required", ()):
                field["default"] = empty[field["name"]]
        aliases = [record_name(each) for each in self._aliases.get(schema["title"], ())]
        return {"type": "record", "name": name, "fields": fields} | ({"aliases": aliases} if aliases else {})

    def _empty(self, kind: Any) -> Any:
        """Return the empty value of a type, or of a union's first branch."""
        while not isinstance(kind, str):
            kind = kind[0] if isinstance(kind, list) else kind.get("name", kind["type"])
        return _EMPTY.get(kind, self._empty_records.get(kind))

    def _field(self, record: str, name: str, schema: Mapping[str, Any]) -> dict[str, Any]:
        kind = self.type_of(schema, f"{record}.{name}")
        if "default" not in schema:
            return {"name": name, "type": kind}
        default = schema["default"]
        # Avro requires a union's default to have the type of the first branch.
        if isinstance(kind, list):
            first = _OF_VALUES.get(type(default))
            kind.sort(key=lambda branch: (branch != first, branch == "null"))
        return {"name": name, "type": kind, "default": default}


def _union(types: list[Any]) -> Any:
    """Return a union without nested unions or repeated branches, which Avro forbids."""
    branches: list[Any] = []
    for kind in types:
        for branch in kind if isinstance(kind, list) else [kind]:
            if branch not in branches:
                branches.append(branch)
    return branches[0] if len(branches) == 1 else branches
