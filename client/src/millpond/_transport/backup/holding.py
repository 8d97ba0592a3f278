"""Reads a cluster's state at a moment in which no transaction commits (rule 60)."""

from __future__ import annotations

import asyncio
import enum
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeVar

from millpond._transport.admin.metadata import catch_up
from millpond._transport.backup.calls import ask_leader
from millpond._transport.backup.outage import SHORT_SECONDS, Outage
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import is_transient
from millpond._transport.producer.transactional import TRANSACTIONS_TOPIC
from millpond.v1 import backup_pb2 as pb
from millpond.wire.errors import MillpondError
from millpond.wire.records.record import TopicPartition

T = TypeVar("T")

HOLD_SECONDS: Final = (0.0, 3.0, 3.0, 8.0, 8.0)
"""How long each attempt may delay commits. The first delays none, since there may be none. The next are
short, because they may run into a fail-over. All are well within a client's default timeout.
"""
BUSY_MAX: Final = 4
"""If at most this many coordinators have spoilt the attempt without a hold, the next holds only those."""


class Hold(enum.Enum):
    """Whether a read lay between two commits, or two batches of scheduled messages: KEPT if so, and BROKEN
    if every attempt failed.
    """

    KEPT = enum.auto()
    BROKEN = enum.auto()


class CommitsSeen:
    """What the coordinators answered at the end of the last read. It only chooses the first attempt."""

    def __init__(self) -> None:
        self.answers: Sequence[object] = ()


async def between_commits(
    connection: Connection,
    outage: Outage,
    topic_ids: Sequence[bytes],
    read: Callable[[], Awaitable[T]],
    *,
    count_held: Callable[[float], None],
    seen: CommitsSeen,
) -> tuple[T, Hold]:
    """Call `read` while commits are held, and repeat that until an attempt has seen no commit. If none
    succeeds, `read` is called once more without a hold. Returns its last result, and whether the hold was
    kept.

    `topic_ids`: the topics that it reads; none means all. `count_held` is told the seconds of each hold.
    """
    coordinators = _Coordinators(connection, outage, topic_ids)
    after = None
    busy: Sequence[int] = ()
    for seconds in HOLD_SECONDS:
        # A hold of 0 seconds delays nobody. It waits until all coordinators answer, so that no commit is held
        # during an outage. The end of the last attempt may have shown that already.
        before = after
        if before is None:
            before = await coordinators.hold(0.0, SHORT_SECONDS if outage.down else None)
        if before is None:
            break
        is_committing = len(seen.answers) == len(before) and seen.answers != before
        if is_committing and not seconds:  # a read without a hold would most likely be in vain
            busy = _few_busy(seen.answers, before)
            after = before
            continue
        began = connection.loop.time()
        try:
            if busy:
                before = await coordinators.hold_only(busy, seconds, before)
            elif seconds:
                before = await coordinators.hold(seconds, seconds)
            if before is None:
                continue
            found = await read()
            # There was no coordinator. The cluster's first transaction may have created some meanwhile.
            if not before:
                await catch_up(connection, connection.deadline(None))
        finally:
            if before != []:
                count_held(min(seconds, connection.loop.time() - began))
            after = await coordinators.hold(0.0, max(seconds, SHORT_SECONDS), first=busy)
            busy = ()
        # Each answer has a coordinator's leader epoch and count of commits, so equal answers mean no commit.
        if before == after:
            seen.answers = before
            return found, Hold.KEPT
        if not seconds:
            busy = _few_busy(before, after)
    return await read(), Hold.BROKEN


def _few_busy(before: Sequence[object], after: Sequence[object] | None) -> list[int]:
    """Return the numbers of the coordinators whose answers have changed, unless they are many."""
    if after is None or len(after) != len(before):
        return []
    busy = [number for number, answer in enumerate(after) if answer != before[number]]
    return busy if len(busy) <= BUSY_MAX else []


class _Coordinators:
    """All coordinators of transactions."""

    def __init__(self, connection: Connection, outage: Outage, topic_ids: Sequence[bytes]) -> None:
        self._connection = connection
        self._outage = outage
        self._topic_ids = topic_ids
        self._holder = random.getrandbits(64)

    async def hold(
        self, seconds: float, timeout: float | None, first: Sequence[int] = ()
    ) -> list[object] | None:
        """Ask all coordinators to delay commits for `seconds` from now; 0 ends a hold. Returns their answers,
        or None unless all have answered in time. Those in `first` are asked before the others.
        """
        topic = self._connection.view.topics.get(TRANSACTIONS_TOPIC)
        numbers = range(0 if topic is None else len(topic.partitions))
        answers = await self._ask_each(sorted(numbers, key=lambda each: each not in first), seconds, timeout)
        return None if answers is None else [answers[number] for number in numbers]

    async def hold_only(
        self, numbers: Sequence[int], seconds: float, last: Sequence[object]
    ) -> list[object] | None:
        """As `hold`, for some coordinators. The others keep their `last` answers, so a commit there shows."""
        answers = await self._ask_each(numbers, seconds, seconds)
        return None if answers is None else [answers.get(number, each) for number, each in enumerate(last)]

    async def _ask_each(
        self, numbers: Sequence[int], seconds: float, timeout: float | None
    ) -> dict[int, object] | None:
        calls = (self._ask(number, seconds, timeout) for number in numbers)
        answers: list[object] = await asyncio.gather(*calls, return_exceptions=True)
        errors = [each for each in answers if isinstance(each, BaseException)]
        for error in errors:
            if not (isinstance(error, MillpondError) and is_transient(error)):
                raise error
            if timeout is None:
                self._outage.note_error(error)
        return None if errors else dict(zip(numbers, answers, strict=True))

    async def _ask(self, number: int, seconds: float, timeout: float | None) -> object:
        request = pb.HoldCommitsRequest(
            partition=number, holder=self._holder, hold_ms=round(1000 * seconds), topic_ids=self._topic_ids
        )
        key = TopicPartition(TRANSACTIONS_TOPIC, number)
        deadline = self._connection.deadline(timeout)
        return await ask_leader(self._connection, key, "HoldCommits", request, deadline=deadline)
