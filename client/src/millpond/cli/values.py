"""Parses arguments of the command line: offsets and times, settings, headers, separators."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, TypeVar

import click

from millpond._core.mistaken_times import is_future
from millpond.cli.texts import LEVELS as LEVELS  # noqa: PLC0414 - commands import it from here
from millpond.cli.texts import PORT_MAX as PORT_MAX  # noqa: PLC0414 - commands import it from here
from millpond.cli.texts import address_in
from millpond.cli.texts import time_of as time_of  # noqa: PLC0414 - commands import it from here
from millpond.cli.worker_options import WORKER_OPTIONS
from millpond.wire import amounts

OFFSET_MAX: Final = (1 << 63) - 1

T = TypeVar("T")

MILLISECONDS: Final = re.compile(r"[1-9][0-9]{12}", re.ASCII)
"""Matches a time in milliseconds from 2001 to 2286, as `consume --print timestamp` prints it. Such a number
cannot be an offset, since no partition has that many records.
"""

TIMES: Final = (
    "TIME is ISO 8601, such as 2026-11-21T08:00:00Z or 2026-11-21 (local time by default); relative to"
    " now, such as -30s, -15m, -1h, -2d, -1w or -1h30m; or milliseconds since 1970, as printed by"
    " `consume --print timestamp`."
)
"""Part of the help of each command that accepts a time."""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_NUMBER: Final = re.compile(r"\d*\.?\d+", re.ASCII)


def seconds_of(text: str, what: str = "delay") -> float:
    """Return the seconds of a number, or of a text such as 30m or 1h30m. Raises BadParameter."""
    return _parsed(partial(amounts.seconds_in, what=what), text)


class Seconds(click.FloatRange):
    """The type of an option that takes seconds, or a duration such as 30m."""

    units, unit = amounts.TIMES, "s"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Convert a text to a number of `unit`, and check the range."""
        if isinstance(value, str) and (value, self.unit) != ("inf", "s"):
            value = _parsed(partial(amounts.amount_in, units=self.units, unit=self.unit), value.strip())
        return super().convert(value, param, ctx)


class Milliseconds(Seconds):
    """The same for an option whose bare number is in milliseconds."""

    unit = "ms"


class Mebibytes(Seconds):
    """The same for an option that takes MiB, or a size such as 20MB."""

    units, unit = amounts.SIZES, "MiB"


class Bytes(click.IntRange):
    """The type of an option that takes bytes, or a size such as 64kB."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Convert a size to bytes, and check the range."""
        return super().convert(
            _parsed(partial(amounts.whole_in, units=amounts.SIZES), str(value)), param, ctx
        )


def retries_of(
    _context: click.Context, _parameter: click.Parameter, text: str | None
) -> int | list[float] | None:
    """Parse `--retries`: a count such as 3x, or waits. Raises BadParameter.

    A lone 0 means no retry. Any other lone number could be a count or a wait.
    """
    if text is None:
        return None
    if text.endswith("x") and text[:-1].isdecimal():
        return int(text[:-1])
    if _NUMBER.fullmatch(number := text.strip()):
        if float(number) == 0:
            return 0
        count = f"{number}x for {number} retries, or " if number.isdecimal() else ""
        raise click.BadParameter(
            f"{number} needs a unit; write {count}{number}s for one retry after {number} seconds"
        )
    try:
        return [seconds_of(wait.strip()) for wait in text.split(",") if wait.strip()]
    except click.BadParameter:
        raise click.BadParameter(
            f"{text!r} is not a list of seconds such as 5,60,3600 or 5s,1m,1h, nor a count such as 3x"
        ) from None


def position_of(text: str, words: Iterable[str], now: datetime) -> str | int | datetime:
    """Return one of the words, an offset, or a time. Raises ValueError."""
    if text in words:
        return text
    if MILLISECONDS.fullmatch(text):
        return _EPOCH + timedelta(milliseconds=int(text))
    if text.isascii() and text.isdecimal():
        if len(text) > 19 or int(text) > OFFSET_MAX:
            raise ValueError(f"{text} is too large for an offset")
        return int(text)
    try:
        return time_of(text, now)
    except ValueError as error:
        choices = ", ".join([*words, "an offset"])
        raise ValueError(f"{error}; also possible: {choices}") from None


def position(
    *words: str,
) -> Callable[[click.Context, click.Parameter, str | None], str | int | datetime | None]:
    """Return a click callback that parses one of `words`, an offset or a time, and passes None through."""

    def convert(
        _context: click.Context, _parameter: click.Parameter, text: str | None
    ) -> str | int | datetime | None:
        if text is None:
            return None
        try:
            return position_of(text, words, datetime.now(UTC))
        except ValueError as error:
            raise click.BadParameter(str(error)) from None

    return convert


def check_not_future(position: object, option: str, advice: str) -> None:
    """Raise BadParameter for a time in the future."""
    if is_future(position, datetime.now(UTC)):
        raise click.BadParameter(f"the time is in the future; {advice}", param_hint=option)


def settings_of(pairs: Iterable[str]) -> dict[str, str]:
    """Return `k=v` arguments as a mapping. Raises BadParameter for an invalid argument or a repeated key."""
    settings: dict[str, str] = {}
    for pair in pairs:
        key, equals, value = map(str.strip, pair.partition("="))
        if not equals or not key:
            raise click.BadParameter(f"{pair!r} is not of the form KEY=VALUE, as in retention_ms=3600000")
        if key in settings:
            raise click.BadParameter(f"{key!r} is set twice")
        settings[key] = value
    return settings


def headers_of(pairs: Iterable[str]) -> list[tuple[str, bytes]]:
    """Return `k=v` arguments as headers in their order. Names may be repeated. Raises BadParameter."""
    headers: list[tuple[str, bytes]] = []
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or not name:
            raise click.BadParameter(f"{pair!r} is not of the form NAME=VALUE, as in source=import")
        try:
            name.encode()
        except UnicodeEncodeError:
            raise click.BadParameter(f"{name!r} is not UTF-8, which header names must be") from None
        headers.append((name, os.fsencode(value)))
    return headers


def separator_of(text: str) -> bytes:
    r"""Return the separator between key and value. \t is a tab, which is hard to type in most shells."""
    if not text:
        raise click.BadParameter("the separator is empty")
    return os.fsencode(text.replace("\\t", "\t"))


def address_of(
    _context: click.Context, _parameter: click.Parameter, text: str | None
) -> tuple[str, int] | None:
    """Parse the option `--http`, as a callback of click."""
    if text is None:
        return None
    return _parsed(address_in, text)


def _parsed(parse: Callable[[str], T], text: str) -> T:
    try:
        return parse(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def worker_options(*, without: Iterable[str] = (), **helps: str) -> Callable[[Any], Any]:
    """Add the options of workers to a command. `helps` replaces the help texts of options, by their names."""

    def decorate(command: Any) -> Any:
        for option in reversed([each for each in WORKER_OPTIONS if each.name not in without]):
            read_as: dict[str, Any] = {"is_flag": True}
            if option.parse is not None:
                read_as = {"metavar": option.form, "default": option.default}
                read_as["callback"] = lambda _context, _parameter, text, parse=option.parse: (
                    None if text is None else _parsed(parse, text)
                )
            command = click.option(option.flag, help=helps.get(option.name, option.help), **read_as)(command)
        return command

    return decorate
