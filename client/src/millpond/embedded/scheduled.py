"""Scheduled messages wait in a log of their own, and each enters the queue exactly once when it is due.

The log has three kinds of records, and the scheduler's whole state is read from it:

    a message    with the header `due`. Its number is the offset at which it was first written.
    posting      the numbers of messages that go to one place next, and the producer id and sequence of their
                 batch. These let the log recognise the batch if it is posted again after a crash.
    posted       that batch is durable.

There is no thread: whoever looks for records posts what is due (`Intake.look`).
"""

from __future__ import annotations

import heapq
import json
import logging
import secrets
import threading
import time
from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

from millpond.embedded.columns import BATCH_BYTES_MAX
from millpond.embedded.commits import Commits
from millpond.embedded.lanes import Lanes, place_of
from millpond.embedded.partition import Partition, PendingAppend, RawRecord
from millpond.embedded.sending import DUE
from millpond.wire.batch import Batch, Producer, encode_batch
from millpond.wire.errors import MillpondError
from millpond.wire.partitioner import partition_for
from millpond.wire.record import Headers

MESSAGES_MAX: Final = 1_000
"""The most messages that are posted, or moved, in one step. The rest follow at the next `Intake.look`."""
SPARE_RECORDS: Final = 1_000
"""How many obsolete records may stay in the log, in addition to one for each waiting message."""
PRODUCER_ID_BITS: Final = 62
_NUMBER: Final = "number"
"""Header of a message that was moved to the end of the log."""
_POSTING: Final = "posting"
_POSTED: Final = "posted"
_READ_BYTES: Final = 1 << 20

_logger: Final = logging.getLogger("millpond.embedded")


class _WaitingMessage(NamedTuple):
    offset: int
    place: int
    size_bytes: int


class _PostingIntent(NamedTuple):
    """A stored intent to append these scheduled messages to one log, with this producer id and sequence."""

    place: int
    producer_id: int
    sequence: int
    numbers: Sequence[int]


class Scheduler:
    """Appends scheduled messages to their target logs when they are due. Thread-safe."""

    def __init__(self, lanes: Lanes, commits: Commits) -> None:
        self._lanes = lanes
        self._commits = commits
        self.turn: Final = threading.Lock()
        """While this lock is held, no message is posted."""
        self._has_trouble = False
        self._reset_state()

    def _reset_state(self) -> None:
        self._read_to = 0
        self._waiting: dict[int, _WaitingMessage] = {}
        """By number, in the order of their offsets."""
        self._due: list[tuple[int, int]] = []
        """A heap of (due time, number). It may contain messages that are no longer waiting."""
        self._posting: _PostingIntent | None = None
        self._producer_id = secrets.randbits(PRODUCER_ID_BITS)
        self._sequences: dict[int, int] = {}

    def post(self) -> bool:
        """Post messages that are due, and return whether there were any. Errors are logged, since no caller
        waits for the messages.
        """
        log = self._lanes.scheduled
        if log is None or not self.turn.acquire(blocking=False):
            return False
        try:
            has_posted = self._post(log)
        except (MillpondError, OSError) as error:
            if not self._has_trouble:
                _logger.error("scheduled messages have to wait: %s", error)  # noqa: TRY400 - a traceback would not help
            self._has_trouble = True
            self._reset_state()  # the log may have been truncated
            return False
        finally:
            self.turn.release()
        self._has_trouble = False
        return has_posted

    def _post(self, log: Partition) -> bool:
        self._catch_up(log)
        if self._posting is not None:
            self._complete_posting(log, self._posting)
            return True
        due = self._take_due()
        for place, numbers in due.items():
            sequence = self._sequences.get(place, 0)
            self._sequences[place] = (sequence + len(numbers)) % (1 << 31)
            posting = _PostingIntent(place, self._producer_id, sequence, numbers)
            self._write(log, [_marker_batch(_POSTING, json.dumps(posting).encode())])
            self._complete_posting(log, posting)
        if due:
            self._trim_log(log)
        return bool(due)

    def _catch_up(self, log: Partition) -> None:
        while records := log.read(max(self._read_to, log.bounds()[0]), _READ_BYTES):
            for record in records:
                self._apply(record)
            self._read_to = records[-1].offset + 1

    def _apply(self, record: RawRecord) -> None:
        headers = record.headers
        if (due := headers.get(DUE)) is not None:
            due_ms, priority = due.decode().split()
            number = int(headers.get(_NUMBER) or record.offset)
            place, count = place_of(priority), len(self._lanes.partitions)
            if place is None:
                place = number % count if record.key is None else partition_for(record.key, count)
            if self._waiting.pop(number, None) is None:
                heapq.heappush(self._due, (int(due_ms), number))
            size_bytes = len(record.key or b"") + len(record.value or b"")
            self._waiting[number] = _WaitingMessage(record.offset, place, size_bytes)
        elif (posting := headers.get(_POSTING)) is not None:
            self._posting = _PostingIntent(*json.loads(posting))
        elif self._posting is not None:
            for number in self._posting.numbers:
                self._waiting.pop(number, None)
            self._posting = None

    def _take_due(self) -> dict[int, list[int]]:
        """The numbers of the next messages that are due, by place, in the order of their times."""
        now_ms, due = _now_ms(), dict[int, list[int]]()
        count = size_bytes = 0
        while self._due and self._due[0][0] <= now_ms:
            if count >= MESSAGES_MAX or size_bytes >= BATCH_BYTES_MAX:
                break
            _, number = heapq.heappop(self._due)
            if (waiting := self._waiting.get(number)) is not None:
                due.setdefault(waiting.place, []).append(number)
                count, size_bytes = count + 1, size_bytes + waiting.size_bytes
        return due

    def _complete_posting(self, log: Partition, posting: _PostingIntent) -> None:
        """Append a posting's batch, then mark it as posted. Both are synced, whatever the flush setting."""
        records = [self._read_message(log, number) for number in posting.numbers if number in self._waiting]
        if records:  # unless files of the log were lost
            batch = encode_batch(
                [record.value for record in records],
                _now_ms(),
                keys=[record.key for record in records],
                headers=[Headers(_headers_without(record, DUE, _NUMBER)) for record in records],
                producer=Producer(posting.producer_id, 0, posting.sequence),
            )
            self._wait_durable(self._lanes.at(posting.place).append_once(batch))
        self._write(log, [_marker_batch(_POSTED, b"")])

    def _trim_log(self, log: Partition) -> None:
        """Trim obsolete records. If the oldest waiting messages hold back too many, move them to the end."""
        spent = self._read_to - self._first_offset() - len(self._waiting)
        if spent > len(self._waiting) + SPARE_RECORDS:
            moved, size_bytes = list[Batch](), 0
            for number, waiting in islice(self._waiting.items(), 2 * MESSAGES_MAX):
                record = self._read_message(log, number)
                headers = Headers([*_headers_without(record, _NUMBER), (_NUMBER, b"%d" % number)])
                moved.append(encode_batch([record.value], _now_ms(), keys=[record.key], headers=[headers]))
                if (size_bytes := size_bytes + waiting.size_bytes) >= 2 * BATCH_BYTES_MAX:
                    break
            self._write(log, moved)
        with log.lock:
            first_offset = min(self._first_offset(), log.log.durable_end)
            if first_offset - log.log.log_start > SPARE_RECORDS or log.log.size_bytes > _READ_BYTES:
                log.log.trim(first_offset)

    def _first_offset(self) -> int:
        return next((waiting.offset for waiting in self._waiting.values()), self._read_to)

    def _read_message(self, log: Partition, number: int) -> RawRecord:
        return log.read(self._waiting[number].offset, 1)[0]

    def _write(self, log: Partition, batches: Sequence[Batch]) -> None:
        self._wait_durable(log.append(batches))
        self._catch_up(log)

    def _wait_durable(self, ticket: PendingAppend | None) -> None:
        for error in self._commits.wait([] if ticket is None else [ticket]).values():
            raise error


def _marker_batch(name: str, content: bytes) -> Batch:
    return encode_batch([None], _now_ms(), headers=[Headers([(name, content)])])


def _headers_without(record: RawRecord, *names: str) -> list[tuple[str, bytes]]:
    return [header for header in record.headers.multi_items() if header[0] not in names]


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
