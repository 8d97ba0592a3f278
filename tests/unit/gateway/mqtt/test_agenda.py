"""When wills and ends of sessions are due."""

from __future__ import annotations

from millpond_gateway.mqtt.sessions.agenda import OUTDATED_MIN, DeadlineQueue


def test_only_the_latest_time_of_a_client_counts():
    agenda = DeadlineQueue()
    for client, at_ms in (("a", 5), ("b", 3), ("a", 9), ("c", 1), ("c", None), ("d", 4)):
        agenda.set(client, at_ms)
    assert agenda.take(5, 10) == ["b", "d"]
    assert agenda.take(9, 10) == ["a"]
    assert agenda.take(9, 10) == []


def test_clients_that_come_and_go_take_no_room():
    agenda = DeadlineQueue()
    for at_ms in range(5 * OUTDATED_MIN):
        agenda.set("a", at_ms)
    assert len(agenda._order) <= OUTDATED_MIN + 2
    assert agenda.take(1 << 40, 10) == ["a"]
