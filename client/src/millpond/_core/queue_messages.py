"""What a queue tells about one of its messages, on a cluster or embedded."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from millpond.wire.record import Record

MessageState = Literal["ready", "leased", "waiting", "dead", "settled"]


@dataclass(frozen=True, kw_only=True)
class MessageStatus:
    """A message that was found by its key. The fields are those of `QueueMessage`, but the `state` can also
    be "settled": the message is done, or was cancelled, purged or expired. `has_begun` says that the message
    is leased, and as far as the broker knows not merely prefetched.
    """

    id: str
    state: MessageState
    attempts: int
    reason: str
    due: int | None
    worker: str
    record: Record[bytes | None, bytes | None]
    has_begun: bool = False


def checked_key(key: bytes) -> bytes:
    """Return the key by which a message is to be found. Raises TypeError."""
    if not isinstance(key, bytes):
        raise TypeError(f"key must be bytes, not {type(key).__name__}; encode it first")
    return key


def newest(found: list[MessageStatus]) -> MessageStatus | None:
    """Choose among the messages with one key in several partitions: an unsettled one, then the newest."""
    return max(found, key=lambda each: (each.state != "settled", each.record.timestamp), default=None)


def with_letter(found: MessageStatus | None, letters: list[MessageStatus]) -> MessageStatus | None:
    """Return the dead letter of a settled message if it has one, and else the message. Without a message,
    return the newest dead letter: those are kept for longer.
    """
    return newest([each for each in letters if found is None or each.id == found.id]) or found
