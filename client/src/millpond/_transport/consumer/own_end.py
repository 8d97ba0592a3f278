"""Keeps transactions whole at the end of a consumer with `stop="end"` and no group (rule 61).

`whole_ends` finds the ends. If they still divide transactions, this skips those whole. If compaction passes
the ends during the read, it finds later ones. `millpond.consumer` is the caller; `group_end` is the
counterpart for groups.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.consumer.fetch_buffer import FetchedBatch
from millpond._core.consumer.fetcher import Fetcher
from millpond._platform.background import Tasks
from millpond._transport.admin.ends import Logs
from millpond._transport.connection.connection import Connection
from millpond._transport.consumer.whole_ends import Ask, Questions, WholeEnds, find_whole_ends
from millpond.wire.errors import BrokerNotReady, MillpondError
from millpond.wire.records.record import TopicPartition

_log: Final = logging.getLogger("millpond")


class _LaterEnds(NamedTuple):
    """The result of a search for later ends."""

    questions: Questions
    ends: WholeEnds
    ends_moved: int
    """`Fetcher.ends_moved` when the search began."""


class OwnEnd:
    """The ends of one consumer, and the transactions that it leaves out. `ask` names its partitions."""

    def __init__(self, connection: Connection, fetcher: Fetcher, ask: Ask) -> None:
        self._connection = connection
        self._fetcher = fetcher
        self._ask = ask
        self._ends = WholeEnds({})
        self._ends_moved_at_search = 0
        """`Fetcher.ends_moved` when the ends were found. If that has changed since, they are not final."""
        self._is_resumed = False
        self.tasks: Final = Tasks("consumer")
        self._search: asyncio.Task[_LaterEnds | MillpondError] | None = None

    async def find(self, deadline: Deadline) -> tuple[Questions, Logs]:
        """Find the partitions and their ends. Raises as `find_ends`."""
        questions, ends = await find_whole_ends(self._connection, self._ask, deadline)
        return questions, self._adopt(ends, self._fetcher.ends_moved)

    def _adopt(self, ends: WholeEnds, ends_moved: int) -> Logs:
        self._ends = ends
        self._ends_moved_at_search = ends_moved
        if self._is_resumed:
            self.resumes()
        return self._ends.logs

    def resumes(self) -> None:
        """Leave nothing out from now on, because the program starts or seeks at offsets that it keeps itself.

        Its next run continues where this one stops, and so would never get what this one leaves out.
        """
        if self._has_left_out:
            return  # too late: `position` has to keep pointing at the records that were left out
        self._is_resumed = True
        self._ends = WholeEnds(self._ends.to_resume_from())

    @property
    def _has_left_out(self) -> bool:
        return self._ends.left_out is not None and bool(self._ends.left_out.first)

    def passes_over(self, item: FetchedBatch) -> bool:
        """Whether this batch is left out."""
        left_out = self._ends.left_out
        if left_out is None:
            return False
        is_first = not left_out.first
        if is_first and self._is_compacted(item.cursor.key):
            # Compaction may have reached the transactions before any was skipped. Skip none, and make the
            # ends not final, so that `move_on` finds later ones.
            self._ends = WholeEnds(self._ends.logs)
            self._ends_moved_at_search = -1
            return False
        if not left_out.passes_over(item.cursor.key, item.batch.header):
            return False
        if is_first:
            _log.warning(
                "transactions that reach past the end are left out; to get them later, continue from "
                "position(), not from the last record"
            )
        return True

    def position(self, key: TopicPartition, reached: int) -> int:
        """Return the offset from which a later reader misses nothing."""
        left_out = self._ends.left_out
        if left_out is None:
            return reached
        return min(reached, left_out.first.get(key, reached))

    @property
    def is_final(self) -> bool:
        """Whether the ends still divide no transaction."""
        if self._ends_moved_at_search != self._fetcher.ends_moved:
            return False
        return not any(map(self._is_compacted, self._fetcher.cursors))

    def _is_compacted(self, key: TopicPartition) -> bool:
        """Whether compaction in this partition may have reached the transactions that are left out."""
        left_out = self._ends.left_out
        if left_out is None:
            return False
        return self._fetcher.cursors[key].seen_compacted_to > left_out.whole_below[key]

    def move_on(self, wake: Callable[[], None]) -> bool:
        """Replace ends that were reached, and are not final, by later ones. Returns whether that is done.

        While a task searches for them, this returns False; the task then calls `wake`, and the caller calls
        again. Raises BrokerNotReady if records were left out already, and as `find`.
        """
        if self._has_left_out:
            raise BrokerNotReady(
                reason="compaction has reached transactions that were left out; read the topic again"
            )
        if self._search is None or self._search.cancelled():
            self._search = self.tasks.start(self._find_later(), "end-search")
            self._search.add_done_callback(lambda _: wake())
        if not self._search.done():
            return False
        result = self._search.result()
        self._search = None
        if isinstance(result, MillpondError):
            raise result
        questions, ends, ends_moved = result
        for key, question in questions.items():
            if key not in self._fetcher.cursors:
                topic = question.topic
                self._fetcher.add(key, topic.topic_id, 0, floating=True, holes=topic.compacted, stop_at=0)
        logs = self._adopt(ends, ends_moved)
        self._fetcher.stop_later({key: log.high_watermark for key, log in logs.items()})
        return True

    async def _find_later(self) -> _LaterEnds | MillpondError:
        ends_moved = self._fetcher.ends_moved
        deadline = self._connection.deadline(None)
        try:
            questions, ends = await find_whole_ends(self._connection, self._ask, deadline)
        except MillpondError as error:
            return error
        return _LaterEnds(questions, ends, ends_moved)
