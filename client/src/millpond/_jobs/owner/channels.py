"""The unread messages of a job, and the idempotency keys of the messages that it has got (rule J12).

Both are parts of the job's history, but lie outside its chunks. So a pass reads only the messages that it
takes, and a new run of the job keeps the rest.

`running` adds and peeks at messages, and `steps` takes one when it stores the step that has received it.
"""

from __future__ import annotations

import zlib
from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import Raw, json
from msgspec.structs import replace

from millpond._jobs.call import NULL
from millpond._jobs.history import Entry, digest_of
from millpond._jobs.owner.commands import Delivered, Message
from millpond.wire.errors import InvalidRequest

if TYPE_CHECKING:
    from millpond._jobs.owner.steps import Steps

UNREAD_MAX: Final = 1000
UNREAD_BYTES_MAX: Final = 16 << 20
"""The bounds of all unread messages of one job."""
KEY_PARTS: Final = 64
KEYS_PER_PART: Final = 256
"""The idempotency keys are spread over KEY_PARTS parts, and a part forgets its oldest key beyond this number.
So a job knows at least about its latest 10,000 keys.
"""
RESENT_MS: Final = 600_000
"""How long a message without an idempotency key is known. Only its own call can send it again."""

_INBOX: Final = "inbox:"
_DIGITS: Final = 16


class _Unread(NamedTuple):
    """An entry of the inbox. The message's value is a part of its own, and so is its shape."""

    number: int
    channel: str
    at_ms: int
    size_bytes: int


class _Sent(NamedTuple):
    """What is known about an idempotency key: digests of the request that has used it, and of its value."""

    request: str
    value: str
    until_ms: int | None
    """When the entry may be forgotten. None for a key that the caller has chosen."""


_decode_inbox: Final = json.Decoder(list[_Unread]).decode
_decode_keys: Final = json.Decoder(dict[str, _Sent]).decode


class Channels:
    """The channels of one job, within one command. Save the history after changing them."""

    def __init__(self, steps: Steps) -> None:
        self._steps = steps

    def _inbox(self) -> list[_Unread]:
        if not self._steps.head.unread:
            return []
        return _decode_inbox(self._steps.read(_INBOX) or b"[]")

    def _save_inbox(self, inbox: list[_Unread]) -> None:
        self._steps.head.unread = len(inbox)
        if inbox:
            self._steps.write(_INBOX, inbox)
        else:
            self._steps.delete(_INBOX)

    def count_unread(self) -> dict[str, int]:
        """Return how many messages wait in each channel that has any."""
        return dict(Counter(unread.channel for unread in self._inbox()))

    def earlier_answer(self, message: Message) -> Delivered | None:
        """Return the answer to a message that the job has got already. Raises InvalidRequest."""
        key = _key_of(message)
        sent = self._keys_beside(key).get(key)
        if sent is None:
            return None
        if sent.value != _digest(message.value) and not message.keeps_existing:
            reason = (
                f"an earlier message with the idempotency key {message.idempotency_key!r} had another value"
            )
            raise InvalidRequest(reason=reason)
        return Delivered(is_new=sent.request == _digest(message.request))

    def _keys_beside(self, key: str) -> dict[str, _Sent]:
        """Return the part that has this key, with all other keys in it."""
        return _decode_keys(self._steps.read(_part_of(key)) or b"{}")

    def add(self, message: Message, now_ms: int, *, is_awaited: bool) -> None:
        """Store a new message. Raises InvalidRequest at a bound, unless the job waits for this message: a
        channel that the job does not read must not block one that it does read.
        """
        head = self._steps.head
        inbox = self._inbox()
        has_shape = message.shape != NULL
        own_bytes = len(message.value) + (len(message.shape) if has_shape else 0)
        size_bytes = sum(unread.size_bytes for unread in inbox) + own_bytes
        is_full = len(inbox) >= UNREAD_MAX or size_bytes > UNREAD_BYTES_MAX
        if is_full and not is_awaited:
            bounds = f"{UNREAD_MAX:,} unread messages with {UNREAD_BYTES_MAX >> 20} MiB in all"
            raise InvalidRequest(
                reason=f"job {message.job} can have {bounds}; send this one when it has read some"
            )
        head.messages += 1
        self._steps.write(f"message:{head.messages}", message.value)
        if has_shape:
            self._steps.write(f"message:{head.messages}:shape", message.shape)
        self._save_inbox([*inbox, _Unread(head.messages, message.channel, now_ms, own_bytes)])

        key = _key_of(message)
        known = self._keys_beside(key).items()
        kept = [(name, sent) for name, sent in known if sent.until_ms is None or sent.until_ms > now_ms]
        until_ms = None
        if not message.idempotency_key:
            until_ms = now_ms + RESENT_MS
        kept.append((key, _Sent(_digest(message.request), _digest(message.value), until_ms)))
        self._steps.write(_part_of(key), dict(kept[-KEYS_PER_PART:]))

    def peek(self, channel: str, after: int) -> Entry | None:
        """Return the first unread message of a channel whose number is above `after`."""
        for unread in self._inbox():
            if unread.channel == channel and unread.number > after:
                value = Raw(self._steps.read(f"message:{unread.number}") or b"null")
                shape = Raw(self._steps.read(f"message:{unread.number}:shape") or b"null")
                sent = Entry("", "sent", unread.at_ms, "message", index=unread.number, channel=channel)
                return replace(sent, value=value, shape=shape)
        return None

    def take(self, number: int) -> None:
        """Remove a message that a step has as its result."""
        self._delete(number)
        self._save_inbox([unread for unread in self._inbox() if unread.number != number])

    def _delete(self, number: int) -> None:
        self._steps.delete(f"message:{number}")
        self._steps.delete(f"message:{number}:shape")

    def remove(self) -> None:
        """Delete all messages and idempotency keys."""
        for unread in self._inbox():
            self._delete(unread.number)
        self._save_inbox([])
        if self._steps.head.messages:
            for number in range(KEY_PARTS):
                self._steps.delete(f"sent:{number}")


def _digest(*parts: object) -> str:
    return digest_of(*parts)[:_DIGITS]


def _key_of(message: Message) -> str:
    """Return what a repeat of a message is known by: its idempotency key, or else its request."""
    if message.idempotency_key:
        return _digest(message.channel, message.idempotency_key)
    return _digest(message.request)


def _part_of(key: str) -> str:
    return f"sent:{zlib.crc32(key.encode()) % KEY_PARTS}"
