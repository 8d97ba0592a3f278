"""Holds the last message of a produce stream until its batches may be appended (rule 80).

The stream's `ProduceSession` does the appending, and reads the next message only in the state OPEN.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from millpond.wire.needs import Need
from millpond_broker.serving.bulk_queue import BULK_BYTES, Ticket
from millpond_broker.serving.produce_backlog import Backlog

TURN_BATCHES: Final = 64
"""How many batches of one message are appended in one turn of the event loop, before other tasks may run.
Each batch costs a write, and then as much again in pushes and acknowledgements. This many batches
without a response in between are bulk traffic, however small they are."""
BATCH_COST_BYTES: Final = 16 << 10
"""What each batch adds to the size of a turn: about the bytes that take as long to append."""

_DATA: Final = attrgetter("data")


@dataclass(slots=True)
class Batch:
    """One batch of a request. The client chooses the `id`."""

    id: int
    topic_id: bytes
    partition: int
    data: bytes
    first_epoch: int | None = None
    """For a delegated producer: the epoch since which its sequence numbers continue across its transactions
    (rule 26). See `Producers.check`.
    """
    follows: int | None = None
    """The sequence number of an earlier batch, which this one must not overtake (rule 18)."""
    need: Need = "new work"
    key_writer: str | None = None
    """The kind of writer that has placed the batch's keys, if that matters (rule 84)."""
    placed_by: int = 0
    """How many partitions the producer knew the topic to have, or 0 if it has not said (rule 85)."""


def size_of(batches: Sequence[Batch] | deque[Batch]) -> int:
    """Return the total size of these batches in bytes."""
    return sum(map(len, map(_DATA, batches)))


class State(enum.Enum):
    """What a stream does about its last message."""

    OPEN = "open"
    """Nothing of the message is left."""
    QUEUED = "queued"
    """The message is bulk traffic, and none of it is appended before its turn."""
    OWING = "owing"
    """The message is bulk traffic with acks=none. It does not wait, and takes its turn afterwards."""
    APPENDING = "appending"
    """Batches are left in `rest`."""


# Before Python 3.12, looking up an enum's member takes as long as three calls.
OPEN, QUEUED, OWING, APPENDING = State


class Admission:
    """The state of one stream's last message. `wake` is called when the stream has got its turn."""

    def __init__(self, backlog: Backlog, wake: Callable[[], None]) -> None:
        self.state = OPEN
        self.is_bulk = False
        """Whether the message needs a turn."""
        self.rest: Final[deque[Batch]] = deque()
        """The batches that need a check, or came after the first TURN_BATCHES. They count in the backlog."""
        self._backlog = backlog
        self._ticket: Final = Ticket(wake)
        self._queued: Sequence[Batch] = ()
        self._turn_bytes = 0
        self._burst_batches = 0
        """The number of batches that were received since the last response or turn."""

    @property
    def needs_turn(self) -> bool:
        """Whether the stream has to get a turn before it continues."""
        return self.state is QUEUED or self.state is OWING

    @property
    def is_held_back(self) -> bool:
        """Whether the message may not ask for a turn yet, because it is for a stalled partition."""
        if self.state is not QUEUED or self._ticket.is_waiting or self._ticket.has_turn:
            return False
        return self._backlog.holds_back((batch.topic_id, batch.partition) for batch in self._queued)

    def receive(self, batches: Sequence[Batch], *, may_wait: bool) -> None:
        """Take the next message. Unless it is QUEUED afterwards, the caller starts to append it."""
        assert self.state is OPEN, "the next message is read after the last one is appended"
        self._burst_batches += len(batches)
        size_bytes = size_of(batches)
        self.is_bulk = size_bytes >= BULK_BYTES or self._burst_batches >= TURN_BATCHES
        if self.is_bulk:
            self._turn_bytes = size_bytes + BATCH_COST_BYTES * self._burst_batches
            self._burst_batches = 0
            self.state, self._queued = (QUEUED, batches) if may_wait else (OWING, ())

    def take_turn(self) -> Sequence[Batch] | None:
        """Return the batches that the caller starts to append now, or None if it is not the stream's turn."""
        if not self._backlog.bulk_queue.take_turn(self._ticket, self._turn_bytes):
            return None
        batches, self._queued = self._queued, ()
        self.state = APPENDING if self.rest else OPEN
        return batches

    def put_off(self, batches: Sequence[Batch]) -> None:
        """Keep the batches that cannot be appended yet."""
        self.rest.extend(batches)
        self._backlog.add(size_of(batches))
        if self.state is OPEN:
            self.state = APPENDING

    def take_from_rest(self, count: int) -> list[Batch]:
        """Remove and return the first batches of `rest`."""
        batches = [self.rest.popleft() for _ in range(count)]
        self._backlog.remove(size_of(batches))
        if not self.rest:
            self.state = OPEN
        return batches

    def note_response(self) -> None:
        """End the current burst of batches."""
        self._burst_batches = 0

    def close(self) -> None:
        """Drop what is left of the message."""
        self._backlog.bulk_queue.leave(self._ticket)
        self._queued = ()
        if self.rest:
            self.take_from_rest(len(self.rest))
        self.state = OPEN
