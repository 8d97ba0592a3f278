"""Implements `millpond produce --delay`, `--at`, `--cron` and `--every`, which turn the input into scheduled
messages.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from functools import wraps
from typing import Any, Final, NamedTuple

import click

from millpond.cli.columns import Columns
from millpond.cli.hints import described
from millpond.cli.output import counted
from millpond.cli.sending import BadInput, SendCounts, Sender
from millpond.cli.values import position_of, seconds_of
from millpond.schedules import Scheduled
from millpond.wire.errors import MillpondError

AT_ONCE_MAX: Final = 2000
"""The most messages that are scheduled at the same time."""


class Times(NamedTuple):
    """When messages are sent, as arguments of `Producer.schedule`. An `id` allows only one message."""

    delay: float | None
    at: datetime | None
    cron: str | None
    timezone: str
    id: str | None
    every: float | None = None


_OPTIONS: Final = (
    click.option(
        "--delay", metavar="TIME", help="Send the records after a delay, such as 30s, 15m, 1h30m or 2d."
    ),
    click.option("--at", metavar="TIME", help="Send the records at this time, such as 2026-11-21T08:00:00Z."),
    click.option(
        "--cron",
        metavar="EXPRESSION",
        help='Send the record on a cron schedule: "0 2 * * *" means daily at 2:00.',
    ),
    click.option("--every", metavar="TIME", help="Send the record at an interval, such as every 10s or 2h."),
    click.option(
        "--timezone", metavar="NAME", help="The time zone for --cron, such as Europe/Paris.  [default: UTC]"
    ),
    click.option(
        "--id",
        "message_id",
        metavar="ID",
        help="ID for the scheduled record. Replaces any scheduled record with that ID.",
    ),
)


def scheduling(command: Callable[..., None]) -> Callable[..., None]:
    """Add the scheduling options to a command, which receives them as `times`."""

    @wraps(command)
    def run(
        *arguments: Any,
        delay: str | None,
        at: str | None,
        cron: str | None,
        timezone: str | None,
        message_id: str | None,
        every: str | None,
        **others: Any,
    ) -> None:
        command(*arguments, times=_times_of(delay, at, cron, timezone, message_id, every=every), **others)

    for option in reversed(_OPTIONS):
        run = option(run)
    return run


def _times_of(
    delay: str | None,
    at: str | None,
    cron: str | None,
    timezone: str | None,
    message_id: str | None,
    *,
    every: str | None = None,
) -> Times | None:
    """Convert the scheduling options; None: send at once. Raises UsageError and BadParameter."""
    given = [option for option in (delay, at, cron, every) if option is not None]
    if not given:
        if timezone is not None or message_id is not None:
            raise click.UsageError("--id and --timezone need --delay, --at, --cron or --every")
        return None
    if len(given) > 1:
        raise click.UsageError("--delay, --at, --cron and --every exclude each other")
    if cron is None and timezone is not None:
        raise click.UsageError("--timezone applies to --cron; for --at, write the zone after the time")
    if (cron is not None or every is not None) and message_id is None:
        option = "--every" if cron is None else "--cron"
        raise click.UsageError(
            f"{option} needs an --id, so that running the command again replaces the schedule"
        )
    interval = None if every is None else seconds_of(every, "interval")
    if interval is not None and interval < 1:
        raise click.BadParameter(f"--every must be at least a second, not {every}")
    now = datetime.now(UTC)
    seconds = None if delay is None else seconds_of(delay)
    return Times(
        seconds, None if at is None else _parse_time(at, now), cron, timezone or "UTC", message_id, interval
    )


def _parse_time(text: str, now: datetime) -> datetime:
    try:
        found = position_of(text, (), now)
    except ValueError:
        found = None
    if not isinstance(found, datetime):
        raise click.BadParameter(f"{text!r} is not a time; write it like 2026-11-21T08:00:00Z")
    return found


class ScheduleCounts(SendCounts):
    """Counts the messages that a `ScheduledSender` has scheduled."""

    def told(self) -> str:
        """Return the counts in one line of text."""
        return f"{counted(self.acknowledged, 'message')} scheduled"


class ScheduledSender(Sender):
    """Schedules columns instead of sending them. `tell` gets each message once it is durable."""

    def __init__(self, *arguments: Any, times: Times, tell: Callable[[Scheduled], None], **more: Any) -> None:
        super().__init__(*arguments, **more)
        self._times = times
        self._tell = tell

    async def _send(self, columns: Columns) -> None:
        try:
            for start in range(0, len(columns.values), AT_ONCE_MAX):
                await self._schedule(columns, range(start, min(len(columns.values), start + AT_ONCE_MAX)))
        except (MillpondError, BadInput) as error:
            self._fail(error)
        finally:
            self._room.release()

    async def _schedule(self, columns: Columns, part: range) -> None:
        if self._times.id is not None and self.tally.sent + len(part) > 1:
            raise BadInput("--id names one message, and the input has more; --input file makes it one")
        keys = columns.keys
        headers = columns.headers
        answers = await asyncio.gather(
            *(
                self._producer.schedule(
                    self._topic,
                    columns.values[index],
                    **self._times._asdict(),
                    key=None if keys is None else keys[index],
                    headers=None if headers is None else headers[index],
                    priority=self._priority,
                    ttl=self._ttl,
                )
                for index in part
            ),
            return_exceptions=True,
        )
        scheduled = [answer for answer in answers if isinstance(answer, Scheduled)]
        for each in scheduled:
            self._tell(each)
        self.tally.sent += len(part)
        self.tally.value_bytes += sum(len(columns.values[index] or b"") for index in part)
        self.tally.acknowledged += len(scheduled)
        for index, answer in zip(part, answers, strict=True):
            if isinstance(answer, MillpondError):
                where = self._place(columns.numbers[index])
                raise BadInput(f"{described(answer)}; {where} is the first that was not scheduled")
            if isinstance(answer, BaseException):
                raise answer
