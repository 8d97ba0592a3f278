"""The events that a coordinator of scheduled messages stores in its log.

Topics are named by their ids in hexadecimal. A new field is only added at the end, with a default that keeps
the meaning of the events stored without it.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond_broker.core.coordination import Event, EventCodec
from millpond_broker.core.schedules.messages import MESSAGE


class Scheduled(NamedTuple):
    """A message (see `messages.py`), new or rewritten. It replaces any message with the same id."""

    data: bytes


class Removed(NamedTuple):
    """Messages that will not be produced: they were cancelled, or their topic was deleted. The tuples are
    parallel.
    """

    topic_id: str
    priority: int
    due_ms: tuple[int, ...]
    numbers: tuple[int, ...]
    sizes: tuple[int, ...]
    """The sizes of the messages' records in this log."""


class Opened(NamedTuple):
    """A batch of due messages is about to be written to their topic. They can no longer be cancelled
    (rule S1).

    The tuples are parallel, as in `Removed`.
    """

    topic_id: str
    priority: int
    due_ms: tuple[int, ...]
    numbers: tuple[int, ...]
    sizes: tuple[int, ...]
    produced_to: str
    """The id of the topic that gets the batch: the priority topic if there is one, else `topic_id`."""
    partition: int
    producer_id: int
    sequence: int
    produced_ms: int
    """The timestamp of the batch."""


class Closed(NamedTuple):
    """The open batch for this partition was written to it, or the topic was deleted."""

    topic_id: str
    priority: int
    partition: int


class Cancelling(NamedTuple):
    """A transaction cancels this message. Stored only in a batch of that transaction, and never applied."""

    topic_id: str
    id: str
    owner: str = ""
    """If the message has a different owner at commit time, it is kept."""


class Released(NamedTuple):
    """The batch that a committed transaction staged at this offset has been applied (rule S4)."""

    producer_id: int
    epoch: int
    offset: int


class LossAccepted(NamedTuple):
    """An administrator lets the coordinator go on although its log has gaps, which end at these offsets
    (rule H6).
    """

    ends: tuple[int, ...]


class ScheduleCodec(EventCodec):
    """Encodes events as bytes. Messages have their own format, because there are so many of them."""

    def encode(self, event: Event) -> bytes:
        """Encode an event."""
        return event.data if isinstance(event, Scheduled) else super().encode(event)

    def decode(self, data: bytes) -> Event:
        """Decode the result of `encode`. Raises UnsupportedFormat."""
        return Scheduled(data) if data[:1] == _MESSAGE else super().decode(data)


_MESSAGE: Final = bytes((MESSAGE,))

CODEC: Final = ScheduleCodec(
    {
        "removed": Removed,
        "opened": Opened,
        "closed": Closed,
        "cancelling": Cancelling,
        "released": Released,
        "loss-accepted": LossAccepted,
    },
)
"""The names of the events are stored in the log, and must not change."""
