"""Counts a worker's attempts by task, and writes those figures in the text format of Prometheus.

`dispatch` counts, in the session's thread. Any thread may read: `worker` and `cli/supervising.py` do.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import accumulate, product
from typing import Final, get_args

from millpond._core.exposition import family, histogram, sample
from millpond._jobs.call import TaskCall
from millpond.tasks._failure import Cause, FailedAttempt
from millpond.tasks._rules.attempts import Ended
from millpond.tasks.app import App

SECONDS: Final = (
    0.005,
    0.025,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
    30.0,
    60.0,
    300.0,
    900.0,
    3600.0,
    21_600.0,
)
"""The upper bounds of the buckets."""
UNKNOWN: Final = "(unknown)"
"""The label of all tasks that the worker does not know, since callers could send any number of names."""


class Times:
    """A histogram of durations."""

    def __init__(self) -> None:
        self._counts = [0] * (len(SECONDS) + 1)
        self._total_s = 0.0

    def add(self, seconds: float) -> None:
        self._counts[bisect_left(SECONDS, seconds)] += 1
        self._total_s += seconds if seconds > 0 else 0.0  # clocks differ, and may be set back

    def lines(self, name: str, labels: dict[str, str]) -> Iterator[str]:
        *within, count = accumulate(self._counts)
        return histogram(name, dict(zip(SECONDS, within, strict=True)), count, self._total_s, **labels)


class Figures:
    """The figures of one task. All begin at zero, or Prometheus would not see the first failure as a rise."""

    def __init__(self) -> None:
        self.running = 0
        self.done = 0
        self.skipped = 0
        self.failures = dict.fromkeys(product(get_args(Cause), (False, True)), 0)
        """By cause, and by whether the failure was final."""
        self.waits = Times()
        """The times from being due to the first attempt."""
        self.runs = Times()
        """The times that attempts took."""


class Metrics:
    """The figures of all tasks of one worker."""

    def __init__(self, app: App) -> None:
        self.app = app
        self.tasks = defaultdict(Figures, {name: Figures() for name in (*app.tasks, UNKNOWN)})

    def count_attempt(self, ended: Ended) -> None:
        """Count an attempt that has ended, if its body has begun."""
        call = ended.call
        outcome = ended.outcome
        if outcome.started_ms is not None:
            figures = self.tasks.get(call.task) or self._figures_of(call.task)
            figures.done += outcome.kind == "done"
            figures.runs.add((ended.now_ms - outcome.started_ms) / 1000)

    def count_failure(self, failure: FailedAttempt) -> None:
        self._figures_of(failure.task).failures[failure.cause, failure.is_final] += 1

    def count_skip(self, run: TaskCall) -> None:
        """Count and log a periodic run that is skipped."""
        self._figures_of(run.task).skipped += 1
        template = "run %s of %s is skipped, since the previous run was unfinished when it was due"
        logging.getLogger("millpond").warning(template, run.id, run.task)

    def _figures_of(self, name: str) -> Figures:
        task = self.app.find_task(name)
        return self.tasks[UNKNOWN if task is None else task.name]


def prometheus(workers: Sequence[Metrics]) -> str:
    """Return the figures of the workers of different apps, as the answer to one scrape."""
    tasks = [
        ({"app": worker.app.name, "task": task}, figures)
        for worker in workers
        for task, figures in worker.tasks.copy().items()
    ]
    name = "task_running"
    lines = [family(name, "gauge", "Attempts that run now")]
    lines += [sample(name, figures.running, **labels) for labels, figures in tasks]

    name = "task_done_total"
    lines += [family(name, "counter", "Attempts that returned a result")]
    lines += [sample(name, figures.done, **labels) for labels, figures in tasks]

    name = "task_skipped_total"
    lines += [family(name, "counter", "Periodic runs that were skipped")]
    lines += [sample(name, figures.skipped, **labels) for labels, figures in tasks]

    name = "task_failures_total"
    lines += [family(name, "counter", "Attempts that failed, by cause")]
    lines += [
        sample(name, count, **labels, cause=cause, final=str(is_final).lower())
        for labels, figures in tasks
        for (cause, is_final), count in figures.failures.items()
    ]

    name = "task_wait_seconds"
    lines += [family(name, "histogram", "Time from being due to the first attempt")]
    lines += [line for labels, figures in tasks for line in figures.waits.lines(name, labels)]

    name = "task_run_seconds"
    lines += [family(name, "histogram", "Time that an attempt took")]
    lines += [line for labels, figures in tasks for line in figures.runs.lines(name, labels)]
    return "".join(lines)
