"""One call of a handler: awaiting its result, running its hooks, and classifying its exceptions."""

from __future__ import annotations

import dis
import inspect
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, contextmanager, suppress
from functools import partial
from traceback import walk_tb
from typing import Any, Final, NoReturn

from millpond._core.worker.messages import Message, Settlement, Verdict

Handler = Callable[[Message[Any, Any]], Any]
Around = Callable[[Message[Any, Any]], Any]
"""Returns a context manager, in which the handler is called."""

_NEVER_RUNS: Final = "the handler is a generator, so calling it runs nothing; remove its `yield`"

JOBS_LOG: Final = logging.getLogger("millpond.jobs")


def check_handler(handler: Callable[..., Any]) -> None:
    """Raise TypeError if the handler is not callable, or is a generator function."""
    if not callable(handler):
        raise TypeError(f"the handler must be a function, not {type(handler).__name__}")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError(_NEVER_RUNS)


def is_asynchronous(function: Callable[..., Any]) -> bool:
    """Whether a function is `async def`, or an object whose `__call__` is."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
        getattr(function, "__call__", None)  # noqa: B004 - an object with an asynchronous call
    )


def needs_awaiting(result: object) -> bool:
    """Whether a handler's result still has to be awaited, as that of a decorated `async def` may. Raises
    TypeError for a generator, whose code would never run.
    """
    if inspect.isasyncgen(result) or (inspect.isgenerator(result) and not inspect.isawaitable(result)):
        raise TypeError(_NEVER_RUNS)
    return inspect.isawaitable(result) and not isinstance(result, Settlement)


async def finished(result: Any) -> Any:
    """Await a handler's result until it is a plain value, and return that. A `Settlement` counts as None."""
    while needs_awaiting(result):
        result = await result
    return None if isinstance(result, Settlement) else result


def surrounded(handler: Handler, arounds: Sequence[Around]) -> Callable[[Message[Any, Any]], Awaitable[Any]]:
    """Wrap an asynchronous handler in its `around` hooks. They see its exception, and cannot suppress it."""

    async def call(message: Message[Any, Any]) -> Any:
        failure: BaseException | None = None
        async with AsyncExitStack() as stack:
            for around in arounds:
                manager = around(message)
                if isinstance(manager, AbstractAsyncContextManager):
                    await stack.enter_async_context(manager)
                else:
                    stack.enter_context(manager)
            try:
                return await finished(await handler(message))
            except BaseException as error:  # re-raised, also if a hook suppresses it
                failure = error
                raise
        assert failure is not None, "only an exception ends the block without a result"
        raise failure

    return call


def call_with_hooks(call: Handler, arounds: Sequence[Around], message: Message[Any, Any]) -> Any:
    """Call a synchronous handler in its `around` hooks. They see its exception, and cannot suppress it."""
    failure: BaseException | None = None
    with ExitStack() as stack:
        for around in arounds:
            stack.enter_context(around(message))
        try:
            return call(message)
        except BaseException as error:  # re-raised, also if a hook suppresses it
            failure = error
            raise
    assert failure is not None, "only an exception ends the block without a result"
    raise failure


@contextmanager
def logged(message: Message[Any, Any]) -> Iterator[None]:
    """A hook that logs a line for each job."""
    began = time.monotonic()
    has_failed = True
    try:
        yield
        has_failed = False
    finally:
        log_job(message, time.monotonic() - began, has_failed=has_failed)


def log_job(message: Message[Any, Any], seconds: float, *, has_failed: bool) -> None:
    """Log the outcome and duration of a job that has ended."""
    words = {Verdict.NACK: "has failed", Verdict.REJECT: "was rejected", Verdict.RELEASE: "was released"}
    # If the handler has not settled the message itself, the outcome is set only after this.
    default = "has failed" if has_failed else "is done"
    what = words.get(message.outcome or Verdict.ACK, default)
    JOBS_LOG.info("message %s %s after %.3f s, at attempt %d", message.id, what, seconds, message.attempt)


def is_from_signal(error: BaseException) -> bool:
    """Whether an exception comes from a signal, such as Ctrl-C, and only happened to hit a handler."""
    if isinstance(error, Exception) or threading.current_thread() is not threading.main_thread():
        return False
    # A signal handler that is written in Python has its frame in the traceback.
    codes = {_code_of(signal.getsignal(number)) for number in signal.valid_signals()}
    if any(frame.f_code in codes for frame, _ in walk_tb(error.__traceback__)):
        return True
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    if trace is None or not isinstance(error, KeyboardInterrupt):
        return False
    # Python's own handler of Ctrl-C has no frame, and raises in the middle of whatever runs. So the
    # KeyboardInterrupt is from the signal unless the innermost instruction is a `raise`.
    return dis.opname[trace.tb_frame.f_code.co_code[trace.tb_lasti]] != "RAISE_VARARGS"


def _code_of(function: object) -> object:
    while isinstance(function, partial):
        function = function.func
    return getattr(function, "__code__", None)


def end_forked_child(error: BaseException | None) -> NoReturn:
    """Exit a process that a handler has forked, once the handler has returned or raised in that process.

    Otherwise the child would continue as a second worker. The status is that of a SystemExit, 1 after another
    exception, and 0 without one.
    """
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):
            stream.flush()
    code = error.code if isinstance(error, SystemExit) else error
    os._exit(code if isinstance(code, int) else int(code is not None))
