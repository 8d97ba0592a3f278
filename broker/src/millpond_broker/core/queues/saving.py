"""Counts the attempts that are in work as lost, in the state of a queue that a backup or a mirror reads.

Leases are not stored (rule Q3), and no worker follows its queue into a copy. So for the copy, all workers
die at the moment at which the state is read (rule Q6).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.progress import NEVER_LEASED, Change, Progress

REASON: Final = "the worker was lost"


def failures_if_workers_die(table: LeaseTable) -> dict[int, int]:
    """Return, by offset, the counts of failures that would follow if all workers died now. Those that are
    not stored yet are among them, since a worker may have died just before.
    """
    failures: dict[int, int] = {}
    for step in table.changes.unstored_steps():
        for offset, entry in step.redeliveries.items():
            if entry.deaths:
                failures.setdefault(offset, entry.failures)
    for worker in table.workers.values():
        started = table.possibly_started_offsets(worker)
        for held in worker.held.values():
            for part in held.left:
                for begun in started.within(*part):
                    failures.update(dict.fromkeys(range(*begun), held.lease.failures + 1))
    return failures


def count_failures(progress: Progress, failures: Mapping[int, int]) -> None:
    """Raise the counts of failures of open records to these. No record becomes a suspect or a dead letter by
    that: it has killed no worker, and a job's task decides whether it runs again.
    """
    entries = []
    for offset, count in failures.items():
        entry = progress.redeliveries.get(offset, NEVER_LEASED)
        if entry.failures < count and offset < progress.leased_to:
            entries.append((offset, entry._replace(failures=count, reason=REASON, is_fresh=False)))
    progress.apply(Change(redeliveries=entries))
