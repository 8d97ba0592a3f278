"""The messages between a broker and its log cleaner process: one line of JSON each."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

from millpond_broker.core.storage.compaction import Rules
from millpond_broker.storage.cleaning import CleanedSegment, CleaningJob, CleaningReport
from millpond_broker.storage.scan import LogDamaged
from millpond_broker.storage.segments import SegmentInfo


def job_line(job: CleaningJob) -> bytes:
    """Encode a job."""
    values = asdict(job)
    values["rules"]["remembered"] = sorted(job.rules.remembered)
    return _line(values | {"directory": str(job.directory), "output": str(job.output)})


def job_in(line: bytes) -> CleaningJob:
    """Decode a job."""
    values = json.loads(line)
    rules = values["rules"] | {"remembered": frozenset(values["rules"]["remembered"])}
    return CleaningJob(
        **values
        | {
            "directory": Path(values["directory"]),
            "output": Path(values["output"]),
            "segments": tuple(SegmentInfo(*info) for info in values["segments"]),
            "rules": Rules(**rules),
        }
    )


def result_line(result: CleanedSegment | CleaningReport) -> bytes:
    """Encode a result."""
    return _line({"segment" if isinstance(result, CleanedSegment) else "report": result})


def result_in(line: bytes) -> CleanedSegment | CleaningReport:
    """Decode a result."""
    values = json.loads(line)
    return CleanedSegment(*values["segment"]) if "segment" in values else CleaningReport(*values["report"])


def error_line(error: LogDamaged | OSError) -> bytes:
    """Encode the error that has ended a job."""
    if isinstance(error, LogDamaged):
        return _line({"damaged": [error.offset, error.reason]})
    return _line({"error": [error.errno, str(error)]})


def error_in(line: bytes) -> LogDamaged | OSError | None:
    """Decode an error, or return None if the line is a result."""
    values = json.loads(line)
    if "damaged" in values:
        return LogDamaged(*values["damaged"])
    return OSError(*values["error"]) if "error" in values else None


def _line(values: object) -> bytes:
    return json.dumps(values).encode() + b"\n"
