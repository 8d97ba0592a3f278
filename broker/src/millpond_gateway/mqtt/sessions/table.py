"""The sessions of all clients, in the compacted topic `mqtt.sessions`. Each session pool has a copy.

Each key begins with its kind:

- `c/CLIENT`: a client's session.
- `g/POOL`: a pool's heartbeat.
- `t/CLIENT`: a request to take over a session from another pool. That pool then closes its connection to the
  client, and stores the session.
- `l/POOL`: only a marker. A pool that has read its marker back has read everything that was stored before.
- `u/`: the uptime.

`session_pool` owns `Sessions`, and opens and closes its clients' sessions. `keeper` has offline sessions
expired and adopted.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, Protocol

import millpond
from millpond.errors import Forbidden, MillpondError
from millpond.gateways import Login
from millpond_gateway.mqtt.errors import answer_for_error, is_transient
from millpond_gateway.mqtt.messages import Message
from millpond_gateway.mqtt.packets import Connect
from millpond_gateway.mqtt.peers import HELLO_SECONDS, Peers
from millpond_gateway.mqtt.queue_port import Answer
from millpond_gateway.mqtt.routing.log import MESSAGES, Log
from millpond_gateway.mqtt.sessions.session import MqttSession
from millpond_gateway.mqtt.sessions.stored import StoredSession
from millpond_gateway.mqtt.sessions.uptime import PoolUptime
from millpond_gateway.shared.tasks import Background, result_of

SESSIONS: Final = "mqtt.sessions"
CLIENT: Final = b"c/"
POOL: Final = b"g/"
TAKE: Final = b"t/"
SYNC_MARKER: Final = b"l/"
UPTIME: Final = b"u/"
TAKE_SECONDS: Final = 2.0
"""How long another pool may take to hand over a session. After that, the session is resumed as it was last
stored.
"""
RETRY_SECONDS: Final = 1.0
"""The pause after a session could not be stored."""
OBJECT_MS: Final = 4000
"""How long the will of an adopted session is delayed. A pool that was wrongly taken for dead has this long to
store the session again, and so to keep its client.
"""
SESSION_BYTES_MAX: Final = 900_000
"""The limit for a stored session, which has to fit into one record."""
TOGETHER: Final = 200
"""How many sessions are expired or adopted concurrently, so that their writes are batched."""
WITH_POOL: Final = b'{"hub":'
"""The first bytes of a stored session whose client is connected: `hub` is the stored name of `pool_id`."""

_log: Final = logging.getLogger("millpond")


def now_ms() -> int:
    """Return the wall-clock time in milliseconds, as stored sessions and messages use it."""
    return time.time_ns() // 1_000_000


class ClientConnection(Protocol):
    """A client's connection, as `Sessions` uses it."""

    session: MqttSession
    login: Login
    will: Message | None
    """The message to publish if the connection ends without a DISCONNECT."""

    def end_as_taken_over(self) -> None:
        """End the connection, because the client has opened a newer one."""
        ...

    async def finish(self) -> None:
        """Wait until a connection that is ending has handled its last packets."""
        ...

    def end(self, answer: Answer) -> None:
        """End the connection, with this reason for the client."""
        ...


class _NamedLock:
    """A lock, and the number of tasks that hold it or wait for it."""

    __slots__ = ("lock", "waiting")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.waiting = 0


class Sessions:
    """Opens, stores and closes the sessions of one pool's clients."""

    def __init__(
        self,
        table: Any,
        peers: Peers,
        log: Log,
        publish_will: Callable[[Message], Awaitable[None]],
        background: Background,
    ) -> None:
        self.table: Final[millpond.Table[bytes, bytes]] = table
        self.connected: Final[dict[str, Any]] = {}
        """The connection of each client that this pool has."""
        self.is_over = False
        """Whether the pool is stopping. Sessions not yet stored are then left as if the gateway had died."""
        self._peers = peers
        self._uptime = PoolUptime(table.get(UPTIME))
        self._log = log
        self._publish_will = publish_will
        self._background = background
        self._turns: dict[str, _NamedLock] = {}
        """The locks that are in use, by name."""
        self._changed: dict[str, asyncio.Event] = {}
        """By client id, the event that wakes a task which waits for another pool to hand over
        that session.
        """
        self._marker_write: asyncio.Task[object] | None = None
        """The next write of the marker, while it has not begun. Calls of `_sync_table` share
        it until then.
        """
        self._saving: dict[str, asyncio.Task[object]] = {}
        """By client id, the next write of a session, while it has not begun. Calls of `save` share it until
        then.
        """
        self._own = b'{"hub":"%s"' % peers.own.encode()
        """The first bytes of a stored session whose client is connected to this pool."""

    # --- what is stored -----------------------------------------------------------------------------------

    def stored_session(self, client_id: str) -> StoredSession | None:
        """Return a client's stored session, or None if there is none or it cannot be decoded."""
        value = self.table.get(CLIENT + client_id.encode())
        if value is None:
            return None
        try:
            return StoredSession.from_bytes(value)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            _log.warning(
                "the session of MQTT client %r cannot be read, so a new one begins: %r", client_id, error
            )
            return None

    async def put(self, client_id: str, stored: StoredSession | None) -> None:
        """Store a session, or delete it with None."""
        key = CLIENT + client_id.encode()
        if stored is None:
            await self.table.delete(key)
        else:
            await self.table.set(key, stored.to_bytes())

    def is_too_large(self, holder: ClientConnection) -> bool:
        """Whether a client's session is too large for a record."""
        return len(self._to_stored_session(holder).to_bytes()) > SESSION_BYTES_MAX

    async def save(self, holder: ClientConnection) -> None:
        """Store a client's session, and return once this state or a later one is durable. Calls may share a
        write.
        """
        client_id = holder.session.id
        following = self._saving.get(client_id)
        if following is None:
            following = self._saving[client_id] = self._background.start_for_result(
                self._save(holder), "mqtt-save"
            )
        await result_of(following)

    async def _save(self, holder: ClientConnection) -> None:
        async with self._named_lock(f"save/{holder.session.id}"):
            # The state is read below, so later changes need a write of their own.
            del self._saving[holder.session.id]
            if self.connected.get(holder.session.id) is holder:
                await self.put(holder.session.id, self._to_stored_session(holder))

    def _to_stored_session(self, holder: ClientConnection) -> StoredSession:
        log = self._log
        return holder.session.to_stored(self._peers.own, log.ends, log.epochs, holder.will, log.id)

    @asynccontextmanager
    async def _named_lock(self, name: str) -> AsyncIterator[None]:
        """Hold the lock with this name, which exists only while it is in use."""
        turn = self._turns.setdefault(name, _NamedLock())
        turn.waiting += 1
        try:
            async with turn.lock:
                yield
        finally:
            turn.waiting -= 1
            if not turn.waiting:
                del self._turns[name]

    # --- expiry -------------------------------------------------------------------------------------------

    async def count_uptime(self) -> None:
        """Add the time since the last call to the uptime, and store the uptime now and then. Raises
        MillpondError.
        """
        self._uptime.note(now_ms(), self._peers.contact_s)
        value = self._uptime.take_value_to_store(self._peers.contact_s)
        if value is not None:
            await self.table.set(UPTIME, value)

    def earliest_end_ms(self, left: StoredSession, at_ms: int) -> int | None:
        """Return the earliest time at which an offline session can expire, as known at `at_ms`, or None if it
        never expires. A session that counts uptime expires later if there is an outage before that time.
        """
        end_ms = left.expires_at_ms
        if end_ms is None or at_ms < end_ms or not left.counts_uptime:
            return end_ms
        return at_ms + 1000 * left.expiry_s - self._uptime.since_ms(left.away_since_ms)

    def _has_expired(self, left: StoredSession, at_ms: int) -> bool:
        end_ms = self.earliest_end_ms(left, at_ms)
        return end_ms is not None and end_ms <= at_ms

    # --- connections --------------------------------------------------------------------------------------

    async def open(self, holder: ClientConnection, client_id: str, connect: Connect, owner: str) -> bool:
        """Give the connection its session, after ending any older connection of the same client. Returns
        whether an earlier session was resumed. `owner`: the client's principal. Raises MillpondError.

        [MQTT-3.1.2-4] to -6, [MQTT-3.1.4-3] and -4.
        """
        while True:
            if (old := self.connected.get(client_id)) is not None:
                _check_owner(holder.login, client_id, old.session.owner)
                old.end_as_taken_over()
                await asyncio.shield(self._background.start(self.close(old), "mqtt-close"))
            async with self._named_lock(f"client/{client_id}"):
                if client_id not in self.connected:
                    return await self._open(holder, client_id, connect, owner)

    async def _open(self, holder: ClientConnection, client_id: str, connect: Connect, owner: str) -> bool:
        if not connect.clean_start:
            await self._sync_table()
        before = self.stored_session(client_id)
        goes_on = False
        _check_owner(holder.login, client_id, "" if before is None else before.owner)
        if before is not None and before.pool_id:
            before = await self._take_over_session(client_id, before)
        at_ms = now_ms()
        if before is not None:
            has_ended = self._has_expired(before, at_ms)
            goes_on = before.expiry_s > 0 and not has_ended and not connect.clean_start
            if before.will is not None and not goes_on:
                await self._publish_will(before.will)  # [MQTT-3.1.2-8]: its session has ended
        if before is not None and goes_on:
            before = await self._fit_to_log(client_id, before)
        # Nothing is awaited from here until the client is in `connected`. Only there would a cut of the log's
        # offsets reach the session.
        session = MqttSession(client_id, connect, before if goes_on else None)
        session.owner = owner
        session.epoch = max(time.time_ns() / 1e6, 0 if before is None else before.epoch + 1)
        if before is not None and goes_on:
            self._set_replay_offsets(session, before)
        holder.session = session
        self.connected[client_id] = holder
        if not session.is_persistent and before is None:
            # The client need not wait for this write: with or without it, another pool would find no session
            # to resume.
            self._background.start(self._save_new_session(holder), "mqtt-connect")
            return goes_on
        try:
            await self.save(holder)
        except BaseException:  # also a cancellation, when the client stops waiting; it is raised again
            self._background.start(self.close(holder), "mqtt-close")
            raise
        return goes_on

    async def _save_new_session(self, holder: ClientConnection) -> None:
        try:
            await self.save(holder)
        except MillpondError as error:
            holder.end(answer_for_error(error))

    async def _sync_table(self) -> None:
        """Wait until this pool has read everything that any pool stored before the call. Calls may share a
        write.
        """
        if self._marker_write is None:
            self._marker_write = self._background.start_for_result(
                self._write_sync_marker(), "mqtt-sync-marker"
            )
        await result_of(self._marker_write)

    async def _write_sync_marker(self) -> None:
        async with self._named_lock("look/"):
            self._marker_write = None
            await self.table.delete(SYNC_MARKER + self._peers.own.encode())

    async def _fit_to_log(self, client_id: str, stored: StoredSession) -> StoredSession:
        """Return a session without the offsets of records that the log has lost. First wait briefly until
        this pool has read the log up to the session's remaining offsets. Raises MillpondError.
        """
        while True:
            epochs = list(self._log.epochs)
            at_ends = await self._log.ends_of_epochs(stored.at_epochs, stored.log_id)
            cut = stored.without_lost(at_ends, await self._log.ends_of_epochs(stored.epochs, stored.log_id))
            for partition, offset in cut.highest_offsets().items():
                await self._log.wait_for_mark(partition, offset)
            if epochs == self._log.epochs:  # otherwise a leader has changed meanwhile, so check again
                break
        if cut.at != stored.at:
            _log.warning(
                "%s has lost messages that MQTT client %r had passed; it resumes before them",
                *(MESSAGES, client_id),
            )
        return cut

    def _set_replay_offsets(self, session: MqttSession, stored: StoredSession) -> None:
        """Set the offsets from which a resumed session replays the log."""
        at = stored.at
        for partition in range(max(len(at), len(self._log.ends))):
            session.behind[partition] = at[partition] if partition < len(at) else 0
        session.is_apart = True
        self._log.record_resumed(stored.highest_offsets())

    async def _take_over_session(self, client_id: str, before: StoredSession) -> StoredSession | None:
        """Take over the session from the pool that has, or had, a connection of this client."""
        loop = asyncio.get_running_loop()
        if before.pool_id != self._peers.own:
            if self._peers.is_discovering(loop.time()) and not self._peers.is_alive(before.pool_id):
                await asyncio.sleep(HELLO_SECONDS)
            if self._peers.is_alive(before.pool_id):
                with suppress(TimeoutError):
                    async with asyncio.timeout(TAKE_SECONDS):
                        return await self._request_handover(client_id, before.pool_id)
        return self.as_offline_session(before)

    async def _request_handover(self, client_id: str, pool_id: str) -> StoredSession | None:
        """Ask another pool to hand over a session, and wait until it has stored the session."""
        key = TAKE + client_id.encode()
        changed = self._changed[client_id] = asyncio.Event()
        try:
            await self.table.set(key, self._peers.own.encode())
            while (found := self.stored_session(client_id)) is not None and found.pool_id == pool_id:
                changed.clear()
                await changed.wait()
            return found
        finally:
            del self._changed[client_id]
            self._background.start(self._delete_takeover_request(key), "mqtt-taken")

    async def _delete_takeover_request(self, key: bytes) -> None:
        with suppress(MillpondError):
            await self.table.delete(key)

    def as_offline_session(self, before: StoredSession) -> StoredSession:
        """Turn the session of a dead or unresponsive pool into that of a client that has just disconnected.
        It changes `before`, and returns it.
        """
        if not before.is_apart:
            settled = self._peers.settled_offsets_of(before.pool_id)
            before.advance(settled, self._peers.settled_epochs_of(before.pool_id))
        before.pool_id, before.away_since_ms = "", now_ms()
        return before

    async def close(self, holder: ClientConnection) -> None:
        """Close the session of a connection that has ended: publish its will if due, and store or delete it.
        Retries transient errors until the pool stops. A second call does nothing.
        """
        await holder.finish()
        async with self._named_lock(f"client/{holder.session.id}"):
            await self._close(holder)

    async def _close(self, holder: ClientConnection) -> None:
        session = holder.session
        will = holder.will
        if self.connected.get(session.id) is not holder:
            return
        del self.connected[session.id]
        left = session.to_stored("", self._log.ends, self._log.epochs, will, self._log.id)
        left.away_since_ms = now_ms()
        while not self.is_over:
            try:
                if left.will is not None and left.will_due_ms == left.away_since_ms:
                    await self._publish_will(left.will)
                    left.will = None  # [MQTT-3.1.2-10]
                await self.put(session.id, left if session.is_persistent else None)
            except MillpondError as error:
                if not is_transient(error):
                    _log.warning("the session of MQTT client %r could not be stored: %s", session.id, error)
                    return
                await asyncio.sleep(RETRY_SECONDS)
            else:
                return

    async def expire(self, client_id: str) -> None:
        """Publish an offline client's will if it is due, and delete the session if it has expired."""
        async with self._named_lock(f"client/{client_id}"):
            left, at_ms = self.stored_session(client_id), now_ms()
            if left is None or left.pool_id or client_id in self.connected:
                return
            has_will = left.will is not None
            if left.will is not None and left.will_due_ms is not None and left.will_due_ms <= at_ms:
                await self._publish_will(left.will)
                left.will = None
            if self._has_expired(left, at_ms):
                await self.put(client_id, None)  # [MQTT-4.1.0-2]
            elif has_will and left.will is None:
                await self.put(client_id, left)

    async def adopt_from_dead_pools(self) -> None:
        """Mark the sessions of dead pools as offline, so that their wills and expiries become due."""
        left = [
            key.removeprefix(CLIENT).decode()
            for key, value in self.table.copy().items()
            if key.startswith(CLIENT) and value.startswith(WITH_POOL) and not value.startswith(self._own)
        ]
        for at in range(0, len(left), TOGETHER):
            async with asyncio.TaskGroup() as tasks:
                for client_id in left[at : at + TOGETHER]:
                    tasks.create_task(self._adopt_session(client_id), name="mqtt-adopt")

    async def _adopt_session(self, client_id: str) -> None:
        async with self._named_lock(f"client/{client_id}"):
            before = self.stored_session(client_id)
            if before is None or not before.pool_id or client_id in self.connected:
                return
            if not self._peers.is_alive(before.pool_id):
                left = self.as_offline_session(before)
                left.away_since_ms += OBJECT_MS
                await self.put(client_id, left)

    # --- changes by other pools ----------------------------------------------------------------------------

    def on_session_changed(self, client_id: str, value: bytes | None) -> None:
        """Handle a write to a client's session, by any pool. If the client is connected here and the written
        session has a higher epoch, another pool has taken the client over.
        """
        if (event := self._changed.get(client_id)) is not None:
            event.set()
        holder = self.connected.get(client_id)
        if holder is None or (value is not None and value.startswith(self._own)):
            return
        other = self.stored_session(client_id)
        if other is not None and (other.epoch, other.pool_id) > (holder.session.epoch, self._peers.own):
            del self.connected[client_id]  # the session is no longer ours to store
            holder.end_as_taken_over()
        else:
            # The writer did not know yet that the client is connected here, so restore this pool's version.
            self._background.start(self._save_again(holder), "mqtt-save")

    async def _save_again(self, holder: ClientConnection) -> None:
        with suppress(MillpondError):  # the session's next change stores it anyway
            await self.save(holder)

    def on_takeover_request(self, client_id: str, pool_id: bytes | None) -> None:
        """Hand over a session, because another pool has a newer connection of its client."""
        holder = self.connected.get(client_id)
        if holder is not None and pool_id is not None and pool_id != self._peers.own.encode():
            holder.end_as_taken_over()
            self._background.start(self.close(holder), "mqtt-hand-over")


def _check_owner(login: Login, client_id: str, owner: str) -> None:
    """Raise Forbidden if a device asks for the session of another principal, which it could end or read."""
    if not login.is_unrestricted and owner not in ("", login.principal):
        raise Forbidden(principal=login.principal, operation="use", resource=f"client id {client_id!r}")
