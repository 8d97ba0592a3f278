"""Converts values to JSON and back as their annotation describes them.

msgspec does the work, and Pydantic does it for its own models, and for annotations that msgspec refuses.
Each is imported when it is first needed.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from typing import Any, Final, Generic, TypeVar, overload

from millpond._core.arrays import from_plain, is_numpy, to_plain
from millpond._core.models import is_model as is_model
from millpond._core.models import is_pydantic
from millpond._core.plain_values import PlainTests
from millpond._core.round_trips import check_no_set, check_nothing_lost, check_same_classes, non_finite_floats
from millpond._core.strings import is_string_like, plain_string
from millpond._core.unknown_fields import unknown_field
from millpond.wire.errors import InvalidRecord

T = TypeVar("T")


class Json(Generic[T]):
    """A serializer and deserializer for the values of an annotation, such as `Json(list[Order])`.

    The annotation may be a dataclass, a Pydantic model, a msgspec struct, a TypedDict, an enum, a type of
    JSON, bytes (as Base64), UUID, Decimal, a date or time, or a container or union of these; a number or
    an array of NumPy; or, if Pydantic is installed, anything else that its `TypeAdapter` takes. Values are
    checked in both directions. Raises TypeError for an annotation that JSON cannot follow.

    Most annotations can be passed as a serializer without `Json`. Use it for strings in JSON's quotes, and
    for a class whose constructor takes only bytes, which would otherwise be called with the record's bytes.
    Inside `Json`, a union of several models needs msgspec's tags, or a Pydantic model around it.
    """

    @overload
    def __init__(self, annotation: type[T]) -> None: ...

    @overload
    def __init__(self: Json[Any], annotation: object) -> None: ...

    def __init__(self, annotation: Any) -> None:
        import msgspec.inspect  # noqa: PLC0415 - most programs never need it

        self._annotation = annotation
        self._name = annotation.__name__ if isinstance(annotation, type) else str(annotation)
        self._dump: Callable[[Any], bytes]
        self._load: Callable[[bytes], T]
        self._needs_pydantic = False
        """Whether msgspec has refused the annotation."""
        if not is_pydantic(annotation):
            try:
                self._dump = msgspec.json.Encoder(enc_hook=_encode_nested).encode
                self._load = msgspec.json.Decoder(annotation, dec_hook=_decode_nested).decode
                self._check_parts(msgspec.inspect.type_info(annotation), set())
            except (TypeError, NameError):
                if not _is_known_to_pydantic(annotation):
                    raise
                self._needs_pydantic = True
            else:
                return
        adapter = _adapter(annotation) if is_pydantic(annotation) else _new_adapter(annotation)
        self._dump = partial(_dump_pydantic, annotation, adapter)
        # The adapter's own methods only forward their options, which costs a microsecond per value. Only
        # they can complete a model with forward references, though.
        is_complete = getattr(adapter, "pydantic_complete", False)
        self._load = (adapter.validator if is_complete else adapter).validate_json

    def _check_parts(self, part: Any, seen: set[int]) -> None:
        """Refuse a class without a JSON form now. msgspec would do so only at the first value."""
        import msgspec.inspect  # noqa: PLC0415 - as above

        if id(part) in seen:
            return
        seen.add(id(part))
        if isinstance(part, msgspec.inspect.CustomType) and not _has_hook(part.cls):
            raise TypeError(f"{self._name} cannot be JSON: {part.cls.__name__} has no JSON form")
        if isinstance(part, msgspec.inspect.Type | msgspec.inspect.Field):
            for each in msgspec.structs.astuple(part):
                for inner in each if isinstance(each, tuple) else (each,):
                    self._check_parts(inner, seen)

    def __reduce__(self) -> tuple[Any, ...]:
        return Json, (self._annotation,)

    def encode(self, value: T, ctx: object = None, /) -> bytes:
        """Return the JSON of a value. Raises InvalidRecord, which names the field, if it does not fit.

        It also refuses what a reader would not get back: NaN and infinity; and in a Pydantic model, a secret
        without a serializer, a field of a subclass, an ambiguous member of a union, or a one-way alias.
        """
        try:
            if self._is_plain(value):
                return self._dump(value)
        except (KeyError, AttributeError, TypeError, ValueError, RecursionError):
            pass  # such as a missing field or a lone surrogate, which the round trip reports
        return self._round_trip(value, ctx)[0]

    @cached_property
    def _is_plain(self) -> Callable[[Any], bool]:
        """The test for values that need not be read back."""
        # A class's test is shared, because some callers create a converter for each value.
        build = _shared_plain_test if isinstance(self._annotation, type) else _new_plain_test
        return build(self._annotation, needs_pydantic=self._needs_pydantic)

    def _round_trip(self, value: T, ctx: object = None) -> tuple[bytes, T, bool]:
        """Return the JSON of a value, what is read from it, and whether that equals the value."""
        try:
            data = self._dump(value)
            # The value is read back, because an instance may hold anything, and the sender should get the
            # error, not a reader.
            read = self._load(data)
            is_equal = _are_equal(read, value)
            if not is_equal:
                check_nothing_lost(value, read, "$")
                if self._needs_pydantic:
                    check_same_classes(value, read, "$")
            if b"[" in data and getattr(ctx, "field", None) == "key":
                check_no_set(value, "$")
        except (TypeError, ValueError, ArithmeticError, RecursionError) as error:
            reason = str(error)
            if "input_value=None" in reason:  # Pydantic writes NaN and infinity as null
                with suppress(RecursionError):
                    reason = next(non_finite_floats(value, "$"), reason)
            raise InvalidRecord(reason=f"the value does not fit {self._name}: {reason}") from None
        return data, read, is_equal

    def decode(self, data: bytes, _ctx: object = None, /) -> T:
        """Return the value of some JSON. Raises ValueError, which names the field, if it does not fit."""
        return self._load(data)

    def _check_all_read(self, data: bytes, value: T) -> None:
        """Raise ValueError if `data` has a field that was dropped when it was decoded to `value`."""
        import msgspec  # noqa: PLC0415 - as above

        again = b"null"
        with suppress(TypeError, ValueError):  # a validator may make a value that cannot be written
            again = self._dump(value)
        parse = msgspec.json.decode
        if again != data and (path := unknown_field(parse(data), value, parse(again))):
            raise ValueError(f"there is no such field - at `{path}`")

    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of the values."""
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


def decode_strictly(converter: Json[T], data: bytes) -> T:
    """As `converter.decode`, but also raise ValueError for a field that the annotation does not have."""
    value = converter.decode(data)
    if data.startswith((b"{", b"[")):
        converter._check_all_read(data, value)  # noqa: SLF001 - not for the users of the class
    return value


def _has_hook(kind: object) -> bool:
    """Whether our hooks convert a class that msgspec does not know."""
    return kind is object or is_pydantic(kind) or is_numpy(kind)


def _are_equal(read: object, sent: object) -> bool:
    try:
        return bool(read == sent)
    except ValueError:  # arrays compare item by item
        return False


def _new_adapter(annotation: Any) -> Any:
    from pydantic import TypeAdapter  # noqa: PLC0415 - it is optional

    return TypeAdapter(annotation)


_adapter: Final = lru_cache(maxsize=1024)(_new_adapter)


def _new_plain_test(annotation: Any, *, needs_pydantic: bool) -> Callable[[Any], bool]:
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
    try:
        data: bytes = adapter.serializer.to_json(value, by_alias=True, round_trip=True, warnings="error")
    except ValueError:
        if type(value) is dict and is_pydantic(annotation):
            raise TypeError(f"it is a dict; pass `{annotation.__name__}(**value)`") from None
        raise
    return data


def _encode_nested(value: object) -> object:
    import msgspec  # noqa: PLC0415 - as above

    kind: type = type(value)
    if is_numpy(kind):
        return to_plain(value)
    if is_string_like(value):
        return plain_string(value)
    if not is_pydantic(kind):
        raise TypeError(f"{kind.__name__} has no JSON form")
    return msgspec.Raw(_dump_pydantic(kind, _adapter(kind), value))


def _decode_nested(kind: type, parsed: object) -> object:
    import msgspec  # noqa: PLC0415 - as above

    if is_numpy(kind):
        return from_plain(kind, parsed)
    # The value is encoded again, because a strict model accepts a text for a time only from JSON, and not
    # from parsed values.
    return parsed if kind is object else _adapter(kind).validate_json(msgspec.json.encode(parsed))
