"""The options of `millpond work`, `millpond tasks run` and Django's `millpond_work`.

`liveness` has the server that all three start for `--http`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from millpond.cli.texts import LEVELS, address_in, count_in
from millpond.wire.amounts import SIZES, amount_in, seconds_in


class Option(NamedTuple):
    """An option, for both click and argparse. An option without `parse` is a flag."""

    name: str
    help: str
    parse: Callable[[str], object] | None = None
    form: str = "N"
    default: str | None = None

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")


def _grace_in(text: str) -> float:
    return float(text) if text == "inf" else seconds_in(text)  # "inf" waits for all jobs


def _memory_in(text: str) -> int:
    if (mebibytes := amount_in(text, SIZES, "MiB")) < 1:
        raise ValueError(f"{text!r} is less than 1MiB")
    return int(mebibytes * (1 << 20))


def _one_of(*words: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if text.lower() not in words:
            raise ValueError(f"{text!r} is not one of {', '.join(words)}")
        return text.lower()

    return parse


WORKER_OPTIONS: Final = (
    Option("queues", "Process only these queues.  [default: all]", lambda text: text.split(","), "QUEUE,…"),
    Option("concurrency", "Number of concurrent jobs per queue.  [default: 16]", count_in),
    Option(
        "processes",
        'Process pool size for tasks with run_in="process".  [default: available CPU cores]',
        count_in,
    ),
    Option("max_jobs", "Replace a pool process after this many jobs.", count_in),
    Option(
        "max_memory",
        "Replace a pool process if its memory usage exceeds this limit after a job.",
        _memory_in,
        "MIB",
    ),
    Option(
        "grace",
        "Time allowed for running jobs to finish after Ctrl-C or SIGTERM.  [default: 25]",
        _grace_in,
        "SECONDS",
        default="25",
    ),
    Option("burst", "Exit when no jobs are ready or running."),
    Option("reload", "For development: restart when a Python file under the current directory changes."),
    Option("log_jobs", "Log a line for each attempt."),
    Option(
        "log_level",
        "Log level (debug, info, warning or error) for millpond, and for your program unless it"
        " configures logging.  [default: warning for millpond, info for your program]",
        _one_of(*LEVELS),
        "LEVEL",
    ),
    Option(
        "log_format",
        "Log format, unless your program configures logging.  [default: text]",
        _one_of("text", "json"),
        "text|json",
        default="text",
    ),
    Option(
        "http",
        "Serve a health check (200, or 503 with the reason) and Prometheus /metrics at this address."
        "  [default host: 127.0.0.1]",
        address_in,
        "[HOST:]PORT",
    ),
)
