"""The types in which a queue describes a single message, and the helpers that clusters and embedded queues
share to find and cancel one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal

from millpond.wire.as_dict import AsDict, dict_of
from millpond.wire.durations import Duration
from millpond.wire.records.record import Record
from millpond.wire.timestamps import seconds

MessageState = Literal["ready", "leased", "waiting", "dead", "settled"]
"""A message's state in a queue. `"settled"` means finished, cancelled, purged or expired."""


@dataclass(frozen=True, kw_only=True)
class MessageStatus:
    """A message that was looked up by key, with its delivery state.

    It has the fields of `QueueMessage`, but can also describe a settled message.
    """

    id: str
    """The message ID, as workers see it."""
    state: MessageState
    """The current state. `"settled"` means that the message finished, was cancelled or purged, or expired."""
    attempts: int
    """The number of failed attempts."""
    reason: str
    """Why the latest attempt failed."""
    due: int | None
    """The time of the next attempt, in milliseconds since the Unix epoch, or `None`."""
    worker: str
    """The ID of the worker that holds the message, if any."""
    record: Record[bytes | None, bytes | None]
    """The stored record. For a dead letter, it comes from the dead-letter topic."""
    has_begun: bool = False
    """Whether the message is leased and, as far as the broker knows, not merely prefetched."""
    is_cancelled: bool = False
    """Whether the message was cancelled and the worker that holds it has not stopped yet."""
    is_parked: bool = False
    """Whether the message is waiting for a slot under its concurrency limit, or for its key's rate limit."""


@dataclass(frozen=True, kw_only=True)
class Cancellation:
    """The result of cancelling a message."""

    state: Literal["cancelled", "running", "settled", "dead"]
    """`"cancelled"` if the message is now settled. `"running"` if its worker was notified but has not stopped
    yet; the message will be neither retried nor dead-lettered. `"settled"` or `"dead"` if it had already
    finished.
    """
    may_have_run: bool
    """`False` if no handler has ever started the message, and none will. Also `True` when this cannot be
    known because a worker or broker was lost.
    """


@dataclass(frozen=True, kw_only=True)
class ScheduledMessage(AsDict):
    """A message that is waiting for its scheduled time."""

    topic: str
    id: str
    at: datetime
    """When the message is next due."""
    key: bytes | None
    size_bytes: int
    """The combined size of the key, value and headers."""
    priority: str
    cron: str
    """The cron expression, or an interval such as `@every 10s`. Empty if the message is sent only once."""
    timezone: str
    """The time zone of `cron`. Empty if the message is sent only once."""
    reason: str
    """Why the message has not been sent although it is due. Empty if nothing is wrong."""
    version: str = ""
    """Changes when a different message replaces this one. Pass it to `cancel` as `if_version`."""
    value: bytes | None = None
    """The message's value. Set only if it was requested."""
    headers: Mapping[str, bytes] = field(default_factory=dict)
    """The message's headers. Set only if they were requested."""

    def as_dict(self) -> dict[str, Any]:
        """Return the fields as a dictionary, without value and headers."""
        return dict_of(self, without=("value", "headers"))


def cancellation_of(state: MessageState, *, is_cancelled: bool, never_ran: bool) -> Cancellation:
    """Return the result for a message that is in this state after the attempt to cancel it."""
    if state == "dead":
        return Cancellation(state="dead", may_have_run=True)
    if state == "settled":
        return Cancellation(state="cancelled" if is_cancelled else "settled", may_have_run=not never_ran)
    return Cancellation(state="running", may_have_run=True)


def checked_wait(wait: Duration) -> float:
    """Return the seconds to wait for the holder of a cancelled message. Raises TypeError and ValueError."""
    if not 0 <= (wait_s := seconds(wait, "wait")) < math.inf:
        raise ValueError(f"wait must be at least 0 seconds, and finite, not {wait}")
    return wait_s


def checked_key(key: bytes) -> bytes:
    """Return the key by which a message is to be found. Raises TypeError."""
    if not isinstance(key, bytes):
        raise TypeError(f"key must be bytes, not {type(key).__name__}; encode it first")
    return key


def checked_keys(keys: Iterable[bytes] | None) -> frozenset[bytes] | None:
    """Return the keys whose messages are to be selected; None selects any key. Raises TypeError."""
    if isinstance(keys, bytes | str):
        raise TypeError(f"keys must be a list of bytes, not {type(keys).__name__}")
    return None if keys is None else frozenset(map(checked_key, keys))


def newest(found: list[MessageStatus]) -> MessageStatus | None:
    """Choose among the messages with one key in several partitions: an unsettled one, then the newest."""
    return max(found, key=lambda each: (each.state != "settled", each.record.timestamp), default=None)


def with_letter(found: MessageStatus | None, letters: list[MessageStatus]) -> MessageStatus | None:
    """Choose between a message and the dead letters with its key, as the result of a search.

    - If the message is settled and has a letter, that letter is returned.
    - If there is no message, the newest letter is returned, because letters are kept for longer.
    - If the message is dead and not settled yet, its letter counts only if it is no longer dead, as after a
      redrive.
    - Otherwise the message is returned.
    """
    if found is not None and found.state == "dead":
        letters = [each for each in letters if each.state != "dead"]
    return newest([each for each in letters if found is None or each.id == found.id]) or found
