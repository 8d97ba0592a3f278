"""Work queue messages for testing handlers without a broker."""

from __future__ import annotations

from typing import Any, Final, TypeVar

from millpond._core.worker.messages import LocalHolder, Message
from millpond.wire.records.record import NO_HEADERS, Headers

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
    """Create a work queue message for testing a handler without a broker.

    Call your handler with the message, then check what it did. `message.outcome` is `"ack"`, `"nack"`,
    `"reject"`, `"release"` or None. `message.reason` and `message.delay` hold the arguments that the handler
    passed.

    If the handler returns or raises without settling the message, `message.outcome` stays None, whereas a
    real worker would settle it automatically.

    Args:
        value: The message's value, as your deserializer would return it.
        key: The message's key, as your deserializer would return it.
        headers: Header names with `bytes` values, as a mapping or as pairs.
        topic: The topic that the message appears to come from.
        attempt: The attempt number, starting at 1.
        is_last_attempt: Whether the message has no retries left.
    """
    made: Message[K | None, V] = Message(
        topic, 0, 0, TIMESTAMP, key, value, NO_HEADERS if headers is None else Headers(headers)
    )
    made.lease = LocalHolder(attempt - 1, is_last=is_last_attempt)
    return made
