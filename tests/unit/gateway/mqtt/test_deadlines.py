"""When wills and ends of sessions are due."""

from __future__ import annotations

from millpond_gateway.mqtt.sessions.deadlines import OUTDATED_MIN, DeadlineQueue


def test_only_the_latest_time_of_a_client_counts():
    deadlines = DeadlineQueue()
    for client, at_ms in (("a", 5), ("b", 3), ("a", 9), ("c", 1), ("c", None), ("d", 4)):
        deadlines.set(client, at_ms)
    assert deadlines.take(5, 10) == ["b", "d"]
    assert deadlines.take(9, 10) == ["a"]
    assert deadlines.take(9, 10) == []


def test_clients_that_come_and_go_take_no_room():
    deadlines = DeadlineQueue()
    for at_ms in range(5 * OUTDATED_MIN):
        deadlines.set("a", at_ms)
    assert len(deadlines._order) <= OUTDATED_MIN + 2
    assert deadlines.take(1 << 40, 10) == ["a"]
