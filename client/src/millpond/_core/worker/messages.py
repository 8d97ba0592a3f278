"""A message of a work queue, as a handler gets it.

A `Message` is a record with a lease behind it. Its first outcome counts, and later calls of `ack`, `nack`,
`reject` or `release` change nothing. The lease is a `Holder`, so that one class serves a cluster's worker
(`lease.py`), the embedded queue, and the processes of a pool (`_runner/child.py`).
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Generator
from enum import StrEnum
from hashlib import blake2b
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, NoReturn, Protocol, Self, TypeVar

from millpond._core.receipts import Receipt
from millpond._serde.models import is_model
from millpond._serde.typed_json import Json
from millpond.wire.durations import Duration, in_seconds, is_number
from millpond.wire.errors import DeserializationError, InvalidRequest, MillpondError
from millpond.wire.key_rates import RATE_MAX, RATE_MIN, SLOTS_MAX, slot_name
from millpond.wire.records.record import Record
from millpond.wire.timestamps import seconds

if TYPE_CHECKING:  # with defaults, a bare `Message` is a complete annotation
    import typing_extensions

    K = typing_extensions.TypeVar("K", default=Any)
    V = typing_extensions.TypeVar("V", default=Any)
else:
    K = TypeVar("K")
    V = TypeVar("V")


class Verdict(StrEnum):
    """The outcome of a message. A member equals its text: `message.outcome == "ack"`."""

    ACK = "ack"
    NACK = "nack"
    RELEASE = "release"
    REJECT = "reject"
    EXPIRE = "expire"
    """The message was past its time to live, and no handler got it."""


_ACK: Final = Verdict.ACK

DELAY_SECONDS_MAX: Final = 100 * 365 * 86_400
"""The greatest limit by key. `take_token` without a limit asks for this many slots."""
ANY_KEY: Final = -1
"""What `Holder.slot_key` returns if the message has a slot for whichever key it asks for."""
REASON_CHARACTERS_MAX: Final = 1000
"""Brokers store no more of a reason than this."""


class Limit(NamedTuple):
    """A limit by key (rule Q16): at most `slots` messages of a group are in work for the key whose hash is
    `key`.
    """

    key: int
    slots: int
    rate: float = 0.0
    """How many messages of the key may begin each second (rule Q20); 0: any number."""


class Holder(Protocol):
    """The lease of a message: it accepts the outcome, and knows when the outcome is durable."""

    failures: int
    is_last: bool

    @property
    def is_redriven(self) -> bool:
        """Whether the message is a redriven dead letter."""

    def slot_key(self) -> int | None:
        """The key for which the lease came with a slot. Raises InvalidRequest if it can have none."""

    def may_have_run(self) -> bool:
        """Whether a handler may have begun the message under another lease. May be called in any thread."""

    def held_until(self) -> float:
        """The `boottime` from which the lease may have ended, so that no handler may begin (rule Q2)."""

    def may_begin(self) -> bool:
        """Whether that time has not come yet. May be called in any thread."""

    def is_cancelled(self, message: Message[Any, Any]) -> bool:
        """Whether somebody has cancelled the message. May be called in any thread."""

    def defer(self, message: Message[Any, Any]) -> None:
        """Stop counting a message as in work, although it has no outcome yet. May be called in any thread."""

    def settle(self, message: Message[Any, Any]) -> None:
        """Accept the outcome that was set on a message. May be called in any thread."""

    def receipt(self, message: Message[Any, Any]) -> Receipt:
        """The receipt by which others can settle the message."""

    def settled(self, message: Message[Any, Any]) -> Awaitable[None]:
        """Wait until the outcome is durable. Raises LeaseLost."""

    def wait(self, message: Message[Any, Any], timeout: float | None) -> None:
        """The same as `settled`, for a thread without an event loop. Raises TimeoutError."""


class _Completed:
    """An awaitable that completes at once."""

    def __await__(self) -> Any:
        return iter(())


class LocalHolder:
    """A `Holder` for a message that comes from no queue, so that there is nothing to store."""

    is_redriven = False

    def __init__(self, failures: int = 0, *, is_last: bool = False) -> None:
        self.failures = failures
        self.is_last = is_last

    def slot_key(self) -> int | None:
        """Return ANY_KEY: no other message competes for slots."""
        return ANY_KEY

    def may_have_run(self) -> bool:
        """Whether this is not the first attempt."""
        return self.failures > 0

    def held_until(self) -> float:
        """Return infinity: nobody can take the message away."""
        return math.inf

    def may_begin(self) -> bool:
        """Return True."""
        return True

    def is_cancelled(self, _message: Message[Any, Any], /) -> bool:
        """Return False: nobody can cancel the message."""
        return False

    def defer(self, message: Message[Any, Any]) -> None:
        """Do nothing: there is no worker to tell."""

    def settle(self, message: Message[Any, Any]) -> None:
        """Do nothing: there is no broker to tell."""

    def receipt(self, message: Message[Any, Any]) -> NoReturn:
        """Raise InvalidRequest: no broker knows the message."""
        raise InvalidRequest(reason=f"message {message.id} does not come from a cluster")

    def settled(self, _message: Message[Any, Any]) -> Awaitable[None]:
        """Return an awaitable that completes at once."""
        return _Completed()

    def wait(self, message: Message[Any, Any], timeout: float | None) -> None:
        """Return at once."""


class Message(Record[K, V], Generic[K, V]):
    """A work queue message: a `Record` that is leased to this worker until it is settled.

    Settle it with `Message.ack`, `Message.nack`, `Message.reject` or `Message.release`. Only the first
    outcome counts; later calls have no effect.

    A `with message:` or `async with message:` block acknowledges the message on exit and treats an exception
    as a failure.
    """

    lease: Holder
    outcome: Verdict | None = None
    """How the message was settled: `"ack"`, `"nack"`, `"reject"` or `"release"`. None until then."""
    delay: float | None = None
    """The delay passed to `nack` or `release`."""
    reason: str = ""
    """The reason passed to `Message.nack` or `Message.reject`, or an empty string."""
    bad: MillpondError | None = None  # what `error` returns
    _is_error_checked = False
    expires_at: float | None = None
    """When the message expires, on the clock of the event loop."""
    is_deferred = False
    """Whether `defer` was called."""
    # Set if a deferred message's work still runs, so that the death of its worker counts against it.
    is_in_work = False
    is_unstarted = False
    """Whether the message was released before a handler had begun it."""
    limit: Limit | None = None
    """The limit for whose slot the message was parked."""
    granted: Limit | None = None  # the limit whose slot the handler has taken

    @property
    def error(self) -> MillpondError | None:
        """The error if the message could not be read, or else None.

        The key and value of such a message are raw bytes. To handle it yourself, check this property before
        calling `Message.ack`; otherwise, a message that failed to deserialize is dead-lettered.
        """
        self._is_error_checked = True
        return self.bad

    @property
    def id(self) -> str:
        """The message's topic, partition and offset, such as `"emails-0-17"`.

        The ID is the same on every attempt, but a restored or recreated topic reuses IDs. To deduplicate, use
        an ID that the producer put in the message instead.
        """
        return f"{self.topic}-{self.partition}-{self.offset}"

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1. It increases when an attempt fails or its worker dies."""
        return self.lease.failures + 1

    @property
    def is_last_attempt(self) -> bool:
        """Whether this is the final attempt, so that the message is not retried if it fails."""
        return self.lease.is_last

    @property
    def is_redriven(self) -> bool:
        """Whether the message is a dead letter that was redriven to its queue."""
        return self.lease.is_redriven

    @property
    def may_have_run(self) -> bool:
        """Whether a handler may already have started this message.

        False guarantees that none has, so there is no earlier result to look for. Read it at the start of the
        handler: after a few seconds, the worker can no longer be sure, and the value becomes True.
        """
        return self.lease.may_have_run()

    @property
    def may_begin(self) -> bool:
        """False if the lease may have ended, so that another worker may have the message.

        Workers check this before they hand a message out. If you buffer messages yourself, check it again
        before you begin one, and otherwise call `put_back`.
        """
        return self.lease.may_begin()

    @property
    def is_cancelled(self) -> bool:
        """Whether the message has been cancelled, in which case the handler should stop.

        A cancelled message is neither retried nor dead-lettered, regardless of its outcome.
        """
        return self.lease.is_cancelled(self)

    def take_slot(self, limit: int, key: str | bytes) -> bool:
        """Acquire one of a key's concurrency slots, which all workers in the group share.

        Call it at the start of the handler. Unless the message was delivered with a slot, it is released and
        waits in the broker until it can be redelivered with one. Waiting does not count as a failure or block
        other keys, and the message is counted as `ready`.

        Short jobs run faster if the key also determines their partition.

        Args:
            limit: Maximum messages with this key in progress at a time, from 1 to 1,000,000.
            key: What the limit applies to, such as a tenant ID.

        Returns:
            True if the message has a slot, which it holds until its outcome is durable. False if the message
            was released; the handler must then return.

        Raises:
            InvalidRequest: The message already has a slot for another key.
        """
        return self._take(_limit_of(limit, key))

    def take_token(self, rate: float, key: str | bytes, limit: int | None = None) -> bool:
        """Acquire a token from a key's rate limit, which all workers in the group share.

        Call it at the start of the handler, instead of `Message.take_slot`. Unless the message was delivered
        with a token, it is released and waits in the broker until it can be redelivered with one. Waiting
        does not count as a failure or block other keys.

        An idle key accumulates up to a quarter of a second's worth of tokens, and expired messages use none.
        Messages can start closer together than the rate allows if a worker has prefetched them, or after a
        failover.

        Args:
            rate: Maximum messages with this key that may start per second. Use one rate per key, because
                different rates are counted separately.
            key: What the limit applies to, such as a tenant ID.
            limit: Maximum messages with this key in progress at a time; the call then also acquires a slot.
                None limits only the rate.

        Returns:
            True if the message may start. False if it was released; the handler must then return.

        Raises:
            InvalidRequest: The message already has a slot or token for another key or rate.
        """
        if not (is_number(rate) and RATE_MIN <= rate <= RATE_MAX):
            raise ValueError(f"rate must be a number from {RATE_MIN} to {RATE_MAX}, not {rate!r}")
        if limit is None:
            hashed, slots, _ = _limit_of(SLOTS_MAX, key)
            # Use another hash, so that this message does not fill the slots of a limit with the same key.
            hashed ^= 1
        else:
            hashed, slots, _ = _limit_of(limit, key)
        return self._take(Limit(hashed, slots, float(rate)))

    def _take(self, wanted: Limit) -> bool:
        """Return True if the lease came with the wanted slot. Otherwise have the broker park the message."""
        if self.granted is not None and self.granted.rate != wanted.rate:
            raise InvalidRequest(reason="a message can ask only once: use take_token(rate, key, limit=...)")
        leased_slot = self.lease.slot_key()
        if leased_slot in (slot_name(wanted.key, wanted.rate), ANY_KEY):
            self.granted = wanted
            return True
        if self.granted is not None:
            raise InvalidRequest(
                reason=f"message {self.id} has a slot for another key, and can have only one"
            )
        self.put_back(wanted)
        return False

    def defer(self) -> None:
        """Keep the message unsettled when the handler returns, so that you can settle it later.

        Use this, for example, to acknowledge messages only after storing a batch of results. A deferred
        message no longer counts toward `concurrency`, so limit how many you defer. Deferred messages that are
        still unsettled when the worker closes return to the queue.

        Raises:
            InvalidRequest: The handler runs in a process pool.
        """
        if self.outcome is None and not self.is_deferred:
            self.lease.defer(self)
            self.is_deferred = True

    def ack(self) -> Settlement:
        """Acknowledge the message, so that it is never delivered again.

        The call takes effect immediately and does not block. A message that failed to deserialize is
        dead-lettered instead, unless you checked `Message.error` first.

        Returns:
            A `Settlement`, which you can await to confirm that the outcome is durable. Awaiting it raises
            `LeaseLost` if another worker may have the message.
        """
        if self.bad is not None and has_unchecked_error(self):  # the first test saves a call
            return fail_unreadable(self)
        # Python switches threads only at calls and loops, so no other thread can settle the message between
        # this test and the assignment.
        if self.outcome is None:
            self.outcome = _ACK
            self.lease.settle(self)
        return Settlement(self)

    def nack(self, delay: Duration | None = None, reason: str | BaseException = "") -> Settlement:
        """Mark this attempt as failed, so that the message is retried, or dead-lettered if no retries remain.

        Args:
            delay: Seconds until redelivery. None uses the `retries` schedule.
            reason: Why the attempt failed, as a string or an exception.

        Returns:
            A `Settlement`, which confirms that the outcome is durable when you await it or call its `result`.
            Both raise `LeaseLost` if another worker may have the message.

        Raises:
            TypeError: An argument has the wrong type. The message remains unsettled.
            ValueError: `delay` is negative or over 100 years. The message remains unsettled.
        """
        delay_s = None if delay is None else delay_of(delay)
        return self._settle(Verdict.NACK, delay_s, checked_reason(reason))

    def reject(self, reason: str | BaseException) -> Settlement:
        """Move the message to the dead-letter topic, `<topic>.dlq`, without further attempts.

        Args:
            reason: Why the message was rejected, as a string or an exception. It is stored with the dead
                letter.

        Returns:
            A `Settlement`, which you can await to confirm that the outcome is durable. Awaiting it raises
            `LeaseLost` if another worker may have the message.

        Raises:
            TypeError: `reason` has the wrong type. The message remains unsettled.
        """
        return self._settle(Verdict.REJECT, None, checked_reason(reason))

    def release(self, delay: Duration = 0.0) -> Settlement:
        """Return the message to the queue without counting a failure.

        It may be redelivered to this worker or another one.

        Args:
            delay: Seconds until redelivery.

        Returns:
            A `Settlement`, which you can await to confirm that the outcome is durable. Awaiting it raises
            `LeaseLost` if another worker may have the message.

        Raises:
            TypeError: `delay` has the wrong type. The message remains unsettled.
            ValueError: `delay` is negative or over 100 years. The message remains unsettled.
        """
        return self._settle(Verdict.RELEASE, delay_of(delay), "")

    def put_back(self, limit: Limit | None = None, delay: Duration = 0.0) -> None:
        """Release a message that no handler has begun. Workers call this for those that they prefetched."""
        if self.outcome is None:
            self.is_unstarted = True
            self.limit = limit
            self.release(delay)

    def committed(self) -> None:
        """Note that a transaction has acknowledged the message."""
        self.lease.settle(self)

    def expire(self) -> None:
        """Settle the message as past its time to live. Workers call this before a handler gets it."""
        self._settle(Verdict.EXPIRE, None, "")

    def _settle(self, verdict: Verdict, delay: float | None, reason: str) -> Settlement:
        if self.outcome is None:
            self.outcome = verdict
            self.delay = delay
            self.reason = reason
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
            if not self.is_deferred:
                self.ack()
        elif not isinstance(error, Exception):
            self.release()  # the task is cancelled or the program ends, which is no failure of the message
        elif has_unchecked_error(self):  # the block was given raw bytes, so report the cause
            fail_unreadable(self)
        else:
            self.nack(reason=reason_of(error))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.__exit__(kind, error, trace)


def has_unchecked_error(message: Message[Any, Any]) -> bool:
    """Whether a message could not be read, and the program has not looked at its `error`."""
    return message.bad is not None and not message._is_error_checked  # noqa: SLF001 - of this module


def fail_unreadable(message: Message[Any, Any]) -> Settlement:
    """Dead-letter a message that failed to deserialize. One from a corrupt or unsupported batch is retried,
    since another replica or a newer worker may be able to read it.
    """
    assert message.bad is not None, "it could not be read"
    if isinstance(message.bad, DeserializationError):
        return message.reject(message.bad)
    return message.nack(reason=message.bad)


class RemoteFailure(Exception):
    """An exception raised in another process. Its message is the original exception's type and message."""


def reason_of(error: BaseException) -> str:
    """Format a handler's exception as the reason of a failure."""
    try:
        text = str(error)
    except BaseException:  # the program's `__str__` may raise anything
        text = "(its text cannot be made)"
    if isinstance(error, RemoteFailure):  # its text already begins with the original type
        return safe_text(text)
    return safe_text(f"{type(error).__name__}: {text}")


def safe_text(text: str) -> str:
    """Escape lone surrogates, so that the text can be sent and stored."""
    return str.encode(text, errors="backslashreplace").decode()


def checked_reason(reason: str | BaseException | None) -> str:
    """Convert the `reason` argument to text. Raises TypeError."""
    if isinstance(reason, BaseException):
        return reason_of(reason)
    if reason is not None and not isinstance(reason, str):
        raise TypeError(f"reason must be a str or an exception, not {type(reason).__name__}")
    return safe_text(reason or "")


def _limit_of(slots: int, key: str | bytes) -> Limit:
    """Check the arguments of `take_slot`, and hash the key. Raises TypeError and ValueError."""
    if type(slots) is not int or not 1 <= slots <= SLOTS_MAX:
        raise ValueError(f"limit must be a whole number from 1 to {SLOTS_MAX}, not {slots!r}")
    if not isinstance(key, str | bytes):
        raise TypeError(f"key must be a str or bytes, not {type(key).__name__}")
    if isinstance(key, str):
        key = key.encode(errors="surrogatepass")
    return Limit(int.from_bytes(blake2b(key, digest_size=8).digest()), slots)


def delay_of(delay: Duration) -> float:
    """Convert the `delay` argument to seconds. Raises TypeError and ValueError."""
    delay_s = seconds(delay, "delay")
    if not 0 <= delay_s <= DELAY_SECONDS_MAX:
        raise ValueError(f"delay must be from 0 seconds to a hundred years, not {delay}")
    return float(delay_s)


def reply_of(result: object, error: BaseException | None) -> tuple[bytes | None, str | None]:
    """Return (value, None) for the reply to a request, or (None, reason) if the request has failed."""
    if error is not None:
        return None, reason_of(error)[:REASON_CHARACTERS_MAX]
    if result is None:
        return None, None
    if isinstance(result, bytes | bytearray | memoryview):
        return bytes(result), None
    if not is_model(type(result)):
        return None, f"TypeError: the handler returned {type(result).__name__}, not bytes"
    try:
        return Json(type(result)).encode(result), None
    except Exception as failure:  # a model's validators may raise anything
        return reply_of(None, failure)


class Settlement:
    """A message outcome that is being sent to the broker.

    To wait until the outcome is durable, await this object, or call `Settlement.result` from a thread without
    an event loop. Both raise `LeaseLost` if another worker may have the message.
    """

    __slots__ = ("_message",)

    def __init__(self, message: Message[Any, Any]) -> None:
        self._message = message

    def __await__(self) -> Generator[Any, None, None]:
        return self._message.lease.settled(self._message).__await__()

    def result(self, timeout: Duration | None = None) -> None:
        """Block until the outcome is durable. Do not call this from the event loop's thread.

        Args:
            timeout: Seconds to wait. None waits indefinitely.

        Raises:
            TimeoutError: The outcome did not become durable in time.
            LeaseLost: The lease has ended, so another worker may have the message.
        """
        timeout = in_seconds(timeout)
        self._message.lease.wait(self._message, timeout)
