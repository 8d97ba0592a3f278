"""Compacts a log."""

from __future__ import annotations

from millpond_broker.storage.cleaning import CleaningReport, clean
from millpond_broker.storage.log import Log
from tests.sim.disk import SimFiles


def compact(files: SimFiles, log: Log, *, settled_below: int, now_ms: int) -> None:
    job = log.plan_cleaning(
        below=log.log_end, settled_below=settled_below, now_ms=now_ms, unique=str(now_ms), is_forced=True
    )
    assert job is not None
    for result in clean(files, job):
        if isinstance(result, CleaningReport):
            log.note_cleaned(result)
        else:
            assert log.put_cleaned(job, result)
