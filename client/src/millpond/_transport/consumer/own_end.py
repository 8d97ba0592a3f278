"""Keeps transactions whole at the end of a consumer with `stop="end"` and no group (rule 61)."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from millpond._core.consumer.fetch_buffer import FetchedBatch
from millpond._core.consumer.fetcher import Fetcher
from millpond._core.retry import Deadline
from millpond._transport.admin.ends import Logs
from millpond._transport.admin.offsets import OffsetQuestion
from millpond._transport.connection import Connection
from millpond._transport.consumer.whole_ends import WholeEnds, find_whole_ends
from millpond.wire.errors import BrokerNotReady
from millpond.wire.record import TopicPartition

_log: Final = logging.getLogger("millpond")


class OwnEnd:
    """Finds the end, leaves out transactions that it divides, and finds another if compaction passes it."""

    def __init__(self, connection: Connection, fetcher: Fetcher, questions: Sequence[OffsetQuestion]) -> None:
        self._connection = connection
        self._fetcher = fetcher
        self._questions = questions
        self._found = WholeEnds({})
        self._moves = 0
        self._is_resumed = False

    async def find(self, deadline: Deadline) -> Logs:
        """Find the ends. Raises as `find_ends`."""
        self._found = await find_whole_ends(self._connection, self._questions, deadline)
        self._moves = self._fetcher.ends_moved
        if self._is_resumed:
            self.resumes()
        return self._found.logs

    def resumes(self) -> None:
        """Note that the program keeps offsets itself. Its next run would miss what this one leaves out."""
        self._is_resumed, self._found = True, WholeEnds(self._found.to_resume_from())

    def passes_over(self, item: FetchedBatch) -> bool:
        """Whether this batch is left out."""
        left_out = self._found.left_out
        if left_out is None:
            return False
        is_first = not left_out.first
        if is_first and self._is_compacted(item.cursor.key):
            self._found, self._moves = WholeEnds(self._found.logs), -1  # nothing is left out; the end moves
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
        left_out = self._found.left_out
        return reached if left_out is None else min(reached, left_out.first.get(key, reached))

    @property
    def is_final(self) -> bool:
        """Whether the ends still divide no transaction."""
        return self._moves == self._fetcher.ends_moved and not any(
            map(self._is_compacted, self._fetcher.cursors)
        )

    def _is_compacted(self, key: TopicPartition) -> bool:
        left_out = self._found.left_out
        return left_out is not None and self._fetcher.cursors[key].compacted_to > left_out.whole_below[key]

    async def move_on(self) -> None:
        """Find later ends, after reaching some that are not final. Raises BrokerNotReady, and as `find`."""
        if self._found.left_out is not None and self._found.left_out.first:
            raise BrokerNotReady(
                reason="compaction has reached transactions that were left out; read the topic again"
            )
        logs = await self.find(self._connection.deadline(None))
        self._fetcher.stop_later({key: log.high_watermark for key, log in logs.items()})
