"""Makes the schema that a worker declares for a task, from the annotations of its parameters.

Callers without the task's code check their arguments against it. So the schema must take every value that the
worker's converter takes. The schemas that msgspec and Pydantic make themselves are too narrow for that: both
converters take a number for a `Decimal`, and Pydantic takes `"5"` for an `int`, and anything at all before a
validator. So this module describes only the types that it knows, and leaves the others *open*, as `ANY`.

`signature` is the caller.

In a Pydantic model, any scalar passes for a number, a time or a `bool`. Enums, `Literal`, unions with a
discriminator and rarer types such as `Path` are open there. So is a value that goes to a model's own
`__init__` or to a `before`, `wrap` or `plain` validator, or that is sent under another name than its one
alias. A model that is not built yet, as with `defer_build`, and the contents of a `NamedTuple` are open too.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from msgspec import inspect as types
from msgspec.structs import replace

from millpond._serde.models import is_pydantic
from millpond.tasks._rules.schemas import ANY, DEFINITIONS, Schema

_NULL: Final = Schema(("null",))
_STRING: Final = Schema(("string",))
_BYTES: Final = Schema(("string",), content_encoding="base64")
_STRING_OR_NUMBER: Final = Schema(("number", "string"))
_SCALAR: Final = Schema(("boolean", "number", "string"))
_ARRAY: Final = Schema(("array",))
_OBJECT: Final = Schema(("object",))

_MSGSPEC_SCALARS: Final[dict[type, Schema]] = {
    types.NoneType: _NULL,
    types.BoolType: Schema(("boolean",)),
    types.IntType: Schema(("integer",)),
    types.FloatType: Schema(("number",)),
    types.StrType: _STRING,
    types.BytesType: _BYTES,
    types.ByteArrayType: _BYTES,
    types.MemoryViewType: _BYTES,
    types.DateTimeType: _STRING,
    types.DateType: _STRING,
    types.TimeType: _STRING,
    types.TimeDeltaType: _STRING,
    types.UUIDType: _STRING,
    types.DecimalType: _STRING_OR_NUMBER,
}
_CONSTANTS: Final[dict[type, Schema]] = {
    type(None): _NULL,
    bool: _MSGSPEC_SCALARS[types.BoolType],
    int: _MSGSPEC_SCALARS[types.IntType],
    str: _STRING,
}
"""The schema for a value of an enum or a `Literal`, by the type of that value."""
_PYDANTIC_SCALARS: Final = {"none": _NULL, "bytes": _BYTES} | dict.fromkeys(
    ("bool", "int", "float", "decimal", "date", "datetime", "time", "timedelta", "uuid"), _SCALAR
)
"""Pydantic converts most of these from other scalars."""
_COERCES_NUMBERS: Final = "coerce_numbers_to_str"
_UNKNOWN_CONFIG: Final = {_COERCES_NUMBERS: True}
"""The most lenient configuration, for a part that several models may share."""

_Node = Mapping[str, Any]
"""A part of the core schema of a Pydantic model."""
_Fields = Callable[[], dict[str, Schema]]
"""Describes the fields of a model."""


def schema_of(annotations: Mapping[str, Any]) -> Schema:
    """Return the schema of the arguments of a task, given the annotation of each parameter."""
    builder = _Builder()
    parameters = {name: builder.of_annotation(annotation) for name, annotation in annotations.items()}
    return Schema(properties=_without_open(parameters), definitions=builder.definitions())


class _Builder:
    """Describes annotations, and collects a definition for each model in them."""

    def __init__(self) -> None:
        self._names: dict[object, str] = {}
        """The name of each model's definition."""
        self._undefined: deque[tuple[str, _Fields]] = deque()
        """The models whose fields are not described yet. With this queue, a long chain of models needs no
        deep stack.
        """
        self._nodes: dict[str, _Node] = {}
        """The parts of Pydantic's core schemas that other parts refer to, by their references."""
        self._described: dict[str, Schema] = {}
        """Our schemas for those parts."""

    def of_annotation(self, annotation: Any) -> Schema:
        try:
            if is_pydantic(annotation):
                return self._of_pydantic(annotation)
            return self._of_msgspec(types.type_info(annotation))
        except (RecursionError, TypeError, NameError):  # an alias that contains itself, or one for Pydantic
            return ANY

    def definitions(self) -> dict[str, Schema]:
        """Describe the models of all annotations, and those in their fields."""
        definitions: dict[str, Schema] = {}
        while self._undefined:
            name, fields = self._undefined.popleft()
            try:
                definitions[name] = Schema(properties=_without_open(fields()))
            except RecursionError:  # as above
                definitions[name] = ANY
        return definitions

    def _model(self, key: object, name: str, fields: _Fields) -> Schema:
        """Return a reference to a model's definition. Its `fields` are described later, since they may refer
        to the model again.
        """
        if key not in self._names:
            self._names[key] = f"{name}-{len(self._names)}"  # two models may have one name
            self._undefined.append((self._names[key], fields))
        return replace(_OBJECT, ref=DEFINITIONS + self._names[key])

    # --- msgspec ------------------------------------------------------------------------------------------

    def _of_msgspec(self, part: types.Type) -> Schema:
        match part:
            case types.Metadata():
                return self._of_msgspec(part.type)
            case types.UnionType():
                return _union([self._of_msgspec(choice) for choice in part.types])
            case types.LiteralType():
                return _of_constants(part.values)
            case types.EnumType():
                return _of_constants([member._value_ for member in part.cls.__members__.values()])
            case types.CollectionType():
                return replace(_ARRAY, items=self._of_msgspec(part.item_type))
            case types.TupleType():
                return replace(_ARRAY, prefix_items=tuple(map(self._of_msgspec, part.item_types)))
            case types.NamedTupleType() | types.StructType(array_like=True):
                return _ARRAY
            case types.DictType():
                return replace(_OBJECT, additional_properties=self._of_msgspec(part.value_type))
            case types.StructType() | types.DataclassType() | types.TypedDictType():
                fields = part.fields
                return self._model(
                    ("msgspec", part.cls),
                    _name_of(part.cls),
                    lambda: {field.encode_name: self._of_msgspec(field.type) for field in fields},
                )
            case types.CustomType() if is_pydantic(part.cls):
                return self._of_pydantic(part.cls)
            case _:
                return _MSGSPEC_SCALARS.get(type(part), ANY)

    # --- Pydantic -----------------------------------------------------------------------------------------

    def _of_pydantic(self, model: Any) -> Schema:
        if not getattr(model, "__pydantic_complete__", False):  # building it now would freeze it too early
            return ANY
        return self._of_node(model.__pydantic_core_schema__, _UNKNOWN_CONFIG)

    def _of_node(self, node: _Node, config: _Node) -> Schema:
        """Describe a part of a core schema. `config` is the configuration of the model that has this part."""

        def of_inner(inner: _Node | None) -> Schema:
            return ANY if inner is None else self._of_node(inner, config)

        match node["type"]:
            case "definitions":
                self._nodes |= {definition["ref"]: definition for definition in node["definitions"]}
                return of_inner(node["schema"])
            case "definition-ref":
                return self._of_reference(node["schema_ref"])
            case "model" | "dataclass" | "typed-dict":
                return self._of_model(node)
            case "function-after":
                return of_inner(node["schema"])
            case "json-or-python":
                return of_inner(node["json_schema"])
            case "default" if node.get("on_error", "raise") == "raise":
                return of_inner(node["schema"])
            case "nullable":
                return _union([_NULL, of_inner(node["schema"])])
            case "union":  # a choice may be a pair of its schema and a label
                choices = [choice[0] if isinstance(choice, tuple) else choice for choice in node["choices"]]
                return _union([of_inner(choice) for choice in choices])
            case "list" | "set" | "frozenset" | "deque":
                return replace(_ARRAY, items=of_inner(node.get("items_schema")))
            case "tuple" if "variadic_item_index" not in node:
                return replace(_ARRAY, prefix_items=tuple(map(of_inner, node["items_schema"])))
            case "tuple" if len(node["items_schema"]) == 1:
                return replace(_ARRAY, items=of_inner(node["items_schema"][0]))
            case "dict":
                may_omit_items = node.get("keys_schema", {}).get("type") == "default"
                values = ANY if may_omit_items else of_inner(node.get("values_schema"))
                return replace(_OBJECT, additional_properties=values)
            case "str":
                takes_numbers = node.get(_COERCES_NUMBERS, config.get(_COERCES_NUMBERS, False))
                return _STRING_OR_NUMBER if takes_numbers else _STRING
            case kind:
                return _PYDANTIC_SCALARS.get(kind, ANY)

    def _of_reference(self, reference: str) -> Schema:
        if reference not in self._described and reference in self._nodes:
            self._described[reference] = ANY  # for the places at which it contains itself
            self._described[reference] = self._of_node(self._nodes[reference], _UNKNOWN_CONFIG)
        return self._described.get(reference, ANY)

    def _of_model(self, node: _Node) -> Schema:
        """Describe a model, a dataclass or a TypedDict."""
        config = node.get("config", _UNKNOWN_CONFIG)
        inner = node.get("schema", node)
        if node.get("custom_init"):  # the model's own `__init__` may convert anything
            return ANY
        if node.get("root_model"):
            return self._of_node(inner, config)
        if inner["type"] not in ("model-fields", "dataclass-args", "typed-dict"):  # a validator comes first
            return ANY
        if "cls" not in node or not config.get("validate_by_alias", True):
            return _OBJECT

        def fields() -> dict[str, Schema]:
            by_name = inner["fields"]
            if not isinstance(by_name, Mapping):  # a dataclass has a list
                by_name = {field["name"]: field for field in by_name}
            keyed = ((field.get("validation_alias", name), field) for name, field in by_name.items())
            return {
                key: self._of_node(field["schema"], config)
                for key, field in keyed
                if isinstance(key, str) and field.get("init", True)  # other aliases are paths, or choices
            }

        # A model has one definition. A dataclass gets one for each use, since its fields depend on the
        # arguments of its type, and its configuration on the model around it.
        key = node["cls"] if node["type"] == "model" else id(node)
        return self._model(("pydantic", key), _name_of(node["cls"]), fields)


def _name_of(model: Any) -> str:
    """Return the name of a model, without the arguments of a generic one."""
    return str(model.__name__).partition("[")[0]


def _without_open(schemas: Mapping[str, Schema]) -> dict[str, Schema]:
    return {name: schema for name, schema in schemas.items() if schema != ANY}


def _of_constants(values: Sequence[object]) -> Schema:
    return _union([_CONSTANTS.get(type(value), ANY) for value in values])


def _union(choices: Sequence[Schema]) -> Schema:
    """Return one schema that takes all choices. If several are arrays, or several are objects, their parts
    stay open.
    """
    if not all(choice.type for choice in choices):
        return ANY
    union = Schema(tuple(sorted({name for choice in choices for name in choice.type})))
    arrays, objects, strings = (
        [choice for choice in choices if name in choice.type] for name in ("array", "object", "string")
    )
    if len(arrays) == 1:
        union = replace(union, items=arrays[0].items, prefix_items=arrays[0].prefix_items)
    elif any(choice.items is not None for choice in arrays):  # it is still a list that can be empty
        union = replace(union, items=ANY)
    if len(objects) == 1:
        union = replace(union, additional_properties=objects[0].additional_properties, ref=objects[0].ref)
    if len(strings) == 1:
        union = replace(union, content_encoding=strings[0].content_encoding)
    return union
