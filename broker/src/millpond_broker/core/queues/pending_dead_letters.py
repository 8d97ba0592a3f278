"""Dead letters that a leader has to produce, each exactly once and in the order of their deaths (rule Q9).

The first letter is produced alone. While more wait, several go as one batch. The size of a batch is stored
before it is produced, so that the next leader produces the same batch, and the log recognises it as a
repetition.

A sequence must never serve a letter that was not stored with it, or the log would drop that letter. After a
loss, later sequences may have been used already. So letters go on under a new producer id after a load, and
after a refusal.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from itertools import islice
from typing import Final

from millpond.wire.header import KEYED_ID_MIN
from millpond.wire.ranges import Range
from millpond_broker.core.queues.pending_changes import PendingChanges
from millpond_broker.core.queues.progress import LetterProducer, Progress, Redelivery

RETENTION_MS: Final = 30 * 24 * 3600 * 1000
"""How long dead letters are kept by default."""
TOGETHER_MAX: Final = 500
"""The most dead letters in one batch."""

Letter = tuple[int, Redelivery]
"""The offset of a message, and why it is dead."""


def renewed(producer: LetterProducer, ticket: int) -> LetterProducer:
    """Return a producer with an id that nobody has used. No `ticket` may be passed twice."""
    digest = hashlib.sha256(f"{producer.producer_id}/{ticket}".encode()).digest()
    return LetterProducer(int.from_bytes(digest) % KEYED_ID_MIN, 0)


def letter_producer_after_load(stored: Progress, loaded: Progress, ticket: int) -> LetterProducer | None:
    """Return the producer for a loaded state, which lacks the letters of messages that the log has lost.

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
    return producer._replace(together=left if left > 1 else 0)


def _tickets_of_letters(progress: Progress) -> list[int]:
    return sorted(entry.ticket for entry in progress.redeliveries.values() if entry.is_dead)


class Letters:
    """The dead letters of one group and partition that wait to be produced."""

    def __init__(self, changes: PendingChanges) -> None:
        self._changes = changes
        self._waiting: dict[int, int] = {}
        """Offsets by ticket, in order."""
        self._loaded_producer_id = None if self.producer is None else self.producer.producer_id
        self.has_unsized_batches = False
        """Whether the first letter may have been produced with others although no size is stored. The
        embedded queue does that, and finds them again by their producer id.
        """
        for offset, entry in sorted(changes.progress.redeliveries.items(), key=lambda item: item[1].ticket):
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
        return bool(self._waiting) and all(
            step.letter_producer is None for step in self._changes.unstored_steps()
        )

    def next(self) -> list[Letter]:
        """The letters to produce next, in one batch."""
        count = 1 if self.producer is None else max(1, self.producer.together)
        return self._first_waiting(count) if self.has_next else []

    def after(self, letters: Sequence[Letter], count_max: int) -> list[Letter]:
        """Up to `count_max` letters that follow the `letters` being produced."""
        return self._first_waiting(len(letters) + count_max)[len(letters) :]

    def _first_waiting(self, count: int) -> list[Letter]:
        redeliveries = self._changes.progress.redeliveries
        return [(offset, redeliveries[offset]) for offset in islice(self._waiting.values(), count)]

    def drop_before(self, log_start: int) -> None:
        """Drop letters whose messages retention has removed. The first may have been produced without an
        answer, so its sequence is not used again.
        """
        kept = self.kept
        dropped = [
            ticket for ticket, offset in self._waiting.items() if offset < log_start and offset not in kept
        ]
        first = self.next()
        if dropped and first and first[0][1].ticket == dropped[0] and self.producer is not None:
            skipped = self.producer._replace(sequence=self.producer.sequence + 1)
            self._changes.pending.letter_producer = skipped if self.has_unsized_batches else self._renewed()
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
        """Use a new producer id for letters, as soon as that is stored."""
        self._changes.pending.letter_producer = LetterProducer(producer_id, 0)

    def produced(self, letters: Sequence[Letter], together: int = 0) -> None:
        """Settle the messages of produced letters. `together`: how many letters the next batch has."""
        assert self.producer is not None, "they were produced"
        there = [self._waiting.pop(redelivery.ticket, None) for _, redelivery in letters]
        if None in there:
            return  # retention has removed the message meanwhile
        if self.producer.producer_id == self._loaded_producer_id:
            following = self._renewed()
        else:
            following = LetterProducer(self.producer.producer_id, self.producer.sequence + len(letters))
        self._changes.pending.letter_producer = following._replace(together=together if together > 1 else 0)
        for offset, redelivery in letters:
            self._changes.settle(Range(offset, offset + 1))
            self._changes.count_dead(Range(offset, offset + 1), redelivery.reason)

    def refused(self, letters: Sequence[Letter]) -> None:
        """Handle letters that their topic refused. A batch is retried with fewer; a single letter moves to
        the end. This order is stored before the next ones are produced, because the next leader has to use
        the same sequence for the same letter.
        """
        assert self.producer is not None, "they were produced"
        if len(letters) > 1:
            together = len(letters) // 2 if len(letters) > 3 else 0
            self._changes.pending.letter_producer = self._renewed()._replace(together=together)
            return
        ((offset, redelivery),) = letters
        if self._waiting.pop(redelivery.ticket, None) is not None:
            self._changes.pending.redeliveries[offset] = redelivery._replace(
                ticket=self._changes.new_ticket()
            )
            self._changes.pending.letter_producer = self._renewed()

    def _renewed(self) -> LetterProducer:
        assert self.producer is not None, "there is one to replace"
        return renewed(self.producer, self._changes.new_ticket())
