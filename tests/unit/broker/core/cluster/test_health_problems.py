"""What is wrong with a broker, in one order and in the same words everywhere."""

from __future__ import annotations

from millpond_broker.core.cluster.health_problems import HealthProblem, HealthProblemKind, Symptom, summary


def test_without_symptoms_there_is_no_health_problem() -> None:
    assert summary(()) == ()


def test_health_problems_are_ordered_by_urgency_whatever_was_found_first() -> None:
    found = [Symptom(kind, "", "") for kind in reversed(HealthProblemKind)]
    assert [problem.kind for problem in summary(found)] == list(HealthProblemKind)


def test_partitions_with_the_same_health_problem_are_one_line_that_names_the_first() -> None:
    found = [
        Symptom(HealthProblemKind.LOG_FAILED, f"orders-{number}", f"error {number}")
        for number in (4, 1, 3, 2)
    ]
    text = "the disk failed (orders-1, orders-2, orders-3 and 1 more): error 1"
    assert summary(found) == (HealthProblem(HealthProblemKind.LOG_FAILED, 4, text),)


def test_a_reason_of_several_lines_is_told_on_one() -> None:
    (problem,) = summary([Symptom(HealthProblemKind.RECORDS_LOST, "", "first\nsecond")])
    assert problem == HealthProblem(HealthProblemKind.RECORDS_LOST, 0, "records were lost: first second")
