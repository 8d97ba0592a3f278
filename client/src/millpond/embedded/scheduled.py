"""Keeps scheduled messages in a log of their own, and adds each to the queue exactly once when it is due.

The log has four kinds of records, and the scheduler's whole state is read from it:

    a message    with the header `due`. Its number is the offset at which it was first written.
    posting      the numbers of messages that go to one place next, and the producer id and sequence of their
                 batch. These let the log recognise the batch if it is produced again after a crash.
    posted       that batch is durable. The next runs of its recurring messages follow in the same batch.
    removed      the numbers of messages that were cancelled.

If several messages have the same id, the one with the highest number replaces the others. A recurring message
keeps its number.

The scheduler has no thread. Due messages are produced by any thread that polls for new records (`Intake.poll`
in `spool`). `queue` cancels, finds and lists them.
"""

from __future__ import annotations

import heapq
import json
import logging
import secrets
import threading
import time
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import islice
from typing import Final, NamedTuple

from millpond._core.queue_messages import ScheduledMessage
from millpond.embedded._places import TOPIC, Places, place_of
from millpond.embedded.columns import BATCH_BYTES_MAX
from millpond.embedded.commits import Commits
from millpond.embedded.partition import Partition, PendingAppend, RawRecord
from millpond.embedded.sending import CRON, DELAYED_AT, DUE, GIVEN, ID
from millpond.wire import companions
from millpond.wire.clocks import LastCorrection
from millpond.wire.errors import MillpondError
from millpond.wire.partitioner import partition_for
from millpond.wire.records.batch import Batch, Producer, encode_batch
from millpond.wire.records.record import Headers
from millpond.wire.schedules import version_of

MESSAGES_MAX: Final = 1_000
"""The most messages that are produced, or moved, in one step. The rest follow at the next `Intake.poll`."""
SPARE_RECORDS: Final = 1_000
"""How many obsolete records may stay in the log, in addition to one for each waiting message."""
PRODUCER_ID_BITS: Final = 62
_NUMBER: Final = "number"
"""The header with a message's number, if the message was written again: moved to the end, or for its next
run.
"""
_PRODUCING: Final = "posting"
_PRODUCED: Final = "posted"
"""The stored names of the records before and after a batch is produced."""
_REMOVED: Final = "removed"
_READ_BYTES: Final = 1 << 20

_logger: Final = logging.getLogger("millpond.embedded")


class _WaitingMessage(NamedTuple):
    """Where a waiting message is in the log of scheduled messages, and its target log (`place`), size, due
    time and id (`name`).
    """

    offset: int
    place: int
    size_bytes: int
    due_ms: int
    name: bytes | None


class _ProduceIntent(NamedTuple):
    """A stored intent to append these scheduled messages to one log, with this producer id and sequence."""

    place: int
    producer_id: int
    sequence: int
    numbers: Sequence[int]


class Scheduler:
    """Appends scheduled messages to their target logs when they are due. Thread-safe."""

    def __init__(self, places: Places, commits: Commits) -> None:
        self._places = places
        self._commits = commits
        self.turn: Final = threading.Lock()
        """While this lock is held, no message is produced."""
        self._is_failing = False
        self._reset_state()

    def _reset_state(self) -> None:
        self._read_to = 0
        self._latest_ms = 0
        """The latest timestamp, or start of a delay, in the log."""
        self._correction = LastCorrection()
        self._due_ahead: list[tuple[int, int]] | None = None
        """A heap of the messages that were delayed while the clock was ahead (rule S5). Each entry has the
        end of the wait, in ms after the clock's correction, and the message's number. None unless
        `_latest_ms` is ahead of the clock.
        """
        self._waiting: dict[int, _WaitingMessage] = {}
        """By number, in the order of their offsets."""
        self._due: list[tuple[int, int]] = []
        """A heap of (due time, number). It may contain messages that are no longer waiting."""
        self._named: dict[bytes, int] = {}
        """The numbers of the waiting messages that have ids."""
        self._replaced: list[int] = []
        """The numbers of messages that were written again just as a newer message with their id replaced
        them. They would come back once the newer one is trimmed away, so `_trim_log` stores their removal
        first.
        """
        self._intent: _ProduceIntent | None = None
        """The batch that is being produced: the log has its `posting` record, but no `posted` record yet."""
        self._producer_id = secrets.randbits(PRODUCER_ID_BITS)
        self._sequences: dict[int, int] = {}

    def produce(self) -> bool:
        """Produce messages that are due, and return whether there were any. Errors are logged, since no
        caller waits for the messages.
        """
        log = self._places.scheduled
        if log is None or not self.turn.acquire(blocking=False):
            return False
        try:
            has_produced = self._produce(log)
        except (MillpondError, OSError) as error:
            if not self._is_failing:
                _logger.error("scheduled messages have to wait: %s", error)  # noqa: TRY400 - a traceback would not help
            self._is_failing = True
            self._reset_state()  # the log may have been truncated
            return False
        finally:
            self.turn.release()
        self._is_failing = False
        return has_produced

    def produce_due(self) -> None:
        """Produce the messages that are due. Raises the errors of an append."""
        with self._own_turn() as log:
            while log is not None and self._produce(log):
                pass

    def cancel(self, names: Sequence[str], if_version: str | None = None) -> list[str]:
        """Remove the messages with these ids in one write, and return the ids that had a message."""
        with self._own_turn() as log:
            numbers = {name: self._named[name.encode()] for name in names if name.encode() in self._named}
            if log is not None and if_version is not None:
                found = {name: _described(self._read_message(log, at)) for name, at in numbers.items()}
                numbers = {name: at for name, at in numbers.items() if found[name].version == if_version}
            if log is not None and numbers:
                self._write(log, [_marker_batch(_REMOVED, json.dumps(list(numbers.values())).encode())])
                self._trim_log(log)
            return list(numbers)

    def erase_outlived(self) -> None:
        """Remove old segments, after moving their waiting messages to the end. Raises the errors of an
        append.
        """
        log = self._places.scheduled
        while log is not None and log.has_outlived_segment(_now_ms()):
            start = log.bounds()[0]
            with self._own_turn():
                self._trim_log(log, is_forced=True)
            if log.bounds()[0] == start:  # the rest is not durable yet
                return

    def find(self, name: str) -> ScheduledMessage | None:
        """Return the waiting message with this id, or None."""
        with self._own_turn() as log:
            number = self._named.get(name.encode())
            return None if log is None or number is None else _described(self._read_message(log, number))

    def first(self, limit: int) -> list[ScheduledMessage]:
        """Return the messages that are due first."""
        with self._own_turn() as log:
            numbers = heapq.nsmallest(limit, self._waiting, key=lambda number: self._waiting[number].due_ms)
            return [] if log is None else [_described(self._read_message(log, each)) for each in numbers]

    def recent(self, end: int, since_ms: int, limit: int) -> tuple[list[tuple[bytes, int]], int | None]:
        """Return the last messages with numbers below `end`, as their values and the starts of their delays.
        Those from before `since_ms` may be left out. Also return the next `end`, if there are more.
        """
        with self._own_turn() as log:
            if log is None:
                return [], None
            start = log.offset_at(since_ms)
            if start <= log.bounds()[0]:  # moved messages have lower numbers, and their times are not known
                start = 0
            numbers = sorted(self._waiting)
            first, last = bisect_left(numbers, start), bisect_left(numbers, end)
            page = numbers[max(first, last - limit) : last]
            records = (self._read_message(log, number) for number in page)
            found = [(record.value or b"", int(record.headers.get(DELAYED_AT, 0))) for record in records]
            return found, page[0] if last - first > limit else None

    def delayed_at_ms(self, name: str) -> int:
        """Return when the delay of the message with this id began, or 0."""
        with self._own_turn() as log:
            if log is None or (number := self._named.get(name.encode())) is None:
                return 0
            return int(self._read_message(log, number).headers.get(DELAYED_AT, 0))

    @contextmanager
    def _own_turn(self) -> Iterator[Partition | None]:
        """Yield the log, if there is one, while the state is current and no batch is being produced."""
        with self.turn:
            try:
                if (log := self._places.scheduled) is not None:
                    self._catch_up(log)
                    if self._intent is not None:
                        self._complete_intent(log, self._intent)
                yield log
            except (MillpondError, OSError):
                self._reset_state()  # the log may have been truncated
                raise

    def _produce(self, log: Partition) -> bool:
        """Produce one step's worth of due messages, and return whether there were any. An intent that a crash
        or an error has left unfinished comes first. The caller holds `turn`.
        """
        self._catch_up(log)
        if self._intent is not None:
            self._complete_intent(log, self._intent)
            return True
        self._follow_clock_ahead(log)
        due = self._take_due()
        for place, numbers in due.items():
            sequence = self._sequences.get(place, 0)
            self._sequences[place] = (sequence + len(numbers)) % (1 << 31)
            intent = _ProduceIntent(place, self._producer_id, sequence, numbers)
            self._write(log, [_marker_batch(_PRODUCING, json.dumps(intent).encode())])
            self._complete_intent(log, intent)
        if due:
            self._trim_log(log)
        return bool(due)

    def _follow_clock_ahead(self, log: Partition) -> None:
        """Keep messages from waiting too long for due times that were stored while the clock was ahead
        (rules S3 and S5).
        """
        now_ms = _now_ms()
        waited_ms = self._correction.waited_ms(self._latest_ms, now_ms, time.monotonic())
        if waited_ms is None:
            self._due_ahead = None
            return
        if self._due_ahead is None:
            self._due_ahead = self._review(log, now_ms, waited_ms)
        while self._due_ahead and self._due_ahead[0][0] <= waited_ms:
            heapq.heappush(self._due, (now_ms, heapq.heappop(self._due_ahead)[1]))

    def _review(self, log: Partition, now_ms: int, waited_ms: int) -> list[tuple[int, int]]:
        """Correct the next runs of recurring messages, and return the other messages whose stored due times
        are too late, as entries of `_due_ahead`.
        """
        from millpond._jobs.delays import wait_left_ms  # noqa: PLC0415 - msgspec

        delayed = list[tuple[int, int]]()
        corrected = list[Batch]()
        for number, waiting in self._waiting.items():
            if waiting.due_ms <= now_ms:
                continue
            record = self._read_message(log, number)
            if CRON not in record.headers:
                delayed_at_ms = int(record.headers.get(DELAYED_AT, 0))
                left_ms = wait_left_ms(record.value, delayed_at_ms, waiting.due_ms, now_ms, waited_ms)
                if left_ms is not None:
                    delayed.append((waited_ms + left_ms, number))
            elif (headers := _corrected_run(record, number, now_ms)) is not None:
                corrected.append(encode_batch([record.value], now_ms, keys=[record.key], headers=[headers]))
        if corrected:
            self._write(log, corrected)
        return sorted(delayed)

    def _catch_up(self, log: Partition) -> None:
        while records := log.read(max(self._read_to, log.bounds()[0]), _READ_BYTES):
            for record in records:
                self._apply(record)
            self._read_to = records[-1].offset + 1

    def _apply(self, record: RawRecord) -> None:
        """Apply one record of the log to the state. The module's docstring lists the four kinds."""
        headers = record.headers
        self._latest_ms = max(self._latest_ms, record.timestamp, int(headers.get(DELAYED_AT, 0)))
        if (due := headers.get(DUE)) is not None:
            due_ms, priority = due.decode().split()
            number = int(headers.get(_NUMBER) or record.offset)
            place = place_of(priority)
            count = len(self._places.partitions)
            if place is None:
                place = number % count if record.key is None else partition_for(record.key, count)
            size_bytes = len(record.key or b"") + len(record.value or b"") + sum(map(len, headers.values()))
            self._add(number, _WaitingMessage(record.offset, place, size_bytes, int(due_ms), headers.get(ID)))
        elif (removed := headers.get(_REMOVED)) is not None:
            for number in json.loads(removed):
                self._remove(number)
        elif (intent := headers.get(_PRODUCING)) is not None:
            self._intent = _ProduceIntent(*json.loads(intent))
        # The remaining kind is `posted`, which completes the intent.
        elif self._intent is not None:
            for number in self._intent.numbers:
                self._remove(number)
            self._intent = None

    def _add(self, number: int, message: _WaitingMessage) -> None:
        """Make a message wait. Of two messages with the same id, the one with the higher number stays."""
        if message.name is not None:
            other = self._named.get(message.name, number)
            if other > number:
                self._replaced.append(number)
                return
            if other < number and (self._intent is None or other not in self._intent.numbers):
                self._remove(other)
            self._named[message.name] = number
        if (before := self._waiting.pop(number, None)) is None or before.due_ms != message.due_ms:
            if before is not None:  # its next run was corrected
                self._due = sorted(each for each in self._due if each[1] != number)
            heapq.heappush(self._due, (message.due_ms, number))
        self._waiting[number] = message

    def _remove(self, number: int) -> None:
        message = self._waiting.pop(number, None)
        if message is not None and message.name is not None and self._named.get(message.name) == number:
            del self._named[message.name]
        if len(self._due) > 2 * len(self._waiting) + SPARE_RECORDS:
            self._due = [each for each in self._due if each[1] in self._waiting]
            heapq.heapify(self._due)

    def _take_due(self) -> dict[int, list[int]]:
        """The numbers of the next messages that are due, by place, in the order of their times."""
        now_ms = _now_ms()
        due = dict[int, list[int]]()
        # The set drops repetitions, because `_follow_clock_ahead` pushes numbers that are in the heap
        # already.
        taken, size_bytes = set[int](), 0
        while self._due and self._due[0][0] <= now_ms:
            if len(taken) >= MESSAGES_MAX or size_bytes >= BATCH_BYTES_MAX:
                break
            _, number = heapq.heappop(self._due)
            if (waiting := self._waiting.get(number)) is not None and number not in taken:
                due.setdefault(waiting.place, []).append(number)
                taken.add(number)
                size_bytes += waiting.size_bytes
        return due

    def _complete_intent(self, log: Partition, intent: _ProduceIntent) -> None:
        """Append an intent's batch, then mark it as produced. Both are synced, whatever the flush setting."""
        found = {each: self._read_message(log, each) for each in intent.numbers if each in self._waiting}
        records = list(found.values())
        # There are none if files of the log were lost.
        if records:
            batch = encode_batch(
                [record.value for record in records],
                _now_ms(),
                keys=[record.key for record in records],
                headers=[_produced_headers(record) for record in records],
                producer=Producer(intent.producer_id, 0, intent.sequence),
            )
            self._wait_durable(self._places.at(intent.place).append_once(batch))
        runs = [(record, _next_run(record, each)) for each, record in found.items() if CRON in record.headers]
        marker = encode_batch(
            [None, *(record.value for record, _ in runs)],
            _now_ms(),
            keys=[None, *(record.key for record, _ in runs)],
            headers=[Headers([(_PRODUCED, b"")]), *(headers for _, headers in runs)],
        )
        self._write(log, [marker])

    def _trim_log(self, log: Partition, *, is_forced: bool = False) -> None:
        """Trim obsolete records. If the oldest waiting messages hold back too many, move them to the end."""
        spent = self._read_to - self._first_offset() - len(self._waiting)
        is_held_back = spent > len(self._waiting) + SPARE_RECORDS
        if is_held_back or (is_forced and self._waiting):
            moved = list[Batch]()
            size_bytes = 0
            for number, waiting in islice(self._waiting.items(), 2 * MESSAGES_MAX):
                record = self._read_message(log, number)
                headers = Headers([*_headers_without(record, _NUMBER), (_NUMBER, b"%d" % number)])
                moved.append(encode_batch([record.value], _now_ms(), keys=[record.key], headers=[headers]))
                if (size_bytes := size_bytes + waiting.size_bytes) >= 2 * BATCH_BYTES_MAX:
                    break
            self._write(log, moved)
        while replaced := self._replaced:
            self._replaced = []
            self._write(log, [_marker_batch(_REMOVED, json.dumps(replaced).encode())])
        with log.lock:
            first_offset = min(self._first_offset(), log.log.durable_end)
            is_large = first_offset - log.log.log_start > SPARE_RECORDS or log.log.size_bytes > _READ_BYTES
            if is_large or is_forced:
                log.log.trim(first_offset)

    def _first_offset(self) -> int:
        """The offset of the oldest record that is still needed: the first waiting message, or else
        the end.
        """
        return next((waiting.offset for waiting in self._waiting.values()), self._read_to)

    def _read_message(self, log: Partition, number: int) -> RawRecord:
        return log.read(self._waiting[number].offset, 1)[0]

    def _write(self, log: Partition, batches: Sequence[Batch]) -> None:
        self._wait_durable(log.append(batches))
        self._catch_up(log)

    def _wait_durable(self, ticket: PendingAppend | None) -> None:
        for error in self._commits.wait([] if ticket is None else [ticket]).values():
            raise error


def _produced_headers(record: RawRecord) -> Headers:
    """Return the headers with which a scheduled message enters the queue."""
    stored = _headers_without(record, DUE, _NUMBER, ID, CRON, DELAYED_AT)
    items = [(name.removeprefix(GIVEN), value) for name, value in stored]
    if CRON in record.headers:
        due_ms, (_, _, ttl_ms) = int(record.headers[DUE].split()[0]), json.loads(record.headers[CRON])
        items.append((companions.DUE, b"%d" % due_ms))
        if ttl_ms:
            items.append((companions.EXPIRES, b"%d" % (due_ms + ttl_ms)))
    return Headers(items)


def _next_run(record: RawRecord, number: int) -> Headers:
    """Return the headers of a recurring message's next run. Missed runs are skipped (rule S3)."""
    from millpond_broker.core.schedules.runs import run_after  # noqa: PLC0415 - it loads the library for cron

    (due_ms, priority), (cron, timezone, _) = record.headers[DUE].split(), json.loads(record.headers[CRON])
    next_ms = run_after(cron, timezone, int(due_ms), _now_ms())
    changed = {DUE: b"%d %s" % (next_ms, priority), _NUMBER: b"%d" % number, companions.LAST_RUN: due_ms}
    return Headers([*_headers_without(record, *changed), *changed.items()])


def _corrected_run(record: RawRecord, number: int, now_ms: int) -> Headers | None:
    """Return the headers of a recurring message with an earlier next run, if its own is too late."""
    from millpond_broker.core.schedules.runs import corrected_run  # noqa: PLC0415 - as above

    (due_ms, priority), (cron, timezone, _) = record.headers[DUE].split(), json.loads(record.headers[CRON])
    last_ms = int(record.headers.get(companions.LAST_RUN) or 0)
    if (next_ms := corrected_run(cron, timezone, last_ms, int(due_ms), now_ms)) is None:
        return None
    changed = {DUE: b"%d %s" % (next_ms, priority), _NUMBER: b"%d" % number}
    return Headers([*_headers_without(record, *changed), *changed.items()])


def _described(record: RawRecord) -> ScheduledMessage:
    due_ms, priority = record.headers[DUE].decode().split()
    cron, timezone, _ = json.loads(record.headers.get(CRON, b'["", "", null]'))
    headers = _produced_headers(record)
    parts = (
        record.key or b"",
        record.value or b"",
        *(name.encode() + value for name, value in headers.multi_items()),
    )
    when = (cron, timezone) if cron else int(due_ms)
    return ScheduledMessage(
        topic=TOPIC,
        id=record.headers.get(ID, b"").decode(),
        at=datetime.fromtimestamp(int(due_ms) / 1000, UTC),
        key=record.key,
        size_bytes=sum(map(len, parts)),
        priority=priority,
        cron=cron,
        timezone=timezone,
        reason="",
        version=version_of(record.value, record.key, headers.multi_items(), priority=priority, when=when),
        value=record.value,
        headers=dict(headers),
    )


def _marker_batch(name: str, content: bytes) -> Batch:
    return encode_batch([None], _now_ms(), headers=[Headers([(name, content)])])


def _headers_without(record: RawRecord, *names: str) -> list[tuple[str, bytes]]:
    return [header for header in record.headers.multi_items() if header[0] not in names]


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
