"""Dead letters that a leader has to post, in the order in which their messages died, each exactly once (Q9).

The first letter is posted alone. While more wait, several go as one batch. The size of a batch is stored
before it is posted, so that the next leader posts the same batch, and the log recognises it as a repetition.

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
from millpond_broker.core.queues.progress import Posting, Progress, Redelivery

RETENTION_MS: Final = 30 * 24 * 3600 * 1000
"""How long dead letters are kept by default."""
TOGETHER_MAX: Final = 500
"""The most dead letters in one batch."""

Letter = tuple[int, Redelivery]
"""The offset of a message, and why it is dead."""


def renewed(posting: Posting, ticket: int) -> Posting:
    """Return a posting with a producer id that nobody has used. No `ticket` may be passed twice."""
    digest = hashlib.sha256(f"{posting.producer_id}/{ticket}".encode()).digest()
    return Posting(int.from_bytes(digest) % KEYED_ID_MIN, 0)


def posting_after_load(stored: Progress, loaded: Progress, ticket: int) -> Posting | None:
    """Return the posting for a loaded state, which lacks the letters of messages that the log has lost.

    The letters that are left of the first batch keep its sequence, since that batch may have been posted.
    """
    posting = stored.posting
    if posting is None:
        return None
    first_batch = _tickets_of_letters(stored)[: max(1, posting.together)]
    left = len(set(first_batch).intersection(_tickets_of_letters(loaded)))
    if left == 0:
        return renewed(posting, ticket)
    if left == len(first_batch):
        return posting
    return posting._replace(together=left if left > 1 else 0)


def _tickets_of_letters(progress: Progress) -> list[int]:
    return sorted(entry.ticket for entry in progress.redeliveries.values() if entry.is_dead)


class Letters:
    """The dead letters of one group and partition that wait to be posted."""

    def __init__(self, changes: PendingChanges) -> None:
        self._changes = changes
        self._waiting: dict[int, int] = {}
        """Offsets by ticket, in order."""
        self._loaded_producer_id = None if self.posting is None else self.posting.producer_id
        self.has_unsized_batches = False
        """Whether the first letter may have been posted with others although no size is stored. The embedded
        queue does that, and finds them again by their producer id.
        """
        for offset, entry in sorted(changes.progress.redeliveries.items(), key=lambda item: item[1].ticket):
            if entry.is_dead:
                self._waiting[entry.ticket] = offset

    def __len__(self) -> int:
        return len(self._waiting)

    def offsets(self) -> list[int]:
        """The offsets of all waiting letters, in the order of posting."""
        return list(self._waiting.values())

    def add(self, offset: int, entry: Redelivery) -> None:
        """Queue a dead letter for posting, once its message's final failure is stored."""
        self._waiting[entry.ticket] = offset

    @property
    def has_next(self) -> bool:
        """Whether letters can be posted now. The result of the last posting has to be stored first."""
        return bool(self._waiting) and all(step.posting is None for step in self._changes.unstored_steps())

    def next(self) -> list[Letter]:
        """The letters to post next, in one batch."""
        count = 1 if self.posting is None else max(1, self.posting.together)
        return self._first_waiting(count) if self.has_next else []

    def after(self, letters: Sequence[Letter], count_max: int) -> list[Letter]:
        """Up to `count_max` letters that follow the `letters` being posted."""
        return self._first_waiting(len(letters) + count_max)[len(letters) :]

    def _first_waiting(self, count: int) -> list[Letter]:
        redeliveries = self._changes.progress.redeliveries
        return [(offset, redeliveries[offset]) for offset in islice(self._waiting.values(), count)]

    def drop_before(self, log_start: int) -> None:
        """Drop letters whose messages retention has removed. The first may have been posted without an
        answer, so its sequence is not used again.
        """
        kept = self.kept
        dropped = [
            ticket for ticket, offset in self._waiting.items() if offset < log_start and offset not in kept
        ]
        first = self.next()
        if dropped and first and first[0][1].ticket == dropped[0] and self.posting is not None:
            skipped = self.posting._replace(sequence=self.posting.sequence + 1)
            self._changes.pending.posting = skipped if self.has_unsized_batches else self._renewed()
        for ticket in dropped:
            del self._waiting[ticket]

    @property
    def kept(self) -> dict[int, None]:
        """The offsets of letters that stay even if retention has removed their messages: they may have been
        posted in one batch, which has to be posted again unchanged.
        """
        postings = [self.posting, *(step.posting for step in self._changes.unstored_steps())]
        together = max((posting.together for posting in postings if posting is not None), default=0)
        return dict.fromkeys(islice(self._waiting.values(), together))

    @property
    def posting(self) -> Posting | None:
        """The producer id and sequence of the next letters; None: `set_producer_id` must be called first."""
        return self._changes.progress.posting

    def set_producer_id(self, producer_id: int) -> None:
        """Use a new producer id for letters, as soon as that is stored."""
        self._changes.pending.posting = Posting(producer_id, 0)

    def posted(self, letters: Sequence[Letter], together: int = 0) -> None:
        """Settle the messages of posted letters. `together`: how many letters the next batch has."""
        assert self.posting is not None, "they were posted"
        there = [self._waiting.pop(redelivery.ticket, None) for _, redelivery in letters]
        if None in there:
            return  # retention has removed the message meanwhile
        if self.posting.producer_id == self._loaded_producer_id:
            following = self._renewed()
        else:
            following = Posting(self.posting.producer_id, self.posting.sequence + len(letters))
        self._changes.pending.posting = following._replace(together=together if together > 1 else 0)
        for offset, redelivery in letters:
            self._changes.settle(Range(offset, offset + 1))
            self._changes.count_dead(Range(offset, offset + 1), redelivery.reason)

    def refused(self, letters: Sequence[Letter]) -> None:
        """Handle letters that their topic refused. A batch is retried with fewer; a single letter moves to
        the end. This order is stored before the next ones are posted, because the next leader has to use the
        same sequence for the same letter.
        """
        assert self.posting is not None, "they were posted"
        if len(letters) > 1:
            together = len(letters) // 2 if len(letters) > 3 else 0
            self._changes.pending.posting = self._renewed()._replace(together=together)
            return
        ((offset, redelivery),) = letters
        if self._waiting.pop(redelivery.ticket, None) is not None:
            self._changes.pending.redeliveries[offset] = redelivery._replace(
                ticket=self._changes.new_ticket()
            )
            self._changes.pending.posting = self._renewed()

    def _renewed(self) -> Posting:
        assert self.posting is not None, "there is one to replace"
        return renewed(self.posting, self._changes.new_ticket())
