"""Parses Avro schemas into graphs of types."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cached_property
from reprlib import repr as brief
from typing import Any, Final, NamedTuple, NoReturn

from millpond.wire.errors import InvalidSchema

PRIMITIVES: Final = ("null", "boolean", "int", "long", "float", "double", "bytes", "string")
NAMED: Final = ("record", "error", "enum", "fixed")
MEMBER_KEYS: Final = {"array": "items", "map": "values"}
NO_DEFAULT: Final = object()

_NAME: Final = re.compile(r"[^\W\d]\w*")
"""Letters of any alphabet count, as in Avro for Java."""
_LOGICAL_TYPES: Final = {
    "int": ("date", "time-millis"),
    "long": (
        "time-micros",
        *(f"{zone}timestamp-{unit}" for zone in ("", "local-") for unit in ("millis", "micros", "nanos")),
    ),
    "string": ("uuid",),
    "bytes": ("big-decimal",),
}
_FIXED_LOGICAL_TYPES: Final = {16: ("uuid",), 12: ("duration",)}


class Logical(NamedTuple):
    """A logical type. Only decimals have a precision and a scale."""

    name: str
    precision: int = 0
    scale: int = 0

    def __str__(self) -> str:
        return f"decimal({self.precision}, {self.scale})" if self.precision else self.name


class Field(NamedTuple):
    """A field of a record. `default` is JSON as the schema has it, or NO_DEFAULT."""

    name: str
    type: Type
    aliases: tuple[str, ...]
    default: Any


@dataclass(eq=False, repr=False)
class Type:
    """A type. Records may contain themselves, so types are compared by identity."""

    kind: str
    """A primitive's name, or record, enum, fixed, array, map or union."""
    name: str = ""
    """The full name of a record, enum or fixed."""
    aliases: tuple[str, ...] = ()
    """Full names too."""
    logical: Logical | None = None
    members: tuple[Type, ...] = ()
    """The branches of a union, or the one type of an array's items or a map's values."""
    fields: dict[str, Field] = field(default_factory=dict)
    symbols: dict[str, int] = field(default_factory=dict)
    """An enum's symbols with their indexes."""
    default_symbol: str | None = None
    size: int = 0

    def __str__(self) -> str:
        if self.kind == "union":
            return f"union of {', '.join(map(str, self.members[:8]))}{', …' * (len(self.members) > 8)}"
        return f"{self.kind} {self.name}" if self.name else str(self.logical or self.kind)

    @property
    def short_name(self) -> str:
        """The name without its namespace."""
        return self.name.rpartition(".")[2]

    @cached_property
    def has_several_objects(self) -> bool:
        """Whether it is a union of several records or maps, which plain JSON may not tell apart."""
        return sum(each.kind in ("record", "map") for each in self.members) > 1

    @cached_property
    def branches(self) -> dict[tuple[str, str], Type]:
        """A union's branches, by their kind and any of their names: the full name, an alias, or the short
        name with a dot before it. A full name wins over an alias, and an earlier branch over a later one.
        """
        found = {(each.kind, f".{each.short_name}"): each for each in reversed(self.members)}
        found |= {(each.kind, alias): each for each in reversed(self.members) for alias in each.aliases}
        return found | {(each.kind, each.name): each for each in reversed(self.members)}


_PLAIN: Final = {kind: Type(kind) for kind in PRIMITIVES}


class Parsed(NamedTuple):
    """A schema, with the named types that it defines itself."""

    type: Type
    named: list[Type]
    faults: list[str]
    """Violations of the specification that leave the schema usable. A new schema is refused for them, but one
    that is already registered still works.
    """


def parse(document: Any, used: Iterable[Any] = ()) -> Parsed:
    """Parse a schema's JSON. `used` has the schemas that it references, each after its own references.
    Defaults are not checked. Raises InvalidSchema.
    """
    names: dict[str, Type] = {}
    try:
        for each in used:
            _Parser(names).parse(each, "", "")
        parser = _Parser(names)
        return Parsed(parser.parse(document, "", ""), parser.named, parser.faults)
    except RecursionError:
        raise InvalidSchema(reason="it is nested too deeply") from None


def full_name(name: str, namespace: str) -> str:
    """Qualify a name with a namespace, unless it has one."""
    return name.removeprefix(".") if "." in name or not namespace else f"{namespace}.{name}"


def defined_name(document: dict[str, Any], namespace: str) -> str:
    """Return the full name that the JSON of a record, enum or fixed defines within a namespace."""
    own = document.get("namespace")
    return full_name(document["name"], own if isinstance(own, str) else namespace)


def located(place: str, reason: str) -> str:
    """Put the place, if there is one, before a reason."""
    return f"{place}: {reason}" if place else reason


def _refuse(place: str, reason: str) -> NoReturn:
    raise InvalidSchema(reason=located(place, reason))


class _Parser:
    """Parses one document. `place` is the type or field that an error names."""

    def __init__(self, names: dict[str, Type]) -> None:
        self._names = names
        self.named: list[Type] = []
        self.faults: list[str] = []

    def parse(self, document: Any, namespace: str, place: str) -> Type:
        if isinstance(document, list):
            return self._union(document, namespace, place)
        if isinstance(document, str):
            document = {"type": document}
        if not isinstance(document, dict) or not isinstance(kind := document.get("type"), str):
            _refuse(place, f'{brief(document)} is not a name, a list, or an object with a name as "type"')
        if kind in PRIMITIVES:
            logical = _logical(document, kind, 0)
            return _PLAIN[kind] if logical is None else Type(kind, logical=logical)
        if kind in NAMED:
            return self._named(document, namespace, place)
        if key := MEMBER_KEYS.get(kind):
            if key not in document:
                _refuse(place, f'the {kind} has no "{key}"')
            return Type(kind, members=(self.parse(document[key], namespace, place),))
        found = self._names.get(full_name(kind, namespace)) or self._names.get(kind)
        return found or _refuse(place, f"type {brief(kind)} is not defined")

    def _union(self, document: list[Any], namespace: str, place: str) -> Type:
        union = Type("union", members=tuple(self.parse(each, namespace, place) for each in document))
        for each in union.members:
            if each.kind == "union":
                _refuse(place, "a union contains another union")
        if len({(each.kind, each.name) for each in union.members}) < len(union.members):
            self.faults.append(located(place, f"the {union} has a type twice"))
        return union

    def _named(self, document: dict[str, Any], namespace: str, place: str) -> Type:
        kind = "record" if document["type"] == "error" else document["type"]
        if not isinstance(document.get("name"), str):
            _refuse(place, f'the {kind} has no "name"')
        name = defined_name(document, namespace)
        if name in self._names or name in PRIMITIVES:
            _refuse(place, f"type {name!r} is defined already")
        self._check_names(name.split("."), name)
        namespace = name.rpartition(".")[0]
        aliases = tuple(full_name(alias, namespace) for alias in self._aliases(document, name))
        found = self._names[name] = Type(kind, name, aliases)
        self.named.append(found)
        if kind == "record":
            self._add_fields(found, document.get("fields"), namespace)
        elif kind == "enum":
            self._add_symbols(found, document)
        else:
            size = document.get("size")
            if not isinstance(size, int) or size < 0:
                _refuse(name, f'"size" is {brief(size)}, not a number of bytes')
            if isinstance(size, bool) or size >= 1 << 31:
                self.faults.append(f'{name}: "size" is not a number of bytes')
            found.size, found.logical = size, _logical(document, kind, size)
        return found

    def _add_fields(self, record: Type, documents: Any, namespace: str) -> None:
        if not isinstance(documents, list):
            _refuse(record.name, 'the record has no list of "fields"')
        for number, each in enumerate(documents, 1):
            if not isinstance(each, dict) or not isinstance(name := each.get("name"), str):
                _refuse(record.name, f'field {number} has no "name"')
            place = f"{record.name}.{name}"
            if name in record.fields:
                _refuse(place, "the record has two fields of this name")
            if "type" not in each:
                _refuse(place, 'the field has no "type"')
            self._check_names([name], place)
            if str(each.get("order", "ignore")).lower() not in ("ascending", "descending", "ignore"):
                self.faults.append(f'{place}: "order" is not ascending, descending or ignore')
            its = self.parse(each["type"], namespace, place)
            record.fields[name] = Field(
                name, its, self._aliases(each, place), each.get("default", NO_DEFAULT)
            )

    def _add_symbols(self, enum: Type, document: dict[str, Any]) -> None:
        symbols = document.get("symbols")
        default = document.get("default")
        if isinstance(symbols, str | dict):
            self.faults.append(f'{enum.name}: "symbols" is not a list')
            symbols = list(symbols)
        if not isinstance(symbols, list) or not _is_list_of_texts(symbols):
            _refuse(enum.name, 'the enum has no list of "symbols"')
        enum.symbols = {symbol: index for index, symbol in enumerate(symbols)}
        if len(enum.symbols) < len(symbols):
            _refuse(enum.name, "the enum has a symbol twice")
        self._check_names(enum.symbols, enum.name)
        if isinstance(default, str) and default in enum.symbols:
            enum.default_symbol = default
        elif default is not None:
            self.faults.append(f"{enum.name}: the default {brief(default)} is not one of its symbols")

    def _aliases(self, document: dict[str, Any], place: str) -> tuple[str, ...]:
        if _is_list_of_texts(aliases := document.get("aliases", [])):
            return tuple(aliases)
        self.faults.append(f'{place}: "aliases" is not a list of names')
        return ()

    def _check_names(self, names: Iterable[str], place: str) -> None:
        if (wrong := next((name for name in names if not _NAME.fullmatch(name)), None)) is not None:
            rule = "names have only letters, digits and _, and begin with no digit"
            self.faults.append(f"{place}: {brief(wrong)} is not a name: {rule}")


def _is_list_of_texts(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(each, str) for each in value)


def _logical(document: dict[str, Any], kind: str, size: int) -> Logical | None:
    """Return the logical type. The specification says to ignore one that is unknown or invalid."""
    name = document.get("logicalType")
    if name == "decimal" and kind in ("bytes", "fixed"):
        precision = document.get("precision")
        scale = document.get("scale", 0)
        if type(precision) is not int or type(scale) is not int:
            return None
        digits_max = (8 * min(size, 1 << 31) - 1) * math.log10(2) if kind == "fixed" else (1 << 31) - 1
        return (
            Logical(name, precision, scale)
            if 0 <= scale <= precision and 0 < precision <= digits_max
            else None
        )
    known = _FIXED_LOGICAL_TYPES.get(size, ()) if kind == "fixed" else _LOGICAL_TYPES.get(kind, ())
    return Logical(str(name)) if name in known else None


def document_of(its: Type, defined: set[str]) -> Any:
    """Return JSON that defines a type without references, and with only what writers need. `defined` collects
    the names of the types that it defines.
    """
    if its.kind == "union":
        return [document_of(each, defined) for each in its.members]
    if its.name in defined:
        return its.name
    document: dict[str, Any] = {"type": its.kind}
    if its.name:
        defined.add(its.name)
        document |= {"name": its.name, "namespace": ""}
    if its.logical is not None:
        document |= dict(zip(("logicalType", "precision", "scale"), its.logical, strict=True))
    if its.members:
        document[MEMBER_KEYS[its.kind]] = document_of(its.members[0], defined)
    elif its.kind == "record":
        document["fields"] = [
            {"name": each.name, "type": document_of(each.type, defined)}
            | ({} if each.default is NO_DEFAULT else {"default": each.default})
            for each in its.fields.values()
        ]
    elif its.name:
        document |= {"symbols": list(its.symbols)} if its.kind == "enum" else {"size": its.size}
    return document if len(document) > 1 else its.kind
