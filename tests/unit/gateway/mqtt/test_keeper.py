"""What a session pool does with sessions of pools that have gone."""

from __future__ import annotations

import asyncio

from millpond.errors import BrokerNotReady
from millpond_gateway.mqtt.peers import HELLO_SECONDS, Peers, encode_heartbeat
from millpond_gateway.mqtt.sessions import keeper
from millpond_gateway.shared.membership import DEAD_SECONDS


class Sessions:
    """They cannot be stored at first."""

    def __init__(self) -> None:
        self.table = {}
        self.attempts = 0
        self.are_stored = asyncio.Event()

    async def count_uptime(self):
        pass

    async def adopt_from_dead_pools(self):
        self.attempts += 1
        if self.attempts < 3:
            raise ExceptionGroup("stored", [BrokerNotReady(reason="there is no leader")])
        self.are_stored.set()


async def test_sessions_that_could_not_be_taken_from_a_dead_session_pool_are_tried_again(monkeypatch):
    monkeypatch.setattr(keeper, "POLL_SECONDS", 0)
    peers, sessions = Peers("b"), Sessions()
    for second in range(int(DEAD_SECONDS) + 1):
        peers.record_heartbeat("b", encode_heartbeat((), ()), second - DEAD_SECONDS - HELLO_SECONDS)
    running = asyncio.create_task(keeper.SessionKeeper(sessions, peers).run())
    async with asyncio.timeout(60):
        await sessions.are_stored.wait()
    running.cancel()
    assert not peers.should_adopt()
