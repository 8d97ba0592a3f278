"""Finds "the end" of partitions, for consumers, workers, tables and backups (rule 24).

The end lies behind everything that was committed when the search began. The last stable offset is not enough
for that. A committed transaction may have one half readable in one partition, while its other half waits
behind an open transaction in another partition. So `find_ends` waits for open transactions.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

from millpond._core.backoff import Deadline
from millpond._core.consumer.subscription import Offsets, Stop
from millpond._core.mistaken_times import stop_warning
from millpond._transport.admin.offsets import OffsetAnswer, OffsetQuestion, check_within_log, list_offsets
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import ATTEMPT_SECONDS
from millpond.wire.errors import OperationTimeout
from millpond.wire.records.record import TopicPartition
from millpond.wire.timestamps import milliseconds

_log: Final = logging.getLogger("millpond")

OPEN_SECONDS: Final = 5.0
"""How long to wait for an open transaction that blocks only its own records. The wait is short, because the
transaction may be the caller's own. It is long enough for a transaction that is committed, and only lacks its
markers, to get them.
"""
POLL_SECONDS: Final = 0.01
"""The first interval between two requests to the leaders."""
POLL_SECONDS_MAX: Final = 0.25
_WAITING: Final = "waiting for the transaction that is open"

Logs = dict[TopicPartition, OffsetAnswer]


async def find_ends(connection: Connection, questions: Iterable[OffsetQuestion], deadline: Deadline) -> Logs:
    """Like `list_offsets`, but waits until the currently open transactions have ended. Each `high_watermark`
    is past everything that was committed before the call.

    Raises OperationTimeout if committed records still wait behind an open transaction at the deadline.
    """
    asked = list(questions)
    everything = [question._replace(uncommitted=True) for question in asked]
    written = await list_offsets(connection, everything, deadline)
    # Done if the caller reads uncommitted records anyway, or if no transaction is open.
    if everything == asked or not _blocked_partitions(written, written):
        return written
    logs = await wait_until_stable(connection, asked, written, deadline)
    if _blocked_partitions(written, logs):
        return logs
    # The transactions that we waited for may have written more meanwhile, behind transactions that began
    # later. So wait once more, for at most OPEN_SECONDS.
    written = await list_offsets(connection, everything, with_time_for_one_attempt(connection, deadline))
    if not _blocked_partitions(written, written):
        return written
    until = min(deadline.at, connection.loop.time() + OPEN_SECONDS)
    return await _wait_for_open_transactions(connection, asked, written, deadline, until=until)


async def wait_until_stable(
    connection: Connection, asked: Sequence[OffsetQuestion], written: Logs, deadline: Deadline
) -> Logs:
    """Like `list_offsets`, but waits until all committed records below the ends in `written` can be read.
    Raises as `find_ends`.
    """
    logs = await _wait_for_open_transactions(connection, asked, written, deadline, until=deadline.at)
    for key in _blocked_partitions(written, logs):
        if logs[key].held_records:
            where = f"{key.topic}-{key.partition} at offset {logs[key].stable_end}"
            what = f"{_WAITING} in {where} (see `millpond transaction list`)"
            raise OperationTimeout(what=what, timeout=deadline.timeout)
    return logs


def is_wait_for_transaction(error: OperationTimeout) -> bool:
    """Whether `wait_until_stable` has given up on an open transaction, and not on a broker."""
    return error.what.startswith(_WAITING)


async def written_ends(
    connection: Connection, questions: Iterable[OffsetQuestion], deadline: Deadline
) -> Logs:
    """Like `list_offsets`, but each `high_watermark` includes open transactions."""
    everything = [question._replace(uncommitted=True) for question in questions]
    return await list_offsets(connection, everything, deadline)


async def stop_offsets(
    connection: Connection,
    questions: Iterable[OffsetQuestion],
    ends: Logs,
    stop: Stop | Offsets,
    deadline: Deadline,
) -> dict[TopicPartition, int]:
    """Resolve the option `stop` to the first offset that is not read, which is at most the one in `ends`.

    A partition that a mapping omits is not read. An offset in it must be within the log.
    """
    if isinstance(stop, Mapping):
        for key, end in ends.items():
            check_within_log(key, stop.get(key, 0), end)
        return {key: min(stop.get(key, 0), end.high_watermark) for key, end in ends.items()}
    if isinstance(stop, datetime):
        timed = [question._replace(timestamp=milliseconds(stop)) for question in questions]
        found = await list_offsets(connection, timed, with_time_for_one_attempt(connection, deadline))
        return {key: min(found[key].of_time, end.high_watermark) for key, end in ends.items()}
    if isinstance(stop, int):
        if warning := stop_warning(stop, (end.high_watermark for end in ends.values())):
            _log.warning(warning)
        return {key: min(stop, end.high_watermark) for key, end in ends.items()}
    return {key: end.high_watermark for key, end in ends.items()}


async def ends_of_earlier(
    connection: Connection,
    questions: Iterable[OffsetQuestion],
    ends: Logs,
    before_ms: int,
    deadline: Deadline,
) -> dict[TopicPartition, int]:
    """Return offsets from which no record up to `ends` is from before a time (rule 36).

    If a leader cannot tell in time, those are the `ends` themselves, which only cost more to read.
    """
    stops = {key: end.high_watermark for key, end in ends.items()}
    timed = [question._replace(earlier_than=before_ms) for question in questions]
    with suppress(OperationTimeout):
        found = await list_offsets(connection, timed, with_time_for_one_attempt(connection, deadline))
        for key, log in found.items():
            if log.end_of_earlier is not None:
                stops[key] = min(stops[key], log.end_of_earlier)
    return stops


async def _wait_for_open_transactions(
    connection: Connection,
    asked: Sequence[OffsetQuestion],
    written: Logs,
    deadline: Deadline,
    *,
    until: float,
) -> Logs:
    """Poll until no transaction is open below the ends in `written`. Give up at the time `until`, or after
    OPEN_SECONDS if the open transactions block no other records.
    """
    pause = POLL_SECONDS
    open_until = min(until, connection.loop.time() + OPEN_SECONDS)
    while True:
        await asyncio.sleep(pause)
        pause = min(2 * pause, POLL_SECONDS_MAX)
        logs = await list_offsets(connection, asked, with_time_for_one_attempt(connection, deadline))
        short = _blocked_partitions(written, logs)
        is_held_up = any(logs[key].held_records for key in short)
        if not short or connection.loop.time() >= (until if is_held_up else open_until):
            return logs


def with_time_for_one_attempt(connection: Connection, deadline: Deadline) -> Deadline:
    """Extend a deadline so that the last request also has time for an answer."""
    return deadline._replace(at=max(deadline.at, connection.loop.time() + ATTEMPT_SECONDS))


def _blocked_partitions(written: Mapping[TopicPartition, OffsetAnswer], logs: Logs) -> list[TopicPartition]:
    """Return the partitions whose readers cannot yet get all that was written and is still in the log."""
    return sorted(
        key for key, log in logs.items() if log.stable_end < min(written[key].high_watermark, log.log_end)
    )
