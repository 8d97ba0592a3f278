"""A broker knows its clients by the names that they were given."""

from __future__ import annotations

import json
import logging
from pathlib import Path

import pytest

import millpond
from millpond_broker.observe.load import NAMED_MAX, OTHERS
from millpond_broker.observe.logs import JsonLines
from millpond_broker.serving.clients import Clients
from tests.support.served_broker import Served, serving
from tests.support.waiting import until


def counted(served: Served) -> dict[str, float]:
    gauges = [(labels, value) for name, labels, value in served.broker.gauges() if name == "clients"]
    return {labels["client_id"]: value for labels, value in gauges if value}


@pytest.mark.parametrize("client_id", ["billing", "Überweisung", "two\nlines"])
async def test_a_client_id_is_in_the_metrics_and_the_log(
    tmp_path: Path, client_id: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    async with serving(tmp_path) as served:
        async with millpond.connect(served.address, client_id=client_id):
            assert counted(served) == {client_id: 1}
        await until(lambda: not counted(served))
    lines = [json.loads(JsonLines().format(record)) for record in caplog.records]
    named = [line["event"] for line in lines if line.get("client_id") == client_id]
    assert named == ["client_connected", "client_disconnected"]


def test_clients_that_make_up_ids_are_counted_together() -> None:
    clients = Clients()
    many = [clients.connected(f"client-{number}", "") for number in range(NAMED_MAX + 5)]
    for each in many:
        each.__enter__()
    gauges = {labels["client_id"]: value for _, labels, value in clients.gauges()}
    assert (len(gauges), gauges[OTHERS]) == (NAMED_MAX + 1, 5)
