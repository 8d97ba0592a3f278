"""How a dropped replica finds what the others lack (rule 5)."""

import pytest

from millpond_broker.core.replication.doubt import SharedEndSearch


def search(own, other):
    """Return the shared end, and the number of questions."""
    found, questions = SharedEndSearch(own.start, own.stop), 0
    while (offset := found.next_offset) is not None:
        assert offset in own
        found.answered(offset, is_shared=offset in other)
        questions += 1
    return found.shared_end, questions


def test_one_question_shows_that_nothing_is_missing():
    assert search(range(5, 10**9), range(10**9)) == (10**9, 1)


@pytest.mark.parametrize("end", [5, 6, 1000, 10**9 - 1])
def test_the_end_is_exact_after_few_questions(end):
    shared_end, questions = search(range(5, 10**9), range(end))
    assert shared_end == end
    assert questions <= 60


def test_records_that_retention_has_taken_from_the_other_replica_are_not_missing():
    assert search(range(10**6), range(900_000, 999_000))[0] == 999_000
