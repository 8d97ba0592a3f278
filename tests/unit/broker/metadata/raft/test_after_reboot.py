"""Rule 53: one disk that forgets the end of its Raft log loses no change of the metadata."""

import pytest

from millpond_broker.metadata.raft.after_reboot import ABSENT_SECONDS_MAX
from millpond_broker.metadata.raft_log import RAFT_LOG_FILE
from millpond_broker.metadata.store import METADATA
from tests.unit.broker.metadata.raft.ring import DIRECTORY, STEP_SECONDS, ring


def lose_power(group):
    """A change reaches a bare majority, and one of those forgets it. Returns who has it, and the change."""
    leader = group.controller()
    group.settle()
    forgetful, *others = [each for each in group.voters if each != leader]
    lagging = others[: len(group.voters) // 2]
    for each in lagging:
        group.crash(each)
    size = group.disks[forgetful].list(DIRECTORY / METADATA)[RAFT_LOG_FILE]
    group.take_ids(leader, 1)
    committed = group.voters[leader].image.next_producer_id
    whole = set(group.voters) - {forgetful}
    for each in list(group.voters):
        group.crash(each)
    group.disks[forgetful].cut(DIRECTORY / METADATA / RAFT_LOG_FILE, size)
    return whole, committed


@pytest.mark.parametrize("count", [3, 5])
@pytest.mark.parametrize("has_rebooted", [True, False])
def test_the_change_survives_only_because_voters_wait_for_a_whole_raft_log(count, has_rebooted):
    with ring(count) as group:
        whole, committed = lose_power(group)
        for each in set(group.disks) - whole:
            group.start(each, has_rebooted=has_rebooted)
        group.step(500)
        group.start(min(whole), has_rebooted=has_rebooted)
        leader = group.leader()
        group.settle()
        assert (group.voters[leader].image.next_producer_id == committed) == has_rebooted


def test_a_majority_goes_on_without_a_voter_that_stays_away():
    with ring(3) as group:
        whole, _ = lose_power(group)
        for each in set(group.disks) - whole:
            group.start(each, has_rebooted=True)
        group.step(int(ABSENT_SECONDS_MAX / STEP_SECONDS) - 10)
        assert not any(voter.is_leader for voter in group.voters.values())
        assert group.leader()


def test_a_voter_that_has_caught_up_does_not_delay_a_fail_over():
    with ring(3) as group:
        leader = group.controller()
        began, follower = group.now, leader % 3 + 1
        group.crash(follower)
        group.take_ids(leader, 3)
        group.start(follower, has_rebooted=True)
        group.settle()
        group.step(50)
        group.crash(leader)
        group.leader()
        assert group.now - began < ABSENT_SECONDS_MAX
