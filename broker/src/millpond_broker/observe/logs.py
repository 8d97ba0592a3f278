"""Writes logs to stderr through the standard library's logging, as one JSON object per line.

    {"ts": "2026-11-21T05:38:12.123Z", "level": "info", "logger": "…", "event": "log_reopened", "log_end": 7}

`event` is a constant name to search for; variable data are in separate fields. Messages of other packages
have the same form, with their text as the event. Every warning and error also has a `message` for people,
from `log_messages.py`. Nothing is logged for each record.

The broker's modules log with `event`.
"""

from __future__ import annotations

import json
import logging
import sys
import traceback
from collections import Counter
from datetime import UTC, datetime
from typing import Any, Final, TextIO

from millpond.wire.credentials import without_secrets
from millpond_broker.observe.log_messages import MESSAGES

VALUE_CHARACTERS_MAX: Final = 8_000
"""The limit for a text in a line. Tracebacks keep their end, which has the error; other texts keep their
beginning."""
LINE_CHARACTERS_MAX: Final = 64_000
"""The limit for a line. Log collectors truncate or drop longer ones, which are then not valid JSON."""
SUMMARIZED: Final = frozenset(
    (
        "replica_not_written",
        "stepped_aside",
        "not_given_up",
        "not_elected",
        "no_checkpoint",
        "not_retained",
        "not_cleaned",
        "inventory_not_written",
        "journal_ends_not_written",
        "key_index_not_stored",
    )
)
"""The warnings that a full disk causes for each partition or retry."""
SUMMARY_SECONDS: Final = 60.0

_FIELDS: Final = "millpond_fields"
"""The attribute of a log record that holds the fields of its event."""
_RESERVED: Final = frozenset(("ts", "level", "logger", "event", "trace"))
"""The keys that the formatter writes itself. A field with such a name gets `_` appended, except `trace`."""


def configure(level: int | str = logging.INFO, stream: TextIO | None = None) -> None:
    """Write all logs of this process, including Python warnings, to stderr or `stream`.

    Another call replaces the previous configuration.
    """
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(JsonLines())
    root = logging.getLogger()
    for old in list(root.handlers):
        if isinstance(old.formatter, JsonLines):
            root.removeHandler(old)
            old.flush()
    root.addHandler(handler)
    root.setLevel(level)
    if root.level > logging.DEBUG:
        handler.addFilter(Summaries())
    logging.getLogger("grpc").setLevel(max(root.level, logging.INFO))  # its debug lines come with every call
    logging.captureWarnings(capture=True)


def event(logger: logging.Logger, level: int, name: str, /, **fields: object) -> None:
    """Log the event `name`. Fields that are exceptions are shown with their traceback.

    A `message` field replaces the event's sentence in `MESSAGES`.
    """
    if logger.isEnabledFor(level):
        if level >= logging.WARNING and name in MESSAGES:
            fields = {"message": MESSAGES[name], **fields}
        logger.log(level, "%s", name, extra={_FIELDS: fields})


class Summaries(logging.Filter):
    """Passes each SUMMARIZED event once in SUMMARY_SECONDS, with the number that were left out before it."""

    def __init__(self) -> None:
        super().__init__()
        self._passed_at: dict[str, float] = {}
        self._left_out = Counter[str]()

    def filter(self, record: logging.LogRecord) -> bool:
        if not hasattr(record, _FIELDS) or (name := record.getMessage()) not in SUMMARIZED:
            return True
        if 0 <= record.created - self._passed_at.get(name, float("inf")) < SUMMARY_SECONDS:
            self._left_out[name] += 1
            return False
        self._passed_at[name] = record.created
        getattr(record, _FIELDS)["left_out"] = self._left_out.pop(name, 0)
        return True


class JsonLines(logging.Formatter):
    """Formats every log record as one line of valid JSON."""

    def format(self, record: logging.LogRecord) -> str:
        at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        head = {
            "ts": at.replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": _shorten(record.getMessage()),
        }
        fields: dict[str, Any] = {}
        if record.levelno >= logging.WARNING and not hasattr(record, _FIELDS):
            fields["message"] = head["event"]  # not a named event, so this is already a sentence
        for name, value in getattr(record, _FIELDS, {}).items():
            fields[f"{name}_" if name in _RESERVED - {"trace"} else name] = _loggable_value(value)
        if record.exc_info and record.exc_info[1] is not None:
            fields["trace"] = _traceback_text(record.exc_info[1])
        return _json_line(head, fields)


def _json_line(head: dict[str, str], fields: dict[str, Any]) -> str:
    try:
        line = json.dumps(head | fields, default=_safe_str, allow_nan=False)
    except (ValueError, TypeError, RecursionError):  # NaN, a cycle, or an invalid key
        line = json.dumps(head | {name: _safe_str(value) for name, value in fields.items()})
    if len(line) > LINE_CHARACTERS_MAX:
        kept = {"message": _safe_str(fields["message"])} if "message" in fields else {}
        line = json.dumps(head | kept | {"fields_left_out": f"{len(line)} characters"})
    return without_secrets(line)


def _loggable_value(value: object) -> object:
    if isinstance(value, BaseException):
        return _traceback_text(value)
    return _shorten(value) if isinstance(value, str) else value


def _safe_str(value: object) -> str:
    try:
        return _shorten(str(value))
    except Exception as error:  # of any kind: logging must not fail
        return f"{type(value).__name__} that cannot be shown: {type(error).__name__}"


def _shorten(text: str) -> str:
    return text if len(text) <= VALUE_CHARACTERS_MAX else f"{text[:VALUE_CHARACTERS_MAX]}…"


def _traceback_text(error: BaseException) -> str:
    text = "".join(traceback.format_exception(error)).rstrip()
    return text if len(text) <= VALUE_CHARACTERS_MAX else f"…{text[-VALUE_CHARACTERS_MAX:]}"
