"""Reads a cluster's state while no scheduled message is on its way to its topic (rule 60).

Such a message would be in a snapshot twice: as a record, and as one that waits. `backup/_moment.py` calls
this.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from millpond._transport.backup.calls import ask_leader
from millpond._transport.backup.outage import Outage
from millpond._transport.connection import Connection
from millpond._transport.retry import is_transient
from millpond.v1 import backup_pb2 as pb
from millpond.wire.errors import MillpondError, UnsupportedFormat
from millpond.wire.record import TopicPartition
from millpond.wire.schedules import SCHEDULED_TOPIC

T = TypeVar("T")

HOLD_SECONDS: Final = 3.0
"""How long due messages wait at most, if the reading is slow or its program dies."""
SLOW_HOLD_SECONDS: Final = 20.0
"""The same after an attempt that has outlasted its hold, as on overloaded brokers."""
ASK_SECONDS: Final = 2.0
ATTEMPTS: Final = 2


async def while_nothing_is_due(
    connection: Connection, outage: Outage, read: Callable[[], Awaitable[T]]
) -> tuple[T, bool]:
    """Call `read` while due messages wait, and once more if a hold was lost. Returns its last result, and
    whether no message was on its way meanwhile.

    A message that cannot reach its topic is no reason to have no snapshot, so this does not wait for it.
    """
    holder = random.getrandbits(64)
    attempts = 0
    hold_s = HOLD_SECONDS
    while True:
        attempts += 1
        if outage.affects(SCHEDULED_TOPIC):
            return await read(), False
        began = connection.loop.time()
        before = await _hold(connection, holder, hold_s)
        try:
            found = await read()
        finally:
            after = await _hold(connection, holder, 0.0)
        is_settled = all(answer is not None and answer.is_settled for answer in before)
        # Each answer has a coordinator's leader epoch and count of batches, so equal answers mean no batch.
        is_exact = is_settled and before == after
        is_blocked = any(answer is not None and not answer.is_settled for answer in before)
        if is_exact or is_blocked or attempts == ATTEMPTS:
            return found, is_exact
        have_all_answered = None not in (*before, *after)
        if have_all_answered and connection.loop.time() - began >= hold_s:
            hold_s = SLOW_HOLD_SECONDS


async def _hold(connection: Connection, holder: int, seconds: float) -> list[pb.HoldScheduledResponse | None]:
    """Return the answer of each coordinator, or None for one that has given none in time."""

    async def ask(number: int) -> pb.HoldScheduledResponse | None:
        request = pb.HoldScheduledRequest(partition=number, holder=holder, hold_ms=round(1000 * seconds))
        key = TopicPartition(SCHEDULED_TOPIC, number)
        deadline = connection.deadline(ASK_SECONDS)
        try:
            answer: pb.HoldScheduledResponse = await ask_leader(
                connection, key, "HoldScheduled", request, deadline=deadline
            )
        except UnsupportedFormat:  # an older broker cannot hold them
            return pb.HoldScheduledResponse(is_settled=False)
        except MillpondError as error:
            if not is_transient(error):
                raise
            return None
        return answer

    topic = connection.view.topics.get(SCHEDULED_TOPIC)
    numbers = range(0 if topic is None else len(topic.partitions))
    answers = await asyncio.gather(*map(ask, numbers), return_exceptions=True)
    for answer in answers:
        if isinstance(answer, BaseException):
            raise answer
    return [answer for answer in answers if not isinstance(answer, BaseException)]
