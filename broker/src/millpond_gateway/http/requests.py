"""Parses a request's JSON body and query parameters into typed values.

A caller may give an option in either place, but not in both. A field that occurs twice in the JSON is refused
too. A route that parses its body itself does so with `parse_json`.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping
from functools import lru_cache
from itertools import repeat
from operator import attrgetter, is_not
from typing import Any, Final, NamedTuple, TypeVar, cast, get_args
from urllib.parse import parse_qsl

import msgspec
from starlette.requests import Request

from millpond.errors import InvalidRequest
from millpond_gateway.http.bodies import Body, media_type
from millpond_gateway.http.operations import Operation

T = TypeVar("T")

LONG_BYTES: Final = 1 << 18
"""From this size on, a body is checked for repeated fields in a thread, so that the event loop goes on."""

_ESCAPED: Final = b"\\u00"
_ESCAPED_LETTER: Final = re.compile(rb"\\u00[67]")
"""Finds escapes such as `\\u0076` for "v", with which a field's name would evade the count of its bytes. JSON
encoders escape no letters, so this rarely matches.
"""


async def parse_request(operation: Operation, request: Request, body: Body) -> tuple[Any, Any]:
    """Return a request as its operation's types `query` and `body`. Raises MillpondError and Refusal."""
    parameters = parameters_of(request)
    await body.read(request)
    if operation.takes_bytes:
        return _parse_query(parameters, operation.query), body
    text = b""
    if body.data:
        media_type(request)  # only its charset matters
        text = await body.as_json()
    if text.strip() in (b"", b"null"):
        if operation.body is None:
            return _parse_query(parameters, operation.query), None
        if parameters or operation.is_body_optional:
            text = b"{}"
    if operation.body is not None and operation.query is None and not parameters:
        return None, await parse_json(text, operation.body)
    return await _parse_together(operation, parameters, text)


async def _parse_together(operation: Operation, parameters: dict[str, str], text: bytes) -> tuple[Any, Any]:
    """Merge the query parameters and the fields of the body, and give each to the type that declares it.

    Return the operation's query and body.
    """
    of_query = _field_types(operation.query)
    types = {**_field_types(operation.body), **of_query}
    if unknown := [name for name in parameters if name not in types]:
        raise InvalidRequest(reason=f"unknown parameter `{unknown[0]}`")
    fields: dict[str, Any] = await parse_json(text, dict[str, msgspec.Raw])
    for name, given in parameters.items():
        if name in fields:
            raise InvalidRequest(reason=f"{name!r} is given twice, in the query and in the body")
        takes_any_json = msgspec.Raw in get_args(types[name])
        try:
            fields[name] = given if takes_any_json else msgspec.convert(given, types[name], strict=False)
        except (ValueError, OverflowError) as error:
            raise InvalidRequest(reason=f"{name}: {error}") from None

    def parse(chosen: dict[str, Any], kind: Any) -> Any:
        return decode_json(msgspec.json.encode(chosen), kind or _NoParameters)

    if operation.body is None:
        return parse(fields, operation.query), None
    query = {name: fields.pop(name) for name in of_query if name in fields}
    return parse(query, operation.query), parse(fields, operation.body)


class _NoParameters(msgspec.Struct, forbid_unknown_fields=True):
    """The query type of operations that have no parameters."""


@lru_cache(maxsize=256)
def _field_types(kind: Any) -> Mapping[str, Any]:
    """Return the type of each field of a struct. Other types have no fields."""
    if not (isinstance(kind, type) and issubclass(kind, msgspec.Struct)):
        return {}
    return {field.encode_name: field.type for field in msgspec.structs.fields(kind)}


@lru_cache(maxsize=256)
def _decoder(kind: Any) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(kind)


async def parse_json(body: bytes, kind: Any, plain: Any = None) -> Any:
    """Return the JSON of a body as the type `kind`. If it also fits the simpler type `plain`, which is faster
    to decode, return it as that.

    `body` comes from `Body.as_json`, which checks its limits. Raises InvalidRequest, which names the field.
    """
    if plain is not None:
        try:
            value = _decoder(plain).decode(body)
        except ValueError:
            pass  # `kind` may still fit; otherwise its error is the one to report
        else:
            if _surely_repeats_no_field(body, value):
                return value
    value = decode_json(body, kind)
    if _surely_repeats_no_field(body, value):
        return value
    if len(body) < LONG_BYTES:
        _refuse_repeated_fields(body)
        return value
    del value  # parsing it again is cheaper than having it in memory twice
    await asyncio.to_thread(_refuse_repeated_fields, body)
    return decode_json(body, kind)


def decode_json(body: bytes, kind: Any) -> Any:
    """Like `parse_json`, without the check for repeated fields."""
    try:
        return _decoder(kind).decode(body)
    except msgspec.ValidationError as error:
        raise InvalidRequest(reason=_readable_error(error)) from None
    except ValueError as error:
        what = "the body is empty" if not body.strip() else f"the body is not JSON: {error}"
        raise InvalidRequest(reason=what) from None


def parameters_of(request: Request) -> dict[str, str]:
    """Return the parameters of the query string. Raises InvalidRequest."""
    found: dict[str, str] = {}
    if query := request.scope["query_string"]:
        try:
            pairs = parse_qsl(query.decode(), keep_blank_values=True, errors="strict")
        except UnicodeDecodeError:
            raise InvalidRequest(reason="the query string is not UTF-8") from None
        for name, text in pairs:
            if name in found:
                raise InvalidRequest(reason=f"parameter {name!r} is given twice")
            found[name] = text
    return found


def _parse_query(parameters: Mapping[str, str], kind: Any) -> Any:
    kind = kind or _NoParameters
    return convert_parameters(parameters, kind) if parameters else _default_query(kind)


@lru_cache(maxsize=256)
def _default_query(kind: Any) -> Any:
    """Return the parameters of a request that has none. The value is shared, and must not be changed."""
    return convert_parameters({}, kind)


def convert_parameters(texts: Mapping[str, str], kind: type[T]) -> T:
    """Convert path or query parameters from strings into `kind`. Raises InvalidRequest."""
    try:
        return msgspec.convert(texts, kind, strict=False)
    except (ValueError, OverflowError) as error:
        raise InvalidRequest(
            reason=_readable_error(error).replace("unknown field", "unknown parameter")
        ) from None


def _readable_error(error: Exception) -> str:
    """Rewrite a msgspec error as `field: message`, without the `$.` that msgspec puts before a field."""
    text, _, where = str(error).partition(" - at `$")
    where = where.rstrip("`").lstrip(".").replace("[...]", "[…]")
    return f"{where}: {text}" if where else text


# --- names that are given twice -----------------------------------------------------------------------
# JSON allows them, and parsers choose one. Within a value they are the caller's own, and kept.


def _surely_repeats_no_field(body: bytes, value: Any) -> bool:
    """Whether the messages in `value` certainly repeat no field in `body`. False means that it is not known.

    This counts each field's quoted name in the bytes, which is much faster than parsing them again. No field
    is repeated if its name occurs at most once, or exactly once for each message that has the field.
    """
    messages = value if isinstance(value, list) else [value]
    if not messages or not hasattr(messages[0], "value"):
        return False
    if b'"headers"' in body or (_ESCAPED in body and _ESCAPED_LETTER.search(body)):
        return False
    for name, quoted in _quoted_field_names(cast(Any, type(messages[0]))):
        count = body.count(quoted)
        if count > 1 and count != sum(map(is_not, map(attrgetter(name), messages), repeat(None))):
            return False
    return True


@lru_cache(maxsize=256)
def _quoted_field_names(kind: Any) -> tuple[tuple[str, bytes], ...]:
    """Return each field name of a struct, with its quoted form in JSON."""
    return tuple((name, b'"%s"' % name.encode()) for name in kind.__struct_fields__)


class _Repeated(NamedTuple):
    """Stands for a JSON object in or below which the field `name` occurs twice."""

    name: str


def _refuse_repeated_fields(body: bytes) -> None:
    """Raise InvalidRequest if the JSON repeats a field anywhere outside a message's value."""
    try:
        # `len` stands in for parsing the numbers, whose values do not matter here.
        whole = json.loads(body, object_pairs_hook=_repeated_in_object, parse_int=len, parse_float=len)
    except ValueError as error:
        raise InvalidRequest(reason=f"the body is not JSON: {error}") from None
    if (found := _repeated_in(whole)) is not None:
        raise InvalidRequest(reason=f"field {found.name!r} is given twice")


def _repeated_in_object(pairs: list[tuple[str, Any]]) -> _Repeated | None:
    """Reduce a JSON object, while it is parsed, to its first repeated field or None. So the parsed document
    takes almost no memory.
    """
    seen: set[str] = set()
    for name, part in pairs:
        if name in seen:
            return _Repeated(name)
        seen.add(name)
        if name != "value" and (found := _repeated_in(part)) is not None:
            return found
    return None


def _repeated_in(part: object) -> _Repeated | None:
    if isinstance(part, list):
        return next(filter(None, map(_repeated_in, part)), None)
    return part if isinstance(part, _Repeated) else None
