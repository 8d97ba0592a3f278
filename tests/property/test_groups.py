"""The machine of consumer groups in a world of faults, and with planted bugs, which the judge has to name."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import pytest

from millpond_broker.core.coordination import Coordinator
from millpond_broker.core.groups import machine
from millpond_broker.core.groups.rebalance import _Moves
from millpond_broker.core.groups.requests import Topics
from millpond_broker.core.groups.sessions import SessionOptions, Sessions
from millpond_broker.core.groups.state import Holding
from tests.property.group_world import Violation, run
from tests.support.seeds import seeds

SEEDS = seeds(40, in_search=400)
SEEDS_MAX = 300


@pytest.mark.search
def test_members_share_partitions_and_lose_no_position_under_faults():
    """Rules H2 to H5, H8, G3, G4, G6 and G9."""
    moved = sum(run(seed).machine.state.epoch for seed in SEEDS)
    assert moved > 10 * len(SEEDS), "or nothing was put to the test"


# --- planted bugs --------------------------------------------------------------------------------------

_committed = Coordinator.committed
_towards, _rebalance = _Moves.move_to_member, machine.rebalance
_renew, _sessions = Sessions.renew, Sessions.__init__


def partitions_move_before_their_holder_confirms(self, partition, member, group):
    """Rule G3."""
    holding = group.held.get(partition)
    if holding is not None and holding.target != member:
        self._assigned.setdefault((member, partition[0]), []).append(partition[1])
    else:
        _towards(self, partition, member, group)


def confirmations_count_whenever_they_arrive(self, member, epoch):
    """Rule G3."""
    return self.member == member and self.revoked_epoch > 0


def commits_of_any_member_count(self, member, epoch):
    """Rule G6."""
    return True


def commits_of_an_earlier_epoch_count(self, member, epoch):
    """Rule G6."""
    return self.member == member


def heartbeats_are_answered_after_the_session(self, group, member, now_ms):
    """Rule G3."""
    _renew(self, group, member, now_ms)
    return True


def sessions_end_at_once_after_a_load(self, state, now_ms):
    """Rule H8."""
    _sessions(self, state, now_ms, SessionOptions(predecessor_ms=-10_000))


def the_predecessor_is_forgotten(self, state, now_ms):
    """Rule G3: it may have answered heartbeats until its lease ended."""
    _sessions(self, state, now_ms, SessionOptions(predecessor_ms=0))


def answers_do_not_wait_for_the_high_watermark(self, high_watermark):
    """Rule H4."""
    return _committed(self, 1 << 60)


def older_metadata_remove_topics(request, group, epoch):
    """Rule G9."""
    topics = Topics(group.metadata_version, request.topics.by_name)
    return _rebalance(request._replace(topics=topics), group, epoch)


class Bug(NamedTuple):
    """`named`: what the judge says about it."""

    owner: object
    name: str
    instead: Callable
    named: str


BUGS = [
    Bug(_Moves, "move_to_member", partitions_move_before_their_holder_confirms, "at once"),
    Bug(Holding, "allows_confirmation", confirmations_count_whenever_they_arrive, "at once"),
    Bug(Holding, "allows_commit", commits_of_any_member_count, "late commit"),
    Bug(Holding, "allows_commit", commits_of_an_earlier_epoch_count, "late commit"),
    Bug(Sessions, "renew", heartbeats_are_answered_after_the_session, "at once|late commit"),
    Bug(Sessions, "__init__", sessions_end_at_once_after_a_load, "at once"),
    Bug(Sessions, "__init__", the_predecessor_is_forgotten, "at once"),
    Bug(Coordinator, "committed", answers_do_not_wait_for_the_high_watermark, "at once|not committed"),
    Bug(machine, "rebalance", older_metadata_remove_topics, "not committed|late commit"),
]


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.instead.__name__)
@pytest.mark.planted
def test_a_planted_bug_is_found_by_name(bug, monkeypatch, begin_search):
    monkeypatch.setattr(bug.owner, bug.name, bug.instead)
    begin_search((bug.owner, bug.name))
    with pytest.raises(Violation, match=bug.named):
        deque(map(run, range(SEEDS_MAX)), maxlen=0)
