"""Runs the calls of a `Runner` in the workers' pool of processes, where each call is a message.

`runner.py` adds the calls. Results, exceptions and the function's own notes come back as notes of the message
(`Work.on_note`). A call ends when the pool settles its message.
"""

from __future__ import annotations

import asyncio
import pickle
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any

from millpond._core.worker.messages import LocalHolder, Message, RemoteFailure, Verdict, reason_of
from millpond._runner.calls import RunnerCall, callers_lease, send_note
from millpond._runner.failures import described
from millpond._runner.handlers import Work
from millpond._runner.job import Handler, finished, is_asynchronous
from millpond._runner.pool import ProcessHandlers
from millpond._tracing.current import current_trace, in_trace
from millpond.wire.errors import ClientClosed, LeaseLost
from millpond.wire.records.record import NO_HEADERS


class _CallLease(LocalHolder):
    """Ties a message to its call, which ends when the pool settles the message."""

    def __init__(self, call: RunnerCall, end: Callable[[Message[Any, Any]], None]) -> None:
        super().__init__()
        self.call = call
        self._end = end
        self._callers_lease = callers_lease.get()
        self.ended = asyncio.Event()
        self.outcome: tuple[Any, BaseException | None] | None = None
        """The result and the exception that the caller will get, once one of them is known."""
        self.is_stopped = False
        """Whether the call is to stop. The pool sees that as a cancelled message."""

    def held_until(self) -> float:
        return super().held_until() if self._callers_lease is None else self._callers_lease.held_until()

    def is_cancelled(self, _message: Message[Any, Any]) -> bool:
        return self.is_stopped

    def settle(self, message: Message[Any, Any]) -> None:
        # Not at once: at a failure, the pool settles the message before it calls `Work.on_failure`.
        self.call.done.get_loop().call_soon(self._end, message)


class ProcessCalls:
    """Gives calls to a pool, as its `Source`. The processes start at the first call."""

    is_over = is_shared = is_ordered = False

    def __init__(self, work: Work) -> None:
        handler: Handler
        if is_asynchronous(work.handler):
            handler = partial(_run_async, work.handler)
        else:
            handler = partial(_run_plain, work.handler)
        self._handlers = ProcessHandlers(
            self,
            replace(work, handler=handler, arounds=(in_trace,), on_failure=self._fail, on_note=self._on_note),
        )
        self._has_started = False
        self._numbers = count()
        self._waiting: deque[Message[Any, Any]] = deque()
        """Calls without a process. Their callers wait, which bounds them."""
        self._running: dict[RunnerCall, _CallLease] = {}

    def add(self, call: RunnerCall) -> None:
        """Start a call, or let it wait for a process."""
        value = call.argument, call.on_note is not None
        message: Message[Any, Any] = Message("call", 0, next(self._numbers), 0, None, value, NO_HEADERS)
        message.lease = _CallLease(call, self._end)
        vars(message)["trace"] = current_trace()
        self._waiting.append(message)
        if not self._has_started:
            self._has_started = True
            self._handlers.start()
        if self._handlers.failure:
            self.failed()
        else:
            self._handlers.progress()

    async def cancel(self, call: RunnerCall) -> None:
        """Stop a call, and wait until it no longer runs."""
        if (lease := self._running.get(call)) is not None:
            self._stop(lease)
            await lease.ended.wait()

    async def close(self) -> None:
        """Fail the unfinished calls, and end the processes."""
        self._fail_waiting(ClientClosed(what="runner"))
        for call in self._running:
            call.end(None, ClientClosed(what="runner"))
        await self._handlers.finish(0.0)

    def _stop(self, lease: _CallLease) -> None:
        lease.is_stopped = True
        self._handlers.stop_cancelled()

    def _stop_overdue(self, call: RunnerCall) -> None:
        lease = self._running[call]
        lease.outcome = None, call.time_limit_error()
        self._stop(lease)

    def _fail_waiting(self, error: BaseException | None) -> None:
        while self._waiting:
            _lease_of(self._waiting.popleft()).call.end(None, error)

    def _end(self, message: Message[Any, Any]) -> None:
        lease = _lease_of(message)
        del self._running[lease.call]
        if lease.outcome is None:
            is_released = message.outcome is Verdict.RELEASE
            lease.call.end(None, LeaseLost(id=message.id) if is_released else RemoteFailure(message.reason))
        else:
            result, error = lease.outcome
            lease.call.end(result, error)
        lease.ended.set()

    # --- for the pool -----------------------------------------------------------------------------------

    @property
    def ahead_max(self) -> int:
        """0, because a pool takes no message before a process is free for it."""
        return 0

    @property
    def has_ready(self) -> bool:
        return bool(self._waiting)

    def take(self) -> Message[Any, Any] | None:
        while self._waiting:
            message = self._waiting.popleft()
            lease = _lease_of(message)
            if not lease.call.done.done():
                self._running[lease.call] = lease
                lease.call.begin(self._stop_overdue)
                return message
        return None

    async def wait(self) -> None:
        raise AssertionError("a pool never waits for messages")

    def wake_all(self) -> None:
        """Do nothing: nobody waits."""

    def failed(self) -> None:
        self._fail_waiting(self._handlers.failure)

    def _fail(self, message: Message[Any, Any], error: BaseException) -> None:
        _lease_of(message).outcome = None, error

    def _on_note(self, message: Message[Any, Any], kind: str, data: Any) -> None:
        """Take what a process has sent for a call. `kind` is "result", "error" or "note"."""
        lease = _lease_of(message)
        if lease.is_stopped:
            return
        if kind == "error":
            reason, trace = data
            failure = RemoteFailure(reason)
            lease.outcome = None, failure
            failure.add_note(trace)
            return
        try:
            value = pickle.loads(data)  # noqa: S301 - from our own child
        except Exception as error:  # unpickling the program's own value may raise anything
            lease.outcome = None, error
            self._stop(lease)
            return
        if kind == "result":
            lease.outcome = value, None
        elif lease.call.on_note is not None:
            lease.call.done.get_loop().call_soon(lease.call.on_note, value)


def _lease_of(message: Message[Any, Any]) -> _CallLease:
    assert isinstance(message.lease, _CallLease), "it was made here"
    return message.lease


# --- in the processes -----------------------------------------------------------------------------------


def _run_plain(function: Callable[[Any], Any], message: Any) -> None:
    try:
        _send(message, "result", function(_argument_of(message)))
    except BaseException as error:  # raised in the caller
        _send_error(message, error)


async def _run_async(function: Callable[[Any], Any], message: Any) -> None:
    try:
        _send(message, "result", await finished(function(_argument_of(message))))
    except BaseException as error:  # raised in the caller, unless the call was cancelled
        if message.is_cancelled:
            raise
        _send_error(message, error)


def _argument_of(message: Any) -> Any:
    """Return a call's argument, and direct the notes of the current context to its caller."""
    argument, wants_notes = message.value
    if wants_notes:
        send_note.set(partial(_send, message, "note"))
    return argument


def _send(message: Any, kind: str, value: Any) -> None:
    # Pickled apart from the frame, so that a value which the parent cannot load fails only its call.
    message.lease.note(kind, pickle.dumps(value, pickle.HIGHEST_PROTOCOL))


def _send_error(message: Any, error: BaseException) -> None:
    message.lease.note("error", (reason_of(error), described(error).traceback))
