"""The schema registry, and topics that check their values, on whole simulated brokers under faults."""

from __future__ import annotations

from collections import deque
from contextlib import suppress

import pytest

from millpond.wire.errors import BrokerNotReady
from millpond_broker.core.schemas.machine import SchemaMachine
from millpond_broker.schemas.record_checks import RecordChecks
from millpond_broker.schemas.registry import UNCHECKED
from tests.sim.cluster.schemas import run
from tests.sim.cluster.world import Anomaly

TRIES = 60
"""About one run in seven sends a bad value while the registry is down. A search ends at its first find."""


def test_schemas_survive_faults_and_are_compatible() -> None:
    counts = run(0)
    assert counts["schema registered"] > 10
    assert counts["schema checked"] > 10


def _takes_what_was_compared_once(self, request):
    """Rule C1: what it was compared with has to be the latest still."""
    return request.basis == UNCHECKED


async def _lets_through(self, topic_id, batch):
    """Rule C2: a registry that does not answer is no reason to take everything."""
    with suppress(BrokerNotReady):
        await _check(self, topic_id, batch)


_check = RecordChecks.check


@pytest.mark.parametrize(
    ("owner", "name", "planted", "anomaly"),
    [
        (SchemaMachine, "_is_outdated", _takes_what_was_compared_once, "schema-incompatible"),
        (RecordChecks, "check", _lets_through, "schema-unchecked"),
    ],
)
@pytest.mark.planted
def test_a_planted_bug_is_noticed(monkeypatch, owner, name, planted, anomaly, *, begin_search) -> None:
    monkeypatch.setattr(owner, name, planted)
    begin_search((owner, name))
    with pytest.raises(Anomaly, match=anomaly):
        deque(map(run, range(TRIES)), maxlen=0)
