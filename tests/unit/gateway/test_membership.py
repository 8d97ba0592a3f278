"""The failure detector that Kafka gateways and MQTT session pools share."""

from __future__ import annotations

from millpond_gateway.shared.membership import DEAD_SECONDS, STEP_SECONDS_MAX, Membership


def run_until(members: Membership, seconds: float) -> None:
    """Read an own heartbeat each second, up to this time."""
    for now in range(int(members.clock), int(seconds) + 1):
        members.record_own_heartbeat(now)


def test_a_member_is_alive_until_it_has_been_silent_for_too_long():
    members = Membership()
    assert [members.record_heartbeat("a", value) for value in (1, 2)] == [True, False]
    run_until(members, DEAD_SECONDS - 1)
    assert (list(members.live_members()), members.members_silent_for(DEAD_SECONDS)) == ([("a", 2)], [])
    run_until(members, DEAD_SECONDS)
    assert (list(members.live_members()), members.members_silent_for(DEAD_SECONDS)) == ([], ["a"])
    assert members.value_of("a") == 2
    assert [members.remove("a") for _ in range(2)] == [True, False]


def test_an_outage_of_the_cluster_counts_as_one_short_step():
    members = Membership()
    members.record_heartbeat("a", 1)
    members.record_own_heartbeat(100.0)
    members.record_own_heartbeat(5000.0)
    assert (members.joined_at, members.clock, members.is_alive("a")) == (100.0, STEP_SECONDS_MAX, True)


def test_a_value_that_was_found_proves_nothing_until_it_is_renewed():
    members = Membership()
    members.record_existing("a", 1)
    assert (members.is_alive("a"), members.has_unconfirmed) == (False, True)
    assert members.members_silent_for(DEAD_SECONDS) == []
    members.record_heartbeat("a", 2)
    members.record_existing("a", 2)  # a heartbeat may be read before the topic's contents are listed
    assert (members.is_alive("a"), members.has_unconfirmed) == (True, False)
