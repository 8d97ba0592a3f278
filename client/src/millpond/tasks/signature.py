"""Converts the arguments and the result of a task to JSON and back, as its annotations say.

Arguments are stored as one JSON object, by the names of their parameters. `*args` is one parameter with a
list, and `**kwargs` one with an object.

What the JSON does not say travels beside it, as a shape.
"""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from msgspec import Raw, json

from millpond._jobs.call import NULL, Parameter, encode
from millpond._jobs.sizes import VALUE_BYTES_MAX
from millpond._serde.strings import is_string_like
from millpond._serde.typed_json import Json, TaskJson, decode_strictly, is_native
from millpond.tasks._advice import advice_on_arguments
from millpond.tasks._declared_types import schema_of
from millpond.tasks._values.classes import Unstorable
from millpond.tasks._values.restoring import own_value, received_value
from millpond.tasks._values.shape import Shape, decode_shape
from millpond.tasks._values.storing import TOO_LARGE, is_plain, returned_value, sent_value, shape_beside
from millpond.wire.errors import InvalidArguments, InvalidRecord

_BINARY: Final = (bytes, bytearray, memoryview)
_EXACT: Final = (str, int, bool)
"""JSON says all about a value of these types."""
_SETS: Final = (set, frozenset)
_decode_object: Final = json.Decoder(dict[str, Raw]).decode


def _unpacked(hint: Any) -> Any:
    """Return the `T` of `Unpack[T]` or `*T`, and None for any other annotation."""
    if getattr(hint, "__unpacked__", False):
        return typing.get_origin(hint)[typing.get_args(hint)]
    if getattr(typing.get_origin(hint), "_name", "") != "Unpack":  # typing_extensions may have its own
        return None
    (whole,) = typing.get_args(hint)
    return list[Any] if isinstance(whole, typing.TypeVarTuple) else whole


class Signature:
    """The parameters and the result of a function. Raises TypeError if one of them cannot be JSON."""

    def __init__(
        self,
        task: str,
        function: Callable[..., Any],
        *,
        is_strict: bool = False,
        bytes_max: int = VALUE_BYTES_MAX,
        adapt: Callable[[dict[str, Any]], dict[str, Any]] = dict,
    ) -> None:
        """`adapt` turns the function's annotations into those of a job, where the two differ."""
        self._is_strict = is_strict
        """Whether workers refuse a field that the annotation lacks."""
        self._bytes_max = bytes_max
        self._task = task
        self._signature = inspect.signature(function)
        try:
            hints = typing.get_type_hints(function, include_extras=True)
        except NameError as error:
            reason = f"{error}; define or import it at the top of the module, and not only for type checkers"
            raise TypeError(f"an annotation of task {task} cannot be resolved: {reason}") from None
        hints = adapt(hints)
        self._hints: dict[str, Any] = {}
        """The type of each parameter's stored value."""
        self._unpacked: dict[str, Any] = {}
        """The empty value of each `*args` or `**kwargs` whose annotation describes all its items together."""
        for name, parameter in self._signature.parameters.items():
            hint = hints.get(name, Any)
            if isinstance(hint, typing.ParamSpecArgs | typing.ParamSpecKwargs):
                hint = Any
            if (whole := _unpacked(hint)) is not None:
                hint = whole
                self._unpacked[name] = () if parameter.kind is parameter.VAR_POSITIONAL else {}
            elif parameter.kind is parameter.VAR_POSITIONAL:
                hint = list[hint]  # type: ignore[valid-type] # made at run time
            elif parameter.kind is parameter.VAR_KEYWORD:
                hint = dict[str, hint]  # type: ignore[valid-type] # as above
            self._hints[name] = hint
        self._rest = next(
            (it.name for it in self._signature.parameters.values() if it.kind is it.VAR_POSITIONAL), None
        )
        """The name of `*args`."""
        self._untyped = {name for name in self._hints if hints.get(name, Any) in (Any, object)}
        """The parameters without a type."""
        self._converters = {
            name: self._converter(f"parameter {name!r}", hint) for name, hint in self._hints.items()
        }
        returned = hints.get("return", Any)
        if returned in (typing.NoReturn, typing.Never):
            returned = None
        self._result = self._converter("the result", returned)
        self._takes_none = returned in (None, type(None), Any)
        self.parameters = tuple(map(self._described, self._signature.parameters.values()))
        self._required = frozenset(parameter.name for parameter in self.parameters if parameter.is_required)
        kinds = {parameter.kind for parameter in self._signature.parameters.values()}
        named = {inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY}
        self._are_all_positional = kinds <= {inspect.Parameter.POSITIONAL_OR_KEYWORD}
        self._takes_names = kinds <= named and not hasattr(function, "__wrapped__")
        """Whether all arguments can be passed by name. A decorator may expect them by position."""

    def _converter(self, what: str, annotation: Any) -> Json[Any]:
        try:
            return TaskJson(Any if annotation is object else annotation)
        except TypeError as error:
            raise TypeError(f"{what} of task {self._task}: {error}") from None

    def _described(self, parameter: inspect.Parameter) -> Parameter:
        name = parameter.name
        default = None
        if parameter.default is not parameter.empty and self._is_declared_default(name, parameter.default):
            with suppress(InvalidRecord, TypeError, RecursionError):
                data = self._converters[name].encode(parameter.default)
                default = json.decode(self._normalized(name, parameter.default, data))
        is_many = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        is_required = parameter.default is parameter.empty and not is_many
        return Parameter(name, inspect.formatannotation(self._hints[name]), is_required, default)

    def _is_declared_default(self, name: str, default: object) -> bool:
        """Unique keys and digests include declared defaults, so no release may declare further kinds."""
        if name in self._untyped or is_string_like(default):
            return is_plain(default)
        return default is None or type(default) in _EXACT or is_native(self._converters[name], default)

    def schema(self) -> bytes:
        """Return the JSON Schema of the types that `decode` takes."""
        return encode(schema_of(self._hints))

    def bound(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> inspect.BoundArguments:
        """Assign arguments to parameters. Raises InvalidArguments."""
        try:
            return self._signature.bind(*args, **kwargs)
        except TypeError as error:
            unknown = (name for name in kwargs if name not in self._signature.parameters)
            reason = f"{error}{advice_on_arguments(unknown)}"
            raise InvalidArguments(task=self._task, reason=reason) from None

    def encode(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[bytes, Raw]:
        """Return a JSON object with the given arguments by name, and its shape. Raises InvalidArguments."""
        if not kwargs and len(args) == len(self._hints) and self._are_all_positional:
            given = dict(zip(self._hints, args, strict=True))  # as `bound` would, in a fifth of the time
        else:
            given = self.bound(args, kwargs).arguments
            given |= {name: empty for name, empty in self._unpacked.items() if name not in given}
        values: dict[str, Raw] = {}
        shapes: dict[str, Shape] = {}
        for name, value in given.items():
            data, shape = self._encode_one(name, list(value) if name == self._rest else value)
            values[name] = Raw(data)
            if shape is not None:
                shapes[name] = shape
        arguments = encode(values)
        if not shapes:
            return arguments, NULL
        encoded = shape_beside(arguments, Shape(parts=shapes), self._bytes_max)
        if encoded is None:
            raise InvalidArguments(task=self._task, reason=TOO_LARGE)
        return arguments, encoded

    def encode_result(self, result: object) -> tuple[bytes, Raw]:
        """Return the JSON of a result, and its shape. Raises InvalidRecord."""
        if result is None and self._takes_none:
            return b"null", NULL
        if result is None or type(result) in _EXACT:
            return self._result.encode(result), NULL
        return returned_value(result, self._result, self._bytes_max)

    def decode_result(self, result: Raw, shape: Raw, app: object = None) -> Any:
        """Raises InvalidRecord."""
        decoded = decode_shape(shape)
        try:
            if decoded is not None and decoded.lost:
                raise Unstorable(decoded.lost)
            return own_value(self._result.decode(bytes(result)), decoded, app=app)
        except (Unstorable, LookupError) as error:  # a class or an app is missing
            raise InvalidRecord(reason=f"the result of {self._task} cannot be restored: {error}") from None

    def _check_fields(self, name: str, data: bytes) -> None:
        """Raise Unstorable if an argument has a field that its annotation lacks, which workers reject."""
        try:
            if self._is_strict and name not in self._untyped and data.startswith((b"{", b"[")):
                decode_strictly(self._converters[name], data)
        except ValueError as error:
            remedy = 'annotate it with its type, or set unknown_fields="ignore" to drop such fields'
            raise Unstorable(f"{error}; {remedy}") from None

    def _encode_one(self, name: str, value: Any) -> tuple[bytes, Shape | None]:
        converter = self._converters[name]
        try:
            if type(value) in _EXACT and (type(value) is self._hints[name] or name in self._untyped):
                return converter.encode(value), None
            data, shape, is_intact = sent_value(value, converter)
            if not is_intact:
                self._check_fields(name, data)
            keeps_type = shape is not None and (bool(shape.type) or shape.copy is not None)
            if isinstance(value, _SETS):  # sorting it invalidates any other shape
                return self._normalized(name, value, data), shape if keeps_type else None
            return data if keeps_type else self._normalized(name, value, data), shape
        except (InvalidRecord, Unstorable, TypeError, RecursionError) as error:
            raise InvalidArguments(task=self._task, argument=name, reason=str(error)) from None

    def _normalized(self, name: str, value: object, data: bytes) -> bytes:
        """Return an argument's JSON as unique keys need it. Raises TypeError if bytes and a string, which are
        the same in JSON, are mixed up.
        """
        if isinstance(value, _SETS):  # a unique key must not depend on the order of hashes
            return encode(sorted(json.decode(data), key=encode))
        if isinstance(value, _BINARY):
            is_mixed_up = not isinstance(self._converters[name].decode(data), _BINARY)
        else:
            is_mixed_up = isinstance(value, str) and self._hints[name] in _BINARY
        if is_mixed_up:
            raise TypeError(f"{type(value).__name__} is not {inspect.formatannotation(self._hints[name])}")
        return data

    def decode(
        self, arguments: bytes | Raw, shape: Raw = NULL, *, is_strict: bool = False
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the positional and the keyword arguments of a call. Raises InvalidArguments.

        is_strict: refuse an unknown field of a model, as an unknown parameter always is.
        """
        decode: Callable[[Json[Any], bytes], Any] = decode_strictly if is_strict else Json.decode
        values: dict[str, Any] = {}
        name = ""
        try:
            for name, raw in _decode_object(arguments).items():
                if name not in self._converters:
                    raise ValueError("there is no such parameter")
                values[name] = decode(self._converters[name], bytes(raw))
            if shape != NULL:
                for name, part in (decode_shape(shape) or Shape()).parts.items():
                    values[name] = received_value(
                        values[name], part, self._converters[name], keeps_tuples=True
                    )
        except Exception as error:  # the validators of the program's models may raise anything
            raise InvalidArguments(task=self._task, argument=name, reason=str(error)) from None
        for name in self._required.difference(values):  # raises for the first one, if there is any
            raise InvalidArguments(task=self._task, argument=name, reason="it is missing")
        if self._takes_names:
            return (), values
        bound = inspect.BoundArguments(self._signature, values)
        bound.apply_defaults()
        return bound.args, bound.kwargs
