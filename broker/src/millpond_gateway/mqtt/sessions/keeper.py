"""Looks after the sessions of clients that are away: their wills, their ends, and those of dead hubs.

Every hub knows what is due when. The first one does it, and if it does not, the next.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Final

from millpond.errors import MillpondError
from millpond_gateway.mqtt.peers import Peers
from millpond_gateway.mqtt.sessions.agenda import Agenda
from millpond_gateway.mqtt.sessions.stored import StoredSession
from millpond_gateway.mqtt.sessions.table import CLIENT, HUB, TOGETHER, WITH_HUB, Sessions, now_ms

POLL_SECONDS: Final = 0.25
"""How late a will may be."""
TURN_MS: Final = 2000
"""How long each hub waits for the one before it, which may have died a moment ago."""
AGAIN_MS: Final = 5000
SLICE: Final = 1000

_log: Final = logging.getLogger("millpond")


class Keeper:
    """Run it as a task."""

    def __init__(self, sessions: Sessions, peers: Peers) -> None:
        self._sessions = sessions
        self._peers = peers
        self._agenda = Agenda()

    async def read(self) -> None:
        """Learn what is due of sessions that were there before."""
        for index, (key, value) in enumerate(self._sessions.table.copy().items()):
            if key.startswith(CLIENT):
                self.changed(key.removeprefix(CLIENT).decode(), value)
            if index % SLICE == 0:
                await asyncio.sleep(0)

    def changed(self, client_id: str, value: bytes | None) -> None:
        """A session was stored."""
        self._agenda.set(client_id, self._due_of(value))

    def _due_of(self, value: bytes | None) -> int | None:
        times = list[int]()
        if value is not None and not value.startswith(WITH_HUB):  # no connection has it
            with suppress(ValueError, KeyError, TypeError, AttributeError):  # `stored` says so
                left = StoredSession.of(value)
                times = [at_ms for at_ms in (left.will_due_ms, left.ends_ms) if at_ms is not None]
        return min(times, default=None)

    async def run(self) -> None:
        """Until it is cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                await self._look(loop.time())
            except* MillpondError as errors:
                what = "the upkeep of MQTT sessions failed, and will be retried: %s"
                _log.warning(what, errors.exceptions[0])
            await asyncio.sleep(POLL_SECONDS)

    async def _look(self, now: float) -> None:
        turn = self._peers.turn(now)
        if turn is None:
            return
        if turn == 0:
            dead = self._peers.lost()
            if self._peers.has_to_look():
                await self._adopt()  # for which the values of the dead are needed
            for hub in dead:
                await self._sessions.table.delete(HUB + hub.encode())
                self._peers.forget(hub)
        while names := self._agenda.take(now_ms() - turn * TURN_MS, TOGETHER):
            await self._expire(names)

    async def _adopt(self) -> None:
        """Once for each reason, however often that fails."""
        is_done = False
        try:
            await self._sessions.adopt()
            is_done = True
        finally:
            if not is_done:
                self._peers.look_again()

    async def _expire(self, names: list[str]) -> None:
        is_done = False
        try:
            async with asyncio.TaskGroup() as tasks:
                for client_id in names:
                    tasks.create_task(self._sessions.expire(client_id), name="mqtt-expire")
            is_done = True
        finally:
            if not is_done:
                for client_id in names:
                    due_ms = self._due_of(self._sessions.table.get(CLIENT + client_id.encode()))
                    self._agenda.set(client_id, due_ms and max(due_ms, now_ms() + AGAIN_MS))
