"""Logs what the gateway refuses: error codes in answers, and connections that it ends.

Many clients retry an error in silence, so this log is often the only place that says why a program hangs.
`connection` passes every answer through `RefusalLog`, so handlers need not log.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields
from functools import cache
from typing import Any, Final, NamedTuple

from kio.schema.errors import ErrorCode

from millpond.gateways import without_secrets

WINDOW_SECONDS: Final = 10.0
"""The same refusal is logged once in this interval, since clients retry at once."""
LINES_MAX: Final = 50
"""How many different refusals are logged in one interval."""
LINE_CHARACTERS_MAX: Final = 1000
NORMAL_FLOW: Final = frozenset(
    {
        ErrorCode.member_id_required,
        ErrorCode.rebalance_in_progress,
        ErrorCode.not_coordinator,
        ErrorCode.coordinator_load_in_progress,
        ErrorCode.concurrent_transactions,
        ErrorCode.unstable_offset_commit,
        ErrorCode.fetch_session_id_not_found,
    }
)
"""Codes that tell a healthy client its next step. They are logged at the debug level."""
_NAMES: Final = {
    "group_id": "group",
    "transactional_id": "transactional id",
    "v3_and_below_transactional_id": "transactional id",
    "mechanism": "mechanism",
    "key": "key",
    "resource_name": "resource",
    "name": "topic",
    "topic": "topic",
    "topic_id": "topic id",
    "index": "partition",
    "partition": "partition",
    "partition_index": "partition",
}
"""The fields that say what a part of a request or answer is about, with their words in the log."""

_log: Final = logging.getLogger("millpond")


class _Layout(NamedTuple):
    """The names of the fields of a class of answers that hold error codes, and that hold lists of parts."""

    codes: tuple[str, ...]
    lists: tuple[str, ...]


class RefusalLog:
    """The rate-limited log of one gateway's refusals."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._window_began_at = -math.inf
        self._logged: set[str] = set()
        """The lines of the current interval."""
        self._left_out = 0

    def answered(self, client: str, request: Any, answer: Any, reasons: Mapping[ErrorCode, str]) -> None:
        """Log each error code of an answer once, with the first part that has it.

        `reasons`: an explanation for each code, which is logged if the answer has no message of its own.
        """
        paths: dict[ErrorCode, tuple[Any, ...]] = {}
        counts: dict[ErrorCode, int] = {}
        for code, path in _errors_in(answer, ()):
            paths.setdefault(code, path)
            counts[code] = counts.get(code, 0) + 1
        for code, path in paths.items():
            name = type(answer).__name__.removesuffix("Response")
            subject = ", ".join(dict.fromkeys(word for part in (request, *path) for word in _names_of(part)))
            subject += f" and {counts[code] - 1} more" if counts[code] > 1 else ""
            reason = getattr(path[-1], "error_message", None) or reasons.get(code)
            line = f"{name} of {client} got {code.name.upper()}"
            line += (f" for {subject}" if subject else "") + (f": {reason}" if reason else "")
            if code in NORMAL_FLOW:
                _log.debug("%s", _printable(line))
            else:
                self.warn(line)

    def closed(self, client: str, reason: object) -> None:
        """Log why the gateway has ended a client's connection."""
        self.warn(f"the connection of {client} was closed: {reason}")

    def warn(self, line: str) -> None:
        """Log a line, unless it is a repetition in this interval, or exceeds LINES_MAX. The next line that is
        logged says how many were left out.
        """
        line = _printable(line)
        now = self._clock()
        if now >= self._window_began_at + WINDOW_SECONDS:
            self._window_began_at = now
            self._logged.clear()
        if line in self._logged or len(self._logged) >= LINES_MAX:
            self._left_out += 1
            return
        self._logged.add(line)
        others = f" ({self._left_out} earlier refusals were not logged)" if self._left_out else ""
        self._left_out = 0
        _log.warning("%s%s", line, others)


def _printable(line: str) -> str:
    """Make text that a client has chosen safe for one line of a log."""
    line = without_secrets(line[:LINE_CHARACTERS_MAX])
    return line if line.isprintable() else repr(line)[1:-1]


@cache
def _layout_of(kind: type) -> _Layout:
    return _Layout(
        tuple(each.name for each in fields(kind) if each.metadata.get("kafka_type") == "error_code"),
        tuple(each.name for each in fields(kind) if "kafka_type" not in each.metadata),
    )


def _errors_in(part: Any, path: tuple[Any, ...]) -> Iterator[tuple[ErrorCode, tuple[Any, ...]]]:
    """Yield each error code in this part of an answer, with the parts that lead to it."""
    codes, lists = _layout_of(part.__class__)
    path = (*path, part)
    for name in codes:
        if code := getattr(part, name):
            yield ErrorCode(code), path
    for name in lists:
        if isinstance(children := getattr(part, name), tuple | list):
            for child in children:
                yield from _errors_in(child, path)


def _names_of(part: Any) -> Iterator[str]:
    for field, word in _NAMES.items():
        if (value := getattr(part, field, None)) is not None:
            yield f"{word} {value[:250]!r}" if isinstance(value, str) else f"{word} {value}"
