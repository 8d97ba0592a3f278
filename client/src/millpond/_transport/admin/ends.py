"""Finds "the end" of partitions, for consumers, workers, tables and backups (rule 24).

The last stable offset will not do. Behind an open transaction may lie one half of a committed one, whose
other half is readable in another partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from millpond._core.retry import Deadline
from millpond._transport.admin.offsets import OffsetAnswer, OffsetQuestion, list_offsets
from millpond._transport.connection import Connection
from millpond._transport.retry import ATTEMPT_SECONDS
from millpond.wire.errors import OperationTimeout
from millpond.wire.record import TopicPartition

OPEN_SECONDS: Final = 5.0
"""How long a transaction is waited for that holds up nothing but its own records. It may be the caller's. One
that is committed has its markers by then.
"""
POLL_SECONDS: Final = 0.01
"""The first interval between two requests to the leaders."""
POLL_SECONDS_MAX: Final = 0.25

Logs = dict[TopicPartition, OffsetAnswer]


async def find_ends(connection: Connection, questions: Iterable[OffsetQuestion], deadline: Deadline) -> Logs:
    """As `list_offsets`, but once the transactions that are open now have ended. Each `high_watermark` lies
    behind everything that was committed before the call.

    Raises OperationTimeout if committed records still wait behind an open transaction at the deadline.
    """
    asked = list(questions)
    everything = [question._replace(uncommitted=True) for question in asked]
    written = await list_offsets(connection, everything, deadline)
    if everything == asked or not _short_of(written, written):
        return written
    logs = await _wait(connection, asked, written, deadline, until=deadline.at)
    if short := _short_of(written, logs):
        for key in short:
            if logs[key].held_records:
                where = f"{key.topic}-{key.partition} at offset {logs[key].stable_end}"
                what = (
                    f"waiting for the transaction that is open in {where} (see `millpond transaction list`)"
                )
                raise OperationTimeout(what=what, timeout=deadline.timeout)
        return logs
    # What those transactions have written meanwhile may lie behind others, which began later.
    written = await list_offsets(connection, everything, _for_a_look(connection, deadline))
    if not _short_of(written, written):
        return written
    until = min(deadline.at, connection.loop.time() + OPEN_SECONDS)
    return await _wait(connection, asked, written, deadline, until=until)


async def _wait(
    connection: Connection,
    asked: Sequence[OffsetQuestion],
    written: Logs,
    deadline: Deadline,
    *,
    until: float,
) -> Logs:
    """Ask until no transaction is open in what was written. Give up at the time `until`, or after
    OPEN_SECONDS if they hold up no other records.
    """
    pause, patience = POLL_SECONDS, min(until, connection.loop.time() + OPEN_SECONDS)
    while True:
        await asyncio.sleep(pause)
        pause = min(2 * pause, POLL_SECONDS_MAX)
        logs = await list_offsets(connection, asked, _for_a_look(connection, deadline))
        short = _short_of(written, logs)
        is_held_up = any(logs[key].held_records for key in short)
        if not short or connection.loop.time() >= (until if is_held_up else patience):
            return logs


def _for_a_look(connection: Connection, deadline: Deadline) -> Deadline:
    """Extend a deadline so that the last request also has time for an answer."""
    return deadline._replace(at=max(deadline.at, connection.loop.time() + ATTEMPT_SECONDS))


def _short_of(written: Mapping[TopicPartition, OffsetAnswer], logs: Logs) -> list[TopicPartition]:
    """Return the partitions whose readers cannot yet get all that was written and is still in the log."""
    return sorted(
        key for key, log in logs.items() if log.stable_end < min(written[key].high_watermark, log.log_end)
    )
