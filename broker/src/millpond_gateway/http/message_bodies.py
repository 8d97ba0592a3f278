"""Decides whether a body is one value, JSON or JSON Lines, from its content type and its first bytes."""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from typing import Final, Literal

import msgspec

from millpond.errors import InvalidRequest
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.json_limits import MESSAGES_MAX, check_count

JSON_TYPE: Final = "application/json"
LINES_TYPES: Final = tuple(
    f"application/{prefix}{name}" for prefix in ("", "x-") for name in ("ndjson", "jsonl", "jsonlines")
)
FORM_TYPE: Final = "application/x-www-form-urlencoded"
DEFAULT_TYPES: Final = ("", "text/plain", FORM_TYPE)
"""The content types that clients send if their user names none: Java's HttpClient sends no type, `fetch`
plain text, and curl a form. They say nothing about the body, so its first bytes decide.
"""

Meaning = Literal["messages", "value", "values"]
"""The query parameter `as`: the body holds messages, is one value, or is a list of values."""
Syntax = Literal["bytes", "json", "lines"]
"""How a body is read: as the bytes of one value, as JSON, or as JSON Lines."""

_FIRST_BYTE: Final = re.compile(rb"\S")
_LINE: Final = re.compile(rb"\S[^\n]*")
_LIST_OF_OBJECTS: Final = re.compile(rb'\s*\[\s*\{\s*"')


def syntax_of(body: bytes, content_type: str, meaning: Meaning | None) -> Syntax:
    """Return how to read a body. `meaning` is the parameter `as`.

    Raises Refusal for a list of messages whose content type says that it is something else.
    """
    if meaning == "value":
        return "bytes"
    if content_type in LINES_TYPES:
        return "lines"
    body = body.removeprefix(BOM_UTF8)
    is_json = meaning is not None or content_type == JSON_TYPE
    if not is_json and content_type not in DEFAULT_TYPES:
        if _is_list_of_messages(body):
            what = f"send a list as {JSON_TYPE}, not as {content_type}; or add ?as=value to store it whole"
            raise Refusal(415, "UNSUPPORTED_TYPE", what)
        return "bytes"
    found = _FIRST_BYTE.search(body)
    first = b"" if found is None else found[0]
    if meaning == "values":
        return _syntax_of_values(body, content_type, is_list=first == b"[" and not _has_lines(body))
    if is_json or (content_type == FORM_TYPE and first in (b"{", b"[")):
        return "lines" if first == b"{" and _has_lines(body) else "json"
    # Without a JSON type, only a list is parsed. An object is stored as one value, even if it looks like a
    # message: {"value": 21.5} may be a sensor's own data.
    return "json" if first == b"[" and (_is_list_of_messages(body) or is_valid(body)) else "bytes"


def _syntax_of_values(body: bytes, content_type: str, *, is_list: bool) -> Syntax:
    """Raises Refusal for a file whose only line is a list, unless its content type says what is meant."""
    if is_list and content_type != JSON_TYPE and body.endswith(b"\n") and b"\n" not in body.strip():
        what = f"send {JSON_TYPE} to store each item of this list, or application/x-ndjson to store the line"
        raise Refusal(415, "UNSUPPORTED_TYPE", what)
    return "json" if is_list else "lines"


def is_valid(text: bytes | memoryview) -> bool:
    """Whether a text is JSON. This allocates nothing."""
    try:
        msgspec.json.decode(text, type=msgspec.Raw)
    except ValueError:
        return False
    except RecursionError:
        pass  # it is JSON as far as it was read, and the limit on depth refuses it
    return True


def _is_list_of_messages(body: bytes) -> bool:
    """Whether a body looks like a JSON list of messages, even if it is truncated or has a mistake."""
    return _LIST_OF_OBJECTS.match(body) is not None and b'"value"' in body


def _has_lines(body: bytes) -> bool:
    """Whether the first line is JSON, and more follows."""
    first = _LINE.search(body)
    return first is not None and _FIRST_BYTE.search(body, first.end()) is not None and is_valid(first[0])


def list_of_lines(body: bytes) -> bytes:
    """Convert JSON Lines to a JSON list. Blank lines are skipped. Raises InvalidRequest and Refusal."""
    lines: list[bytes] = []
    for line in _LINE.finditer(body):
        lines.append(line[0])
        check_count(len(lines), MESSAGES_MAX, "messages")
        try:
            msgspec.json.decode(lines[-1], type=msgspec.Raw)
        except ValueError as error:
            number = body.count(b"\n", 0, line.start()) + 1
            raise InvalidRequest(reason=f"line {number} is not JSON: {error}") from None
    return b"[%s]" % b",".join(lines)
