"""The index of jobs' marks against a dictionary (rule J1)."""

from __future__ import annotations

from random import Random

import pytest

from millpond.wire import job_index
from millpond.wire.job_index import JobIndex
from millpond.wire.jobs import NEVER_MS, Mark, mark_in


@pytest.mark.parametrize("seed", range(5))
def test_the_index_has_the_marks_of_the_current_records(seed, monkeypatch):
    monkeypatch.setattr(job_index, "BLOCK_MARKS", 4)
    random, index, marks = Random(seed), JobIndex(), {}
    for version in range(1, 300):
        mark = Mark(random.random() < 0.5, random.random() < 0.3, random.choice([NEVER_MS, *range(5)]))
        index.add(version, mark_in(bytes(mark)))
        marks[version] = mark
        other, now_ms = random.randrange(version + 2), random.randrange(5)
        if random.random() < 0.7:
            index.remove(other)
            marks.pop(other, None)
        else:
            index.postpone(other, now_ms)
            marks |= {other: marks[other]._replace(due_ms=now_ms)} if other in marks else {}

        after = random.randrange(version)
        later = {each: it for each, it in marks.items() if each > after}
        assert index.next_due_ms <= min((it.due_ms for it in marks.values()), default=NEVER_MS)
        assert index.due(now_ms, 5, after) == [each for each, it in later.items() if it.due_ms <= now_ms][:5]
        assert index.checked_after(after, 5) == [each for each, it in later.items() if it.is_checked][:5]
        assert index.is_protected(after) == (after in marks and marks[after].is_protected)
        assert (index.count, index.checked) == (len(marks), sum(it.is_checked for it in marks.values()))


def test_a_record_that_is_postponed_early_is_due_later_or_when_the_clock_is_set_back():
    index = JobIndex()
    index.postponed_early = {1: 500}
    index.add(1, Mark(True, due_ms=0))
    assert (index.next_due_ms, index.due(499, 10), index.due(500, 10)) == (500, [], [1])
    index.make_postponed_due()
    assert index.due(0, 10) == [1]
