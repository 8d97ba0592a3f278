"""Dead letters that a leader has to produce, each exactly once and in the order of their deaths (rule Q9).

The leader is an idempotent producer, whose id and next sequence (`LetterProducer`) are stored with the
queue's progress. The first letter is produced alone. While more wait, several go as one batch. The size of a
batch is stored before the batch is produced. So the next leader produces the same batch, and the dead-letter
topic recognises it as a repetition.

A sequence must never serve another letter than the one it was stored with, or the topic would drop that
letter as a repetition. If the coordinator's log has lost its end, later sequences may have been used already.
So letters go on under a new producer id after a load, and after the topic has refused a batch.

`lease_table` adds the letters. `queues/dead_letters.py` and the embedded queue produce them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

from millpond.wire.ranges import Range
from millpond.wire.records.header import KEYED_ID_MIN
from millpond_broker.core.queues.pending_changes import PendingChanges
from millpond_broker.core.queues.progress import LetterProducer, Progress, Redelivery

RETENTION_MS: Final = 30 * 24 * 3600 * 1000
"""How long dead letters are kept by default."""
TOGETHER_MAX: Final = 500
"""The most dead letters in one batch."""


class Letter(NamedTuple):
    """A message that is to be produced as a dead letter."""

    offset: int
    redelivery: Redelivery
    """The message's attempts, and the reason of its last failure."""


class LettersOnTheirWay(NamedTuple):
    """The one batch of a stored state's letters that may have been produced."""

    offsets: list[int]
    """Those of the letters' messages."""
    producer_id: int
    sequence: int


def letters_on_their_way(progress: Progress) -> LettersOnTheirWay | None:
    """Return the next batch of letters, for a backup (rule 60). None if no letter can have been produced."""
    producer = progress.letter_producer
    waiting = sorted((entry.ticket, at) for at, entry in progress.redeliveries.items() if entry.is_dead)
    if producer is None or not waiting:
        return None
    offsets = [offset for _, offset in waiting[: max(1, producer.together)]]
    return LettersOnTheirWay(offsets, producer.producer_id, producer.sequence)


def renewed(producer: LetterProducer, ticket: int) -> LetterProducer:
    """Return a producer with an id that nobody has used. No `ticket` may be passed twice."""
    digest = hashlib.sha256(f"{producer.producer_id}/{ticket}".encode()).digest()
    return LetterProducer(int.from_bytes(digest) % KEYED_ID_MIN, 0)


def letter_producer_after_load(stored: Progress, loaded: Progress, ticket: int) -> LetterProducer | None:
    """Return the producer for the state `loaded`, which is `stored` without the messages that the log has
    lost.

    The letters that are left of the first batch keep its sequence, since that batch may have been produced.
    """
    producer = stored.letter_producer
    if producer is None:
        return None
    first_batch = _tickets_of_letters(stored)[: max(1, producer.together)]
    left = len(set(first_batch).intersection(_tickets_of_letters(loaded)))
    if left == 0:
        return renewed(producer, ticket)
    if left == len(first_batch):
        return producer
    return _with_batch_size(producer, left)


def _tickets_of_letters(progress: Progress) -> list[int]:
    return sorted(entry.ticket for entry in progress.redeliveries.values() if entry.is_dead)


def _with_batch_size(producer: LetterProducer, letters: int) -> LetterProducer:
    """Set the size of the next batch. A single letter is stored as 0, which needs no feature level."""
    together = letters if letters > 1 else 0
    return producer._replace(together=together)


class Letters:
    """The dead letters of one group and partition that wait to be produced."""

    def __init__(self, changes: PendingChanges, *, has_unsized_batches: bool = False) -> None:
        """`has_unsized_batches`: the first letter may have been produced with others although no size is
        stored. The embedded queue does that, and finds such letters again by their producer id.
        """
        self._changes = changes
        self._has_unsized_batches = has_unsized_batches
        self._waiting: dict[int, int] = {}
        """The offsets of the letters by their tickets, in the order in which they are produced."""
        self._loaded_producer_id = None if self.producer is None else self.producer.producer_id
        """The id that came with the loaded state. It serves only the first batch."""
        redeliveries = changes.progress.redeliveries
        for offset in sorted(redeliveries, key=lambda offset: redeliveries[offset].ticket):
            entry = redeliveries[offset]
            if entry.is_dead:
                self._waiting[entry.ticket] = offset

    def __len__(self) -> int:
        return len(self._waiting)

    def offsets(self) -> list[int]:
        """The offsets of all waiting letters, in the order in which they are produced."""
        return list(self._waiting.values())

    def add(self, offset: int, entry: Redelivery) -> None:
        """Queue a dead letter to be produced, once its message's final failure is stored."""
        self._waiting[entry.ticket] = offset

    @property
    def has_next(self) -> bool:
        """Whether letters can be produced now. The result of the last batch has to be stored first."""
        if not self._waiting:
            return False
        return all(step.letter_producer is None for step in self._changes.unstored_steps())

    def next(self) -> list[Letter]:
        """The letters to produce next, in one batch."""
        if not self.has_next:
            return []
        if self.producer is None:
            return self._first_waiting(1)
        return self._first_waiting(max(1, self.producer.together))

    def after(self, letters: Sequence[Letter], count_max: int) -> list[Letter]:
        """Up to `count_max` letters that follow the `letters` being produced."""
        return self._first_waiting(len(letters) + count_max)[len(letters) :]

    def _first_waiting(self, count: int) -> list[Letter]:
        redeliveries = self._changes.progress.redeliveries
        return [Letter(offset, redeliveries[offset]) for offset in islice(self._waiting.values(), count)]

    def drop_before(self, log_start: int) -> None:
        """Drop the letters whose messages retention has removed, except those that are `kept`."""
        kept = self.kept
        dropped = [
            ticket for ticket, offset in self._waiting.items() if offset < log_start and offset not in kept
        ]
        next_batch = self.next()
        drops_first = bool(dropped and next_batch) and next_batch[0].redelivery.ticket == dropped[0]
        if drops_first and self.producer is not None:
            # That letter may have been produced without an answer, so its sequence is not used again.
            if self._has_unsized_batches:
                following = self.producer._replace(sequence=self.producer.sequence + 1)
            else:
                following = self._renewed()
            self._changes.pending.letter_producer = following
        for ticket in dropped:
            del self._waiting[ticket]

    @property
    def kept(self) -> dict[int, None]:
        """The offsets of letters that stay even if retention has removed their messages: they may have been
        produced in one batch, which has to be produced again unchanged.
        """
        producers = [self.producer, *(step.letter_producer for step in self._changes.unstored_steps())]
        together = max((producer.together for producer in producers if producer is not None), default=0)
        return dict.fromkeys(islice(self._waiting.values(), together))

    @property
    def producer(self) -> LetterProducer | None:
        """The producer id and sequence of the next letters; None: `set_producer_id` must be called first."""
        return self._changes.progress.letter_producer

    def set_producer_id(self, producer_id: int) -> None:
        """Use a new producer id for letters, as soon as the id is stored."""
        self._changes.pending.letter_producer = LetterProducer(producer_id, 0)

    def produced(self, letters: Sequence[Letter], together: int = 0) -> None:
        """Settle the messages of produced letters. `together`: how many letters the next batch has."""
        assert self.producer is not None, "they were produced"
        offsets = [self._waiting.pop(redelivery.ticket, None) for _, redelivery in letters]
        if None in offsets:
            return  # retention has removed the message meanwhile, and `drop_before` has dealt with its letter
        if self.producer.producer_id == self._loaded_producer_id:
            following = self._renewed()
        else:
            following = LetterProducer(self.producer.producer_id, self.producer.sequence + len(letters))
        self._changes.pending.letter_producer = _with_batch_size(following, together)
        for offset, redelivery in letters:
            self._changes.settle(Range(offset, offset + 1))
            self._changes.count_dead(Range(offset, offset + 1), redelivery.reason)

    def refused(self, letters: Sequence[Letter]) -> None:
        """Handle letters that their topic has refused.

        A batch is retried with half as many letters. A single letter moves behind all others, so that it does
        not hold them up. The new order is stored before the next letters are produced, because the next
        leader has to use the same sequence for the same letter.
        """
        assert self.producer is not None, "they were produced"
        pending = self._changes.pending
        if len(letters) > 1:
            pending.letter_producer = _with_batch_size(self._renewed(), len(letters) // 2)
            return
        ((offset, redelivery),) = letters
        if self._waiting.pop(redelivery.ticket, None) is not None:
            pending.redeliveries[offset] = redelivery._replace(ticket=self._changes.new_ticket())
            pending.letter_producer = self._renewed()

    def _renewed(self) -> LetterProducer:
        assert self.producer is not None, "there is one to replace"
        return renewed(self.producer, self._changes.new_ticket())
