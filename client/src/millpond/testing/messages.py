"""Messages for tests of handlers, without a broker."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, Final, NoReturn, TypeVar

from millpond._core.worker.messages import Message
from millpond.wire.errors import InvalidRequest
from millpond.wire.record import NO_HEADERS, Headers

K = TypeVar("K")
V = TypeVar("V")

TIMESTAMP: Final = 1_700_000_000_000


class _CompletedAwaitable:
    """An awaitable that completes at once, since a test message's outcome is not stored."""

    def __await__(self) -> Any:
        return iter(())


class _FakeLease:
    """A stand-in for the lease of a test message."""

    def __init__(self, failures: int, *, is_last: bool) -> None:
        self.failures = failures
        self.is_last = is_last
        self.is_redriven = False

    def defer(self, message: Message[Any, Any]) -> None:
        """Do nothing: there is no worker to tell."""

    def settle(self, message: Message[Any, Any]) -> None:
        """Do nothing: there is no broker to tell."""

    def receipt(self, message: Message[Any, Any]) -> NoReturn:
        """Raise InvalidRequest: no broker knows the message."""
        raise InvalidRequest(reason=f"message {message.id} does not come from a cluster")

    def settled(self, _message: Message[Any, Any]) -> Awaitable[None]:
        return _CompletedAwaitable()

    def wait(self, message: Message[Any, Any], timeout: float | None) -> None:
        """Return at once: there is nothing to store."""


def message(
    value: V,
    key: K | None = None,
    headers: Any = None,
    topic: str = "test",
    attempt: int = 1,
    *,
    is_last_attempt: bool = False,
) -> Message[K | None, V]:
    """Return a message as a worker gives it to a handler. Call the handler with it, and look at what it did:
    `message.outcome` is "ack", "nack", "reject", "release" or None, and `message.reason` and `message.delay`
    are the arguments that it passed.

    `value` and `key` are as your deserializers return them. The outcome of a handler that returns or raises
    without settling its message is up to the worker: None here.
    """
    made: Message[K | None, V] = Message(
        topic, 0, 0, TIMESTAMP, key, value, NO_HEADERS if headers is None else Headers(headers)
    )
    made.lease = _FakeLease(attempt - 1, is_last=is_last_attempt)
    return made
