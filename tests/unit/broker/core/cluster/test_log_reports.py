"""Heartbeats carry only the log reports that have changed, and the controller's copy catches up (rule 50)."""

from random import Random

import pytest

from millpond_broker.core.cluster import log_reports
from millpond_broker.core.cluster.comparison import LogReport
from millpond_broker.core.cluster.log_reports import CHANGES_MAX, LogChanges, LogReporter, ReportedLogs


def report(partition, end=1):
    return LogReport(b"topic", partition, 1, 0, end, ((1, end),))


def test_many_reports_are_sent_once_in_bounded_messages():
    reports = [report(number) for number in range(2 * CHANGES_MAX + 1)]
    reporter, known, sent = LogReporter(), ReportedLogs(), []
    for now_ms in range(5):
        changes = reporter.changes(reports)
        known = known.after(changes, now_ms)
        sent.append((len(changes.reports), reporter.has_more))
    assert sent == [(CHANGES_MAX, True), (CHANGES_MAX, True), (1, False), (0, False), (0, False)]
    assert list(known.reports.values()) == reports
    assert len(reporter.changes([]).withdrawn) == CHANGES_MAX


def test_a_broker_without_versions_replaces_its_reports_and_keeps_their_arrival_times():
    known = ReportedLogs().after(LogChanges((report(0), report(1), report(2))), 10)
    known = known.after(LogChanges((report(0), report(1, end=2))), 20)
    assert list(known.reports.values()) == [report(0), report(1, end=2)]
    assert list(known.arrived_ms.values()) == [10, 20]


@pytest.mark.parametrize("seed", range(50))
def test_the_controller_catches_up_after_lost_and_late_heartbeats_and_failovers(seed, monkeypatch):
    monkeypatch.setattr(log_reports, "CHANGES_MAX", 3)
    random = Random(seed)
    reporter, known, current, in_flight = LogReporter(), ReportedLogs(), {}, []

    def deliver(changes, *, responds=True):
        nonlocal known
        known = known.after(changes, 0)
        if responds and known.version != changes.version:
            reporter.start_over()

    for _ in range(60):
        number = random.randrange(10)
        current[number] = report(number, random.randrange(1, 3))
        current.pop(random.randrange(20), None)
        in_flight.append(reporter.changes(current.values()))
        if random.random() < 0.1:
            known = ReportedLogs()  # a new controller
        while in_flight and random.random() < 0.6:
            changes = in_flight.pop(random.choice((0, 0, 0, -1)))
            if random.random() < 0.9:
                deliver(changes, responds=random.random() < 0.8)
    for _ in range(8):
        deliver(reporter.changes(current.values()))
    assert {number: each for (_, number), each in known.reports.items()} == current
