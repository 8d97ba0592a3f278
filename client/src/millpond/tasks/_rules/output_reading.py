"""Follows the output of a job, from a cursor to the job's end, also through an outage (rule J15).

A reader waits for a change of the output's head while that has a key, and otherwise for a change of the job's
record. The owner changes the one that readers wait for whenever the output grows, or the job ends.

`tasks._output` offers a reader to programs. `passes` reads what earlier passes have emitted with `all_lines`.
"""

from __future__ import annotations

import zlib
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeVar

from msgspec import Raw, json

from millpond._jobs.backend_types import Stored
from millpond._jobs.output.encoding import CURSOR_TEXT, Cursor, Line, Note, decode_line, first_cursor
from millpond._jobs.output.stored import Output, decode_lines, decode_output
from millpond._jobs.status import FINAL, State, Status
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import read_status
from millpond.tasks._rules.port import ROUNDS_MAX, Port, too_many_conflicts
from millpond.tasks._rules.waiting import OUTAGE_MS, wait
from millpond.wire.as_dict import AsDict
from millpond.wire.errors import InvalidRecord, InvalidRequest, MillpondError, UnknownJob

QUIET_SECONDS: Final = 5.0
"""After so long without a change, a reader reads the head, which fails if the cluster is away."""
MISSES_MAX: Final = 10
"""How often in a row a reader may find no head. That takes a job that ends and is retried each time."""

T = TypeVar("T")

_decode_with_value: Final[Callable[[Raw], tuple[int, Any] | Note]] = json.Decoder(
    tuple[int, Any] | Note
).decode


@dataclass(frozen=True, slots=True)
class OutputItem(AsDict):
    """An item that a job has emitted, or a restart marker.

    A restart marker means that code is running again, so some earlier items are withdrawn and should be
    discarded. In a job without steps, that is all earlier items.
    """

    value: Any
    """The item, as a JSON value. It is `None` for a restart marker."""
    cursor: str
    """The position after this item. Pass it to `output(after=…)` to resume, in any process."""
    part: int = 0
    """A number shared by the items of one attempt, or of one try of a step. A restart marker has none."""
    is_restart: bool = False
    """Whether this is a restart marker."""
    withdrawn: tuple[int, ...] = ()
    """For a restart marker, the `part` numbers of the items to discard."""


class OutputReader:
    """One reader's place in the output of one job. `read` can be cancelled and repeated at any point."""

    def __init__(self, job: str, lane: str | None, after: Cursor | None, *, is_coming: bool = False) -> None:
        """`lane` and `is_coming` are as for `waiting.wait`."""
        self.job = job
        self.items: deque[OutputItem] = deque()
        """What was read, until the caller takes it."""
        self.state: State | None = None
        """How the job has ended. It is set only when all its items are read."""
        self._lane = lane
        self._is_coming = is_coming
        self._cursor = after
        """None until the output's first line is known."""
        self._head: Output | None = None
        """The latest head that was read, also from the job's record."""
        self._has_key = False
        """Whether the head is taken to have its own key."""
        self._key_version = 0
        """The version of that key as it was read last. 0: it is to be read at once."""
        self._final_state: State | None = None
        """Set once the job's record was seen final."""
        self._checks_end = False
        """Whether the head's key says that the job has ended, so that the job's record is to be read."""
        self._checked_version = 0
        """The latest version of that key that has said so. The job may have been retried since."""
        self._misses = 0
        """How often in a row the key was missing, although the job's record had said that it exists."""

    async def read(self, jobs: Jobs, until_ms: int | None) -> None:
        """Return when there are `items`, the job has its `state`, or `until_ms` has come.

        Raises UnknownJob, and InvalidRequest if the cursor is no place in the job's output.
        """
        port = jobs.port
        answered_ms = port.now_ms()
        while not (self.items or self.state):
            try:
                has_news = await self._advance(jobs, until_ms)
            except MillpondError as error:  # a fail-over must not end a long stream
                limit_ms = answered_ms + OUTAGE_MS if until_ms is None else until_ms
                if not error.retriable or port.now_ms() >= limit_ms:
                    raise
                continue
            answered_ms = port.now_ms()
            is_late = until_ms is not None and answered_ms >= until_ms
            if is_late and not has_news:
                return

    async def _advance(self, jobs: Jobs, until_ms: int | None) -> bool:
        """Take one step. Returns False if that was a wait in which nothing has changed."""
        port = jobs.port
        head = self._head
        if head is not None and head.length > self._position:
            await self._read_lines(port, head)
        elif head is not None and self._has_key and not self._key_version:
            (stored,) = await port.get([head.key])
            self._take_key(stored)
        elif self._final_state is not None:
            self._check_cursor_at_end()
            self.state = self._final_state
        elif self._checks_end:
            status = await jobs.read(
                self.job
            )  # a reader that has come in time gets the end, even after `keep`
            if status is None:
                raise UnknownJob(id=self.job)
            self._take_status(status)
        elif head is not None and self._has_key:
            self._check_cursor_at_end()
            return await self._wait_for_key(port, head.key, until_ms)
        else:
            return await self._wait_for_record(jobs, until_ms)
        return True

    @property
    def _position(self) -> int:
        return 0 if self._cursor is None else self._cursor.position

    # --- the job's record -------------------------------------------------------------------------------

    async def _wait_for_record(self, jobs: Jobs, until_ms: int | None) -> bool:
        has_unchecked_cursor = self._cursor is not None and self._head is None
        if has_unchecked_cursor:  # a cursor that is beyond the output must not wait for it to grow
            status = (await jobs.inspect(self.job, self._lane)).status
            if status.output is None:
                raise self._expired()
        else:
            self._check_cursor_at_end()
            view = await wait(
                jobs, self.job, self._lane, until_ms, is_coming=self._is_coming, is_enough=self._has_more
            )
            status = view.status
        has_news = has_unchecked_cursor or status.is_final or self._has_more(status)
        self._take_status(status)
        return has_news

    def _has_more(self, status: Status) -> bool:
        """Whether a job's record says that its output has lines beyond the cursor, or may have."""
        output = status.output
        return output is not None and (output.length > self._position or not output.is_whole)

    def _take_status(self, status: Status) -> None:
        output = status.output
        self._lane = status.call.lane
        self._final_state = FINAL.get(status.phase)
        self._checks_end = False
        self._head = output
        self._has_key = output is not None and not output.is_whole
        self._key_version = 0
        if not self._has_key:
            self._misses = 0

    # --- the head's key ---------------------------------------------------------------------------------

    async def _wait_for_key(self, port: Port, key: str, until_ms: int | None) -> bool:
        seconds = QUIET_SECONDS
        if until_ms is not None:
            seconds = min(seconds, (until_ms - port.now_ms()) / 1000)
        stored = None
        if seconds > 0:
            stored = await port.wait(key, self._key_version, seconds)
        if stored is None:
            (stored,) = await port.get([key])
        if stored.version == self._key_version:
            return False
        self._take_key(stored)
        return True

    def _take_key(self, stored: Stored) -> None:
        if stored.value is None:
            self._miss_key()
            return
        head = _decoded(decode_output, stored.value, self.job)
        self._head = head
        self._key_version = stored.version
        self._misses = 0
        if head.remove_ms is not None and stored.version != self._checked_version:
            self._checked_version = stored.version
            self._checks_end = True

    def _miss_key(self) -> None:
        """Turn to the job's record, into which the output has probably moved."""
        if self._final_state is not None:  # the output has gone with its job
            raise UnknownJob(id=self.job)
        self._misses += 1
        if self._misses > MISSES_MAX:
            raise InvalidRecord(reason=f"the output of job {self.job} is missing")
        self._head = None
        self._checks_end = True

    # --- lines ------------------------------------------------------------------------------------------

    async def _read_lines(self, port: Port, head: Output) -> None:
        """Turn the next lines into items."""
        cursor = self._cursor or first_cursor(head.name)
        found = await _lines_around(port, head, cursor.position, self.job)
        if found is None:  # the chunk was merged, and only a later head says into which
            await self._read_later_head(port, head)
            return
        start, lines = found
        skipped = cursor.position - start.position
        if start.after(lines[:skipped]) != cursor:
            raise self._expired()
        items, self._cursor = _decoded(partial(_items_after, cursor), lines[skipped:], self.job)
        self.items += items

    async def _read_later_head(self, port: Port, head: Output) -> None:
        (stored,) = await port.get([head.key])
        if stored.version == self._key_version:  # the output is being removed, or a chunk is lost
            raise UnknownJob(id=self.job)
        self._take_key(stored)

    def _check_cursor_at_end(self) -> None:
        """Raise InvalidRequest unless the cursor is at the end of the head, which has to be the latest."""
        if self._cursor is None:
            return
        head = self._head
        if head is None or head.start.after(head.lines) != self._cursor:
            raise self._expired()

    def _expired(self) -> InvalidRequest:
        return InvalidRequest(
            reason=f"the cursor {self._cursor} has expired: job {self.job} has no such place in its output,"
            " as after a restore, or if it is another job with that id; read from the beginning"
        )


def _items_after(cursor: Cursor, lines: Sequence[Raw]) -> tuple[list[OutputItem], Cursor]:
    """Return the items in the lines after a cursor, and the cursor behind them. Raises ValueError."""
    items = []
    position, checksum = cursor
    for raw in lines:
        position += 1
        checksum = zlib.crc32(raw, checksum)
        line = _decode_with_value(raw)
        if isinstance(line, tuple):
            part, value = line
            items.append(OutputItem(value, CURSOR_TEXT % (position, checksum), part))
        elif line.withdrawn:  # only workers need the other notes
            text = CURSOR_TEXT % (position, checksum)
            items.append(OutputItem(None, text, is_restart=True, withdrawn=line.withdrawn))
    return items, Cursor(position, checksum)


def _decoded(decode: Callable[[Any], T], data: object, job: str) -> T:
    """Decode something of an output, which any writer of the app's state can have damaged."""
    try:
        return decode(data)
    except (ValueError, RecursionError) as error:
        raise InvalidRecord(reason=f"the output of job {job} is damaged: {error}") from None


async def _lines_around(
    port: Port, head: Output, position: int, job: str
) -> tuple[Cursor, Sequence[Raw]] | None:
    """Return the lines that are stored together with the one at `position`, and where they begin. None if the
    head is outdated.
    """
    if position >= head.start.position:
        return head.start, head.lines
    number = bisect_right(head.chunks, position, key=lambda chunk: chunk.start.position) - 1
    if number < 0:
        return None
    chunk = head.chunks[number]
    (stored,) = await port.get([chunk.key])
    if stored.value is None:
        return None
    lines = _decoded(decode_lines, stored.value, job)
    if chunk.start.position + len(lines) <= position:
        return None
    # A merge may have appended to the chunk since. A reader must not get beyond the head that it knows.
    return chunk.start, lines[: head.start.position - chunk.start.position]


async def all_lines(port: Port, job: str) -> list[Line]:
    """Return the whole output of a job, to which nobody appends meanwhile. Raises InvalidRecord."""
    for _ in range(ROUNDS_MAX):
        status = await read_status(port, job)
        head = None if status is None else status.output
        if head is None:
            return []
        if not head.is_whole:
            (stored,) = await port.get([head.key])
            if stored.value is None:  # the job has just ended
                continue
            head = _decoded(decode_output, stored.value, job)
        raw_lines: list[Raw] = []
        while len(raw_lines) < head.length:
            found = await _lines_around(port, head, len(raw_lines), job)
            if found is None:
                break
            start, lines = found
            raw_lines += lines[len(raw_lines) - start.position :]
        else:
            return [_decoded(decode_line, raw, job) for raw in raw_lines]
    raise too_many_conflicts()
