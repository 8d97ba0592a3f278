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
from millpond._transport.connection import Connection
from millpond._transport.producer.transactional import TRANSACTIONS_TOPIC
from millpond._transport.retry import is_transient
from millpond.v1 import backup_pb2 as pb
from millpond.wire.errors import MillpondError, UnsupportedFormat
from millpond.wire.record import TopicPartition

T = TypeVar("T")

HOLD_SECONDS: Final = (3.0, 3.0, 8.0, 8.0)
"""How long each attempt may delay commits. The first are short, since they may meet a fail-over, and all
are well within a client's default timeout.
"""


class Hold(enum.Enum):
    """Whether commits stood still."""

    KEPT = enum.auto()
    BROKEN = enum.auto()
    UNSUPPORTED = enum.auto()


async def between_commits(
    connection: Connection, outage: Outage, topic_ids: Sequence[bytes], read: Callable[[], Awaitable[T]]
) -> tuple[T, Hold]:
    """Call `read` until no transaction commits meanwhile, or no attempt is left. Return its last result.

    `topic_ids`: the topics that it reads; none means all.
    """
    coordinators = _Coordinators(connection, outage, topic_ids)
    for seconds in HOLD_SECONDS:
        # Outages are waited for before anybody is held up.
        if await coordinators.hold(0.0, SHORT_SECONDS if outage.down else None) is None:
            break
        try:
            if (before := await coordinators.hold(seconds, seconds)) is None:
                continue
            found = await read()
            if not before:  # the cluster's first transaction may have come
                await catch_up(connection, connection.deadline(None))
        finally:
            after = await coordinators.hold(0.0, max(seconds, SHORT_SECONDS))
        if before == after:
            return found, Hold.KEPT
    return await read(), Hold.UNSUPPORTED if coordinators.are_too_old else Hold.BROKEN


class _Coordinators:
    """All coordinators of transactions."""

    def __init__(self, connection: Connection, outage: Outage, topic_ids: Sequence[bytes]) -> None:
        self.are_too_old = False
        self._connection = connection
        self._outage = outage
        self._topic_ids = topic_ids
        self._holder = random.getrandbits(64)

    async def hold(self, seconds: float, timeout: float | None) -> list[object] | None:
        """Delay commits for so long from now. Return the answers, or None unless all came in time."""
        topic = self._connection.view.topics.get(TRANSACTIONS_TOPIC)
        numbers = range(0 if topic is None else len(topic.partitions))
        calls = (self._ask(number, seconds, timeout) for number in numbers)
        answers: list[object] = await asyncio.gather(*calls, return_exceptions=True)
        errors = [each for each in answers if isinstance(each, BaseException)]
        for error in errors:
            if isinstance(error, UnsupportedFormat):
                self.are_too_old = True
            elif not (isinstance(error, MillpondError) and is_transient(error)):
                raise error
            elif timeout is None:
                self._outage.note_error(error)
        return None if errors else answers

    async def _ask(self, number: int, seconds: float, timeout: float | None) -> object:
        request = pb.HoldCommitsRequest(
            partition=number, holder=self._holder, hold_ms=round(1000 * seconds), topic_ids=self._topic_ids
        )
        key = TopicPartition(TRANSACTIONS_TOPIC, number)
        deadline = self._connection.deadline(timeout)
        return await ask_leader(self._connection, key, "HoldCommits", request, deadline=deadline)
