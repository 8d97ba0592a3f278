"""A producer's machines in a world of brokers that fail, streams that break and leaders that move."""

from __future__ import annotations

import math
import os
import sys

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from millpond._core.producer import backpressure, sender
from millpond.wire.errors import NotEnoughReplicas
from tests.unit.sdk.core.producer.produce_world import World

pytestmark = pytest.mark.simulations


def run(seed: int, faults: float, steps: int = 400) -> World:
    world = World(seed, faults=faults)
    for _ in range(steps):
        world.step()
    world.heal()
    world.check_end()
    return world


@pytest.mark.parametrize("faults", [0.0, 0.1, 0.4])
def test_acknowledged_records_are_stored_once_and_in_order(faults: float) -> None:
    """Rules 8 and 16 to 19, whatever happens on the way. These seeds found each fault planted by hand."""
    for seed in range(60):
        run(seed, faults)


@settings(max_examples=60, suppress_health_check=[HealthCheck.too_slow])
@given(seed=st.integers(0, 2**32), faults=st.sampled_from([0.0, 0.05, 0.2, 0.6]), steps=st.integers(50, 600))
def test_no_seed_finds_a_record_lost_doubled_or_out_of_place(seed: int, faults: float, steps: int) -> None:
    run(seed, faults, steps)


def test_a_lost_batch_bumps_the_epoch_and_behind_the_last_epoch_comes_another_producer_id(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Rule 19."""
    bumped = [run(seed, 0.3).sender.identity for seed in range(20)]
    assert any(identity is not None and identity.epoch > 0 for identity in bumped)
    assert all(identity is None or identity.producer_id == 0 for identity in bumped)
    monkeypatch.setattr(sender, "EPOCH_MAX", 0)
    renewed = [run(seed, 0.3).sender.identity for seed in range(20)]
    assert any(identity is not None and identity.producer_id > 0 for identity in renewed)


def test_a_producer_whose_records_were_given_up_wants_no_stream() -> None:
    """Nobody waits for anything: a broker that is gone need not be tried, again and again."""
    world = World(1, faults=0.0, delivery_timeout=20.0)
    world.send(0)
    world.end_tick()
    (number,) = world.wires
    (attempt,) = world.write(number)
    world.now += 21.0
    world.look()
    assert attempt.batch.error is not None
    assert not world.wires, "the stream that answered nothing was torn down"
    world.now += 60.0
    world.look()
    assert not world.wires
    assert math.isinf(world.sender.wake_at())
    world.send(0)
    world.end_tick()
    assert world.wires, "it is wanted again"
    world.heal()
    world.check_end()


@pytest.mark.parametrize("began_at", [0.1 + 0.7 * step for step in range(40)])
def test_a_stalled_session_fails_at_the_very_time_that_was_named(began_at: float) -> None:
    """Else its producer spins: told to look around at a time that is there, and finding nothing to do."""
    world = World(1, faults=0.0, delivery_timeout=20.0)
    world.now = began_at
    world.send(0)
    world.end_tick()
    (number,) = world.wires
    assert len(world.write(number)) == 1
    session = world.wires[number].session
    sending = world.sender
    assert sending.wake_at() == pytest.approx(began_at + sending.options.stall_s)
    world.now = sending.wake_at()
    sending.tick(world.now)
    assert session.failed is not None
    assert sending.wake_at() > world.now, "nothing more is to be done for it"


def test_refused_batches_are_sent_again_as_soon_as_their_partition_changes() -> None:
    """Enough are in sync again, or another leads: nobody waits out a back-off for that."""
    world = World(1, faults=0.0, partitions=1)
    world.send(0)
    world.end_tick()
    world.tell()
    (number,) = world.wires
    wire = world.wires[number]
    refused = NotEnoughReplicas(topic="t", partition=0, in_sync=1, needed=2)
    for _ in range(12):
        (attempt,) = world.write(number)
        world.sender.answered(wire.session, [(attempt.id, 0, refused)], world.now)
        assert world.write(number) == [], "it waits"
        world.now = wire.session.wake_at
    assert world.write(number)
    (waiting,) = wire.session.outstanding
    world.sender.answered(wire.session, [(waiting, 0, refused)], world.now)
    world.sender.follow(world.view)
    assert world.write(number) == [], "the same metadata are no news"
    assert wire.session.wake_at - world.now > 0.4
    world.tell()
    assert len(world.write(number)) == 1, "at once"
    world.heal()
    world.check_end()


def test_small_records_that_come_while_one_is_under_way_leave_together() -> None:
    """Each message costs client and brokers the same, whatever is in it."""
    world = World(1, faults=0.0)
    world.send(0)
    world.end_tick()
    (number,) = world.wires
    wire = world.wires[number]
    (first,) = world.write(number)
    for _ in range(3):
        world.send(0)
        world.end_tick()
        assert world.write(number) == [], "they wait for the answer"
    assert wire.session.wake_at == pytest.approx(world.now + backpressure.HOLD_SECONDS_MIN), (
        "but not for long"
    )
    world.sender.answered(wire.session, [(first.id, 0, None)], world.now)
    (second,) = world.write(number)
    assert len(second.batch) == 3


def test_a_world_without_faults_loses_nothing() -> None:
    world = World(1, faults=0.0, delivery_timeout=1e6)
    for _ in range(2000):
        world.step()
    world.heal()
    world.check_end()
    for log, sent in zip(world.logs, world.sent, strict=True):
        assert [int(value) for value in log.values] == list(range(len(sent)))
        assert all(batch.error is None for batch, _ in sent)


class Interrupted(BaseException):
    """What Ctrl-C raises."""


def interrupting(steps):
    """A trace function that raises after so many lines of the machines."""

    def trace(frame, event, _):
        nonlocal steps
        if "_core" not in frame.f_code.co_filename or frame.f_code.co_name == "repair":
            return None
        if event == "line":
            steps -= 1
            if steps == 0:
                raise Interrupted
        return trace

    return trace


@pytest.mark.parametrize("seed", range(20))
def test_an_interrupt_at_any_step_stops_nothing_for_good(seed: int) -> None:
    """Ctrl-C raises in the middle of whatever an event loop of the program runs."""
    world = World(seed, faults=0.0, delivery_timeout=1e6)
    before = sys.gettrace()
    for _ in range(30):
        for _ in range(5):
            world.step()
        for number in list(world.wires):
            sys.settrace(interrupting(world.random.randint(1, 60)))
            try:
                world.write(number)
                world.read(number)
            except Interrupted:  # and the task of that stream ends
                sys.settrace(before)
                world.break_stream(number)
            finally:
                sys.settrace(before)
    world.heal()
    world.accumulator.recount()
    world.check_end()


@pytest.mark.parametrize(("answer_s", "leave"), [(0.001, [1, 0, 0, 0, 0]), (0.002, [1, 0, 1, 1, 0])])
def test_behind_a_slow_disk_a_record_does_not_wait_for_another_partitions_answer(answer_s, leave) -> None:
    world = World(1, faults=0.0, partitions=8)  # the even ones have one leader
    world.send(0)
    world.end_tick()
    (number,) = world.wires
    (first,) = world.write(number)
    world.now += answer_s
    world.sender.answered(world.wires[number].session, [(first.id, 0, None)], world.now)
    left = []
    for partition in 0, 0, 2, 4, 6:
        world.send(partition)
        world.end_tick()
        left.append(len(world.write(number)))
    assert left == leave


@pytest.mark.parametrize("delivery_timeout", [2.0, 20.0])
def test_records_of_the_fast_path_are_stored_once_and_in_order(delivery_timeout: float) -> None:
    """Rule N6. With the short timeout, many adopted records are given up."""
    adoptions = 0
    for seed in range(int(os.environ.get("FAST_PATH_SEEDS", "100"))):
        world = World(seed, faults=0.1 * (seed % 3), delivery_timeout=delivery_timeout)
        world.has_fast_path = True
        for _ in range(400):
            world.step()
        world.heal()
        world.check_end()
        adoptions += world.adoptions
    assert adoptions > 50
