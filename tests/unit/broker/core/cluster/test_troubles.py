"""What is wrong with a broker, in one order and in the same words everywhere."""

from __future__ import annotations

from millpond_broker.core.cluster.troubles import Problem, Trouble, TroubleKind, summary


def test_without_problems_there_is_no_trouble() -> None:
    assert summary(()) == ()


def test_troubles_are_ordered_by_urgency_whatever_was_found_first() -> None:
    found = [Problem(kind, "", "") for kind in reversed(TroubleKind)]
    assert [trouble.kind for trouble in summary(found)] == list(TroubleKind)


def test_partitions_with_the_same_trouble_are_one_line_that_names_the_first() -> None:
    found = [
        Problem(TroubleKind.LOG_FAILED, f"orders-{number}", f"error {number}") for number in (4, 1, 3, 2)
    ]
    text = "the disk failed (orders-1, orders-2, orders-3 and 1 more): error 1"
    assert summary(found) == (Trouble(TroubleKind.LOG_FAILED, 4, text),)


def test_a_reason_of_several_lines_is_told_on_one() -> None:
    (trouble,) = summary([Problem(TroubleKind.RECORDS_LOST, "", "first\nsecond")])
    assert trouble == Trouble(TroubleKind.RECORDS_LOST, 0, "records were lost: first second")
