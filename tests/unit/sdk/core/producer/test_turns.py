"""What a request is built from, and what its response settles. The even partitions are on broker 1."""

import pytest

from millpond._core.producer.sender import Sender
from tests.unit.sdk.core.producer.produce_world import World
from tests.unit.sdk.core.producer.sending import run, send


def connected():
    """Return a world in which each partition has acknowledged a record, and its broker 1."""
    world = World(0, partitions=8, faults=0.0)
    for partition in range(8):
        send(world, b"before", partition=partition)
        run(world, reached=(1, 2))
    return world, world.sender.peers[1]


def take(world, peer):
    return [batch.queue.partition for batch in world.sender.take(peer.session, world.now)]


def test_only_partitions_with_unsent_batches_are_visited_and_the_longest_waiting_is_first():
    world, peer = connected()
    for partition in (2, 1, 6, 4):
        send(world, b"now", partition=partition)
    assert [queue.partition for queue in peer.unsent] == [2, 6, 4]
    assert take(world, peer) == [2, 6, 4]
    assert not peer.unsent


def test_partitions_take_turns_when_requests_are_full(monkeypatch):
    world, peer = connected()
    monkeypatch.setattr("millpond._core.producer.sender.MESSAGE_BATCHES_MAX", 1)
    for partition in (0, 0, 0, 2, 2):
        send(world, bytes(70), partition=partition)
    assert [take(world, peer) for _ in range(6)] == [[0], [2], [0], [2], [0], []]


def test_records_of_the_current_tick_join_a_request_that_leaves():
    world, peer = connected()
    send(world, b"earlier", partition=0)
    world.send(1)
    world.send(2)
    assert take(world, peer) == [0, 2]


def test_the_batches_of_a_response_are_reported_together_without_waiting_for_the_rest():
    world, peer = connected()
    reports = []
    world.accumulator.on_settled = reports.append
    for partition in (0, 2, 4):
        send(world, b"now", partition=partition)
    stalled, *healthy = world.sender.take(peer.session, world.now)
    world.sender.answered(peer.session, [(batch.attempt, 1, None) for batch in healthy], world.now)
    assert reports == [healthy]
    world.sender.tick(stalled.deadline)
    assert reports == [healthy, [stalled]]


def play_without_repairs():
    """Play faults under light traffic. A backlog, or `repair`, would bring a forgotten queue back."""
    for seed in range(30):
        world = World(seed, faults=0.3, buffer_bytes=200)
        world.sender.repair = lambda _sessions, _now: None
        for _ in range(1000):
            world.step()


def test_under_faults_each_unsent_batch_stays_in_line_for_a_request():
    play_without_repairs()


def test_a_planted_bug_that_leaves_retries_out_of_requests_is_noticed(monkeypatch):
    monkeypatch.setattr(Sender, "_requeue_or_retire", lambda _sender, _queue: False)
    with pytest.raises(AssertionError, match="no batch is forgotten"):
        play_without_repairs()
