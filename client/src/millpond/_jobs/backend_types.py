"""A job as its backend has it: a message in a queue, and keys with versions."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple, TypeAlias

from millpond.wire.companions import Priority

Place: TypeAlias = Literal["scheduled", "ready", "leased", "waiting", "dead", "settled"]
"""Where a message is. A `scheduled` message has not entered its queue yet. A `waiting` one has, and waits
there for a retry, the end of a snooze or a slot of its limit. A `settled` one will not be delivered again.
"""


class Outgoing(NamedTuple):
    """A message to send. With a delay it is scheduled, under the id `key`."""

    lane: str
    key: str
    value: bytes
    priority: Priority = "normal"
    delay_ms: int = 0


class Found(NamedTuple):
    """A message, and where it is. A message that is `waiting` without `due_ms` waits for a slot
    of its limit.
    """

    place: Place
    value: bytes
    failures: int = 0
    """How many of the message's attempts the queue has counted as failed."""
    reason: str = ""
    due_ms: int | None = None
    worker: str = ""
    has_begun: bool = False
    """False for a leased message that its worker has only prefetched."""

    @property
    def is_put_off(self) -> bool:
        """Whether the message waits in its queue until `due_ms`, as for a retry."""
        return self.place == "waiting" and bool(self.due_ms)


class Withdrawal(NamedTuple):
    """What became of a message that was to be cancelled."""

    is_cancelled: bool
    """False if it was too late, or if the handler has not stopped yet."""
    may_have_run: bool


class Stored(NamedTuple):
    """The value of a key. An absent key has None, and the version 0."""

    value: bytes | None
    version: int


class Put(NamedTuple):
    """A write of a key, which happens only if the key has the version `if_version`, unless that is None."""

    key: str
    value: bytes
    if_version: int | None
    ttl_ms: int | None = None


ABSENT: Final = Stored(None, 0)
