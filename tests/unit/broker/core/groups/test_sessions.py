"""Which members are alive: rules G3, G4 and H8."""

from __future__ import annotations

import pytest

from millpond.wire.errors import UnknownMember
from millpond_broker.core.groups.requests import Confirm, Leave
from millpond_broker.core.groups.sessions import Sessions
from tests.support.fakes.group_host import Host, topics

SESSION_MS = 10_000


class Clocked:
    """A group whose members' heartbeats arrive every second, but for the silent ones."""

    def __init__(self, *members):
        self.host = Host()
        self.metadata = topics(t=4)
        self.now_ms = 0
        self.overdue = []
        self.sessions = Sessions(self.host.machine.state, 0, on_overdue=self.overdue.append)
        self.host.join(*members)
        self.host.settle(self.metadata)
        self.sessions.tick(0)

    def load(self):
        self.sessions = Sessions(self.host.reloaded().state, self.now_ms)

    def renew(self, member, group="g"):
        return self.sessions.renew(group, member, self.now_ms)

    def until_ended(self, *silent, limit_ms=200_000):
        """Members whose sessions ended first, and after how long."""
        began = self.now_ms
        while self.now_ms < began + limit_ms:
            self.now_ms += 500
            for member in self.host.groups["g"].members:
                if member not in silent and self.now_ms % 1000 == 0:
                    self.renew(member)
            if ended := self.sessions.tick(self.now_ms):
                return ended["g"], self.now_ms - began
        return [], limit_ms


def test_a_member_is_lost_after_a_session_without_an_answered_heartbeat():
    """Rule G3."""
    clocked = Clocked("a", "b")
    assert clocked.until_ended("b") == (["b"], SESSION_MS)


def test_a_session_that_has_ended_is_not_renewed_although_the_member_is_still_stored():
    """Rule G3: its partitions are about to go to others."""
    clocked = Clocked("a")
    clocked.until_ended("a")
    assert not clocked.renew("a")
    assert clocked.sessions.tick(clocked.now_ms + 100) == {"g": ["a"]}


def test_a_member_that_joins_again_has_a_session_again():
    """Rule G3."""
    clocked = Clocked("a")
    clocked.until_ended("a")
    clocked.host.ask(Leave("g", ["a"]))
    with pytest.raises(UnknownMember):
        clocked.renew("a")
    clocked.host.join("a")
    assert clocked.renew("a")
    assert clocked.until_ended("a") == (["a"], SESSION_MS)


def test_a_new_coordinator_counts_sessions_from_its_load_plus_the_lease_of_its_predecessor():
    """Rules G3 and H8."""
    clocked = Clocked("a", "b")
    clocked.now_ms += SESSION_MS - 1
    clocked.load()
    assert clocked.until_ended("a", "b") == (["a", "b"], SESSION_MS + 5000)


def test_a_heartbeat_after_a_load_does_not_shorten_the_first_session():
    """Rule H8."""
    clocked = Clocked("a")
    clocked.load()
    assert clocked.renew("a")
    assert clocked.until_ended("a") == (["a"], SESSION_MS + 5000)


def test_a_pause_of_the_coordinator_does_not_count_as_silence():
    """Rule G3."""
    clocked = Clocked("a", "b")
    assert clocked.sessions.tick(60_000) == {}
    clocked.now_ms = 60_000
    assert clocked.until_ended("b") == (["b"], SESSION_MS - 1000)


def test_a_coordinator_that_is_always_slow_still_loses_members():
    """Rule G3."""
    clocked = Clocked("a")
    assert any(clocked.sessions.tick(now_ms) for now_ms in range(0, 15_000, 1200))


def test_a_member_that_does_not_confirm_within_a_minute_loses_its_session():
    """Rule G4: it gets no more heartbeats answered, and is lost a session later."""
    clocked = Clocked("a")
    clocked.host.join("b")
    clocked.host.rebalance(clocked.metadata)
    ended, after_ms = clocked.until_ended()
    assert ended == ["a"]
    assert 60_000 + SESSION_MS - 1000 <= after_ms <= 60_000 + SESSION_MS + 1000
    clocked.until_ended()
    assert clocked.overdue == ["g"], "it is counted once"


def test_a_later_request_does_not_extend_the_time_for_an_earlier_one():
    """Rule G4."""
    clocked = Clocked("a")
    clocked.host.join("b")
    clocked.host.rebalance(clocked.metadata)
    clocked.until_ended(limit_ms=40_000)
    clocked.host.join("c")
    clocked.host.rebalance(clocked.metadata)
    assert len(set(clocked.host.groups["g"].revoked["a"].values())) == 2
    ended, after_ms = clocked.until_ended()
    assert ended == ["a"]
    assert after_ms <= 20_000 + SESSION_MS + 1000


def test_a_pause_of_the_coordinator_does_not_use_up_the_time_to_confirm():
    """Rule G4."""
    clocked = Clocked("a")
    clocked.host.join("b")
    clocked.host.rebalance(clocked.metadata)
    clocked.until_ended(limit_ms=1000)
    clocked.now_ms += 100_000
    assert clocked.sessions.tick(clocked.now_ms) == {}
    assert clocked.until_ended(limit_ms=60_000) == ([], 60_000)
    assert clocked.until_ended(limit_ms=SESSION_MS)[0] == ["a"]


def test_a_member_that_confirms_in_time_stays():
    """Rule G4."""
    clocked = Clocked("a")
    clocked.host.join("b")
    clocked.host.rebalance(clocked.metadata)
    clocked.until_ended(limit_ms=59_000)
    clocked.host.ask(Confirm("g", "a", 99, list(clocked.host.groups["g"].revoked["a"])))
    assert clocked.until_ended() == ([], 200_000)


def test_ticks_that_were_left_out_on_purpose_extend_no_session():
    """Rule G3: a coordinator without members rests, and the first member's heartbeat may precede its tick."""
    clocked = Clocked("a")
    clocked.now_ms += 3_600_000
    assert clocked.renew("a")
    clocked.sessions.resume(clocked.now_ms)
    assert clocked.until_ended("a") == (["a"], SESSION_MS)
