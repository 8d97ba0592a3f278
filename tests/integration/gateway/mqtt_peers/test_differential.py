"""The gateway and a real Mosquitto get the same packets, and must send the same."""

from __future__ import annotations

import pytest

from tests.integration.gateway.mqtt_peers.sequences import Sequence
from tests.support.seeds import seeds


@pytest.mark.search
@pytest.mark.parametrize("seed", seeds(12, in_search=100))
@pytest.mark.gate
def test_clients_get_what_mosquitto_gives_them(address, mosquitto, seed):
    expected, found = (Sequence(each, f"seed{seed}", seed).run(80) for each in (mosquitto(), address))
    assert any(" qos=" in line for line in expected)
    assert found == expected
