"""Which messages are traced, and what their spans say."""

from __future__ import annotations

import pytest

from millpond._core.tracing import OPEN_MAX, Span, Tracer
from millpond.wire.records.record import NO_HEADERS, Headers, Record
from millpond.wire.trace_context import TraceContext, context_in, with_context

PARENT = TraceContext("a" * 32, "b" * 16)


class World:
    """Time and numbers go on by one."""

    def __init__(self) -> None:
        self.spans: list[Span] = []
        self.record = self.spans.append
        self.where: TraceContext | None = None
        self.carried = b""
        self.at = 0

    def now_ns(self) -> int:
        self.at += 1
        return self.at

    def draw(self, bits: int) -> int:
        return self.now_ns() if bits > 32 else 1 << 31

    def current(self) -> TraceContext | None:
        return self.where

    def baggage(self) -> bytes:
        return self.carried


@pytest.fixture
def world() -> World:
    return World()


@pytest.mark.parametrize(("sample", "is_traced"), [(1.0, True), (0.51, True), (0.5, False), (0.0, False)])
def test_a_share_of_the_messages_is_traced(world, sample, is_traced):
    headers = Tracer(sample, "c", world).sent(NO_HEADERS)
    assert (context_in(headers) is not None) == is_traced
    assert is_traced or headers is NO_HEADERS


def test_ids_have_all_their_digits(world):
    """instana/nodejs#833: an id that began with a zero was too short, and the message was not sent."""
    context = context_in(Tracer(1.0, "c", world).sent(NO_HEADERS))
    assert (len(context.trace_id), len(context.span_id)) == (32, 16)
    assert context.trace_id.startswith("000")


def test_a_trace_goes_on_from_the_headers_or_else_from_where_the_caller_is(world):
    tracer = Tracer(0.0, "c", world)
    world.where = PARENT
    went_on = context_in(tracer.sent(NO_HEADERS))
    assert went_on.trace_id == PARENT.trace_id
    given = TraceContext("c" * 32, "d" * 16)
    headers = tracer.sent(with_context(Headers({"h": b""}), given))
    assert context_in(headers).trace_id == given.trace_id
    tracer.begun(headers).end(topic="t")
    (span,) = world.spans
    assert (span.name, span.parent_id, span.trace_id) == ("publish", given.span_id, given.trace_id)
    assert span.attributes == {"client_id": "c", "topic": "t"}


def test_a_trace_that_is_not_sampled_is_passed_on_and_not_recorded(world):
    tracer = Tracer(1.0, "c", world)
    world.where = PARENT._replace(is_sampled=False)
    headers = tracer.sent(NO_HEADERS)
    assert context_in(headers) == world.where
    assert tracer.begun(headers) is None
    assert tracer.delivered(Record("t", 0, 0, 0, None, b"", headers)) is None
    assert not world.spans


def test_a_delivery_is_recorded_at_once_and_its_outcome_later(world):
    record = Record("t", 1, 7, 0, None, b"", with_context(NO_HEADERS, PARENT))
    span = Tracer(0.0, "c", world).delivered(record, group="g")
    assert [each.name for each in world.spans] == ["deliver"]
    span.end("ValueError: no", outcome="nack")
    found = world.spans[1]
    assert (found.name, found.parent_id, found.error) == ("process", PARENT.span_id, "ValueError: no")
    place = {"topic": "t", "partition": 1, "offset": 7, "group": "g"}
    assert place.items() <= found.attributes.items()
    assert Span.from_dict(found.as_dict()) == found


def test_records_that_never_get_into_a_batch_are_forgotten(world):
    tracer = Tracer(1.0, "c", world)
    first = tracer.sent(NO_HEADERS)
    for _ in range(OPEN_MAX):
        last = tracer.sent(NO_HEADERS)
    assert tracer.begun(first) is None
    assert tracer.begun(last) is not None


@pytest.mark.parametrize("sample", [0.0, 1.0])
def test_baggage_travels_whether_or_not_the_new_trace_is_sampled(world, sample):
    world.carried = b"shop=acme"
    context = context_in(Tracer(sample, "c", world).sent(NO_HEADERS))
    assert (context.baggage, context.is_sampled) == (b"shop=acme", bool(sample))
