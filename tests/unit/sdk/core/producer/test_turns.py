"""The order in which the partitions of one broker are served. The even ones are on broker 1."""

from millpond._core.producer.sender import SORTING_COST
from tests.unit.sdk.core.producer.produce_world import World
from tests.unit.sdk.core.producer.sending import run, send


def test_idle_partitions_are_not_visited_and_the_least_recently_served_is_first():
    count = 10 * SORTING_COST
    world = World(0, partitions=count, faults=0.0)
    for partition in (*range(count), 2):
        send(world, b"before", partition=partition)
        run(world, reached=(1, 2))
    for partition in (2, 1, 6, 4):
        send(world, b"now", partition=partition)
    peer = world.sender.peers[1]
    assert len(peer.in_turn(world.accumulator.active)) == 3
    assert [each.batch.queue.partition for each in world.sender.take(peer.session, world.now)] == [4, 6, 2]
