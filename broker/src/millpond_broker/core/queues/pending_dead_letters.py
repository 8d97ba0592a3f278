"""Dead letters that a leader has to post, in the order in which their messages died, each exactly once (Q9).

The first letter is posted alone. While more wait, several go as one batch. The size of a batch is stored
before it is posted, so that the next leader posts the same batch, and the log recognises it as a repetition.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Final

from millpond.wire.ranges import Range
from millpond_broker.core.queues.pending_changes import PendingChanges
from millpond_broker.core.queues.progress import Posting, Redelivery

RETENTION_MS: Final = 30 * 24 * 3600 * 1000
"""How long dead letters are kept by default."""
TOGETHER_MAX: Final = 500
"""The most dead letters in one batch."""

Letter = tuple[int, Redelivery]
"""The offset of a message, and why it is dead."""


class Letters:
    """The dead letters of one group and partition that wait to be posted."""

    def __init__(self, changes: PendingChanges) -> None:
        self._changes = changes
        self._waiting: dict[int, int] = {}
        """Offsets by ticket, in order."""
        for offset, entry in sorted(changes.progress.again.items(), key=lambda item: item[1].ticket):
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
        again = self._changes.progress.again
        return [(offset, again[offset]) for offset in islice(self._waiting.values(), count)]

    def drop_before(self, log_start: int) -> None:
        """Drop letters whose messages retention has removed. The first may have been posted without an
        answer, so its sequence is skipped: another letter with that sequence would be taken for a repetition.
        """
        kept = self.kept
        dropped = [
            ticket for ticket, offset in self._waiting.items() if offset < log_start and offset not in kept
        ]
        first = self.next()
        if dropped and first and first[0][1].ticket == dropped[0] and self.posting is not None:
            self._changes.pending.posting = self.posting._replace(sequence=self.posting.sequence + 1)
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
        there = [self._waiting.pop(again.ticket, None) for _, again in letters]
        if None in there:
            return  # retention has removed the message meanwhile
        sequence = self.posting.sequence + len(letters)
        together = together if together > 1 else 0
        self._changes.pending.posting = Posting(self.posting.producer_id, sequence, together)
        for offset, again in letters:
            self._changes.settle(Range(offset, offset + 1))
            self._changes.count_dead(Range(offset, offset + 1), again.reason)

    def refused(self, letters: Sequence[Letter]) -> None:
        """Handle letters that their topic refused. A batch is retried with fewer; a single letter moves to
        the end. This order is stored before the next ones are posted, because the next leader has to use the
        same sequence for the same letter.
        """
        assert self.posting is not None, "they were posted"
        if len(letters) > 1:
            together = len(letters) // 2 if len(letters) > 3 else 0
            self._changes.pending.posting = self.posting._replace(together=together)
            return
        ((offset, again),) = letters
        if self._waiting.pop(again.ticket, None) is not None:
            self._changes.pending.again[offset] = again._replace(ticket=self._changes.new_ticket())
            self._changes.pending.posting = self.posting
