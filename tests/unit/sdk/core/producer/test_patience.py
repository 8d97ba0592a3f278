"""A gateway's sender gives a batch up only after its partition has made no progress for the timeout."""

import pytest

from millpond._core.producer.sender import PATIENT_SECONDS_MAX
from millpond.errors import BrokerNotReady
from millpond.wire.errors.broker import HELD_BACK
from tests.unit.sdk.core.producer.produce_world import World
from tests.unit.sdk.core.producer.sending import send

TIMEOUT_S = 6.0


@pytest.mark.parametrize(
    ("is_patient", "reason", "lasts_s"),
    [
        (False, HELD_BACK, TIMEOUT_S),
        (True, "it is starting", TIMEOUT_S),
        (True, HELD_BACK, TIMEOUT_S + PATIENT_SECONDS_MAX),
    ],
)
def test_a_quota_extends_the_deadline_of_its_own_partition_only(is_patient, reason, lasts_s):
    world = World(0, faults=0.0, delivery_timeout=TIMEOUT_S)
    world.sender.is_patient = is_patient
    began = world.now
    batches = [send(world, b"x", partition=partition) for partition in (0, 1)]
    ended = {}
    while len(ended) < 2:
        world.now += 1.0
        world.look()
        for number, wire in list(world.wires.items()):
            if wire.broker == 1 and world.write(number):
                wire.out.clear()
                answers = [(each, -1, BrokerNotReady(reason=reason)) for each in wire.session.outstanding]
                world.sender.answered(wire.session, answers, world.now)
        ended = {at: world.now - began for at, batch in enumerate(batches) if batch.settled} | ended
    assert ended == pytest.approx({0: lasts_s, 1: TIMEOUT_S}, abs=1.0)
