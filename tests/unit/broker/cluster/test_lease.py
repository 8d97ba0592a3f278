"""The lease by itself: how long a broker may answer without asking anybody (rule 39)."""

from __future__ import annotations

from millpond_broker.cluster.heartbeats import (
    BEAT_SECONDS,
    GAP_SECONDS_MAX,
    SESSION_SECONDS,
    UNHEARD_SECONDS_MAX,
    Lease,
)
from millpond_broker.metadata.raft.library import Timing
from tests.support.clock import FakeClock


def run_for(lease: Lease, clock: FakeClock, seconds: float) -> None:
    """A process that has its turns."""
    end = clock.now + seconds
    while clock.now < end:
        clock.now = min(end, clock.now + 0.5)
        assert lease.awake()


def test_a_lease_lasts_one_session_from_when_the_heartbeat_was_sent() -> None:
    clock = FakeClock(100.0)
    lease = Lease(clock, is_alone=False)
    assert not lease.holds()
    lease.extend(clock.now - 0.5)
    run_for(lease, clock, SESSION_SECONDS - 0.6)
    assert lease.holds()
    run_for(lease, clock, 0.1)
    assert not lease.holds()


def test_a_controllers_word_to_itself_is_as_old_as_its_majority_may_be() -> None:
    """Rule 39: cut off, it leads the voters in its own eyes until it misses their answers; another one may
    lead by then. Its lease must not be longer for it than that of any other broker.
    """
    clock = FakeClock(100.0)
    lease = Lease(clock, is_alone=False)
    cut_at = clock.now
    run_for(lease, clock, Timing().leader_fallback)
    lease.extend(clock.now, by_itself=True)
    run_for(lease, clock, cut_at + SESSION_SECONDS - clock.now)
    assert not lease.holds()
    lease.extend(clock.now, by_itself=True)
    assert lease.holds()
    assert Timing().leader_fallback + Timing().heartbeat < UNHEARD_SECONDS_MAX, "it looks now and then"
    assert SESSION_SECONDS - UNHEARD_SECONDS_MAX > 2 * BEAT_SECONDS, "some may be late"


def test_a_paused_broker_has_no_lease_until_a_new_heartbeat_is_answered() -> None:
    """A leader that is resumed after a pause answers nothing by what it knew before."""
    clock = FakeClock(100.0)
    lease = Lease(clock, is_alone=False)
    lease.extend(clock.now)
    clock.now += GAP_SECONDS_MAX + 0.01
    assert not lease.holds(), "before anybody had a turn to find out"
    sent_before = clock.now - 0.1
    assert not lease.awake()
    lease.extend(sent_before)
    assert not lease.holds(), "an answer that lay in a socket meanwhile"
    assert lease.awake()
    lease.extend(clock.now)
    assert lease.holds()


def test_answers_to_earlier_heartbeats_give_a_fenced_broker_no_lease() -> None:
    clock = FakeClock(100.0)
    lease = Lease(clock, is_alone=False)
    lease.extend(clock.now)
    run_for(lease, clock, 0.5)
    lease.end()
    lease.extend(clock.now - 0.1)
    assert not lease.holds()


def test_a_broker_alone_always_has_one() -> None:
    clock = FakeClock(100.0)
    lease = Lease(clock, is_alone=True)
    clock.now += 1000.0
    assert lease.holds()
