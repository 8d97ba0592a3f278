"""The logging of a process that is only a worker. A worker inside another program uses none of this.

Our handler prints the records for which the program has no handler. It joins the root logger only after the
lifespans have begun, since a handler there would disable their `basicConfig`. Until then it is the
`lastResort` of `logging`.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, Final

from millpond._core.escapes import harmless
from millpond._core.worker.messages import safe_text
from millpond._runner.job import JOBS_LOG
from millpond.tasks._log_fields import FIELDS, log_fields
from millpond.tasks._tracebacks import handlers_of
from millpond.tasks._working.last_lines import time_text
from millpond.wire.errors import InvalidConfig

LEVELS: Final = ("debug", "info", "warning", "error")
FORMATS: Final = ("text", "json")
CLIENT_LIBRARIES: Final = (
    *("httpx", "httpx2", "httpcore", "urllib3", "requests", "aiohttp", "websockets", "backoff"),
    *("boto3", "botocore", "aiobotocore", "s3transfer", "azure", "google", "googleapiclient"),
    *("openai", "anthropic", "stripe", "twilio", "slack_sdk"),
    *("elasticsearch", "elastic_transport", "opensearch"),
)
"""Loggers that stay at WARNING by default. Their INFO lines can contain URLs and headers with secrets."""

_STANDARD_ATTRIBUTES: Final = frozenset((*vars(logging.makeLogRecord({})), "message", "asctime"))
_log: Final = logging.getLogger("millpond")


@dataclass(frozen=True)
class LogOptions:
    """Without a `level`, the program's lines count from "info", and millpond's own from "warning"."""

    level: str | None = None
    format: str = "text"

    def __post_init__(self) -> None:
        if self.level is not None and str(self.level).lower() not in LEVELS:
            reason = f"must be one of {', '.join(LEVELS)}, not {self.level!r}"
            raise InvalidConfig(key="log_level", reason=reason)
        if self.format not in FORMATS:
            raise InvalidConfig(key="log_format", reason=f"must be text or json, not {self.format!r}")


class _Handler(logging.Handler):
    """Prints a record on standard error, unless it reaches another handler."""

    def __init__(self, options: LogOptions) -> None:
        super().__init__()
        self._format = _as_json if options.format == "json" else _as_text

    def emit(self, record: logging.LogRecord) -> None:
        handlers = list(handlers_of(logging.getLogger(record.name)))
        is_first = not handlers or handlers[0] is self
        if not (is_first and all(isinstance(handler, _Handler) for handler in handlers)):
            return
        try:
            _print(self._format(record))
        except Exception:  # as in the handlers of `logging`: a bad record must not fail its caller
            self.handleError(record)


def _print(text: str) -> None:
    if sys.stderr is not None:
        sys.stderr.write(f"{text}\n")  # in one write, so that the lines of several processes do not mix
        sys.stderr.flush()


def _traceback_in(record: logging.LogRecord) -> str:
    trace = record.exc_text or (record.exc_info and logging.Formatter().formatException(record.exc_info))
    return "\n".join(part for part in (trace, record.stack_info) if part)


def _as_text(record: logging.LogRecord) -> str:
    fields = {name: vars(record)[name] for name in FIELDS if name in vars(record)} | log_fields()
    names = [str(fields[name]) for name in ("job_task", "job_id", "job_step") if name in fields]
    job = f" [{' '.join(names)}]" if names else ""
    line = f"{time_text(record.created)} {record.levelname:<7} {record.name}{job}: {record.getMessage()}"
    return harmless(safe_text(f"{line}\n{_traceback_in(record)}".rstrip()))


def _as_json(record: logging.LogRecord) -> str:
    line: dict[str, Any] = {
        "time": time_text(record.created),
        "level": record.levelname.lower(),
        "logger": record.name,
        "message": record.getMessage(),
        **log_fields(),
    }
    if trace := _traceback_in(record):
        line["traceback"] = trace
    extra = {name: vars(record)[name] for name in vars(record) if name not in {*_STANDARD_ATTRIBUTES, *line}}
    try:
        return json.dumps(line | extra, default=str, allow_nan=False)
    except (TypeError, ValueError):  # such as NaN, or a dict whose keys are tuples
        return json.dumps(line | {str(name): repr(value) for name, value in extra.items()})


class ProcessLogging:
    """What `process_logging` has set up."""

    def __init__(self, options: LogOptions, undo: ExitStack) -> None:
        self.options = options
        self._undo = undo
        self._root_handler = _Handler(options)
        own_handler = _Handler(options)  # the library's NullHandler keeps it from `lastResort`
        undo.callback(setattr, logging, "lastResort", logging.lastResort)
        logging.lastResort = self._root_handler
        _log.addHandler(own_handler)
        undo.callback(_log.removeHandler, own_handler)
        if options.level is not None:
            self.set_level(_log, options.level)
            if not logging.root.handlers:
                self.set_level(logging.root, options.level)

    def take_root(self) -> None:
        """Join the root logger, unless the program has set it up by now. Otherwise a task's first
        `logging.warning(…)` would set it up with Python's format. A later `basicConfig` with options still
        counts.
        """
        root = logging.root
        if root.handlers:
            return
        leave = self._undo.enter_context(ExitStack())
        root.addHandler(self._root_handler)
        leave.callback(root.removeHandler, self._root_handler)
        if self.options.level is None and root.level == logging.WARNING:
            root.setLevel(logging.INFO)
            leave.callback(root.setLevel, logging.WARNING)
            self.set_level(_log, _log.level or logging.WARNING)
            for library in map(logging.getLogger, CLIENT_LIBRARIES):
                if library.level == logging.NOTSET:
                    library.setLevel(logging.WARNING)
                    leave.callback(library.setLevel, logging.NOTSET)
        basic_config = logging.basicConfig

        def leave_and_configure(**options: Any) -> None:
            if options:
                leave.close()
            basic_config(**options)

        logging.basicConfig = leave_and_configure
        leave.callback(setattr, logging, "basicConfig", basic_config)

    def set_level(self, logger: logging.Logger, level: str | int) -> None:
        self._undo.callback(logger.setLevel, logger.level)
        logger.setLevel(level.upper() if isinstance(level, str) else level)

    def announce(self, text: str, facts: dict[str, Any]) -> None:
        """Print a worker's start at every level: the text, or as JSON its first line with `facts`."""
        if self.options.format == "text":
            _print(harmless(text))
            return
        head = {"name": _log.name, "levelname": "INFO", "msg": text.partition("\n")[0]}
        _print(_as_json(logging.makeLogRecord(head | facts)))
        if any(not isinstance(handler, _Handler) for handler in logging.root.handlers):
            _log.warning("the program has set up logging, so its own format counts in place of JSON")


_active: list[ProcessLogging] = []


def active_logging() -> ProcessLogging | None:
    """Return the logging of this process, if that is only a worker."""
    return _active[-1] if _active else None


@contextmanager
def process_logging(options: LogOptions, *, logs_jobs: bool = False) -> Iterator[ProcessLogging]:
    """Set up logging during the block, and let `print` write each line at once."""
    with ExitStack() as undo:
        reconfigure = getattr(sys.stdout, "reconfigure", None)
        if reconfigure is not None:
            reconfigure(line_buffering=True)
        logs = ProcessLogging(options, undo)
        if logs_jobs:
            logs.set_level(JOBS_LOG, "info")
        _active.append(logs)
        undo.callback(_active.remove, logs)
        yield logs
