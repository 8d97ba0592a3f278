"""Asks the cluster whether the ancestors for which a consumer's partitions wait are finished (rule 87)."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from typing import Final

from millpond._core.consumer.fetcher import Fetcher
from millpond._core.consumer.member import Partition
from millpond._core.consumer.parents import Parents, Wait
from millpond._transport.admin.offsets import OffsetQuestion, ask_leaders
from millpond._transport.connection.connection import Connection
from millpond._transport.consumer.group_progress import GroupProgress

POLL_SECONDS: Final = 0.1
"""The first pause between two checks. Each is a tenth longer than the last, up to POLL_SECONDS_MAX."""
POLL_SECONDS_MAX: Final = 1.0
ANSWER_SECONDS: Final = 1.0
STALL_SECONDS: Final = 60.0
"""How long the group may commit nothing in an ancestor before the member that waits for it logs a warning."""

_log: Final = logging.getLogger("millpond")


class _Stalls:
    """Reports waits for an ancestor that the group does not commit, once for each offset.

    This is no error, since the ancestor's reader may be slow, paused, or about to commit.
    """

    def __init__(self) -> None:
        self._report_at: dict[Wait, tuple[int, float]] = {}
        """For each wait: how far the group has read the ancestor, and when that counts as a stall."""

    def update(self, waits: list[Wait], parents: Parents, read_to: dict[Partition, int]) -> None:
        now = asyncio.get_running_loop().time()
        earlier, self._report_at = self._report_at, {}
        for wait in waits:
            last_offset, report_at = earlier.get(wait, (-1, math.inf))
            offset = read_to.get(wait.partition, last_offset)
            if offset != last_offset:
                report_at = now + STALL_SECONDS
            elif now >= report_at:
                report_at = math.inf
                _log.warning(
                    "%s-%d waits until the group has committed partition %d up to offset %d, where the topic "
                    "grew, but it stays at offset %d. Its reader has to commit, even if it stores offsets "
                    "elsewhere; `millpond group describe` shows that member and its errors",
                    *wait.child.key,
                    wait.key.partition,
                    parents.end_of(wait),
                    offset,
                )
            self._report_at[wait] = offset, report_at


async def watch_parents(
    connection: Connection,
    fetcher: Fetcher,
    parents: Parents,
    group: GroupProgress | None,
    changed: Callable[[], None],
) -> None:
    """Give `parents` what it cannot see itself, for as long as a partition waits."""
    pause_s = POLL_SECONDS
    stalls = _Stalls()
    while waits := parents.unfinished:
        await _find_short_logs(connection, fetcher, parents, waits)
        others = [wait for wait in waits if wait.key not in fetcher.cursors and wait not in parents.committed]
        if group is not None and others:
            ends: dict[Partition, int] = {}
            for wait in others:
                ends[wait.partition] = max(ends.get(wait.partition, 0), parents.end_of(wait))
            read_to = await group.read_to(dict(ends))
            parents.committed.update(
                wait
                for wait in others
                if wait.key not in fetcher.cursors and read_to.get(wait.partition, 0) >= parents.end_of(wait)
            )
            stalls.update([wait for wait in others if wait not in parents.committed], parents, read_to)
        changed()
        await asyncio.sleep(pause_s)
        pause_s = min(1.1 * pause_s, POLL_SECONDS_MAX)


async def _find_short_logs(
    connection: Connection, fetcher: Fetcher, parents: Parents, waits: list[Wait]
) -> None:
    """Find the ancestors that are read here and end before their cuts, as after a loss or a restore."""
    topics = connection.view.topics
    questions = {
        wait.key: OffsetQuestion(topics[wait.key.topic], wait.key.partition)
        for wait in waits
        if (parent := fetcher.cursors.get(wait.key)) is not None and wait.key.topic in topics
        if 0 <= parent.high_watermark < parents.end_of(wait)
    }
    if questions:
        answers, _error = await ask_leaders(connection, questions, ANSWER_SECONDS)
        for wait in waits:
            if wait.key in answers and answers[wait.key].log_end < parents.end_of(wait):
                parents.log_ends[wait.partition] = answers[wait.key].log_end
