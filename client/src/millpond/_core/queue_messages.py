"""The types in which a queue describes a single message, and the helpers that clusters and embedded queues
share to find and cancel one.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal

from millpond.wire.as_dict import AsDict, dict_of
from millpond.wire.durations import Duration
from millpond.wire.record import Record
from millpond.wire.timestamps import seconds

MessageState = Literal["ready", "leased", "waiting", "dead", "settled"]


@dataclass(frozen=True, kw_only=True)
class MessageStatus:
    """A message that was found by its key. The fields are those of `QueueMessage`, but the `state` can also
    be "settled": the message is done, or was cancelled, purged or expired. `has_begun` says that the message
    is leased, and as far as the broker knows not merely prefetched. `is_cancelled` says that its holder has
    yet to stop, and `is_parked` that it waits for a slot of its limit, or for its key's rate.
    """

    id: str
    state: MessageState
    attempts: int
    reason: str
    due: int | None
    worker: str
    record: Record[bytes | None, bytes | None]
    has_begun: bool = False
    is_cancelled: bool = False
    is_parked: bool = False


@dataclass(frozen=True, kw_only=True)
class Cancellation:
    """The result of cancelling a message.

    state: "cancelled" if the message is settled now. "running" if its holder was told and has not stopped
        yet; it will be neither retried nor a dead letter. "settled" or "dead" if it had ended before.
    may_have_run: False if no handler has ever begun the message, and none will. After a worker or a broker
        was lost, it is also True if that cannot be known.
    """

    state: Literal["cancelled", "running", "settled", "dead"]
    may_have_run: bool


@dataclass(frozen=True, kw_only=True)
class ScheduledMessage(AsDict):
    """A message that waits until it is due. `cron` and `timezone` are empty if it is sent only once. An
    interval is shown as a `cron` such as `@every 10s`.
    """

    topic: str
    id: str
    at: datetime
    key: bytes | None
    size_bytes: int
    """The size of key, value and headers together."""
    priority: str
    cron: str
    timezone: str
    reason: str
    """Why the message has not been sent although it is due; empty if nothing is wrong."""
    value: bytes | None = None
    """Set, like `headers`, only if it was asked for."""
    headers: Mapping[str, bytes] = field(default_factory=dict)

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
