"""Reads ahead for one Kafka client, within the gateway's budget. `fetch` is the only caller.

A client that keeps up has a small buffer, which needs no loan. A client that is behind gets a large one, but
only during its turn. Credit that a broker has got cannot be taken back, so a buffer changes its size by
closing its reader.

A turn is for records that exist. A client waits for new ones, or for its `min_bytes`, with the small buffer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import millpond
from millpond import TopicPartition
from millpond.errors import ClientClosed
from millpond.gateways import BatchReader, Read, batch_reader
from millpond_gateway.kafka.calls import Caller
from millpond_gateway.shared.budget import ALLOWANCE_BYTES, PATIENCE_SECONDS, TURN_SECONDS, Turn

BUFFER_BYTES: Final = 4 << 20
"""How much is read ahead during a turn."""
CROWDED_BUFFER_BYTES: Final = 1 << 20
"""Replaces BUFFER_BYTES while others wait, since whatever is left at the end of the turn is read again."""
UNUSED_SECONDS: Final = 10.0
"""How long a client keeps a turn that it does not need, if nobody else wants it."""

Found = dict[TopicPartition, Read]


class ReadAhead:
    """One client's batch readers, one for each isolation level that it uses, and its turn."""

    def __init__(self, caller: Caller) -> None:
        self._background = caller.gateway.background
        self._now = asyncio.get_running_loop().time
        self._readers: dict[bool, BatchReader] = {}
        self._turn = Turn(caller.gateway.budget)
        self._turn_task: asyncio.Task[None] | None = None
        """Waits for the turn, and then ends it in time."""
        self._has_turn = asyncio.Event()
        self.is_behind: bool | None = None
        """Whether more records wait for the client than a small buffer holds. None until that is known."""
        self._is_catching_up = False
        """Whether a request is reading records that exist already."""
        self._needed_at = 0.0
        """When the turn began, or last served a request of a client that was behind."""
        caller.on_leaving(self._end_turn)

    async def read(
        self,
        client: millpond.Client,
        read: Callable[[BatchReader, float], Awaitable[Found]],
        *,
        wait_s: float,
        is_uncommitted: bool,
        rack: str,
    ) -> Found | None:
        """Call `read` with a reader and the seconds left to wait. Returns None if the turn has not come
        within `wait_s`. The client then keeps its place in line.
        """
        until = self._now() + wait_s
        if self.is_behind:
            if not await self._wait_for_turn(max(wait_s, PATIENCE_SECONDS)):
                return None
            until = min(until, self._now() + TURN_SECONDS)  # the client's quota may hold its records back
        while True:
            if (reader := self._readers.get(is_uncommitted)) is None:
                large = CROWDED_BUFFER_BYTES if self._turn.is_wanted else BUFFER_BYTES
                size = large if self._turn.is_held else ALLOWANCE_BYTES
                reader = self._readers[is_uncommitted] = batch_reader(
                    client, buffer_bytes=size, is_uncommitted=is_uncommitted, is_as_stored=True, rack=rack
                )
            self._is_catching_up = bool(self.is_behind)
            try:
                return await read(reader, max(until - self._now(), 0.0))
            except ClientClosed:
                if reader is self._readers.get(is_uncommitted):  # otherwise only the turn has ended
                    raise
            finally:
                if self._is_catching_up:
                    self._needed_at = self._now()
                self._is_catching_up = False

    def record_response(self, size: int, *, has_more: bool) -> None:
        """Note how many bytes of records the client gets, and whether it then still lacks some."""
        self.is_behind = has_more and (bool(self.is_behind) or size >= ALLOWANCE_BYTES // 2)
        is_unneeded = self._turn.is_held and not self.is_behind
        if self._turn.is_over or (is_unneeded and self._turn.is_wanted):
            self._end_turn()
        elif self.is_behind and not self._turn.is_held:
            self._close_readers()

    async def _wait_for_turn(self, wait_s: float) -> bool:
        if not self._turn.is_held:
            if self._turn_task is None:
                self._turn_task = self._background.start(self._have_turn(), "kafka-turn")
            try:
                async with asyncio.timeout(wait_s):
                    await self._has_turn.wait()
            except TimeoutError:
                return False
        return self._turn.is_held

    async def _have_turn(self) -> None:
        await self._turn.take()
        self._close_readers()
        self._has_turn.set()
        self._needed_at = self._now()
        while True:
            await asyncio.sleep(PATIENCE_SECONDS)
            patience_s = PATIENCE_SECONDS if self._turn.is_wanted else UNUSED_SECONDS
            if not self._is_catching_up and self._now() >= self._needed_at + patience_s:
                self._end_turn()

    def _end_turn(self) -> None:
        """Give up the turn or the place in line, and drop what was read ahead."""
        if self._turn_task is not None:
            self._turn_task.cancel()
        self._turn_task = None
        self._has_turn.clear()
        self._close_readers()
        self._turn.give_back()

    def _close_readers(self) -> None:
        while self._readers:
            self._background.start(self._readers.popitem()[1].close(), "kafka-reader")
