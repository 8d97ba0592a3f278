"""Sessions of version 3.1.1 expire by the time in which their clients could connect (rule 45)."""

from __future__ import annotations

import time

import pytest

from millpond.wire.uptime import DAY_MS
from millpond_gateway.mqtt.own_tables import MemoryTable
from millpond_gateway.mqtt.packets import Connect, Properties, Version
from millpond_gateway.mqtt.peers import Peers
from millpond_gateway.mqtt.sessions import keeper, table
from millpond_gateway.mqtt.sessions.session import V3_EXPIRY_SECONDS, MqttSession
from millpond_gateway.shared import membership


class SessionPool:
    """The parts of a session pool that keep offline sessions, with clocks that a test moves."""

    def __init__(self) -> None:
        self.now_ms = time.time_ns() // 1_000_000
        self.table = MemoryTable(lambda _key, _value: None)

    async def start(self) -> None:
        self.monotonic = 0.0
        self.peers = Peers("own")
        self.peers.record_heartbeat("own", b"", self.monotonic)
        self.sessions = table.Sessions(self.table, self.peers, None, None, None)
        self.keeper = keeper.SessionKeeper(self.sessions, self.peers)
        await self.keeper.load()
        await self.keeper._maintain(self.monotonic)

    async def run_for(self, days: int, *, has_cluster: bool = True) -> None:
        for _ in range(days):
            self.now_ms += DAY_MS
            self.monotonic += DAY_MS / 1000
            if has_cluster:
                self.peers.record_heartbeat("own", b"", self.monotonic)
            await self.keeper._maintain(self.monotonic)

    def leave(self, name: str, version: Version, **properties: int) -> None:
        connect = Connect(
            client_id=name, version=version, clean_start=False, properties=Properties(**properties)
        )
        left = MqttSession(name, connect).to_stored("", (), (), None)
        left.away_since_ms = self.now_ms
        self.table[table.CLIENT + name.encode()] = left.to_bytes()

    def kept(self) -> list[bytes]:
        return [key.removeprefix(table.CLIENT) for key in self.table if key.startswith(table.CLIENT)]


@pytest.fixture
def pool(monkeypatch):
    made = SessionPool()
    monkeypatch.setattr(membership, "STEP_SECONDS_MAX", DAY_MS / 1000)  # a heartbeat a day
    for module in (table, keeper):
        monkeypatch.setattr(module, "now_ms", lambda: made.now_ms)
    return made


async def test_only_days_with_a_gateway_and_a_cluster_count_and_they_add_up_over_restarts(pool):
    pool.leave("old", Version.V3_1_1)
    pool.leave("new", Version.V5_0, session_expiry_s=V3_EXPIRY_SECONDS)
    await pool.start()
    await pool.run_for(20)
    assert pool.kept() == [b"old", b"new"]
    pool.now_ms += 100 * DAY_MS
    await pool.start()
    await pool.run_for(1)
    assert pool.kept() == [b"old"]
    await pool.run_for(100, has_cluster=False)
    await pool.run_for(23)
    assert pool.kept() == [b"old"]
    await pool.run_for(2)
    assert pool.kept() == []


@pytest.mark.parametrize("stored", [b"{", b"7", b"[[1]]", b"[[0,Infinity]]"])
async def test_an_uptime_that_cannot_be_read_begins_again(pool, stored):
    pool.leave("old", Version.V3_1_1)
    pool.table[table.UPTIME] = stored
    pool.now_ms += 100 * DAY_MS
    await pool.start()
    await pool.run_for(44)
    assert pool.kept() == [b"old"]
    await pool.run_for(2)
    assert pool.kept() == []
