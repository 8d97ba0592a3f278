"""Finds ends that divide no transaction, for `stop="end"` (rule 61).

This module takes the readings of the offsets, and `_core.consumer.whole` decides.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.consumer.whole import EndSearch, LeftOut
from millpond._transport.admin.ends import (
    POLL_SECONDS,
    POLL_SECONDS_MAX,
    Logs,
    find_ends,
    with_time_for_one_attempt,
    written_ends,
)
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetQuestion
from millpond._transport.connection.connection import Connection
from millpond._transport.consumer.look_ahead import LookAhead
from millpond.wire.errors import OperationTimeout
from millpond.wire.records.record import TopicPartition

SEARCH_SECONDS: Final = 5.0
"""How long to search for ends between transactions. If transactions always overlap, there are none."""

_log: Final = logging.getLogger("millpond")

Questions = Mapping[TopicPartition, OffsetQuestion]
Ask = Callable[[], Questions]
"""Names the partitions of a reader, as the client knows them at the time of the call."""


class WholeEnds(NamedTuple):
    """The ends as `find_ends` gives them, and what a reader that stops there must leave out."""

    logs: Logs
    left_out: LeftOut | None = None
    is_divided: bool = False
    """Whether the search has failed, so that the ends divide transactions. Otherwise `left_out` has only
    transactions that seem to be open.
    """

    def to_resume_from(self) -> Logs:
        """Return the ends for a reader that leaves nothing out, since its next run begins where it stops."""
        if self.is_divided:
            _log.warning(
                "transactions overlap without a pause, so the end divides some; a later read gets their rest"
            )
        return self.logs


async def find_whole_ends(
    connection: Connection, ask: Ask, deadline: Deadline
) -> tuple[Questions, WholeEnds]:
    """Like `find_ends`, but move the ends past the transactions that they would divide.

    Also returns the partitions. The search is repeated if some were added meanwhile, since a transaction
    before the ends may have written to them.
    """
    while True:
        questions = ask()
        asked = list(questions.values())
        if all(question.uncommitted for question in asked):
            # A reader of uncommitted records sees parts of transactions anyway.
            return questions, WholeEnds(await find_ends(connection, asked, deadline))
        ends = await _search(connection, asked, deadline)
        if ends is not None:
            await catch_up(connection, with_time_for_one_attempt(connection, deadline))
            if ask().keys() <= questions.keys():
                return questions, ends
        if deadline.expired(connection.loop.time()):
            raise OperationTimeout(
                what="finding an end that neither compaction nor new partitions have passed",
                timeout=deadline.timeout,
            )
        await asyncio.sleep(POLL_SECONDS)


async def _search(
    connection: Connection, asked: Sequence[OffsetQuestion], deadline: Deadline
) -> WholeEnds | None:
    """Search once for ends that divide no transaction. Returns None if compaction or a loss of records may
    have hidden one.

    Each round takes a new reading of the written ends, reads the headers up to them, and raises the ends past
    the transactions found. The search is over when the ends were stable at the reading before.
    """
    at_start = await written_ends(connection, asked, deadline)
    first_ends = earlier = await find_ends(connection, asked, deadline)
    starts = {key: log.stable_end for key, log in at_start.items()}
    search = EndSearch(_ends_of(first_ends))
    ahead = LookAhead(connection, asked, search.see)
    pause = POLL_SECONDS
    until = min(deadline.at, connection.loop.time() + SEARCH_SECONDS)
    while True:
        # Whatever was committed at the earlier reading lies wholly before the ends of this one.
        later = await written_ends(connection, asked, with_time_for_one_attempt(connection, deadline))
        # Nothing was written behind the first ends, so they divide nothing.
        if _ends_of(later) == _ends_of(first_ends):
            return WholeEnds(first_ends)
        await ahead.read(starts, _ends_of(later))
        if ahead.is_invalidated:
            return None
        search.extend()
        if all(end <= earlier[key].stable_end for key, end in search.ends.items()):
            logs = {key: log._replace(high_watermark=search.ends[key]) for key, log in earlier.items()}
            # A transaction that stays open behind an end may be committed already, and lack only that
            # partition's marker. It is left out everywhere.
            stuck = search.stuck_below(_ends_of(at_start))
            if not stuck:
                return WholeEnds(logs)
            return WholeEnds(logs, LeftOut(stuck, search.ends))
        if connection.loop.time() >= until:
            late = LeftOut(frozenset(search.late.left_out()), starts)
            return WholeEnds(first_ends, late, is_divided=True)
        await asyncio.sleep(pause)
        earlier = later
        pause = min(2 * pause, POLL_SECONDS_MAX)


def _ends_of(logs: Logs) -> dict[TopicPartition, int]:
    return {key: log.high_watermark for key, log in logs.items()}
