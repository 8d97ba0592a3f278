"""Replays the log for clients that are behind, because they were offline or could not take more.

Clients that wait at the same time share one pass. Most of them miss the last moments only, which the hub
still has in memory.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Final, Protocol

from millpond.errors import MillpondError
from millpond_gateway.mqtt.routing.log import MESSAGES, Batch, Log, messages_of, wait_until_dispatched
from millpond_gateway.mqtt.routing.routes import Routes
from millpond_gateway.mqtt.sessions.session import Session

PASSES_MAX: Final = 4
"""How many passes run concurrently. Clients that come later wait for the next pass."""
SLICE_RECORDS: Final = 2000
"""After this many records other tasks get their turn."""
RETRY_SECONDS: Final = 1.0

_log: Final = logging.getLogger("millpond")


class ReplayClient(Protocol):
    """A connected client that may have to catch up."""

    @property
    def session(self) -> Session:
        """The client's session. Its `behind` has the offsets from which to replay."""
        ...

    def send_queued(self) -> None:
        """Send the queued messages for which the client has room."""
        ...


class _ReplayPass:
    """One pass over the log for a group of clients."""

    def __init__(self, log: Log, routes: Routes[ReplayClient], clients: Iterable[ReplayClient]) -> None:
        self._log = log
        self._routes = routes
        self.group: Final = {client: frozenset(client.session.behind) for client in clients}
        """The partitions that each client gets from this pass. It may fall behind in others meanwhile."""
        self._at: dict[int, int] = {}
        """The offset that this pass has reached in each partition."""
        self._since_pause = 0

    async def run(self) -> None:
        """Replay the log until each client has caught up, or its queue is full."""
        for client in self.group:
            for partition, offset in client.session.behind.items():
                self._at[partition] = min(offset, self._at.get(partition, offset))
        while self.group:
            old = [at for at in self._at.items() if at[1] < self._log.first_cached_offset(at[0])]
            if old:
                async with asyncio.TaskGroup() as tasks:
                    for partition, offset in old:
                        tasks.create_task(
                            self._replay_from_cluster(partition, offset), name="mqtt-catching-up"
                        )
            elif not await self._replay_from_cache():
                break
        for client, partitions in self.group.items():  # nothing was awaited since the last check
            for partition in partitions:
                del client.session.behind[partition]
            if not client.session.behind:
                client.session.finish_replay()

    async def _replay_from_cluster(self, partition: int, offset: int) -> None:
        consumer = await self._log.open_consumer(partition, offset)
        try:
            async for batch in consumer.batches():
                self._replay_batch(batch)
                if not self.group:
                    return
                await self._yield_periodically(len(batch))
            self._at[partition] = max(self._at[partition], consumer.position(MESSAGES, partition))
        finally:
            await consumer.close()
        await wait_until_dispatched(self._log, partition, self._at[partition])

    async def _replay_from_cache(self) -> bool:
        """Replay the next cached batch. Returns False if all partitions have been replayed to their end."""
        for partition, at in self._at.items():
            if at < self._log.ends[partition]:
                batch = self._log.cached_batch(partition, at)
                if batch is None:  # the offsets in between are gone, or held no messages
                    self._at[partition] = self._log.ends[partition]
                    return True
                self._replay_batch(batch)
                await self._yield_periodically(len(batch))
                return True
        return False

    def _replay_batch(self, batch: Batch) -> None:
        """Queue a batch's messages for this pass's clients. A client whose queue is full leaves the pass."""
        partition = batch.partition
        for message, wanted in messages_of(batch, self._routes.for_topic):
            if message.offset < self._at[partition]:
                continue
            for each in wanted:
                if partition in self.group.get(each.client, ()):
                    session = each.client.session
                    if session.outgoing.is_full:
                        self.leave(each.client, partition, message.offset)
                    else:
                        session.catch_up(message, each)
        self._at[partition] = max(self._at[partition], batch.next_offset)

    def leave(self, client: ReplayClient, partition: int = -1, offset: int = 0) -> None:
        """Remove a client from this pass, and note where the next one resumes: at `offset` in `partition`,
        and elsewhere where this pass has got to.
        """
        behind = client.session.behind
        for each in self.group.pop(client):
            behind[each] = max(behind[each], offset if each == partition else self._at[each])
        client.send_queued()

    async def _yield_periodically(self, records: int) -> None:
        """Count replayed records. After SLICE_RECORDS, send what is queued and let other tasks run."""
        self._since_pause += records
        if self._since_pause >= SLICE_RECORDS:
            self._since_pause = 0
            for client in list(self.group):
                client.send_queued()
            await asyncio.sleep(0)


class CatchingUp:
    """Groups the clients that are behind into passes over the log, and runs those."""

    def __init__(self, log: Log, routes: Routes[ReplayClient]) -> None:
        self._log = log
        self._routes = routes
        self._waiting: dict[ReplayClient, None] = {}
        self._passes: list[_ReplayPass] = []
        self._is_needed = asyncio.Event()

    def add(self, client: ReplayClient) -> None:
        """Include a client that is behind, and has room, in the next pass."""
        if not any(client in each.group for each in self._passes):
            self._waiting[client] = None
            self._is_needed.set()

    def remove(self, client: ReplayClient) -> None:
        """Remove a disconnected client from all passes."""
        self._waiting.pop(client, None)
        for each in self._passes:
            if client in each.group:
                each.leave(client)

    async def run(self) -> None:
        """Start a pass whenever clients are waiting for one, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                self._is_needed.clear()
                if self._waiting and len(self._passes) < PASSES_MAX:
                    clients, self._waiting = list(self._waiting), {}
                    found = _ReplayPass(self._log, self._routes, clients)
                    self._passes.append(found)
                    tasks.create_task(self._run_pass(found, clients), name="mqtt-pass")
                else:
                    await self._is_needed.wait()

    async def _run_pass(self, found: _ReplayPass, clients: Iterable[ReplayClient]) -> None:
        try:
            await found.run()
        except* MillpondError as errors:
            _log.warning("reading messages again failed, and will be retried: %s", errors.exceptions[0])
            for client in list(found.group):
                found.leave(client)
            await asyncio.sleep(RETRY_SECONDS)
        finally:
            self._passes.remove(found)
            self._is_needed.set()
        for client in clients:
            client.send_queued()  # the client asks for another pass if it needs one
