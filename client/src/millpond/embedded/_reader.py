"""Reads an embedded queue as a log, for groups of consumers that commit their offsets."""

from __future__ import annotations

import logging
import time
from collections.abc import Generator, Mapping, Sequence
from datetime import datetime
from typing import Final, NamedTuple

from millpond._core.consumer.arrow import ArrowRecords
from millpond._core.consumer.options import check_choice, checked_stop
from millpond._core.consumer.record_batch import PackedBatch
from millpond._core.consumer.subscription import Stop
from millpond.embedded._consumer import Consumer, Polling
from millpond.embedded._places import TOPIC, place_of_record, priority_at
from millpond.embedded._store import Store
from millpond.embedded.partition import RawRecord
from millpond.embedded.spool import POLL_SECONDS
from millpond.embedded.stats import GroupStats, QueueStats, lag_records, partition_stats, with_shares
from millpond.embedded.stopping import Stops, records_before
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import (
    ClientClosed,
    CorruptBatch,
    InvalidRecord,
    OffsetOutOfRange,
    UnknownPartition,
)
from millpond.wire.names import check_group_name
from millpond.wire.records.record import NO_HEADERS, mark_consumed
from millpond.wire.timestamps import milliseconds

_READ_BYTES: Final = 1 << 20
_logger = logging.getLogger("millpond.embedded")


class _Reading(NamedTuple):
    """One call of `consume`."""

    group: str
    positions: dict[int, int | None]
    """The next offset by place. None: the log start, wherever that is."""
    raises_on_gap: bool
    follows_priorities: bool
    """Whether to read the logs of priorities that appear later."""


class Reader:
    """The consumers' side of a queue. `Queue` describes the arguments and errors."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def consume(
        self,
        group: str,
        partitions: Sequence[int] | None,
        timeout: Duration | None,
        stop: Stop | None,
        on_gap: str,
    ) -> Consumer:
        """Check the arguments and fix the positions now, and return an iterator that reads later."""
        check_group_name(group)
        check_choice("on_gap", on_gap, ("warn", "raise"))
        for number in partitions or ():
            self._check_partition(number)
        timeout = in_seconds(timeout)
        if timeout is not None and not timeout >= 0:
            raise ValueError(f"timeout must be at least 0, not {timeout}")
        stop = checked_stop(stop)
        stops = None if stop is None else Stops(stop, self._store.shield.run(self._end_offsets))
        places = self._store.places.messages if partitions is None else partitions
        positions = self._store.shield.run(self._start_offsets, group, list(places))
        reading = _Reading(
            group, positions, on_gap == "raise", follows_priorities=partitions is None and not stops
        )
        polling = Polling()
        return Consumer(self._iterate_records(reading, timeout, stops, polling), polling)

    def read_all(self, stop: Stop) -> ArrowRecords:
        """Read all logs of messages up to `stop`."""
        checked_stop(stop)
        before_ms = milliseconds(stop) if isinstance(stop, datetime) else None
        ends = self._store.shield.run(self._end_offsets, before_ms)
        return records_before(
            Stops(stop, ends), lambda place, offset: self._store.shield.run(self._read_packed, place, offset)
        )

    def _read_packed(self, place: int, offset: int) -> list[PackedBatch]:
        with self._store.tracked_call():
            return self._store.places.messages[place].read_packed(offset, _READ_BYTES)

    def _end_offsets(self, before_ms: int | None = None) -> dict[int, int]:
        """Return where each log ends, or where its records from before a time do."""
        with self._store.tracked_call():
            self._store.intake.take_in()
            return {
                place: log.readable_end if before_ms is None else log.end_of_earlier(before_ms)
                for place, log in self._store.places.messages.items()
            }

    def _start_offsets(self, group: str, places: Sequence[int]) -> dict[int, int | None]:
        with self._store.tracked_call():
            return {place: self._committed(group, place) for place in places}

    def _committed(self, group: str, place: int) -> int | None:
        """Return where a group continues in a log. None: at its start, wherever that is."""
        committed = self._store.offsets.get(group, place)
        is_later_priority = priority_at(place) != "normal" and self._store.offsets.get(group, 0) is not None
        return 0 if committed is None and is_later_priority else committed

    def _iterate_records(
        self,
        reading: _Reading,
        timeout: float | None,
        stops: Stops | None,
        polling: Polling,
    ) -> Generator[RawRecord | None]:
        # A damaged partition is dropped, and its error is raised only once the others have no more records.
        damage: CorruptBatch | None = None
        group, positions = reading.group, reading.positions
        places = set(positions)
        idle_since = time.monotonic()
        while positions or damage is not None:
            arrivals = self._store.arrivals.count
            handed_out = 0
            if reading.follows_priorities:
                positions |= dict.fromkeys(self._store.places.messages.keys() - places, 0)
                places.update(positions)
            for number in list(positions):
                try:
                    position, records = self._store.shield.run(self._read, reading, number)
                except ClientClosed:
                    return
                except OffsetOutOfRange as error:
                    if error.remedy is None:
                        continue  # retention has run meanwhile; the next round finds the new log start
                    yield from polling.end()  # a poll first returns the records that it has
                    raise
                except CorruptBatch as error:
                    _logger.error(  # noqa: TRY400 - a traceback would not help
                        "group %s cannot continue in partition %d: %s", group, number, error
                    )
                    damage = damage or error
                    del positions[number]
                    continue
                positions[number] = position
                is_last = False
                if stops is not None:
                    records, is_last = stops.cut(number, records)
                for record in records:
                    if self._store.closing or self._store.is_forked():
                        break  # the next read ends the iteration or raises ForkedClient
                    yield record
                    positions[number] = record.offset + 1
                    handed_out += 1
                if is_last and not self._store.is_forked():
                    del positions[number]
            if handed_out:
                idle_since = time.monotonic()
            elif damage is not None:
                yield from polling.end()  # a poll first returns the records that it has
                raise damage
            elif stops is None and not (yield from self._idle(arrivals, idle_since, timeout, polling)):
                return

    def _idle(
        self, arrivals: int, idle_since: float, timeout: float | None, polling: Polling
    ) -> Generator[None, None, bool]:
        """As `_await_arrival`, but end a running poll if its time is up first."""
        poll_timeout = None if polling.wait_until is None else polling.wait_until - idle_since
        if poll_timeout is None or (timeout is not None and timeout <= poll_timeout):
            return self._await_arrival(arrivals, idle_since, timeout)
        if not self._await_arrival(arrivals, idle_since, poll_timeout):
            yield from polling.end()
        return True

    def _read(self, reading: _Reading, place: int) -> tuple[int, list[RawRecord]]:
        """Read the next records of a log. Returns their position too."""
        with self._store.tracked_call():
            self._store.intake.poll()
            position = self._position_in_log(reading, place)
            records = self._store.places.messages[place].read(position, _READ_BYTES)
            return position, [
                it
                if it.headers is NO_HEADERS or (marked := mark_consumed(it.headers)) is it.headers
                else it._replace(headers=marked)
                for it in records
            ]

    def _await_arrival(self, arrivals: int, idle_since: float, timeout: float | None) -> bool:
        """Wait for new records. Returns False when the time is up or the queue is closing."""
        while not self._store.closing:
            left = None if timeout is None else idle_since + timeout - time.monotonic()
            if self._store.arrivals.wait(arrivals, POLL_SECONDS if left is None else min(left, POLL_SECONDS)):
                return not self._store.closing
            if self._store.shield.run(self._store.intake.poll):  # other processes have produced records
                return True
            if left is not None and left <= 0:
                return False
        return False

    def commit(self, group: str, record: RawRecord) -> None:
        """Store the offset after `record` for a group. Call it in the store's shield."""
        with self._store.tracked_call():
            if record.topic == TOPIC:
                self._check_partition(record.partition)
            place = place_of_record(record.topic, record.partition)
            logs = self._store.places.messages
            if place is None or place not in logs or not 0 <= record.offset < logs[place].bounds()[1]:
                raise InvalidRecord(
                    reason=f"{record.topic}-{record.partition} offset {record.offset} is not in this queue"
                )
            offsets = {place: record.offset + 1}
            if self._store.offsets.get(group, 0) is None:
                # Store where the group begins in the other logs, so that a later gap there is noticed.
                others = (each for each in logs if self._store.offsets.get(group, each) is None)
                offsets = {each: logs[each].bounds()[0] for each in others} | offsets
            self._store.offsets.commit(group, offsets)

    def stats(self) -> QueueStats:
        """Measure the partitions, and the lag of each group. Call it in the store's shield."""
        with self._store.tracked_call():
            logs = [partition_stats(place, log) for place, log in self._store.places.messages.items()]
            groups = {
                group: GroupStats(_by_name(committed), _by_name(lag_records(committed, logs)))
                for group, committed in self._store.offsets.groups().items()
            }
            return QueueStats(with_shares(logs[: len(self._store.data)]), groups)

    def _position_in_log(self, reading: _Reading, place: int) -> int:
        """Return the next offset to read. Raises OffsetOutOfRange for a gap that is not allowed."""
        log = self._store.places.messages[place]
        position = reading.positions[place]
        log_start, log_end = log.bounds()
        if position is None or position >= log_start:
            return log_start if position is None else position
        topic, partition = log.log.partition
        error = OffsetOutOfRange(
            topic=topic, partition=partition, offset=position, log_start=log_start, log_end=log_end
        )
        if reading.raises_on_gap:
            error.remedy = (
                "To skip the deleted records, consume with on_gap='warn' until the group has committed"
            )
            raise error
        _logger.warning("group %s skips %d deleted records: %s", reading.group, log_start - position, error)
        return log_start

    def _check_partition(self, number: int) -> None:
        if not 0 <= number < len(self._store.data):
            raise UnknownPartition(topic=TOPIC, partition=number, partitions=len(self._store.data))


def _by_name(by_place: Mapping[int, int]) -> dict[int | str, int]:
    """Replace the numbers of the priorities' logs by their names."""
    return {
        place if priority_at(place) == "normal" else priority_at(place): it for place, it in by_place.items()
    }
