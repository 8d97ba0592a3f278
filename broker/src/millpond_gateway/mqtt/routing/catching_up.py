"""Replays the log for clients that are behind, because they were offline or could not take more.

A *pass* reads the log once, for all clients that were waiting when it began. Most clients have missed only
the last moments, which the session pool still has in memory. Partitions are merged by time, so that the
latest message of a topic comes last, whoever published it.

`session_pool` runs `CatchingUp`, and `connection` adds its client when that has room for more messages.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, Iterable
from typing import Final, Protocol

from millpond.errors import MillpondError
from millpond_gateway.mqtt.messages import Message
from millpond_gateway.mqtt.routing.log import Batch, Log, messages_of
from millpond_gateway.mqtt.routing.routes import Routes
from millpond_gateway.mqtt.sessions.session import MqttSession

PASSES_MAX: Final = 4
"""How many passes run concurrently. Clients that come later wait for the next pass."""
SLICE_RECORDS: Final = 2000
"""After this many records other tasks get their turn."""
RETRY_SECONDS: Final = 1.0
"""The pause after a pass failed."""

_log: Final = logging.getLogger("millpond")


class ReplayClient(Protocol):
    """A connected client that may have to catch up."""

    @property
    def session(self) -> MqttSession:
        """The client's session. Its `behind` has the offsets from which to replay."""
        ...

    def send_queued(self) -> None:
        """Send the queued messages for which the client has room."""
        ...


class _Cursor:
    """A pass's place in one partition."""

    def __init__(self, log: Log, partition: int, offset: int) -> None:
        self._log = log
        self._partition = partition
        self.read_offset = offset
        """The offset after the last batch that was read."""
        self.pending: Final = deque[Message]()
        """The messages that were read and are wanted, but have not been replayed."""
        self._batches: AsyncGenerator[Batch, None] | None = None
        self._stop_offset = 0
        """The offset up to which `_batches` reads at least: the partition's end when the read began."""

    @property
    def resume_offset(self) -> int:
        """The first offset that has not been replayed."""
        return self.pending[0].offset if self.pending else self.read_offset

    @property
    def needs_reading(self) -> bool:
        """Whether this cursor has to read before the merge can go on. It has no pending message, but its
        partition has more records, which may be older than the pending messages of other partitions.
        """
        ends = self._log.ends
        return not self.pending and self._partition < len(ends) and self.read_offset < ends[self._partition]

    async def next_batch(self) -> Batch | None:
        """Return the next batch, from the pool's cache or else from the cluster. Returns None if the cursor
        has only skipped offsets that are gone or hold no messages.
        """
        log = self._log
        partition = self._partition
        if self.read_offset >= log.first_cached_offset(partition):
            batch = log.cached_batch(partition, self.read_offset)
            if batch is None:
                self.read_offset = log.ends[partition]
            return batch
        if self._batches is None:
            self._stop_offset = log.ends[partition]
            self._batches = log.read_from_cluster(partition, self.read_offset)
        batch = await anext(self._batches, None)
        if batch is None:
            self._batches, self.read_offset = None, max(self.read_offset, self._stop_offset)
        else:
            # Do not get ahead of the pool. It would otherwise dispatch these messages to a client that has
            # already got them from this pass.
            await log.wait_until_dispatched(partition, batch.next_offset)
        return batch

    async def close(self) -> None:
        """Stop reading from the cluster."""
        if self._batches is not None:
            await self._batches.aclose()


class _ReplayPass:
    """One pass over the log for a group of clients."""

    def __init__(self, log: Log, routes: Routes[ReplayClient], clients: Iterable[ReplayClient]) -> None:
        self._routes = routes
        self.group: Final = {client: frozenset(client.session.behind) for client in clients}
        """For each client of this pass, the partitions in which it was behind when the pass began. The pass
        replays only those, although the client may fall behind in others meanwhile.
        """
        firsts: dict[int, int] = {}
        for client in self.group:
            for partition, offset in client.session.behind.items():
                firsts[partition] = min(offset, firsts.get(partition, offset))
        self._cursors = {partition: _Cursor(log, partition, offset) for partition, offset in firsts.items()}
        self._since_pause = 0

    async def run(self) -> None:
        """Replay the log until each client has caught up, or its queue is full."""
        cursors = self._cursors.values()
        try:
            while self.group:
                if empty := next((each for each in cursors if each.needs_reading), None):
                    await self._read_batch(empty)
                elif pending := [each.pending for each in cursors if each.pending]:
                    self._replay_oldest(pending)
                else:
                    break
            # These clients have caught up. Nothing was awaited since the cursors were found at the log's end,
            # so no message can have been dispatched in between.
            for client, partitions in self.group.items():
                for partition in partitions:
                    del client.session.behind[partition]
                if not client.session.behind:
                    client.session.finish_replay()
            self.group.clear()
        finally:
            for cursor in cursors:
                await cursor.close()

    async def _read_batch(self, cursor: _Cursor) -> None:
        batch = await cursor.next_batch()
        if batch is not None:
            found = (message for message, _ in messages_of(batch, self._is_wanted))
            cursor.pending.extend(message for message in found if message.offset >= cursor.read_offset)
            cursor.read_offset = max(cursor.read_offset, batch.next_offset)
            await self._yield_periodically(len(batch))

    def _is_wanted(self, topic: str) -> bool:
        return any(each.client in self.group for each in self._routes.for_topic(topic))

    def _replay_oldest(self, pending: list[deque[Message]]) -> None:
        """Queue the pending messages for their subscribers, oldest first, until one partition has none left.
        A client whose queue is full leaves the pass.
        """
        while self.group and all(pending):
            oldest = min(pending, key=lambda messages: messages[0].at_ms)
            message = oldest[0]
            for each in self._routes.for_topic(message.topic):
                if message.partition in self.group.get(each.client, ()):
                    session = each.client.session
                    if session.outgoing.is_full:
                        self.leave(each.client)
                    else:
                        session.catch_up(message, each)
            oldest.popleft()

    def leave(self, client: ReplayClient) -> None:
        """Remove a client from this pass, and note in its session where its next pass resumes."""
        behind = client.session.behind
        for each in self.group.pop(client):
            behind[each] = max(behind[each], self._cursors[each].resume_offset)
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

    def interrupt(self) -> None:
        """End all passes. Their clients ask for new passes, which begin at the offsets that their sessions
        have by then.
        """
        for each in self._passes:
            for client in list(each.group):
                each.leave(client)

    async def run(self) -> None:
        """Start a pass whenever clients are waiting for one, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                self._is_needed.clear()
                if self._waiting and len(self._passes) < PASSES_MAX:
                    clients = list(self._waiting)
                    self._waiting = {}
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
