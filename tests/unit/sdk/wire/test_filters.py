"""What the filter of a queue accepts, and which filters are refused."""

from itertools import product

import pytest

from millpond.wire.errors import InvalidConfig
from millpond.wire.filters import parse_filter
from millpond.wire.records.record import Headers

HEADERS = Headers([("type", b"old"), ("type", b"order"), ("x id", "ä, b".encode()), ("empty", b"")])


def accepts(text, key=b"acme-7"):
    return parse_filter(text).accepts([key], [HEADERS])[0]


@pytest.mark.parametrize(
    ("text", "is_accepted"),
    [
        ("header:type = order", True),
        ("header:type=order\r\n", True),
        ("header:type = old", False),
        ("header:Type = order", False),
        ("header:type in (refund,order)", True),
        ("header:type in (refund)", False),
        ("key starts with acme-", True),
        ("key starts with cme", False),
        ("header:empty exists", True),
        ('header:empty = ""', True),
        ('header:absent starts with ""', False),
        ('header:"x id" = "\\u00e4, b"', True),
        ("key exists and header:absent exists", False),
        ("key exists or header:absent exists", True),
        ("key = and or key = acme-7", True),
    ],
)
def test_conditions(text, is_accepted):
    assert accepts(text) is is_accepted


def fits(pattern, words):
    if not pattern:
        return not words
    if pattern[0] == "#":
        return any(fits(pattern[1:], words[at:]) for at in range(len(words) + 1))
    return bool(words) and pattern[0] in ("*", words[0]) and fits(pattern[1:], words[1:])


@pytest.mark.simulations
def test_all_short_patterns_match_as_their_definition_says():
    values = [words for length in range(1, 6) for words in product(("a", "b", ""), repeat=length)]
    keys = [".".join(words).encode() for words in values]
    for pattern in (it for length in range(1, 6) for it in product("ab*#", repeat=length)):
        found = parse_filter(f"key matches {'.'.join(pattern)}").accepts(keys, [HEADERS] * len(keys))
        assert found[::7] == [fits(pattern, words) for words in values[::7]], pattern


def test_a_pattern_that_would_backtrack_for_ever_ends():
    assert not accepts("key matches " + "#.a." * 15 + "#.b", b"a." * 127 + b"c")
    assert accepts("key matches #", b"a" * 255)
    assert not accepts("key matches #", b"a" * 256)
    assert not accepts("key matches #", None)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "ends before key or header:NAME"),
        ("type = order", "'type' in place of key or header:NAME"),
        ("header: type = order", "directly after the colon"),
        ("key == a", "'=' in place of a text"),
        ("key != a", "in place of =, in"),
        ("key = a b", "'b' in place of 'and' or 'or'"),
        ("key = 'a'", "double quotes"),
        ('key = "a', "not a valid text"),
        ('key = "\\ud800"', "not a valid text"),
        ("key in (a, b", "ends before ',' or '\\)'"),
        ("key in ()", "in place of a text"),
        ("key = a and key = b or key = c", "both 'and' and 'or'"),
        ("key matches order*", "within a word"),
        ("key matches " + "a." * 32 + "a", "more than 32 words"),
        (" or ".join(["key exists"] * 33), "more than 32 conditions"),
        ("key = " + "a" * 2000, "more than 2000 characters"),
    ],
)
def test_a_wrong_filter_is_refused_with_what_is_wrong(text, reason):
    with pytest.raises(InvalidConfig, match=reason):
        parse_filter(text)
