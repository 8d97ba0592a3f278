"""Parses JSON and query parameters into typed values."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping
from functools import lru_cache
from itertools import repeat
from operator import attrgetter, is_not
from typing import Any, Final, TypeVar, cast

import msgspec
from starlette.requests import Request

from millpond.errors import InvalidRequest

T = TypeVar("T")

LONG_BYTES: Final = 1 << 18
"""A body of this size is checked for repeated fields in a thread, and not in the event loop."""

_ESCAPED: Final = b"\\u00"
_ESCAPED_LETTER: Final = re.compile(rb"\\u00[67]")
"""A name may be written with escapes. Encoders do that with other characters only."""


@lru_cache(maxsize=256)
def _decoder(kind: Any) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(kind)


async def parse_json(body: bytes, kind: Any, plain: Any = None) -> Any:
    """Return the JSON of a body as that type, or as the narrower type `plain` if that is possible.

    Raises InvalidRequest, which names the field.
    """
    if plain is not None:
        try:
            value = _decoder(plain).decode(body)
        except (ValueError, RecursionError):
            pass  # what is wrong with it is found below
        else:
            if _surely_repeats_no_field(body, value):
                return value
    try:
        value = _decoder(kind).decode(body)
    except msgspec.ValidationError as error:
        raise InvalidRequest(reason=_readable_error(error)) from None
    except (ValueError, RecursionError) as error:
        what = "the body is empty" if not body.strip() else f"the body is not JSON: {error}"
        raise InvalidRequest(reason=what) from None
    if not _surely_repeats_no_field(body, value):
        if len(body) < LONG_BYTES:
            _refuse_repeated_fields(body)
        else:
            await asyncio.to_thread(_refuse_repeated_fields, body)
    return value


def parse_query(request: Request, kind: type[T]) -> T:
    """Parse the query string into `kind`. Raises InvalidRequest, which names the parameter."""
    if not request.scope["query_string"]:
        return cast(T, _default_query(cast(Any, kind)))
    found: dict[str, str] = {}
    for name, text in request.query_params.multi_items():
        if name in found:
            raise InvalidRequest(reason=f"parameter {name!r} is given twice")
        found[name] = text
    return convert_parameters(found, kind)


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
    """Whether the messages certainly repeat no field. Counting shows that much faster than parsing."""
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


class _ObjectWithRepeatedField(dict[str, Any]):
    """A JSON object in which the field `name` occurs twice."""

    name = ""


def _refuse_repeated_fields(body: bytes) -> None:
    """Raise InvalidRequest if the JSON repeats a field anywhere outside a message's value."""
    found = False

    def object_of(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        nonlocal found
        made = dict(pairs)
        if len(made) == len(pairs):
            return made
        found = True
        repeated = _ObjectWithRepeatedField(made)
        seen: set[str] = set()
        for name, _ in pairs:
            if name in seen:
                repeated.name = name
                break
            seen.add(name)
        return repeated

    try:
        whole = json.loads(body, object_pairs_hook=object_of, parse_int=str, parse_float=str)
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(reason=f"the body is not JSON: {error}") from None
    if found and (name := _find_repeated_field(whole)) is not None:
        raise InvalidRequest(reason=f"field {name!r} is given twice")


def _find_repeated_field(value: object) -> str | None:
    if isinstance(value, _ObjectWithRepeatedField):
        return value.name
    if isinstance(value, dict):
        parts = [part for name, part in value.items() if name != "value"]
    elif isinstance(value, list):
        parts = value
    else:
        return None
    return next((name for part in parts if (name := _find_repeated_field(part)) is not None), None)
