"""Converts the input of `millpond produce` to records, and sends each piece while the next one is read.

Only a limited number of pieces are being sent at a time, which bounds the memory.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import click

from millpond.cli.columns import Columns, Format, Refused, columns_of
from millpond.cli.hints import described
from millpond.cli.output import counted
from millpond.cli.progress import InputBar
from millpond.cli.streams import Source
from millpond.wire.errors import InvalidRecord, MillpondError, Outcome, PartialDelivery, RecordTooLarge

if TYPE_CHECKING:
    from millpond.cli.inputs import Input
    from millpond.producer import Producer
    from millpond.wire.companions import Priority

SEND_RECORDS_MAX: Final = 50_000
"""The most records that are handed to the producer at once. A piece of many empty lines could have more."""

Encode = Callable[[Columns], Awaitable[Mapping[int, bytes | InvalidRecord]]]
"""`schema_copies.encoded_values` for the topic."""


class BadInput(click.ClickException):
    """A line that is not a valid record. The records before it were sent."""


@dataclass
class SendCounts:
    """The counters of a send command. `read` counts lines or other units of the input, and `sent` the records
    of finished sends.
    """

    acks: str
    read: int = 0
    sent: int = 0
    acknowledged: int = 0
    value_bytes: int = 0
    started_at: float = field(default_factory=time.monotonic)

    @property
    def done(self) -> int:
        """The number of acknowledged records or, with acks=none, of sent records."""
        return self.sent if self.acks == "none" else self.acknowledged

    def told(self) -> str:
        """Return the counts in one line of text."""
        if self.acks == "none":
            return f"{counted(self.sent, 'record')} sent; --acks none does not wait for acknowledgements"
        return f"{counted(self.acknowledged, 'record')} acknowledged"

    def as_dict(self, topic: str) -> dict[str, Any]:
        """Return the counts as a JSON object."""
        seconds = time.monotonic() - self.started_at
        return {
            "topic": topic,
            "sent": self.sent,
            "acknowledged": None if self.acks == "none" else self.acknowledged,
            "bytes": self.value_bytes,
            "seconds": round(seconds, 3),
        }


async def stream(
    source: Source, records: Input, form: Format, sender: Sender, progress: InputBar, *, encode: Encode
) -> None:
    """Send every record. Raises BadInput for an invalid one, after those before it are acknowledged."""
    tally = sender.tally
    refused: Refused | None = None
    piece = b"-"
    while piece and refused is None and not sender.failed:
        piece = await source.read()
        texts = records.feed(piece)
        for start in range(0, len(texts), SEND_RECORDS_MAX):
            part = texts[start : start + SEND_RECORDS_MAX]
            columns, refused = columns_of(part, form, tally.read + 1)
            if not records.is_exact and (encoded := await encode(columns)):
                columns, mismatch = columns.encoded(encoded)
                refused = mismatch or refused
            await sender.send(columns)
            tally.read += len(part)
            if refused is not None:
                break
        if refused is None and records.wrong is not None:
            refused = Refused(tally.read + 1, records.wrong)
        progress.show(len(piece), tally.done)
    await sender.finish()
    progress.show(0, tally.done)
    if refused is not None:
        raise BadInput(f"{records.place(refused.number)} {refused.reason}")


class Sender:
    """Sends columns with a producer while the next ones are read.

    `ahead` limits how many calls of `send_many` run at the same time. With 1, a call begins only after the
    previous one is acknowledged, which keeps the order. Each call is large enough for the producer to work at
    full speed. After a failure nothing more is sent; running sends are completed and counted.
    """

    def __init__(
        self,
        producer: Producer[Any, Any],
        topic: str,
        tasks: asyncio.TaskGroup,
        tally: SendCounts,
        *,
        partition: int | None = None,
        priority: Priority | None = None,
        ttl: float | None = None,
        ahead: int = 1,
        place: Callable[[int], str] = str,
    ) -> None:
        self.tally = tally
        self.failed = False
        self._producer = producer
        self._topic = topic
        self._tasks = tasks
        self._partition = partition
        self._priority = priority
        self._ttl = ttl
        self._place = place
        self._error: MillpondError | BadInput | None = None
        self._room = asyncio.Semaphore(ahead)
        self._sending: set[asyncio.Task[None]] = set()  # at most `ahead`

    async def send(self, columns: Columns) -> None:
        """Start sending these columns in a task. Waits only while `ahead` sends are already running."""
        if not columns.values:
            return
        await self._room.acquire()
        if self.failed:
            self._room.release()
            return
        sending = self._tasks.create_task(self._send(columns), name="sending")
        self._sending.add(sending)
        sending.add_done_callback(self._sending.discard)

    async def _send(self, columns: Columns) -> None:
        try:
            await self._send_many(columns)
        except RecordTooLarge as error:
            self._fail(await self._send_up_to_oversized(columns, error))
        except PartialDelivery as error:
            self._fail(self._invalid_records_error(columns, error) or self._undelivered_error(columns, error))
        except MillpondError as error:
            self._fail(error)
        finally:
            self._room.release()

    async def _send_many(self, columns: Columns) -> None:
        count = len(columns.values)
        try:
            await self._producer.send_many(
                self._topic,
                columns.values,
                keys=columns.keys,
                headers=columns.headers,
                timestamps=columns.timestamps,
                partition=self._partition,
                priority=self._priority,
                ttl=self._ttl,
            )
        except RecordTooLarge:
            raise  # before anything was sent
        except MillpondError as error:
            self._add_to_counts(
                columns, count - len(error.failed) if isinstance(error, PartialDelivery) else 0
            )
            raise
        self._add_to_counts(columns, count)

    async def _send_up_to_oversized(
        self, columns: Columns, error: RecordTooLarge
    ) -> MillpondError | BadInput:
        """Send the records before the one that is too large, and return the error to report."""
        index = columns.first_over(error.limit_bytes) if columns.numbers else None
        if index is None:  # not from an input, or over another limit than that of a record
            return error
        if index:
            try:
                await self._send_many(columns.until(index))
            except MillpondError as other:
                return other
        return BadInput(f"{self._place(columns.numbers[index])} is too large: {described(error)}")

    def _invalid_records_error(self, columns: Columns, error: PartialDelivery) -> BadInput | None:
        """Return the error to report if only invalid records were refused, or None for other failures."""
        count = len(columns.values)
        indexes = sorted(error.failed)
        are_refused = all(isinstance(each, InvalidRecord) for each in error.failed.values())
        if not columns.numbers or not are_refused or len(indexes) == count > 1:
            return None
        first = self._place(columns.numbers[indexes[0]])
        others = f" (and {len(indexes) - 1:,} more)" if len(indexes) > 1 else ""
        rest = (
            f"; everything else up to {self._place(columns.numbers[-1])} was sent: resume after it"
            if count > 1
            else ""
        )
        return BadInput(f"{first}{others} was refused: {error.failed[indexes[0]]}{rest}")

    def _undelivered_error(self, columns: Columns, error: PartialDelivery) -> MillpondError | BadInput:
        """Return the error to report for other failures. It names the place in the input at which to resume,
        which is possible because no later columns were sent.
        """
        if not columns.numbers:
            return error
        index, first = min(error.failed.items())
        doubt = " (it may have been written all the same)" if first.outcome is Outcome.UNKNOWN else ""
        where = f"{self._place(columns.numbers[index])} is the first that was not acknowledged{doubt}"
        return BadInput(f"{described(first)}; {where}: resume there")

    def _add_to_counts(self, columns: Columns, acknowledged: int) -> None:
        self.tally.sent += len(columns.values)
        self.tally.value_bytes += sum(len(value) for value in columns.values if value is not None)
        self.tally.acknowledged += acknowledged

    def _fail(self, error: MillpondError | BadInput) -> None:
        self._error = self._error or error
        self.failed = True

    async def finish(self) -> None:
        """Wait for running sends. Raises the first error."""
        while self._sending:
            await asyncio.wait(self._sending)
        if self._error is not None:
            raise self._error

    async def settle(self, seconds_max: float) -> None:
        """After an interrupt, wait up to this time for acknowledgements."""
        with suppress(MillpondError, BadInput, TimeoutError):
            async with asyncio.timeout(seconds_max):
                await self.finish()
