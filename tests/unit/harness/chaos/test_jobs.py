"""The verdict on jobs: what it must find, and what is allowed."""

from __future__ import annotations

from tests.chaos.jobs import judge

GOOD = [
    (1.0, "o1", "sent", "a"),
    (1.1, "k1", "began", "a"),
    (1.2, "k1", "done", "a"),
    (1.3, "m1", "read", "a"),
]


def test_a_job_that_was_tried_twice_before_it_was_done_is_fine() -> None:
    found = judge([*GOOD, (1.15, "k2", "began", "a"), (9.0, "m2", "read", "a")])
    assert (found.sent, found.attempts, found.anomalies) == (1, 2, [])


def test_acknowledged_jobs_that_nobody_did_or_read_are_lost() -> None:
    found = judge(GOOD[:1])
    assert [each.split()[0] for each in found.anomalies] == ["job-not-done", "job-not-read"]
    assert not found.is_done


def test_a_job_must_not_begin_again_once_its_outcome_is_durable() -> None:
    found = judge([*GOOD, (2.2, "k2", "began", "a")])
    assert found.anomalies == ["job-again a: begun 1.000 s after its outcome was durable"]
    assert found.is_done


def test_a_worker_that_is_killed_while_its_outcome_is_on_the_way_may_have_done_the_job() -> None:
    sent, began, _, read = GOOD
    killed = [sent, began, (1.15, "k1", "acked", "a"), read]
    assert not judge(killed).is_done
    assert judge([*killed, (1.2, "k1", "crashed", "k1")]).anomalies == []
