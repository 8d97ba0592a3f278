"""The heartbeats of an idle group, which are answered without a tick."""

from __future__ import annotations

from millpond_broker.core.metadata.commands import AllocateProducerIds
from tests.unit.broker.metadata.raft.ring import Ring, ring


def idle_pair(group: Ring) -> tuple[int, int, bytes, bytes]:
    """The leader, a follower, the heartbeat between them, and its answer."""
    leader = group.controller()
    group.settle()
    group.step(30)
    follower = leader % 3 + 1
    found = []
    for way in ((leader, follower), (follower, leader)):
        group.until(lambda way=way: any(each[:2] == way for each in group.on_the_way))
        found.append(next(each[2] for each in group.on_the_way if each[:2] == way))
    group.step()
    return leader, follower, found[0], found[1]


def test_a_repeated_heartbeat_gets_the_same_answer_and_puts_off_the_election() -> None:
    with ring(3) as group:
        leader, follower, heartbeat, answer = idle_pair(group)
        voter = group.voters[follower]
        for _ in range(50):
            group.now += 0.1
            assert voter.receive_repeat(leader, heartbeat)
            assert voter.take_outgoing() == [(leader, answer)]
        voter.tick()
        assert voter.take_outgoing() == [], "it asks for no pre-votes"
        assert voter.leader == leader
        assert voter.idle_seconds <= group.options.timing.election_min


def test_repeated_answers_keep_a_leader_and_without_them_it_resigns() -> None:
    with ring(3) as group:
        leader, follower, _, answer = idle_pair(group)
        voter = group.voters[leader]
        for _ in range(50):
            group.now += 0.1
            assert voter.receive_repeat(follower, answer)
            voter.tick()
        assert voter.is_leader
        group.now += group.options.timing.leader_fallback + 0.01
        voter.tick()
        assert not voter.is_leader
        assert not voter.receive_repeat(follower, answer)


def test_nothing_is_a_repeat_between_another_message_and_its_tick() -> None:
    with ring(3) as group:
        leader, follower, heartbeat, _ = idle_pair(group)
        voter = group.voters[follower]
        voter.receive(leader, heartbeat)
        assert not voter.receive_repeat(leader, heartbeat)
        voter.tick()
        assert voter.receive_repeat(leader, heartbeat)


def test_a_heartbeat_from_before_a_command_is_no_repeat() -> None:
    with ring(3) as group:
        leader, follower, heartbeat, _ = idle_pair(group)
        group.do(leader, AllocateProducerIds(1, group.voters[leader].image.brokers[1].epoch, 1))
        group.settle()
        voter = group.voters[follower]
        voter.receive(leader, heartbeat)
        voter.tick()
        assert not voter.receive_repeat(leader, heartbeat)


def test_the_heartbeat_of_a_deposed_leader_is_no_repeat() -> None:
    with ring(3) as group:
        leader, follower, heartbeat, _ = idle_pair(group)
        group.isolate(leader)
        group.leader(besides=leader)
        assert not group.voters[follower].receive_repeat(leader, heartbeat)
