"""Converts values to JSON and back as their annotation describes them.

msgspec does the work, and Pydantic does it for its own models, and for annotations that msgspec refuses.
Each is imported when it is first needed.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from fractions import Fraction
from functools import cached_property, lru_cache, partial
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Generic,
    NamedTuple,
    TypeVar,
    cast,
    get_args,
    get_origin,
    overload,
)

from millpond._serde.arrays import from_plain, is_numpy, to_plain
from millpond._serde.core_schemas import expand_iterators, read_iterables_as_lists, schema_nodes
from millpond._serde.fields import all_parts
from millpond._serde.model_unions import (
    Rivals,
    aliases_in,
    belongs_to_rival,
    given_fields,
    rivals_in,
)
from millpond._serde.models import (
    TAG,
    bare_type,
    is_model,
    is_pydantic,
    json_names,
    matching_name,
    names_of,
    underlying_type,
    union_members,
)
from millpond._serde.nested_times import with_plain_times
from millpond._serde.pairs import read_back
from millpond._serde.plain_values import PlainTest, PlainTests, is_declarative
from millpond._serde.sql_models import validate_tables
from millpond._serde.strings import is_string_like, is_url, plain_string
from millpond._serde.unknown_fields import Matters, unknown_field, unless_accepted
from millpond._serde.value_changes import (
    Rule,
    any_change,
    check_no_nanoseconds,
    check_no_set,
    compare,
    has_partial_equality,
    lost_contents,
    lost_float,
    lost_key,
    non_finite_floats,
    other_bytes,
    other_member,
)
from millpond.wire.errors import InvalidRecord
from millpond.wire.time_subclasses import TIME_CLASSES, plain_time, stands_for_base, time_base

if TYPE_CHECKING:
    from millpond._serde.older_records import OlderRecords

T = TypeVar("T")

_QUOTED_TAG: Final = f'"{TAG}"'.encode()
_TAG_START: Final = ord(TAG[0])
"""Searching for one byte is ten times as fast as searching for the tag."""


class Json(Generic[T]):
    """A JSON serializer and deserializer for a type annotation, such as `Json(list[Order])`.

    Values are validated in both directions. The annotation can be:

    - a dataclass, Pydantic model, msgspec struct, `TypedDict` or enum
    - a JSON type, `bytes` (stored as Base64), `UUID`, `Decimal`, or a date or time
    - a container or union of these
    - a NumPy number or array
    - anything else that Pydantic's `TypeAdapter` accepts, if Pydantic is installed

    Most annotations can be passed as a serializer directly, without `Json`. Use it to store strings with JSON
    quotes, or for a class whose constructor takes only bytes, which would otherwise be called with the
    record's bytes. `Json` writes no `"@type"` tag: for a union of models, use `JsonUnion`.

    A record whose `"@type"` names another class is invalid. A renamed class lists its former names in the
    class attribute `__aliases__`.

    Args:
        annotation: The type of the values.
        ignore_tags: Read every record as the annotated class, even if its `"@type"` names another class.

    Raises:
        TypeError: The annotation cannot be represented as JSON.
    """

    _rejects_changes = True

    @overload
    def __init__(self, annotation: type[T], *, ignore_tags: bool = False) -> None: ...

    @overload
    def __init__(self: Json[Any], annotation: object, *, ignore_tags: bool = False) -> None: ...

    def __init__(self, annotation: Any, *, ignore_tags: bool = False) -> None:
        import msgspec  # noqa: PLC0415 - most programs never need it

        from millpond._serde.open_json import open_encoder  # noqa: PLC0415 - it imports msgspec

        self._annotation = annotation
        self._ignores_tags = ignore_tags
        self._name = annotation.__name__ if isinstance(annotation, type) else str(annotation)
        self._dump: Callable[[Any], bytes]
        hook = _encode_exactly if self._rejects_changes else encode_for_job
        self._dump_plain = msgspec.json.Encoder(enc_hook=hook).encode
        """Like `_dump`, for a result of `_as_plain`."""
        self._encode_open = open_encoder(annotation)
        self._load: Callable[..., T]
        """Decodes what `_dump` writes."""
        self._is_simple = True
        """Whether `_load` also decodes what others have written."""
        self._needs_pydantic = False
        """Whether msgspec has rejected the annotation."""
        self._has_iterables = False
        if not is_pydantic(annotation):
            try:
                self._dump = self._dump_plain
                self._load = _msgspec_loader(annotation)
            except (TypeError, NameError):
                if not _is_known_to_pydantic(annotation):
                    raise
                self._needs_pydantic = True
            else:
                return
        adapter = _adapter(annotation) if is_pydantic(annotation) else _new_adapter(annotation)
        self._dump = partial(_dump_pydantic, annotation, adapter)
        self._has_iterables = hasattr(adapter, "has_iterables")
        # The adapter's own methods only forward their options, which costs a microsecond per value. Only
        # they can complete a model with forward references, though.
        is_complete = getattr(adapter, "pydantic_complete", False)
        self._load = (adapter.validator if is_complete else adapter).validate_json
        self._is_simple = is_complete and not self._rivals and self._older is None

    @cached_property
    def _read(self) -> Callable[[bytes], T]:
        """Decodes what anyone has written, without looking at a tag."""
        return self._with_exact_decimals(self._load if self._is_simple else self._read_either_form)

    @cached_property
    def _read_known_fields(self) -> Callable[[bytes], T] | None:
        """As `_read`, but Pydantic rejects unknown fields. None if that could have any other effect."""
        is_simple_model = self._is_simple and is_pydantic(self._annotation)
        if not (is_simple_model and is_declarative(_adapter(self._annotation).core_schema)):
            return None
        return self._with_exact_decimals(partial(self._load, extra="forbid"))

    def _with_exact_decimals(self, read: Callable[[bytes], T]) -> Callable[[bytes], T]:
        from millpond._serde.exact_decimals import with_exact_decimals  # noqa: PLC0415 - it imports msgspec

        pattern = self._contents.rounded_numbers
        return read if pattern is None else with_exact_decimals(read, pattern)

    @cached_property
    def _contents(self) -> _Contents:
        find = _shared_contents if isinstance(self._annotation, type) else _new_contents
        return find(self._annotation, needs_pydantic=self._needs_pydantic)

    @cached_property
    def _rivals(self) -> Rivals:
        """The unions in the annotation whose class Pydantic has to guess."""
        if self._needs_pydantic:
            return rivals_in(_new_adapter(self._annotation).core_schema)
        return _rivals_of_model(self._annotation) if is_pydantic(self._annotation) else {}

    @cached_property
    def _older(self) -> OlderRecords | None:
        """The reader for records from before a field that needs Pydantic was added, if there can be any."""
        from millpond._serde.older_records import OlderRecords  # noqa: PLC0415 - it imports msgspec

        with suppress(TypeError, NameError):
            return OlderRecords(self._annotation, _older_loader) if self._needs_pydantic else None
        return None

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(type(self), ignore_tags=self._ignores_tags), (self._annotation,)

    def encode(self, value: T, ctx: object = None, /) -> bytes:
        """Serialize a value as JSON.

        Values that a reader would not get back are rejected:

        - another class, or a field that the class lacks
        - a value that a validator or `__post_init__` would change again
        - in a model's `Any` field, a value that JSON has no type for, such as a `Decimal`
        - NaN and infinity
        - in a Pydantic model: a secret without a serializer, an ambiguous union member, or a one-way alias

        A plain `dict` or `list` is plain JSON, so its times, UUIDs and decimals are read as strings. A
        Pydantic serializer may round or reformat a value, if writing the read value gives the same bytes.

        Args:
            value: A value of the annotated type.
            ctx: The `SerdeContext` that a producer passes. You can omit it.

        Raises:
            InvalidRecord: The value does not match the annotation, or is rejected as above. The error names
                the field, and shows what was sent and what would arrive.
        """
        if self._encode_open and (data := self._encode_open(value)) and not _is_key_with_array(data, ctx):
            return data
        data = self._encode_plain(value) or self._round_trip(value, ctx)[0]
        if self._without_unset and getattr(ctx, "field", None) == "value":  # equal keys need equal bytes
            short = self._without_unset(value, data)
            if not self._rivals or _are_equal(self._load(short), value):  # its nulls may tell its class
                return short
        return data

    @cached_property
    def _without_unset(self) -> Callable[[Any, bytes], bytes] | None:
        """Set if the annotation contains a partial update."""
        from millpond._serde import partial_updates  # noqa: PLC0415 - it imports msgspec

        has_any = any(map(partial_updates.omissible_fields, self._contents.classes))
        return partial_updates.without_unset if has_any else None

    def _encode_plain(self, value: T, incomplete: list[object] | None = None) -> bytes | None:
        """Return the JSON of a value that a reader is certain to get back, or else None.

        The Pydantic models in it that have unset fields are added to `incomplete`.
        """
        try:
            if (plain := self._as_plain(value, incomplete)) is not None:
                return self._dump_plain(plain)
        except (KeyError, AttributeError, TypeError, ValueError, RecursionError):
            pass  # such as a missing field or a lone surrogate, which the round trip reports
        return None

    @cached_property
    def _as_plain(self) -> PlainTest:
        """Returns what `_dump_plain` is to write, or None for a value that has to be read back."""
        # A class's test is shared, because some callers create a converter for each value.
        build = _shared_plain_test if isinstance(self._annotation, type) else _new_plain_test
        return build(self._annotation, needs_pydantic=self._needs_pydantic)

    @cached_property
    def _rules(self) -> tuple[Rule, ...]:
        """The rules for a value that is not read as it was sent, except that for NaN and infinity."""
        if self._contents.is_plain_json:
            return ()
        rules: list[Rule] = [partial(other_member, self._rivals)] if self._rivals else []
        if self._needs_pydantic or any(map(is_pydantic, self._contents.classes)):
            rules.append(lost_contents)
        if self._rejects_changes:
            rules.append(any_change)
        elif self._has_iterables:  # such a key is not written, so a worker cannot report it
            rules.append(lost_key)
        return tuple(rules)

    def _round_trip(
        self, value: T, ctx: object = None, *, keeps_floats: bool = False
    ) -> tuple[bytes, T, bool]:
        """Return the JSON of a value, what is read from it, and whether that equals the value.

        With `keeps_floats`, the caller restores the NaN and infinity that are read as None.
        """
        try:
            # The value is read back, because an instance may hold anything, and the sender should get the
            # error, not a reader.
            data, read = read_back(value, self._dump(value), self._load)
            is_same = is_equal = _are_equal(read, value)
            if is_equal and self._rejects_changes and not self._contents.is_plain_json:
                is_same = type(read) is type(value) and self._contents.has_full_equality
            if not is_same:
                may_lose_floats = not keeps_floats and b"null" in data
                if rules := (lost_float, *self._rules) if may_lose_floats else self._rules:
                    compare(value, read, rules)
            if (
                self._needs_pydantic
                and self._rejects_changes
                and (older := self._read_older(data)[0]) is not None
            ):
                compare(older, read, [other_bytes])
            if _is_key_with_array(data, ctx):
                check_no_set(value)
        except (TypeError, ValueError, ArithmeticError, RecursionError) as error:
            reason = str(error)
            if "input_value=None" in reason or "got `null`" in reason:  # NaN and infinity are written as null
                with suppress(RecursionError):
                    reason = next(non_finite_floats(value), reason)
            raise InvalidRecord(reason=f"the value does not fit {self._name}: {reason}") from None
        return data, read, is_equal

    def decode(self, data: bytes, _ctx: object = None, /) -> T:
        """Deserialize JSON into a value of the annotated type.

        Args:
            data: The JSON document, with or without the prefix that `JsonSchema` writes.
            _ctx: Unused.

        Raises:
            ValueError: The data does not match the annotation. The error names the field.
        """
        if type(data) is bytes:
            if data and not data[0]:  # no JSON begins with a zero byte
                data = without_schema_id(data)
            if _TAG_START not in data or data.find(_QUOTED_TAG) < 0:
                return self._read(data)
            if data.startswith(self._own_heads):
                try:
                    return self._read(data)
                except ValueError:
                    pass  # the model may forbid unknown fields
        return self._decode_tagged(data)

    @cached_property
    def _own_heads(self) -> tuple[bytes, ...]:
        """How `JsonUnion` starts a record of the annotated class, whose tag needs no check."""
        if len(self._models) != 1:
            return ()
        return (f'{{"{TAG}":"{self._models[0].__name__}"'.encode(),)

    @cached_property
    def _has_tag_field(self) -> bool:
        """Whether the annotated class declares a field for the tag."""
        return TAG in (json_names(getattr(self._annotation, "__origin__", self._annotation)) or ())

    def _decode_tagged(self, data: bytes) -> T:
        from millpond._serde.type_tags import check_tag, is_class_name, parse_tagged  # noqa: PLC0415 - it imports msgspec

        tagged = parse_tagged(data) if self._models else None
        if tagged is None:
            return self._read(data)
        member = None if self._ignores_tags else self._member(tagged.name)
        if member is not None:
            value: T = member._read(data if member._has_tag_field else tagged.without_tag())  # noqa: SLF001 - of this class
            return value
        is_own = matching_name(tagged.name, names_of(self._models[:1])) is not None
        if not (is_own or is_class_name(tagged.name)):
            return self._read(data)
        if not self._ignores_tags:
            if len(self._models) > 1:
                raise ValueError(f"expected {self._name}, not {tagged.name}")
            if TAG not in (json_names(getattr(self._models[0], "__origin__", self._models[0])) or ()):
                check_tag(self._models[0], tagged.name)
        with suppress(ValueError):
            return self._read(data)
        return self._read(tagged.without_tag())  # the model may forbid unknown fields

    @cached_property
    def _models(self) -> list[Any]:
        """The classes that a tag can name: the annotated model, or the members of a plain union of models."""
        members = union_members(underlying_type(self._annotation)) or [bare_type(self._annotation)]
        has_own_tags = len(members) > 1 and not self._needs_pydantic  # tagged msgspec structs
        return members if all(map(_has_fields, members)) and not has_own_tags else []

    def _member(self, name: str) -> Json[Any] | None:
        """Return the converter of the union's member with this name."""
        members = names_of(self._models if len(self._models) > 1 else ())
        found = matching_name(name, members)
        return None if found is None else _converter(members[found])

    def _read_older(self, data: bytes) -> tuple[T | None, bool]:
        """Return the value as msgspec would have written it, or None; and whether it certainly did."""
        if self._older is None:
            return None, False
        try:
            value, is_certain = self._older.decode(data)
        except (TypeError, ValueError):
            return None, False
        # msgspec neither writes nor reads aliases. Another producer may use them, and omit optional fields.
        if self._aliases and unknown_field(
            json.loads(data), value, None, lambda _, key: key in self._aliases
        ):
            return None, False
        return value, is_certain

    @cached_property
    def _aliases(self) -> set[str]:
        return aliases_in(_new_adapter(self._annotation).core_schema)

    def _read_either_form(self, data: bytes) -> T:
        """Decode a value of an annotation that Pydantic handles, although msgspec may have written it."""
        older, is_certain = self._read_older(data)
        if is_certain:
            return cast("T", older)
        value = self._load(data)
        if self._rivals and (path := self._dropped_field(data, value, self._belongs_to_rival)):
            raise ValueError(f"the only member of the union that fits has no such field - at `{path}`")
        if older is not None and self._rejects_changes:
            compare(older, value, [other_bytes])
        return value

    def _belongs_to_rival(self, model: object, key: str) -> bool:
        return belongs_to_rival(model, key, self._rivals.get(type(model), ()), given_fields(model))

    def _dropped_field(self, data: bytes, value: T, matters: Matters) -> str | None:
        """Return the path of a field of `data` that was dropped when it was decoded to `value`."""
        import msgspec  # noqa: PLC0415 - as above

        again = b"null"
        with suppress(TypeError, ValueError):  # a validator may make a value that cannot be written
            again = self._dump(value)
        if again == data:
            return None
        return unknown_field(json.loads(data), value, msgspec.json.decode(again), matters)

    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of the annotated type."""
        import msgspec  # noqa: PLC0415 - as above

        definitions: dict[str, Any] = {}

        def of_nested(kind: type) -> dict[str, Any]:
            if kind is object or is_numpy(kind):
                return {"description": "any value"}  # msgspec refuses an empty schema
            found: dict[str, Any] = _adapter(kind).json_schema()
            definitions.update(found.pop("$defs", {}))  # references start at the root of the document
            return found

        if self._needs_pydantic:
            schema: dict[str, Any] = _new_adapter(self._annotation).json_schema()
        elif is_pydantic(self._annotation):
            schema = of_nested(self._annotation)
        else:
            schema = msgspec.json.schema(self._annotation, schema_hook=of_nested)
        return schema | {"$defs": schema.get("$defs", {}) | definitions} if definitions else schema


def without_schema_id(data: bytes) -> bytes:
    """Return the JSON object or array behind a schema's prefix. Raises ValueError for anything else, since
    one byte of Avro may also be a JSON number.
    """
    from millpond.wire.schemas.framing import HEAD_BYTES  # noqa: PLC0415 - most programs have no schemas

    payload = data[HEAD_BYTES:]
    if payload.strip()[:1] + payload.rstrip()[-1:] not in (b"{}", b"[]"):
        raise ValueError(
            "it is not JSON, and begins as a record with a registered schema does; read such records with "
            "Avro, Protobuf or JsonSchema of millpond.serde"
        )
    return payload


class TaskJson(Json[T]):
    """The converter for tasks, which compare values themselves, and restore or report a change."""

    _rejects_changes = False


class _Contents(NamedTuple):
    """What an annotation contains, at any depth."""

    classes: set[type]
    has_full_equality: bool
    """Whether equal values have equal fields."""
    is_plain_json: bool
    """Whether it has only dicts, lists, strings and `Any`."""
    rounded_numbers: re.Pattern[bytes] | None
    """Finds the numbers that Pydantic may round for a `Decimal`."""


def _new_contents(annotation: Any, *, needs_pydantic: bool) -> _Contents:
    from millpond._serde.exact_decimals import rounding_pattern  # noqa: PLC0415 - it imports msgspec

    if needs_pydantic or is_pydantic(annotation):
        classes: set[Any] = set()
        is_plain = False
        adapters = [_new_adapter(annotation) if needs_pydantic else _adapter(annotation)]
    else:
        parts = list(_msgspec_parts(annotation))
        classes = {getattr(part, "cls", None) for part in parts}
        is_plain = {type(part).__name__ for part in parts} <= {"DictType", "ListType", "StrType", "AnyType"}
        adapters = [_adapter(kind) for kind in classes if is_pydantic(kind)]
    nodes = [node for adapter in adapters for node in schema_nodes(adapter.core_schema)]
    classes |= {node.get("cls") for node in nodes}
    classes = {kind for each in classes if isinstance(kind := get_origin(each) or each, type)}
    return _Contents(classes, not any(map(has_partial_equality, classes)), is_plain, rounding_pattern(nodes))


_shared_contents: Final = lru_cache(maxsize=1024)(_new_contents)


def classes_in(converter: Json[Any]) -> set[type]:
    """Return the classes in a converter's annotation."""
    return converter._contents.classes  # noqa: SLF001 - not for users


def is_native(converter: Json[Any], value: object) -> bool:
    """Whether msgspec or Pydantic reads a value back by itself: with no hook for jobs, no omitted default,
    and no list in place of an iterator.
    """
    annotation = converter._annotation  # noqa: SLF001 - not for users
    try:
        plain = Json[Any](annotation)
        data = plain._dump(value)  # noqa: SLF001 - as above
        read = plain._load(data)  # noqa: SLF001 - as above
        if plain._has_iterables:  # noqa: SLF001 - as above
            from pydantic import TypeAdapter  # noqa: PLC0415 - it is optional

            read = TypeAdapter(annotation).validate_json(data)
    except (TypeError, ValueError):
        return False
    return not any(isinstance(part, Iterator) for _, part in all_parts(read))


def decode_strictly(converter: Json[T], data: bytes) -> T:
    """As `converter.decode`, but also raise ValueError for a field that the annotation does not have."""
    if (read := converter._read_known_fields) and data.find(_QUOTED_TAG) < 0:  # noqa: SLF001 - not for users
        try:
            return read(data)
        except (ValueError, TypeError):
            pass  # the search below decides; also, Pydantic has the option only from 2.12 on
    value = converter.decode(data)
    has_parts = data.startswith((b"{", b"["))
    if has_parts and (path := converter._dropped_field(data, value, unless_accepted)):  # noqa: SLF001 - not for users
        raise ValueError(f"there is no such field - at `{path}`")
    return value


def schemas_of(converter: Json[Any]) -> list[dict[str, Any]]:
    """Return a converter's JSON Schema. If a field has switched it to Pydantic, add a second one.

    Pydantic's schema requires a UTC offset in times, so it is incompatible with the one that msgspec derived
    before the field was added. The second schema has no such requirement.
    """
    schema = converter.schema()
    if converter._older is None:  # noqa: SLF001 - not for users
        return [schema]
    times = {("format", "date-time"), ("format", "time")}
    relaxed = json.loads(
        json.dumps(schema),
        object_pairs_hook=lambda pairs: {k: v for k, v in pairs if not (type(v) is str and (k, v) in times)},
    )
    return [schema] if relaxed == schema else [schema, relaxed]


def _msgspec_loader(annotation: Any) -> Callable[[bytes], Any]:
    """Return msgspec's decoder. Raises TypeError now where msgspec would do so only at the first value."""
    import msgspec.inspect  # noqa: PLC0415 - as above

    load = msgspec.json.Decoder(annotation, dec_hook=_decode_nested).decode
    for part in _msgspec_parts(annotation):
        if isinstance(part, msgspec.inspect.CustomType) and not _has_hook(part.cls):
            name = annotation.__name__ if isinstance(annotation, type) else annotation
            raise TypeError(f"{name} cannot be JSON: {part.cls.__name__} has no JSON form")
        if isinstance(part, msgspec.inspect.Field):
            # msgspec matches a name that is not ASCII only after Python has cached its UTF-8 form.
            msgspec.json.encode(part.encode_name)
    return load


def _msgspec_parts(annotation: Any) -> Iterator[object]:
    """Yield the types and fields in an annotation, as `msgspec.inspect` describes them."""
    import msgspec.inspect  # noqa: PLC0415 - as above

    seen: set[int] = set()
    root = msgspec.inspect.type_info(annotation)  # keeps its parts alive, so that their ids are unique
    to_visit: list[object] = [root]
    while to_visit:
        part = to_visit.pop()
        if isinstance(part, tuple):
            to_visit += part
        elif isinstance(part, msgspec.inspect.Type | msgspec.inspect.Field) and id(part) not in seen:
            seen.add(id(part))
            to_visit += msgspec.structs.astuple(part)
            yield part


def _older_loader(annotation: Any) -> Callable[[Any], Any]:
    """Return the decoder for a part of an older record. Raises TypeError if msgspec cannot have written it.

    Pydantic still applies its validators in `Annotated`, since other producers also omit optional fields.
    """
    load = _msgspec_loader(annotation)
    parts = [annotation]
    for part in parts:
        parts += get_args(part)
    options = (each for part in parts for each in getattr(part, "__metadata__", ()))
    has_validators = any(
        type(each).__module__.startswith(("pydantic", "annotated_types")) for each in options
    )
    if not has_validators or any(part is bytes or is_model(part) for part in parts):
        return load
    validate = _new_adapter(annotation).validate_json
    return lambda data: validate(bytes(data))


def _has_fields(kind: object) -> bool:
    return is_model(kind) and not getattr(kind, "__pydantic_root_model__", False)


def _has_hook(kind: object) -> bool:
    """Whether our hooks convert a class that msgspec does not know."""
    return kind is object or is_pydantic(kind) or is_numpy(kind) or stands_for_base(kind)


def _is_key_with_array(data: bytes, ctx: object) -> bool:
    """Whether this is the JSON of a key that may hold a set."""
    return getattr(ctx, "field", None) == "key" and b"[" in data


def _are_equal(read: object, sent: object) -> bool:
    try:
        return bool(read == sent)
    except ValueError:  # arrays compare item by item
        return False


def _new_adapter(annotation: Any) -> Any:
    from pydantic import TypeAdapter  # noqa: PLC0415 - it is optional

    adapter = TypeAdapter(annotation)
    read_iterables_as_lists(adapter, annotation)
    validate_tables(adapter, annotation)
    return adapter


_adapter: Final = lru_cache(maxsize=1024)(_new_adapter)
_converter: Final[Callable[[Any], Json[Any]]] = lru_cache(maxsize=1024)(Json)


@lru_cache(maxsize=1024)
def _rivals_of_model(model: type) -> Rivals:
    return rivals_in(_adapter(model).core_schema)


def _new_plain_test(annotation: Any, *, needs_pydantic: bool) -> PlainTest:
    import msgspec.inspect  # noqa: PLC0415 - as above

    tests = PlainTests(lambda kind: _adapter(kind).core_schema if is_pydantic(kind) else None)
    if needs_pydantic or is_pydantic(annotation):
        return tests.compile(tests.of_pydantic(_new_adapter(annotation).core_schema))
    return tests.compile(tests.of_msgspec(msgspec.inspect.type_info(annotation)))


_shared_plain_test: Final = lru_cache(maxsize=1024)(_new_plain_test)


def _is_known_to_pydantic(annotation: Any) -> bool:
    try:
        return bool(getattr(_new_adapter(annotation), "pydantic_complete", True))
    except Exception:  # it is not installed, or refuses with one of its many errors
        return False


def _dump_pydantic(annotation: Any, adapter: Any, value: object) -> bytes:
    dump = partial(adapter.serializer.to_json, by_alias=True, round_trip=True, warnings="error")
    if hasattr(adapter, "has_iterables"):
        expand_iterators(value)
    try:
        data: bytes = dump(value)
    except ValueError:
        if type(value) is dict and is_pydantic(annotation):
            raise TypeError(f"it is a dict; pass `{annotation.__name__}(**value)`") from None
        value = with_plain_times(value)  # Pydantic accepts NaT as a datetime, but cannot write it
        try:
            data = dump(value)
        except ValueError:
            # Pydantic does not convert a default, such as `Decimal = 0`. Write the converted value.
            _, read = read_back(value, dump(value, warnings=False), adapter.validate_json)
            compare(value, read, [lost_contents, any_change])
            data = dump(read, warnings=False)
    return data


def _encode_exactly(value: object) -> object:
    check_no_nanoseconds(value)
    return _encode_nested(value)


def encode_for_job(value: object) -> object:
    """The hook for a job's values. It also takes the types that only a shape can bring back."""
    if isinstance(value, Fraction) or hasattr(type(value), "as_posix"):  # a path
        return str(value)
    if isinstance(value, int | float) and not is_numpy(type(value)):
        return int(value) if isinstance(value, int) else float(value)
    return _encode_nested(value)


def _encode_nested(value: object) -> object:
    import msgspec  # noqa: PLC0415 - as above

    kind: type = type(value)
    if is_numpy(kind):
        return to_plain(value)
    if is_string_like(value) or is_url(kind):
        return plain_string(value)
    if isinstance(value, TIME_CLASSES):
        return plain_time(value)
    if not is_pydantic(kind):
        raise TypeError(
            f"{kind.__name__} has no JSON form; convert it, or for a row of a database, pass its id"
        )
    data = _dump_pydantic(kind, _adapter(kind), value)
    if rivals := _rivals_of_model(kind):
        data, read = read_back(value, data, _adapter(kind).validate_json)
        compare(value, read, [partial(other_member, rivals)])
    return msgspec.Raw(data)


def _decode_nested(kind: type, parsed: object) -> object:
    import msgspec  # noqa: PLC0415 - as above

    if is_numpy(kind):
        return from_plain(kind, parsed)
    if stands_for_base(kind):
        return msgspec.convert(parsed, time_base(kind))
    # The value is encoded again, because a strict model accepts a text for a time only from JSON, and not
    # from parsed values.
    return parsed if kind is object else _converter(kind)._read(msgspec.json.encode(parsed))  # noqa: SLF001 - of this module
