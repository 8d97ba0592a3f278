"""Reads a cluster's state while no scheduled message is on its way to its topic (rule 60).

Such a message would be in a snapshot twice: as a record, and as one that waits.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, TypeVar

from millpond._transport.backup.calls import ask_leader, has_arrived
from millpond._transport.backup.holding import Hold
from millpond._transport.backup.outage import Outage
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import is_transient
from millpond.v1 import backup_pb2 as pb
from millpond.wire.errors import MillpondError, UnknownTopic
from millpond.wire.records.record import TopicPartition
from millpond.wire.schedules import SCHEDULED_TOPIC

T = TypeVar("T")

HOLD_SECONDS: Final = 3.0
"""How long due messages wait at most, if the reading is slow or its program dies."""
SLOW_HOLD_SECONDS: Final = 20.0
"""The same after an attempt that has outlasted its hold, as on overloaded brokers."""
ASK_SECONDS: Final = 2.0
ATTEMPTS: Final = 3

_Answers = Sequence[pb.HoldScheduledResponse | None]
"""The answer of each coordinator, or None for one that has given none in time."""


async def while_nothing_is_due(
    connection: Connection, outage: Outage, topics: Container[str], read: Callable[[], Awaitable[T]]
) -> tuple[T, Hold]:
    """Call `read` while due messages wait, and again if one may have arrived in the `topics` meanwhile.
    Returns its last result, and whether the hold was kept.

    A batch that cannot reach its topic does not break the hold, since its messages only wait.
    """
    coordinators = _Coordinators(connection)
    attempts = 0
    hold_s = HOLD_SECONDS
    while True:
        attempts += 1
        if outage.affects(SCHEDULED_TOPIC):
            return await read(), Hold.BROKEN
        began = connection.loop.time()
        keeps_holding = False
        try:
            before = await coordinators.hold(hold_s)
            found = await read()
            has_arrivals = await coordinators.may_have_arrived(before, topics, outage)
            # The next attempt finds that batch closed. Without a hold in between, it would find later ones.
            keeps_holding = has_arrivals and attempts < ATTEMPTS
        finally:
            after = [] if keeps_holding else await coordinators.hold(0.0)
        have_all_answered = None not in (*before, *after)
        if have_all_answered and not has_arrivals and _counts(before) == _counts(after):
            return found, Hold.KEPT
        if attempts == ATTEMPTS:
            return found, Hold.BROKEN
        if have_all_answered and connection.loop.time() - began >= hold_s:
            hold_s = SLOW_HOLD_SECONDS


def _counts(answers: _Answers) -> list[tuple[int, int]]:
    """Return what stays the same for as long as no coordinator sends another batch."""
    return [(answer.leader_epoch, answer.batches) for answer in answers if answer is not None]


class _Coordinators:
    """All coordinators of scheduled messages."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._holder = random.getrandbits(64)

    async def hold(self, seconds: float) -> _Answers:
        """Ask all coordinators to delay due messages for `seconds` from now; 0 ends a hold."""
        topic = self._connection.view.topics.get(SCHEDULED_TOPIC)
        numbers = range(0 if topic is None else len(topic.partitions))
        return await _gather(self._ask(number, seconds) for number in numbers)

    async def _ask(self, number: int, seconds: float) -> pb.HoldScheduledResponse | None:
        request = pb.HoldScheduledRequest(
            partition=number, holder=self._holder, hold_ms=round(1000 * seconds)
        )
        key = TopicPartition(SCHEDULED_TOPIC, number)
        deadline = self._connection.deadline(ASK_SECONDS)
        with self._unless_unanswered():
            answer: pb.HoldScheduledResponse = await ask_leader(
                self._connection, key, "HoldScheduled", request, deadline=deadline
            )
            return answer
        return None

    async def may_have_arrived(self, answers: _Answers, topics: Container[str], outage: Outage) -> bool:
        """Whether one of the `topics` may have a batch that was still open in these answers."""
        batches = [batch for answer in answers if answer is not None for batch in answer.open]
        if not batches:
            return False
        names = {
            topic.topic_id: name for name, topic in self._connection.view.topics.items() if name in topics
        }
        calls = []
        for batch in batches:
            if batch.topic_id in names:
                key = TopicPartition(names[batch.topic_id], batch.partition)
                if key not in outage.down:  # otherwise the snapshot lacks that partition's latest records
                    calls.append(self._may_have(key, batch))
        return any(await _gather(calls))

    async def _may_have(self, key: TopicPartition, batch: pb.SentBatch) -> bool:
        deadline = self._connection.deadline(ASK_SECONDS)
        with suppress(UnknownTopic), self._unless_unanswered():
            return await has_arrived(self._connection, key, batch.producer_id, batch.sequence, deadline)
        return True

    @contextmanager
    def _unless_unanswered(self) -> Iterator[None]:
        """Leave the block without an error if a broker is down."""
        try:
            yield
        except MillpondError as error:
            if not is_transient(error):
                raise


async def _gather(calls: Iterable[Awaitable[T]]) -> list[T]:
    """Return the results of all calls. An error is raised only once all have ended."""
    results = []
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results
