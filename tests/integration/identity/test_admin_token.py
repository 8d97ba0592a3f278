"""A starting broker is not ready while it waits for the administrator's token, and that wait always ends."""

from __future__ import annotations

import asyncio
import uuid
from dataclasses import replace

import pytest

from millpond_broker.access import admin_token
from millpond_broker.broker import Broker
from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.storage.files import OsFiles
from millpond_broker.system import SystemClock
from tests.support.served_broker import OPTIONS, Disk
from tests.support.waiting import until


class Start:
    """A broker whose token is not committed until `commit` is set."""

    def __init__(self, directory, monkeypatch):
        self.proposed, self.commit, self.ready, self.stopping = (asyncio.Event() for _ in range(4))
        self.file = directory / admin_token.FILE
        propose = admin_token._propose_with_retries

        async def held(metadata, command):
            self.proposed.set()
            await self.commit.wait()
            await propose(metadata, command)

        monkeypatch.setattr(admin_token, "_propose_with_retries", held)
        monkeypatch.setattr(admin_token, "READY_SECONDS_MAX", 1000.0)
        self.broker = Broker(
            replace(OPTIONS, data_dir=directory, security_required=True, administrators=("root",)),
            OsFiles(),
            syncs=Disk(),
            disk=Disk(),
            clock=SystemClock(),
            metrics=BrokerMetrics(),
            new_id=lambda: uuid.uuid4().bytes,
        )

    async def run(self):
        await self.broker.run("127.0.0.1:7070", self.ready.set, self.stopping)


@pytest.fixture
def start(tmp_path, monkeypatch):
    return Start(tmp_path / "data", monkeypatch)


async def test_a_broker_is_ready_once_its_token_is_written(start):
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        tasks.create_task(start.run())
        await start.proposed.wait()
        assert start.broker.readiness() == (False, "starting: waiting for the administrator's token")
        assert not start.ready.is_set()
        start.commit.set()
        await start.ready.wait()
        assert start.file.exists()
        assert start.broker.readiness() == (True, "running")
        start.stopping.set()


async def test_a_stop_ends_the_wait(start):
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        tasks.create_task(start.run())
        await start.proposed.wait()
        start.stopping.set()
    assert not start.ready.is_set()
    assert not start.file.exists()


async def test_a_broker_that_waited_too_long_is_ready_and_writes_its_token_later(start, monkeypatch, caplog):
    monkeypatch.setattr(admin_token, "READY_SECONDS_MAX", 0.01)
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        tasks.create_task(start.run())
        await start.ready.wait()
        await start.proposed.wait()
        assert start.broker.readiness() == (True, "running")
        assert "admin_token_waits" in caplog.messages
        assert not start.file.exists()
        start.commit.set()
        await until(start.file.exists)
        start.stopping.set()
