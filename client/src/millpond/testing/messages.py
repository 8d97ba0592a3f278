"""Messages for tests of handlers, without a broker."""

from __future__ import annotations

from typing import Any, Final, TypeVar

from millpond._core.worker.messages import LocalHolder, Message
from millpond.wire.record import NO_HEADERS, Headers

K = TypeVar("K")
V = TypeVar("V")

TIMESTAMP: Final = 1_700_000_000_000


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

    `value` and `key` are as your deserializers return them. If a handler returns or raises without settling
    its message, a real worker would settle it. Here `message.outcome` stays None.
    """
    made: Message[K | None, V] = Message(
        topic, 0, 0, TIMESTAMP, key, value, NO_HEADERS if headers is None else Headers(headers)
    )
    made.lease = LocalHolder(attempt - 1, is_last=is_last_attempt)
    return made
