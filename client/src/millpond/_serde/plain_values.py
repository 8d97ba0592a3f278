"""Compiles, once per type, a quick test for values that a reader is certain to get back from their JSON.

A value is *plain* if each of its parts has exactly the declared class and meets the declared bounds. Only the
types and options listed here count. A part with any other, such as a validator, a secret or a union, is never
plain. The test rejects nothing: `typed_json` reads the other values back, and decides from the result.

The test is generated as source code, because a call per field would cost as much as reading the value back.
Each method returns a *condition*: a Python expression about the variable `x`. A condition also replaces the
Pydantic models in `x` by dicts, which msgspec writes as the same bytes as Pydantic would, in half the time.
The value itself is never changed.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC
from decimal import Decimal
from enum import Enum
from keyword import iskeyword
from typing import Any, Final

from millpond._serde.core_schemas import schema_nodes
from millpond.wire.time_subclasses import TIME_CLASSES

PlainTest = Callable[[Any, list[object] | None], object]
"""Takes a value, and optionally a list to which it adds the Pydantic models that have unset fields."""

_NEVER: Final = "False"
_REPLACING: Final = "(x := "
"""Part of each condition that replaces `x`."""
_SCALARS: Final = {
    "none": "x is None",
    "bool": "type(x) is bool",
    "str": "type(x) is str",
    "int": "type(x) is int and x.bit_length() < 64",  # parsers limit the number of digits
    # False for NaN and infinity, and where the two libraries spell an exponent differently: 1e16 or 1e+16.
    "float": "type(x) is float and x < 1e16 and x > -1e16",
    "uuid": "type(x).__name__ == 'UUID' and type(x).__module__ == 'uuid'",
    "decimal": "type(x) is Decimal and x.is_finite()",
    "date": "type(x) is date",
    "datetime": "type(x) is datetime and x.tzinfo in (None, UTC)",
}
_BOUNDS: Final = {
    "gt": "x >",
    "ge": "x >=",
    "lt": "x <",
    "le": "x <=",
    "min_length": "len(x) >=",
    "max_length": "len(x) <=",
}
_EXACT_FLOAT_MAX: Final = 2**53
"""The libraries may round a larger bound."""

_HARMLESS_KEYS: Final = frozenset(("type", "ref", "metadata", "strict", "frozen"))
_KNOWN_KEYS: Final[Mapping[str, Iterable[str]]] = {
    "definitions": ("schema", "definitions"),
    "definition-ref": ("schema_ref",),
    "default": ("schema", "default", "default_factory", "default_factory_takes_data"),
    "nullable": ("schema",),
    "list": ("items_schema",),
    "dict": ("keys_schema", "values_schema"),
    "literal": ("expected",),
    "enum": ("cls", "members", "sub_type"),
    "datetime": ("microseconds_precision",),
    "model": ("cls", "schema", "config", "generic_origin", "custom_init", "root_model"),
    "model-fields": ("fields", "model_name", "computed_fields"),
    "model-field": ("schema", "validation_alias", "serialization_alias"),
}
"""The keys of Pydantic's core schemas that this module accounts for, by schema type."""
_HARMLESS_CONFIG: Final[Mapping[str, tuple[object, ...]]] = {
    "extra_fields_behavior": ("ignore", "forbid"),
    "strict": (True, False),
    "from_attributes": (True, False),
    "validate_by_name": (True, False),
    "validate_by_alias": (True,),
    "serialize_by_alias": (True, False),
}


class PlainTests:
    """Builds the test for one annotation. `schema_of` returns a Pydantic class's core schema, or None."""

    def __init__(self, schema_of: Callable[[type], Any]) -> None:
        self._schema_of = schema_of
        self._globals: dict[str, Any] = {kind.__name__: kind for kind in (*TIME_CLASSES, Decimal)} | {
            "UTC": UTC
        }
        self._bodies: dict[str, list[str]] = {}
        """The statements behind the condition of each class. Loops inline them, to save a call per item."""
        self._definitions: dict[str, Any] = {}
        self._conditions: dict[object, str] = {}
        """The condition of each class or definition. It is `_NEVER` while it is being built, so a recursive
        value, which may be too deep for a reader, is not plain.
        """

    def compile(self, condition: str) -> PlainTest:
        """Return a function that returns what msgspec is to write for a plain value, and otherwise None.

        It raises KeyError or AttributeError for a missing field.
        """
        test: PlainTest = self._globals[self._define([*self._body(condition), "return x"])]
        return test

    def of_pydantic(self, schema: Any) -> str:
        """Return the condition for a Pydantic core schema."""
        if not _is_known(schema):
            return _NEVER
        match kind := schema["type"]:
            case "definitions":
                self._definitions |= {each["ref"]: each for each in schema["definitions"]}
                condition = self.of_pydantic(schema["schema"])
            case "definition-ref":
                name = schema["schema_ref"]
                condition = self._once(name, lambda: self.of_pydantic(self._definitions.get(name)))
            case "default":  # every field is written, so a reader never uses its default
                condition = self.of_pydantic(schema["schema"])
            case "nullable":
                condition = _or_none(self.of_pydantic(schema["schema"]))
            case "list":
                condition = self._list(self.of_pydantic(schema.get("items_schema")))
            case "dict":
                keys = self.of_pydantic(schema.get("keys_schema"))
                condition = self._dict(keys, self.of_pydantic(schema.get("values_schema")))
            case "literal" | "enum":
                condition = self._one_of(schema["expected" if kind == "literal" else "members"])
            case "model":
                condition = self._model(schema)
            case _:
                condition = _SCALARS.get(kind, _NEVER)
        return _bounded(condition, {name: schema[name] for name in _BOUNDS if name in schema})

    def of_msgspec(self, info: Any) -> str:
        """Return the condition for a result of `msgspec.inspect.type_info`."""
        options = {name: getattr(info, name) for name in info.__struct_fields__}
        match kind := type(info).__name__.removesuffix("Type").lower():
            case "custom":
                return self.of_pydantic(self._schema_of(info.cls))
            case "dataclass" | "struct":
                return self._once(id(info), lambda: self._class(info.cls, info.fields))
            case "union" if info.includes_none and len(info.types) == 2:
                (other,) = (each for each in info.types if type(each).__name__ != "NoneType")
                return _or_none(self.of_msgspec(other))
            case "list":
                condition = self._list(self.of_msgspec(options.pop("item_type")))
            case "dict":
                keys = self.of_msgspec(options.pop("key_type"))
                condition = self._dict(keys, self.of_msgspec(options.pop("value_type")))
            case "literal" | "enum":
                condition = self._one_of(options.pop("values" if kind == "literal" else "cls"))
            case _:
                condition = _SCALARS.get(kind, _NEVER)
        return _bounded(condition, {name: value for name, value in options.items() if value is not None})

    def _once(self, key: object, build: Callable[[], str]) -> str:
        if key not in self._conditions:
            self._conditions[key] = _NEVER
            self._conditions[key] = build()
        return self._conditions[key]

    def _list(self, item: str) -> str:
        if _REPLACING not in item:
            return f"type(x) is list and {self._all(item)}(x, incomplete)"
        loop = _loop("x in x", [*self._body(item), "items.append(x)"])
        return f"type(x) is list and {self._replace(['items = []', *loop, 'return items'])}"

    def _dict(self, key: str, value: str) -> str:
        if key != _SCALARS["str"]:
            return _NEVER
        has_string_keys = f"type(x) is dict and {self._all(key)}(x, incomplete)"
        if _REPLACING not in value:
            return f"{has_string_keys} and {self._all(value)}(x.values(), incomplete)"
        loop = _loop("key, x in x.items()", [*self._body(value), "items[key] = x"])
        return f"{has_string_keys} and {self._replace(['items = {}', *loop, 'return items'])}"

    def _all(self, condition: str) -> str:
        """Return the name of a function that tests each item of an iterable."""
        return self._define([*_loop("x in x", self._body(condition)), "return True"])

    def _one_of(self, choices: Iterable[Any]) -> str:
        """Return the condition for the members of a string enum, or for the strings of a `Literal`."""
        kinds = set(map(type, choices))
        are_strings = all(isinstance(each, str) and getattr(each, "value", each) == each for each in choices)
        if len(kinds) != 1 or not are_strings or not all(it is str or issubclass(it, Enum) for it in kinds):
            return _NEVER
        return f"type(x) is {self._name(kinds.pop())} and x in {self._name(tuple(choices))}"

    def _model(self, schema: Any) -> str:
        if not _is_plain_model(schema):
            return _NEVER
        fields = schema["schema"]["fields"]
        written = [field.get("serialization_alias", name) for name, field in fields.items()]
        has_aliases = written != list(fields)
        all_are_set = f"{self._name(frozenset(fields))} <= x.__pydantic_fields_set__"
        body = [
            _require(f"type(x) is {self._name(schema['cls'])} and x.__pydantic_extra__ is None"),
            f"if incomplete is not None and not {all_are_set}: incomplete.append(x)",
            "fields = x.__dict__",
            # Pydantic writes the fields in the order of `__dict__`.
            _require(
                f"[*fields] == {self._name([*fields])}" if has_aliases else f"len(fields) == {len(fields)}"
            ),
        ]
        entries = []
        for index, (name, field) in enumerate(fields.items()):
            condition = self.of_pydantic(field["schema"])
            body += [f"x = fields[{name!r}]", _require(condition)]
            if has_aliases or _REPLACING in condition:
                body.append(f"field_{index} = x")
                entries.append(f"{written[index]!r}: field_{index}")
        if entries and not has_aliases:
            entries.insert(0, "**fields")
        body.append(f"x = {{{', '.join(entries)}}}" if entries else "x = fields")
        condition = self._replace([*body, "return x"])
        self._bodies[condition] = body
        return condition

    def _class(self, kind: Any, fields: Iterable[Any]) -> str:
        if not isinstance(kind, type) or hasattr(kind, "__post_init__"):
            return _NEVER
        if hasattr(kind, "__attrs_attrs__"):  # msgspec reports it as a dataclass, but runs its validators
            return _NEVER
        if not all(_is_plain_attribute(kind, field.name) for field in fields):
            return _NEVER
        # msgspec writes the instance itself, so replacements in its fields are not used.
        body = [_require(f"type(x) is {self._name(kind)}"), "value = x"]
        for field in fields:
            body += [f"x = value.{field.name}", _require(self.of_msgspec(field.type))]
        body.append("x = value")
        condition = self._define([*body, "return True"]) + "(x, incomplete)"
        self._bodies[condition] = body
        return condition

    def _body(self, condition: str) -> list[str]:
        """Return statements that return None unless a condition holds."""
        return self._bodies.get(condition) or [_require(condition)]

    def _replace(self, body: list[str]) -> str:
        """Return a condition that replaces `x` by what the statements return, and is false for None."""
        return f"{_REPLACING}{self._define(body)}(x, incomplete)) is not None"

    def _define(self, body: list[str]) -> str:
        """Define a function with the parameters of a `PlainTest`, and return its name."""
        name = self._name(None)
        source = "\n    ".join((f"def {name}(x, incomplete):", *body))
        exec(source, self._globals)  # noqa: S102 - a type contributes only numbers, and quoted or checked names
        return name

    def _name(self, constant: object) -> str:
        name = f"_{len(self._globals)}"
        self._globals[name] = constant
        return name


def _or_none(condition: str) -> str:
    return f"(x is None or {condition})"  # in this order, since a false condition may set `x` to None


def _require(condition: str) -> str:
    return f"if not ({condition}): return None"


def _loop(over: str, body: list[str]) -> list[str]:
    return [f"for {over}:", *(f"    {statement}" for statement in body)]


def _bounded(condition: str, constraints: Mapping[str, Any]) -> str:
    """Add constraints to a condition. Only numeric bounds are known."""
    for name, bound in constraints.items():
        is_exact_number = type(bound) in (int, float) and abs(bound) < _EXACT_FLOAT_MAX
        is_comparable = condition.startswith((_SCALARS["int"], _SCALARS["float"])) or name.endswith("_length")
        is_comparable |= condition.startswith(_SCALARS["decimal"]) and type(bound) is int
        if not (name in _BOUNDS and is_exact_number and is_comparable):
            return _NEVER
        condition += f" and {_BOUNDS[name]} {bound!r}"
    return condition


def is_declarative(core_schema: Any) -> bool:
    """Whether a Pydantic core schema has no validator, no union, and no model that accepts unknown fields."""
    return all(map(_is_declarative_node, schema_nodes(core_schema)))


def _is_declarative_node(node: dict[str, Any]) -> bool:
    if not (node["type"] in (*_SCALARS, *_KNOWN_KEYS, "any") and _is_known(node)):
        return False
    if node["type"] == "model":
        return _is_plain_model(node) and node.get("config", {}).get("extra_fields_behavior") != "ignore"
    return node.get("keys_schema", {}).get("type") in (None, "str", "any")  # converted keys may collide


def _is_known(schema: Any) -> bool:
    """Whether a core schema has only keys that this module accounts for."""
    if type(schema) is not dict:
        return False
    return schema.keys() <= _HARMLESS_KEYS.union(_BOUNDS, _KNOWN_KEYS.get(schema["type"], ()))


def _is_plain_model(schema: Any) -> bool:
    """Whether a Pydantic model reads each field under the name that it writes, and runs no user code."""
    inner = schema["schema"]
    if schema.get("custom_init") or schema.get("root_model") or schema["cls"].__new__ is not object.__new__:
        return False
    if inner["type"] != "model-fields" or not _is_known(inner) or inner.get("computed_fields"):
        return False
    config = schema.get("config", {})
    if not all(key == "title" or value in _HARMLESS_CONFIG.get(key, ()) for key, value in config.items()):
        return False
    fields = inner["fields"]
    written = [field.get("serialization_alias", name) for name, field in fields.items()]
    read = [field.get("validation_alias", name) for name, field in fields.items()]
    return written == read and len(set(written)) == len(written) and all(map(_is_known, fields.values()))


def _is_plain_attribute(kind: type, name: str) -> bool:
    """Whether a field has a public identifier, and setting it runs no user code."""
    member = inspect.getattr_static(kind, name, None)
    has_setter = inspect.isdatadescriptor(member) and not inspect.ismemberdescriptor(member)
    is_identifier = name.isascii() and name.isidentifier() and not iskeyword(name)
    return is_identifier and not (has_setter or name.startswith("_"))
