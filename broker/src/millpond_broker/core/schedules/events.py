"""What is stored of scheduled messages: the events of a coordinator's log that concern them.

Topics are named by their ids in hexadecimal. Fields are only added at the end, with a default that means what
their absence did.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond_broker.core.coordination import Event, EventCodec
from millpond_broker.core.metadata.commands import STAGED_SCHEDULES_LEVEL
from millpond_broker.core.schedules.messages import MESSAGE


class Scheduled(NamedTuple):
    """A message, new or written again (`messages.py`). One with the same id is replaced."""

    data: bytes


class Removed(NamedTuple):
    """Messages that will not be posted: they were cancelled, or their topic was deleted."""

    topic_id: str
    priority: int
    due_ms: tuple[int, ...]
    numbers: tuple[int, ...]
    sizes: tuple[int, ...]
    """Of their records here."""


class Opened(NamedTuple):
    """These messages are being posted, as one batch. Nothing can stop that any more (rule S1)."""

    topic_id: str
    priority: int
    due_ms: tuple[int, ...]
    numbers: tuple[int, ...]
    sizes: tuple[int, ...]
    posted_to: str
    """The topic for that priority."""
    partition: int
    producer_id: int
    sequence: int
    posted_ms: int
    """The timestamp of the batch."""


class Closed(NamedTuple):
    """The open batch for this partition is there, or the topic was deleted."""

    topic_id: str
    priority: int
    partition: int


class Cancelling(NamedTuple):
    """A transaction cancels this message. Stored only in a batch of that transaction, and never applied."""

    topic_id: str
    id: str
    owner: str = ""
    """A message that has another owner by the time of the commit stays. Needs `OWN_RIGHTS_LEVEL`."""


class Released(NamedTuple):
    """The batch at this offset, of a committed transaction, has had its effect (rule S4)."""

    producer_id: int
    epoch: int
    offset: int


class ScheduleCodec(EventCodec):
    """Encodes events as bytes. Messages have their own format, because there are so many of them."""

    def encode(self, event: Event) -> bytes:
        """The bytes of an event."""
        return event.data if isinstance(event, Scheduled) else super().encode(event)

    def decode(self, data: bytes) -> Event:
        """The event that `encode` was given. Raises UnsupportedFormat."""
        return Scheduled(data) if data[:1] == _MESSAGE else super().decode(data)


_MESSAGE: Final = bytes((MESSAGE,))

CODEC: Final = ScheduleCodec(
    {"removed": Removed, "opened": Opened, "closed": Closed, "cancelling": Cancelling, "released": Released},
    {"cancelling": STAGED_SCHEDULES_LEVEL, "released": STAGED_SCHEDULES_LEVEL},
)
"""These names are stored."""
