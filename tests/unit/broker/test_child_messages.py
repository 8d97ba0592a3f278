"""Messages to and from child processes arrive with their values and their types."""

from __future__ import annotations

from pathlib import Path

import pytest

from millpond_broker.child_messages import from_line, to_line
from millpond_broker.core.storage.compaction import Rules
from millpond_broker.schemas.checker.messages import LoadSchema, Question, ResolvedSchema, ValidateBatch
from millpond_broker.storage.cleaning import CleaningJob, CleaningReport
from millpond_broker.storage.segments import SegmentInfo
from millpond_broker.storage.throttled_cleaning import CleanerMessage, DiskFailed, Finished

JOB = CleaningJob(
    directory=Path("/a\n\udcff"),
    output=Path("b"),
    segments=(SegmentInfo(0, 5, 100),),
    dirty_from=1,
    rules=Rules(
        clean_end=5,
        settled_below=4,
        now_ms=3,
        delete_retention_ms=None,
        remembered=frozenset({2}),
        aborted=[(1, 2)],
        unwanted=[],
    ),
    segment_bytes=6,
    index_interval_bytes=7,
)


@pytest.mark.parametrize(
    ("message", "kinds"),
    [
        (JOB, CleaningJob),
        (Finished(CleaningReport(1, 2, None)), CleanerMessage),
        (DiskFailed(None, "a\nb"), CleanerMessage),
        (LoadSchema("s", 1, 2, ResolvedSchema("avro", "ä\ud800", "", (("a", "b", "c"),))), Question),
        (ValidateBatch("s", 1, 0, (3,), False, bytes(range(256))), Question),
    ],
)
def test_a_message_is_one_line_and_comes_back_with_its_types(message, kinds):
    line = to_line(message)
    assert line.index(b"\n") == len(line) - 1
    assert repr(from_line(line, kinds)) == repr(message)
