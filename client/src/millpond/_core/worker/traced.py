"""Messages that are part of a trace. Other messages pay nothing for tracing.

`worker.py` wraps its `take` in `traced` if the client has a tracer.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from types import TracebackType
from typing import Any, Final, Self, TypeVar

from millpond._core.tracing import OpenSpan, Tracer, TracerEnvironment
from millpond._core.worker.messages import Message, Settlement, Verdict
from millpond.wire.records.record import NO_HEADERS
from millpond.wire.trace_context import TraceContext, context_in

K = TypeVar("K")
V = TypeVar("V")

FAILURES: Final = (Verdict.NACK, Verdict.REJECT)


class MessageInTrace(Message[K, V]):
    """A message whose handler and `with` block continue its trace, even one that is not sampled. Otherwise
    they would begin traces of their own, against the decision of the sender.
    """

    trace: TraceContext
    around: TracerEnvironment
    _blocks: tuple[ExitStack, ...] = ()
    """For each open `with message:` block, what restores the previous trace context; the innermost
    is last.
    """

    def __enter__(self) -> Self:
        block = ExitStack()
        current = self.around.current()
        if current is None or current.trace_id != self.trace.trace_id:  # a handler keeps its own span
            block.enter_context(self.around.within(self.trace))
        self._blocks += (block,)
        return self

    async def __aenter__(self) -> Self:
        return self.__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._blocks:
            block = self._blocks[-1]
            self._blocks = self._blocks[:-1]
            block.close()
        super().__exit__(kind, error, trace)


class TracedMessage(MessageInTrace[K, V]):
    """A message whose outcome ends a span."""

    span: OpenSpan

    def ack(self) -> Settlement:
        is_first = self.outcome is None
        settlement = super().ack()
        if is_first and self.outcome is Verdict.ACK:  # otherwise `_settle` has ended the span
            self.span.end(outcome="ack")
        return settlement

    def committed(self) -> None:
        super().committed()
        self.span.end(outcome="ack")

    def _settle(self, verdict: Verdict, delay: float | None, reason: str) -> Settlement:
        is_first = self.outcome is None
        settlement = super()._settle(verdict, delay, reason)
        if is_first:
            failure = ""
            if verdict in FAILURES:
                failure = reason or verdict.value
            self.span.end(failure, outcome=verdict.value)
        return settlement


def traced(
    take: Callable[[], Message[Any, Any] | None], tracer: Tracer, group: str
) -> Callable[[], Message[Any, Any] | None]:
    """Take messages as `take` does, and trace those that are part of a trace."""

    def taking() -> Message[Any, Any] | None:
        message = take()
        if message is None or message[6] is NO_HEADERS:  # the headers, by index for speed
            return message
        context = context_in(message.headers)
        if context is None:
            return message
        span = tracer.delivered(message, group=group, attempt=message.attempt)
        # Change the class in place, because others already refer to this object.
        message.__class__ = MessageInTrace if span is None else TracedMessage
        assert isinstance(message, MessageInTrace), "it is one now"
        message.trace = context if span is None else span.context
        message.around = tracer.around
        if span is not None:
            message.span = span  # type: ignore[attr-defined]  # it is a TracedMessage
        return message

    return taking
