"""The W3C trace context of a message. It travels in the header `traceparent`, as it does in HTTP requests."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from millpond.wire.records.record import Headers

TRACEPARENT: Final = "traceparent"
TRACESTATE: Final = "tracestate"
BAGGAGE: Final = "baggage"
TRACE_HEADERS: Final = (TRACEPARENT, TRACESTATE, BAGGAGE)
STATE_BYTES_MAX: Final = 512
"""The longest `tracestate` that is propagated, as the W3C asks. Each record of the trace carries it."""
STATE_ENTRIES_MAX: Final = 32
BAGGAGE_BYTES_MAX: Final = 8192
BAGGAGE_ENTRIES_MAX: Final = 64
"""As much `baggage` is propagated as the W3C asks for."""
TRACE_ID_BITS: Final = 128
SPAN_ID_BITS: Final = 64

_FORM: Final = re.compile(rb"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?", re.DOTALL)
_ENTRY: Final = re.compile(
    rb"([a-z][a-z0-9_*/-]{0,255}|[a-z0-9][a-z0-9_*/-]{0,240}@[a-z][a-z0-9_*/-]{0,13})"
    rb"=[\x20-\x2b\x2d-\x3c\x3e-\x7e]{1,256}"
)
_BAGGAGE_ENTRY: Final = re.compile(rb"[\w!#$%&'*+.^`|~-]+[ \t]*=[\t\x20-\x7e]*")
_LONG_ENTRY_BYTES: Final = 128
_PARTS_MAX: Final = 4 * STATE_ENTRIES_MAX
"""How many parts of a `tracestate` or `baggage` are looked at. Some may be empty, or not valid."""


class TraceContext(NamedTuple):
    """A span of a trace. Both ids are lower-case hexadecimal digits. Spans are recorded only if the trace is
    sampled, which its first span decides. `state` is what tracing systems note in the header `tracestate`,
    and `baggage` what programs pass to each other in the header of that name.
    """

    trace_id: str
    span_id: str
    is_sampled: bool = True
    state: bytes = b""
    baggage: bytes = b""

    def __bytes__(self) -> bytes:
        return f"00-{self.trace_id}-{self.span_id}-{int(self.is_sampled):02x}".encode()


def parse(
    value: bytes | None, state: bytes | None = None, baggage: bytes | None = None
) -> TraceContext | None:
    """Parse the values of the three TRACE_HEADERS. None if there is no valid context."""
    if value is None or (found := _FORM.fullmatch(value)) is None:
        return None
    version, trace_id, span_id, flags, more = found.groups()
    if version == b"ff" or (version == b"00" and more) or not (int(trace_id, 16) and int(span_id, 16)):
        return None
    is_sampled = bool(int(flags, 16) & 1)
    return TraceContext(
        trace_id.decode(), span_id.decode(), is_sampled, passed_on(state), valid_baggage(baggage)
    )


def valid_baggage(baggage: bytes | None) -> bytes:
    """Return the part of a `baggage` to propagate: its valid entries, as far as they fit whole."""
    if not baggage:
        return b""
    entries: list[bytes] = []
    room_bytes = BAGGAGE_BYTES_MAX + 1  # the last entry needs no comma
    for part in baggage.split(b",", _PARTS_MAX)[:_PARTS_MAX]:
        entry = part.strip(b" \t")
        if len(entry) < room_bytes and _BAGGAGE_ENTRY.fullmatch(entry):
            entries.append(entry)
            room_bytes -= len(entry) + 1
    return b",".join(entries[:BAGGAGE_ENTRIES_MAX])


def passed_on(state: bytes | None) -> bytes:
    """Return the part of a `tracestate` to propagate: its valid entries, each key once. If they do not fit,
    long entries are dropped first, and then the last ones, as the W3C specifies.
    """
    if not state:
        return b""
    by_key: dict[bytes, bytes] = {}
    for entry in state.split(b",", _PARTS_MAX)[:_PARTS_MAX]:
        if (found := _ENTRY.fullmatch(entry.strip(b" \t"))) is not None:
            by_key.setdefault(found[1], found[0])
    entries = list(by_key.values())[:STATE_ENTRIES_MAX]
    while len(joined := b",".join(entries)) > STATE_BYTES_MAX:
        long = [entry for entry in entries if len(entry) > _LONG_ENTRY_BYTES]
        entries.remove((long or entries)[-1])
    return joined


def context_in(headers: Headers) -> TraceContext | None:
    """Return the trace context of a record, from its headers."""
    if not headers or (value := headers.get(TRACEPARENT)) is None:
        return None
    return parse(value, _joined(headers, TRACESTATE), _joined(headers, BAGGAGE))


def _joined(headers: Headers, wanted: str) -> bytes:
    """Return the values of a header that may be given several times, as one list."""
    return b",".join(value for name, value in headers.multi_items() if name == wanted)


def with_context(headers: Headers, context: TraceContext) -> Headers:
    """Return the headers with `traceparent` and `tracestate` replaced by those of `context`. The old
    `tracestate` is always dropped, since it means nothing in another trace. A `baggage` among the headers
    stays, in place of the context's.
    """
    pairs = [pair for pair in headers.multi_items() if pair[0] not in (TRACEPARENT, TRACESTATE)]
    if context.baggage and BAGGAGE not in headers:
        pairs.append((BAGGAGE, context.baggage))
    if context.state:
        pairs.append((TRACESTATE, context.state))
    return Headers([*pairs, (TRACEPARENT, bytes(context))])
