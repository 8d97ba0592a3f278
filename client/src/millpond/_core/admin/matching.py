"""Decides whether a search matches a user's value, as a person would read it: ignoring case, Unicode forms
and JSON's escapes.

`admin/scans.py` searches messages with it, and `tasks/_rules/filters.py` jobs.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final
from unicodedata import category, normalize

from millpond._core.admin.json_size import check_size
from millpond.wire.records.record import Record

ESCAPINGS_MAX: Final = 3
"""How often a text is unescaped. JSON in a string of JSON, as in Celery's messages, is escaped twice."""

PIECE_CHARACTERS: Final = 256
"""A text is normalised in pieces of this length, since sorting a letter's accents takes quadratic time."""
MARKS_MAX: Final = 30
"""How many characters a piece may grow by, so that a letter is not parted from its accents. No language puts
more on one letter.
"""
JOINED_MAX: Final = 4
"""The most characters that normalising joins into one."""

_ESCAPES: Final = re.compile(r'(?:\\u[0-9a-fA-F]{4}|\\["\\/bfnrt])++')
_NUMBER: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?")

Fold = Callable[[str], str]


class _Number(str):
    """A JSON number as it was written, so that no digit is lost."""

    __slots__ = ()


_decode: Final = json.JSONDecoder(parse_int=_Number, parse_float=_Number).decode


def _folded(text: str) -> str:
    """Return a text in the form in which it is compared: case-folded, and normalised to NFKC."""
    if text.isascii():
        return text.lower()
    return "".join(normalize("NFKC", piece) for piece in _pieces(text.casefold()))


def _pieces(text: str) -> Iterator[str]:
    start = 0
    while start < len(text):
        end = start + PIECE_CHARACTERS
        end_max = min(end + MARKS_MAX, len(text))
        while end < end_max and _joins_previous(text[end]):
            end += 1
        yield text[start:end]
        start = end


def _joins_previous(character: str) -> bool:
    """Whether it is an accent, or the vowel or the last consonant of a Korean syllable."""
    first = normalize("NFKD", character)[0]
    return category(first).startswith("M") or "\u1160" <= first <= "\u11ff"


def has_text(text: str, *parts: bytes | str | None) -> bool:
    """Whether one of the parts contains a text, in any case, as it is or with JSON's escapes undone."""
    if not (wanted := _folded(text)):
        return True
    for part in parts:
        within = part.decode(errors="replace") if isinstance(part, bytes) else part or ""
        for _ in range(ESCAPINGS_MAX + 1):
            if wanted in _folded(within):
                return True
            if "\\" not in within:
                break
            within = _ESCAPES.sub(lambda found: json.loads(f'"{found[0]}"'), within)
    return False


def has_field(field: str, value: bytes | None) -> bool:
    """Whether a value is JSON with the field `PATH`, `PATH=VALUE` or `PATH: VALUE`. A path such as
    `order.items.sku` looks into each item of a list. The whole value has to match, in any case. A string may
    be in double quotes, and numbers are compared by value. JSON with more than 1,000,000 keys and values is
    not parsed, and has no fields.
    """
    if not field:
        return True
    for separator in ("=", ": "):
        path, has_value, wanted = field.partition(separator)
        if has_value or separator == "=":
            found = values_at(path.strip(), value or b"")
            if found and (not has_value or _has_value(found, wanted.strip())):
                return True
    return False


def record_matches(
    record: Record[Any, Any], decoded: bytes | None, *, key: bytes | None, field: str, text: str
) -> bool:
    """Whether a record has all of this: the whole `key`, unless that is None; the `field`, as in `has_field`;
    and the `text` in its key, value or headers. `decoded` is the JSON of a value that has a schema.
    """
    if key is not None and record.key != key:
        return False
    value = decoded or record.value
    header_lines = (b"%s: %s" % (name.encode(), it) for name, it in record.headers.multi_items())
    return has_field(field, value) and has_text(text, record.key, value, *header_lines)


def values_at(path: str, value: bytes) -> list[Any]:
    """Return the JSON values at a path, as `has_field` finds them."""
    with suppress(ValueError, RecursionError):  # it is no JSON, or too much
        whole = value.decode(json.detect_encoding(value), "surrogatepass")
        check_size(whole)
        return _at(_decode(whole), path)
    return []


def _has_value(found: list[Any], wanted: str) -> bool:
    length_max = JOINED_MAX * len(_folded(wanted))
    forms = forms_of(found, lambda text: _folded(text) if len(text) <= length_max else text)
    return not forms.isdisjoint(meanings_of(wanted, _folded))


def meanings_of(wanted: str, fold: Fold = str) -> Iterator[object]:
    """Yield the `forms_of` those JSON values that a person may mean by a text. Without `fold`, case
    matters.
    """
    yield fold(wanted)
    with suppress(ValueError, ArithmeticError):  # it is no JSON string, or an exponent is out of range
        if wanted.startswith('"'):
            yield (fold(json.loads(wanted)),)
        elif _NUMBER.fullmatch(wanted):
            yield Decimal(wanted)


def forms_of(found: list[Any], fold: Fold = str) -> set[object]:
    """Return the text of each of these JSON values, each string also in a tuple, and each number's value."""
    forms: set[object] = set()
    for each in found:
        forms.add(text := fold(each if isinstance(each, str) else json.dumps(each)))
        if type(each) is str:
            forms.add((text,))
        elif isinstance(each, _Number):
            with suppress(ArithmeticError):
                forms.add(Decimal(each))
    return forms


def _at(root: Any, whole_path: str) -> list[Any]:
    """Return the values at a path, in any order. Names may have dots of their own."""
    found = []
    left: list[tuple[list[Any], str | None]] = [([root], whole_path)]  # a path is None at its end
    while left:
        nodes, path = left.pop()
        for node in nodes:
            if isinstance(node, list) and node:
                left.append((node, path))
            elif path is None:
                found.append(node)
            elif isinstance(node, dict):
                names = [name for name in node if f"{path}.".startswith(f"{name}.")]
                left += [([node[name]], path[len(name) + 1 :] or None) for name in names]
    return found
