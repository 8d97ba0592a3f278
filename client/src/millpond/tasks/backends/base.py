"""What the backends with real queues share: their interface for workers, the clock, and conversions.

`cluster`, `directory` and `sharing` build on it. `worker` knows a backend only as a `Backend`, and its lanes
as `LaneWorker`s.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, Protocol, TypeVar

from millpond._core.tables.keys.entries import Write
from millpond._core.worker.messages import Message
from millpond._jobs.backend_types import ABSENT, Found, Put, Stored
from millpond._jobs.call import headers_of
from millpond.tasks import session
from millpond.tasks._rules.port import Port, QueueConditions, peeked_queue_conditions
from millpond.wire.durations import RETRIES_MAX
from millpond.wire.errors import VersionConflict
from millpond.wire.trace_context import BAGGAGE, TRACEPARENT, TRACESTATE, TraceContext

T = TypeVar("T")

LOST_WAITS: Final = (1.0,) * RETRIES_MAX
"""The waits of the queue's own retries. Only an attempt whose worker was lost uses them, since each task
counts its own attempts and chooses their waits.
"""
CONCURRENCY_MAX: Final = 1000
CANCEL_SECONDS: Final = 2.0
"""How long `cancel` waits for a running body to stop."""

Handler = Callable[[Message[Any, Any]], Coroutine[Any, Any, None]]


class LaneWorker(Protocol):
    """The SDK's worker on one lane."""

    async def run(self, handler: Handler, grace: float, /) -> None:
        """Handle messages until this call is cancelled, and then give handlers `grace` seconds."""

    def pause(self, is_paused: bool, /) -> None:
        """With True, release the messages that no handler has, and take no more. With False, take
        them again.
        """

    def look_ahead(self, is_wanted: bool, /) -> None:
        """Say whether to prefetch, although the worker's death may then cost waiting jobs an attempt."""

    def hold_at_most(self, messages: int, /) -> None:
        """Ask for no more messages than keep this many handlers busy. It is at most the `concurrency`."""

    async def flush(self) -> None:
        """Wait for a limited time until the outcomes so far are durable. Unsettled messages keep their
        leases.
        """

    def health_problems(self) -> list[str]:
        """What blocks the worker."""


class Backend(Port, Protocol):
    """A port that workers can take messages from."""

    async def begin_work(self) -> None:
        """Prepare for a worker. Each call needs an `end_work`."""

    def end_work(self) -> None:
        """Note that a worker has ended."""

    def open_worker(
        self, lane: str, concurrency: int, rate: float | None, fair: str | None, *, handlers: int
    ) -> AbstractAsyncContextManager[LaneWorker]:
        """Open a worker that starts as after `hold_at_most(handlers)`. Leaving the block waits until its
        outcomes are durable.
        """

    async def close(self) -> None:
        """Release the connection or the directory."""


class RealPort:
    """The parts of a port that need only this machine."""

    def now_ms(self) -> int:
        return session.now_ms()

    def skew_ms(self) -> int:
        return 0

    def new_id(self) -> str:
        return session.new_id()

    def trace(self) -> TraceContext | None:
        return None

    async def wait_for_end(self: Port, key: str, version: int, seconds: float) -> Stored | None:
        return await self.wait(key, version, seconds)

    async def together(self, works: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
        if len(works) == 1:
            return [await works[0]]
        results: list[Any] = await asyncio.gather(*works, return_exceptions=True)  # none outlives the call
        for result in results:
            if isinstance(result, BaseException):
                raise result
        return results

    async def queue_conditions(self: Any, lane: str, key: str, /) -> QueueConditions:
        return await peeked_queue_conditions(self, lane, key)


def stored_of(entry: Any) -> Stored:
    """Convert the entry of a lazy table, which is None for an absent key."""
    return ABSENT if entry is None else Stored(entry.value, entry.version)


def writes_of(writes: Sequence[Put]) -> list[Write[bytes, bytes]]:
    """Convert writes for a lazy table."""
    return [
        Write(key.encode(), value, if_version, ttl_ms and ttl_ms / 1000)
        for key, value, if_version, ttl_ms in writes
    ]


def stored_after(writes: Sequence[Put], outcomes: Sequence[int | VersionConflict]) -> list[Stored]:
    """Return what each key has after a lazy table's `set_many`: the new value, or the conflicting one."""
    return [
        Stored(write.value, outcome) if isinstance(outcome, int) else stored_of(outcome.current)
        for write, outcome in zip(writes, outcomes, strict=True)
    ]


def found_of(message: Any) -> Found:
    """Convert a message that `find_message` or `peek` has found.

    A message from `peek` does not say whether it is only prefetched, or parked at a limit. It then counts as
    begun, and as ready.
    """
    value = message.record.value or b""
    has_begun = getattr(message, "has_begun", True)
    is_parked = message.state == "ready" and getattr(message, "is_parked", False)
    return Found(
        "waiting" if is_parked else message.state,
        value,
        message.attempts,
        message.reason,
        message.due,
        message.worker,
        has_begun,
    )


def headers_for(call: bytes, trace: TraceContext | None) -> dict[str, bytes] | None:
    """Return the headers of a job's message. The caller's trace travels even if this client records
    no spans.
    """
    if trace is None:
        return headers_of(call)
    headers = {**(headers_of(call) or {}), TRACEPARENT: bytes(trace)}
    if trace.state:
        headers[TRACESTATE] = trace.state
    if trace.baggage:
        headers[BAGGAGE] = trace.baggage
    return headers
