"""The W3C trace context of a message. It travels in the header `traceparent`, as it does in HTTP requests."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from millpond.wire.record import Headers

TRACEPARENT: Final = "traceparent"
TRACESTATE: Final = "tracestate"
TRACE_HEADERS: Final = (TRACEPARENT, TRACESTATE)
STATE_BYTES_MAX: Final = 512
"""Of a `tracestate` that is passed on: what the W3C asks for. Each record of the trace has it."""
TRACE_ID_BITS: Final = 128
SPAN_ID_BITS: Final = 64

_FORM: Final = re.compile(rb"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?", re.DOTALL)


class TraceContext(NamedTuple):
    """A span of a trace. Both ids are lower-case hexadecimal digits. Spans are recorded only if the trace is
    sampled, which its first span decides. `state` is what tracing systems note in the header `tracestate`.
    """

    trace_id: str
    span_id: str
    is_sampled: bool = True
    state: bytes = b""

    def __bytes__(self) -> bytes:
        return f"00-{self.trace_id}-{self.span_id}-{int(self.is_sampled):02x}".encode()


def parse(value: bytes | None, state: bytes | None = None) -> TraceContext | None:
    """Return the context in the headers `traceparent` and `tracestate`. None: there is none that is valid."""
    if value is None or (found := _FORM.fullmatch(value)) is None:
        return None
    version, trace_id, span_id, flags, more = found.groups()
    if version == b"ff" or (version == b"00" and more) or not (int(trace_id, 16) and int(span_id, 16)):
        return None
    return TraceContext(trace_id.decode(), span_id.decode(), bool(int(flags, 16) & 1), shortened(state))


def shortened(state: bytes | None) -> bytes:
    """Return the first entries of a `tracestate`, as many as are passed on."""
    if state is None or len(state) <= STATE_BYTES_MAX:
        return state or b""
    return state[: STATE_BYTES_MAX + 1].rpartition(b",")[0]


def context_in(headers: Headers) -> TraceContext | None:
    """Return the trace context of a record, from its headers."""
    if not headers or (value := headers.get(TRACEPARENT)) is None:
        return None
    return parse(value, headers.get(TRACESTATE))


def with_context(headers: Headers, context: TraceContext) -> Headers:
    """Return the headers with this trace context in place of the one that they may have. A `tracestate`
    of theirs stays.
    """
    pairs = [pair for pair in headers.multi_items() if pair[0] != TRACEPARENT]
    if context.state and TRACESTATE not in headers:
        pairs.append((TRACESTATE, context.state))
    return Headers([*pairs, (TRACEPARENT, bytes(context))])
