"""One record that a broker refuses fails alone; its neighbours in the batch are written once, in order."""

from __future__ import annotations

import pytest

from millpond._core.producer.batch import PendingBatch
from millpond.wire.errors import InvalidRecord, MillpondError
from tests.unit.sdk.core.producer.produce_world import World


def failed_of(world: World) -> list[list[bytes]]:
    """The values that failed, by partition."""

    def error_of(batch: PendingBatch, index: int) -> MillpondError | None:
        try:
            batch.ack(index)
        except InvalidRecord as error:
            return error
        return None

    return [
        [b"%d" % number for number, place in enumerate(sent) if error_of(*place) is not None]
        for sent in world.sent
    ]


@pytest.mark.parametrize("poison", [[b"0"], [b"59"], [b"7", b"8", b"31"]])
def test_records_that_are_refused_fail_without_their_neighbours(poison: list[bytes]) -> None:
    world = World(1, partitions=1, faults=0.0)
    world.poison = frozenset(poison)
    for _ in range(60):
        assert world.send(0)
    world.end_tick()
    world.heal()
    world.check_end()
    assert failed_of(world) == [poison]
    assert world.logs[0].values == [b"%d" % n for n in range(60) if b"%d" % n not in poison]
    assert world.accumulator.tally.count == len(poison), "nobody awaited them"


def test_any_number_of_refused_records_fails_alone_if_the_broker_names_some_at_a_time() -> None:
    """More than the times that a batch is halved, and more than an error has room for."""
    world = World(1, partitions=1, faults=0.0, batch_bytes=10_000)
    poison = [b"%d" % number for number in range(0, 400, 3)]
    world.poison, world.naming = frozenset(poison), 4
    for _ in range(400):
        assert world.send(0)
    world.end_tick()
    world.heal()
    world.check_end()
    assert failed_of(world) == [poison]


@pytest.mark.simulations
def test_refused_records_fail_alone_whatever_else_goes_wrong() -> None:
    for seed in range(60):
        world = World(seed, faults=0.1)
        world.poison = frozenset((b"3", b"20", b"21"))
        for _ in range(400):
            world.step()
        world.heal()
        world.check_end()


def test_only_unawaited_failures_are_counted_and_each_once() -> None:
    world = World(1, partitions=1, faults=0.0)
    world.poison = frozenset((b"2", b"5"))
    for _ in range(8):
        world.send(0)
    batch, index = world.sent[0][2]
    batch.claim(index)
    world.end_tick()
    world.heal()
    assert world.accumulator.tally.count == 1
    assert str(world.accumulator.tally.first()) == "poison"
    late, at = world.sent[0][5]
    late.claim(at)
    assert world.accumulator.tally.count == 0
