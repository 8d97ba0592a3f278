"""The mixed world's programs finish their group's work although their queue is refused."""

from __future__ import annotations

from tests.sim.mixed.run import Plan, run


def test_a_group_is_finished_by_programs_whose_queue_is_refused() -> None:
    """With this seed a topic is made again, and compacted before its workers come back."""
    report = run(Plan(393277))
    assert report.anomaly is None, report.detail[:300]
