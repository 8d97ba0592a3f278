"""Parses and applies the `filter` of a work queue, which selects messages by key and headers (rule Q21).

    filter     conditions, all joined by `and` or all by `or`
    condition  FIELD = TEXT | FIELD in (TEXT, …) | FIELD starts with TEXT | FIELD matches TEXT | FIELD exists
    FIELD      key | header:TEXT
    TEXT       a word without spaces and ( ) , = ", or a string as in JSON

Metadata commands depend on what is accepted and on the words of refusals, so those never change.
"""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from millpond.wire.errors import InvalidConfig
from millpond.wire.records.record import Headers

CHARACTERS_MAX: Final = 2000
CONDITIONS_MAX: Final = 32
PATTERN_WORDS_MAX: Final = 32
MATCHED_BYTES_MAX: Final = 255
"""No pattern matches a longer value. AMQP's routing keys have the same limit."""

_TOKEN: Final = re.compile(r'[ \t\r\n]*([(),=]|"(?:[^"\\]|\\.)*+"|[^ \t\r\n(),="]+|")', re.DOTALL)
_HEADER: Final = "header:"
_OPERATORS: Final = "=, in, starts with, matches or exists"


class Condition(NamedTuple):
    """A test of one header's value, or of the key if `header` is None. A missing header or key fails every
    test.
    """

    header: str | None
    test: Callable[[bytes], object]
    cost: int = 1


class Filter(NamedTuple):
    """Conditions of which a message must meet all, or any."""

    conditions: tuple[Condition, ...]
    needs_all: bool

    @property
    def cost(self) -> int:
        """A bound for the work of matching one message, where a comparison is 1."""
        return sum(each.cost for each in self.conditions)

    def accepts(self, keys: Sequence[bytes | None], headers: Sequence[Headers]) -> list[bool]:
        """Return whether each of these messages matches. Of a repeated header, the last value counts."""
        columns: dict[str | None, Sequence[bytes | None]] = {None: keys}
        verdicts = []
        for name, test, _ in self.conditions:
            if name is not None and name not in columns:
                columns[name] = [each.get(name) for each in headers]
            passing = {value for value in set(columns[name]) if value is not None and test(value)}
            verdicts.append(map(passing.__contains__, columns[name]))
        return [*map(all if self.needs_all else any, zip(*verdicts, strict=True))]


@lru_cache(maxsize=256)
def parse_filter(text: str) -> Filter:
    """Parse a filter. Raises InvalidConfig, which says what is wrong."""
    if len(text) > CHARACTERS_MAX:
        raise _refusal(f"has more than {CHARACTERS_MAX} characters")
    tokens = deque(_TOKEN.findall(text.rstrip(" \t\r\n")))
    conditions = [_take_condition(tokens)]
    joins = set[str]()
    while tokens:
        joins.add(_take(tokens, "and", "or"))
        conditions.append(_take_condition(tokens))
    if len(joins) > 1:
        raise _refusal("joins conditions by both 'and' and 'or'; use one of them, and 'in' for a choice")
    if len(conditions) > CONDITIONS_MAX:
        raise _refusal(f"has more than {CONDITIONS_MAX} conditions")
    return Filter(tuple(conditions), needs_all="or" not in joins)


def is_filter(text: str) -> bool:
    """Whether brokers accept this filter."""
    try:
        parse_filter(text)
    except InvalidConfig:
        return False
    return True


def _refusal(reason: str) -> InvalidConfig:
    return InvalidConfig(key="filter", reason=reason)


def _unexpected(tokens: deque[str], wanted: str) -> InvalidConfig:
    return _refusal(f"has {tokens[0][:40]!a} in place of {wanted}" if tokens else f"ends before {wanted}")


def _take(tokens: deque[str], *words: str) -> str:
    if not tokens or tokens[0] not in words:
        raise _unexpected(tokens, " or ".join(map(ascii, words)))
    return tokens.popleft()


def _take_text(tokens: deque[str]) -> bytes:
    if not tokens or tokens[0] in "(),=":
        raise _unexpected(tokens, "a text")
    token = tokens.popleft()
    # Single quotes would otherwise silently become part of the text.
    if token[0] == "'":
        raise _refusal(f"has {token[:40]!a}; quote a text with double quotes")
    try:
        return str(json.loads(token) if token[0] == '"' else token).encode()
    except ValueError:
        raise _refusal(f"has {token[:40]!a}, which is not a valid text") from None


def _take_condition(tokens: deque[str]) -> Condition:
    if not tokens or not (tokens[0] == "key" or tokens[0].startswith(_HEADER)):
        raise _unexpected(tokens, "key or header:NAME")
    field = tokens.popleft()
    name = None
    if field != "key":
        if field == _HEADER and not (tokens and tokens[0][0] == '"'):
            raise _unexpected(tokens, "the name of a header, directly after the colon")
        name = _take_text(tokens if field == _HEADER else deque([field.removeprefix(_HEADER)])).decode()
    if not tokens or tokens[0] not in ("=", "in", "starts", "matches", "exists"):
        raise _unexpected(tokens, _OPERATORS)
    match tokens.popleft():
        case "=":
            return Condition(name, _take_text(tokens).__eq__)
        case "in":
            _take(tokens, "(")
            choices = {_take_text(tokens)}
            while _take(tokens, ",", ")") == ",":
                choices.add(_take_text(tokens))
            return Condition(name, choices.__contains__)
        case "starts":
            _take(tokens, "with")
            prefix = _take_text(tokens)
            return Condition(name, lambda value: value.startswith(prefix))
        case "matches":
            words = _take_text(tokens).split(b".")
            return Condition(name, _matcher(words), len(words))
    return Condition(name, lambda _value: True)


def _matcher(words: Sequence[bytes]) -> Callable[[bytes], object]:
    """Compile a pattern of words between dots, in which `*` stands for one word, and `#` for any number.

    The words between two `#` are matched at the first place where they fit, and are never tried elsewhere (an
    atomic group). So the time is linear in the length of the value.
    """
    if len(words) > PATTERN_WORDS_MAX:
        raise _refusal(f"has a pattern of more than {PATTERN_WORDS_MAX} words")
    runs = [b""]
    for word in words:
        if word == b"#":
            runs.append(b"")
        elif word != b"*" and (b"*" in word or b"#" in word):
            raise _refusal("has * or # within a word of a pattern; they stand alone between dots")
        else:
            runs[-1] += (rb"[^.]*+" if word == b"*" else re.escape(word)) + rb"\."
    first, *later = runs
    skipping = [rb"(?:[^.]*+\.)*?" + run for run in later]
    pattern = re.compile(first + b"".join([*(b"(?>%s)" % each for each in skipping[:-1]), *skipping[-1:]]))
    return lambda value: len(value) <= MATCHED_BYTES_MAX and pattern.fullmatch(value + b".")
