"""Brokers that are kept running, by processes that behave like some."""

from __future__ import annotations

import asyncio
import functools
import os
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from millpond._local.process import BrokerProcess
from millpond._local.up import restarts, supervisor
from millpond._local.up.supervisor import Supervisor, SupervisorOptions

STANDIN = Path(__file__).parents[1] / "standin.py"


@pytest.fixture(autouse=True)
def _process_of_a_stand_in(monkeypatch: pytest.MonkeyPatch) -> None:
    command = (sys.executable, str(STANDIN), "well")
    monkeypatch.setattr(supervisor, "BrokerProcess", functools.partial(BrokerProcess, command=command))
    monkeypatch.setattr(restarts, "FIRST_SECONDS", 0.0)


async def test_a_broker_stopped_as_its_restart_is_due_is_not_started_again(
    tmp_path: Path,
) -> None:
    """In one turn of the event loop, whichever comes first: nobody would ask it to stop again."""
    told: list[str] = []

    def tell(event: str, facts: Mapping[str, Any]) -> None:
        told.append(event)
        if event == "ready":
            (tmp_path / "broker-1" / "data" / "metadata").mkdir(parents=True)
            os.kill(facts["brokers"][0]["pid"], signal.SIGKILL)
        if event == "broker_ended":
            assert facts["restart_in_seconds"] == 0
            asyncio.get_running_loop().call_soon(brokers.stop)

    brokers = Supervisor(SupervisorOptions(directory=tmp_path, port=0, brokers=1), tell)
    async with asyncio.timeout(30):
        assert await brokers.run()
    assert told == ["starting", "ready", "broker_ended"]


@pytest.mark.parametrize(
    ("brokers", "advice"), [(1, "to start with an empty cluster"), (2, "A `millpond up` broker is lost")]
)
async def test_a_broker_that_lost_its_data_is_not_started_again(
    tmp_path: Path, brokers: int, advice: str
) -> None:
    """The others would refuse it each time, and a single one would begin with an empty cluster."""
    told: list[tuple[str, Mapping[str, Any]]] = []

    def tell(event: str, facts: Mapping[str, Any]) -> None:
        told.append((event, facts))
        if event == "ready":
            for broker in facts["brokers"][1:]:
                (tmp_path / f"broker-{broker['broker']}" / "data" / "metadata").mkdir(parents=True)
            os.kill(facts["brokers"][0]["pid"], signal.SIGKILL)
        if event == "broker_lost":
            cluster.stop()

    cluster = Supervisor(SupervisorOptions(directory=tmp_path, port=0, brokers=brokers), tell)
    async with asyncio.timeout(30):
        await cluster.run()
    assert [event for event, _ in told] == ["starting", "ready", "broker_ended", "broker_lost"]
    assert told[2][1]["restart_in_seconds"] is None
    assert told[3][1]["missing"] == "broker-1/data/metadata"
    assert advice in told[3][1]["advice"]
