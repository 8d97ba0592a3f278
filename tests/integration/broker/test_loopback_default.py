"""The loopback default does not silently lock out the clients of a broker's last run."""

from __future__ import annotations

import asyncio
import uuid
from contextlib import closing
from pathlib import Path

import pytest

from millpond.errors import InvalidConfig
from millpond_broker.app import assemble
from millpond_broker.config import load
from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.storage.files import OsFiles
from millpond_broker.system import DiskThread, SystemClock


async def start_and_stop(data_dir: Path, listen: str | None = None) -> None:
    """Run a broker until it is ready. It registers its address, but has no server that would bind it."""
    settings = {"broker.id": "1", "broker.data_dir": str(data_dir)}
    config = load(None, {}, settings | ({"broker.listen": listen} if listen else {}))
    with closing(DiskThread("disk")) as disk:
        broker = assemble(
            config,
            OsFiles(),
            metrics=BrokerMetrics(),
            syncs=disk,
            disk=disk,
            clock=SystemClock(),
            new_id=lambda: uuid.uuid4().bytes,
        )
        stopping = asyncio.Event()
        await broker.run(config.broker.client_address(7070), stopping.set, stopping)


async def test_a_broker_that_served_other_machines_requires_listen(tmp_path: Path) -> None:
    await start_and_stop(tmp_path)
    await start_and_stop(tmp_path)
    await start_and_stop(tmp_path, "b1.example:7070")
    for _ in range(2):
        with pytest.raises(InvalidConfig) as raised:
            await start_and_stop(tmp_path)
        assert (raised.value.key, "b1.example:7070" in raised.value.reason) == ("broker.listen", True)
    await start_and_stop(tmp_path, "127.0.0.1:7070")
    await start_and_stop(tmp_path)
