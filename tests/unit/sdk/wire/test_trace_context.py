"""The header `traceparent`, with the examples and rules of the W3C's recommendation."""

from __future__ import annotations

import pytest

from millpond.wire.records.record import NO_HEADERS, Headers
from millpond.wire.trace_context import TraceContext, context_in, parse, valid_baggage, with_context

TRACE, SPAN = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"


@pytest.mark.parametrize(
    ("text", "found"),
    [
        (f"00-{TRACE}-{SPAN}-01", TraceContext(TRACE, SPAN, True)),
        (f"00-{TRACE}-{SPAN}-00", TraceContext(TRACE, SPAN, False)),
        (f"00-{TRACE}-{SPAN}-03", TraceContext(TRACE, SPAN, True)),
        (f"cc-{TRACE}-{SPAN}-01-what-comes-later", TraceContext(TRACE, SPAN, True)),
        (f"00-{TRACE}-{SPAN}-01-more", None),
        (f"ff-{TRACE}-{SPAN}-01", None),
        (f"00-{'0' * 32}-{SPAN}-01", None),
        (f"00-{TRACE}-{'0' * 16}-01", None),
        (f"00-{TRACE.upper()}-{SPAN}-01", None),
        ("", None),
    ],
)
def test_contexts_are_read_as_the_standard_says(text, found):
    """thomhurst/Dekaf#3063: a header that was not valid kept the message from being delivered."""
    assert parse(text.encode()) == found


def test_a_context_replaces_the_one_that_is_there():
    had = Headers([("a", b"1"), ("traceparent", b"x"), ("tracestate", b"s=1")])
    context = TraceContext(TRACE, SPAN)
    changed = with_context(had, context)
    assert [name for name, _ in changed.multi_items()] == ["a", "traceparent"], (
        "the state was of another trace"
    )
    assert context_in(changed) == context
    assert context_in(NO_HEADERS) is None


def test_of_a_long_state_whole_entries_are_passed_on():
    entries = [b"k%d=%s" % (number, b"v" * 200) for number in range(3)]
    context = parse(f"00-{TRACE}-{SPAN}-01".encode(), b",".join(entries))
    assert with_context(NO_HEADERS, context)["tracestate"] == b",".join(entries[:2])


LONG, SHORT = b"long=" + b"v" * 200, [b"k%d=%s" % (number, b"v" * 100) for number in range(6)]
MANY = [b"k%d=v" % number for number in range(40)]


@pytest.mark.parametrize(
    ("given", "kept"),
    [
        ([b"a=1", b" b@c=2\t,, "], [b"a=1", b"b@c=2"]),
        ([b"a=1,A=2,b,c=,d=\xff,e=x=y,a=3,f=4"], [b"a=1", b"f=4"]),
        (MANY, MANY[:32]),
        ([LONG, *SHORT[:2]], [LONG, *SHORT[:2]]),
        ([LONG, *SHORT], SHORT[:4]),
    ],
    ids=["several headers", "not valid", "too many", "long, and it fits", "long ones go first"],
)
def test_a_state_is_passed_on_as_the_standard_says(given, kept):
    headers = Headers(
        [("traceparent", f"00-{TRACE}-{SPAN}-01".encode()), *(("tracestate", each) for each in given)]
    )
    assert context_in(headers).state == b",".join(kept)


@pytest.mark.parametrize(
    ("given", "kept"),
    [
        (b" a=1 ,, b = %20;p, no value,=1,c=\xff,d=\n", b"a=1,b = %20;p"),
        (b"a=" + b"x" * 8190 + b",b=1", b"a=" + b"x" * 8190),
        (b"a=" + b"x" * 8191 + b",b=1", b"b=1"),
        (b",".join([b"k=v"] * 100), b",".join([b"k=v"] * 64)),
    ],
    ids=["invalid", "full", "too long", "too many"],
)
def test_baggage_keeps_its_valid_entries_as_far_as_they_fit_whole(given, kept):
    assert valid_baggage(given) == kept


def test_the_baggage_that_a_sender_gives_wins_over_that_of_its_trace():
    context = TraceContext("a" * 32, "b" * 16, baggage=b"shop=acme")
    assert context_in(with_context(Headers([]), context)) == context
    assert context_in(with_context(Headers([("baggage", b"own=1")]), context)).baggage == b"own=1"
