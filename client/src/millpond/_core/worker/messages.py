"""A message of a work queue, as a handler gets it."""

from __future__ import annotations

from collections.abc import Awaitable, Generator
from enum import StrEnum
from types import TracebackType
from typing import Any, Final, Generic, Protocol, Self, TypeVar

from millpond._core.durations import Duration, in_seconds
from millpond._core.receipts import Receipt
from millpond._core.timestamps import seconds
from millpond.wire.errors import MillpondError
from millpond.wire.record import Record

K = TypeVar("K")
V = TypeVar("V")


class Verdict(StrEnum):
    """What became of a message. A member equals its text: `message.outcome == "ack"`."""

    ACK = "ack"
    NACK = "nack"
    RELEASE = "release"
    REJECT = "reject"
    EXPIRE = "expire"
    """It was past its time to live, and no handler got it."""


_ACK: Final = Verdict.ACK

DELAY_SECONDS_MAX: Final = 100 * 365 * 86_400
REASON_CHARACTERS_MAX: Final = 1000
"""Brokers keep no more."""


class Holder(Protocol):
    """What a message belongs to: it takes the outcome, and knows when that is durable."""

    failures: int
    is_last: bool

    def settle(self, message: Message[Any, Any]) -> None:
        """The message has an outcome. May be called in any thread."""

    def receipt(self, message: Message[Any, Any]) -> Receipt:
        """The receipt by which others can settle the message."""

    def settled(self, message: Message[Any, Any]) -> Awaitable[None]:
        """Until the outcome is durable. Raises LeaseLost."""

    def wait(self, message: Message[Any, Any], timeout: float | None) -> None:
        """As `settled`, in a thread without an event loop. Raises TimeoutError."""


class Message(Record[K, V], Generic[K, V]):
    """A record that this worker alone has, until it settles it: with `ack`, `nack`, `reject` or `release`.

    `with message:` or `async with message:` acknowledges at the end, and takes an exception for a failure.
    """

    lease: Holder
    outcome: Verdict | None = None
    """What the handler said: "ack", "nack", "reject" or "release"; None: nothing yet."""
    delay: float | None = None
    """What `nack` or `release` were given."""
    reason: str = ""
    """What `nack` or `reject` were given."""
    bad: MillpondError | None = None
    expires_at: float | None = None
    """By the clock of the event loop."""

    @property
    def error(self) -> MillpondError | None:
        """Why the message could not be read; its key and value are raw bytes then."""
        return self.bad

    @property
    def id(self) -> str:
        """The same at every attempt."""
        return f"{self.topic}-{self.partition}-{self.offset}"

    @property
    def attempt(self) -> int:
        """1 at first. Attempts count that failed, or whose worker died."""
        return self.lease.failures + 1

    @property
    def is_last_attempt(self) -> bool:
        """Whether the message does not come again if this attempt fails."""
        return self.lease.is_last

    def ack(self) -> Settlement:
        """It is done, and is never delivered again. Takes effect at once; await the result to know that it is
        durable.
        """
        if self.outcome is None:  # without a call in between, no other thread comes between the two lines
            self.outcome = _ACK
            self.lease.settle(self)
        return Settlement(self)

    def nack(self, delay: Duration | None = None, reason: str | BaseException = "") -> Settlement:
        """It has failed: it comes again after `delay` seconds, by default those of `retries`. This and the
        next two raise TypeError and ValueError for their arguments, and then settle nothing.
        """
        return self._settle(Verdict.NACK, None if delay is None else delay_of(delay), checked_reason(reason))

    def reject(self, reason: str | BaseException) -> Settlement:
        """It is not to be tried again: it goes to the dead letters, `<topic>.dlq`."""
        return self._settle(Verdict.REJECT, None, checked_reason(reason))

    def release(self, delay: Duration = 0.0) -> Settlement:
        """Give it back without a failure, for this worker or another one."""
        return self._settle(Verdict.RELEASE, delay_of(delay), "")

    def committed(self) -> None:
        """A transaction has acknowledged it."""
        self.lease.settle(self)

    def expire(self) -> None:
        """It is past its time to live. Workers do this before a handler gets it."""
        self._settle(Verdict.EXPIRE, None, "")

    def _settle(self, verdict: Verdict, delay: float | None, reason: str) -> Settlement:
        if self.outcome is None:
            self.outcome = verdict
            self.delay, self.reason = delay, reason
            self.lease.settle(self)
        return Settlement(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.outcome is not None:
            return
        if error is None:
            self.ack()
        elif isinstance(error, Exception):
            self.nack(reason=reason_of(error))
        else:  # cancelled, or the program ends
            self.release()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.__exit__(kind, error, trace)


class RemoteFailure(Exception):
    """An exception of a handler in another process. Its text is the whole reason."""


def reason_of(error: BaseException) -> str:
    """What is told of a handler's exception."""
    try:
        text = str(error)
    except BaseException:  # the program's own
        text = "(its text cannot be made)"
    return safe_text(text if isinstance(error, RemoteFailure) else f"{type(error).__name__}: {text}")


def safe_text(text: str) -> str:
    """A text that can be sent and stored: half of a surrogate pair is written as its escape."""
    return str.encode(text, errors="backslashreplace").decode()


def checked_reason(reason: str | BaseException | None) -> str:
    """A reason that a program has given. Raises TypeError."""
    if isinstance(reason, BaseException):
        return reason_of(reason)
    if reason is not None and not isinstance(reason, str):
        raise TypeError(f"reason must be a str or an exception, not {type(reason).__name__}")
    return safe_text(reason or "")


def delay_of(delay: Duration) -> float:
    """The seconds of a delay that a program has given. Raises TypeError and ValueError."""
    found = seconds(delay, "delay")
    if not 0 <= found <= DELAY_SECONDS_MAX:
        raise ValueError(f"delay must be from 0 seconds to a hundred years, not {delay}")
    return float(found)


def reply_of(result: object, error: BaseException | None) -> tuple[bytes | None, str | None]:
    """The value of a reply to a request, or else the reason why it has failed."""
    if error is not None:
        return None, reason_of(error)[:REASON_CHARACTERS_MAX]
    if result is None or isinstance(result, bytes | bytearray | memoryview):
        return None if result is None else bytes(result), None
    return None, f"TypeError: the handler returned {type(result).__name__}, not bytes"


class Settlement:
    """The outcome of a message on its way. Await it to know that it is durable, or call `result` in a thread
    without an event loop; both raise LeaseLost.
    """

    __slots__ = ("_message",)

    def __init__(self, message: Message[Any, Any]) -> None:
        self._message = message

    def __await__(self) -> Generator[Any, None, None]:
        return self._message.lease.settled(self._message).__await__()

    def result(self, timeout: Duration | None = None) -> None:
        """Wait until it is durable, in any thread but that of the event loop. Raises TimeoutError."""
        timeout = in_seconds(timeout)
        self._message.lease.wait(self._message, timeout)
