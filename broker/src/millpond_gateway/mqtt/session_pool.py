"""A session pool: the clients on one connection to the cluster, and the tables and readers they share.

Pools know each other only through the cluster, so it makes no difference whether they are in one process.
Messages with QoS 1 and 2 are records of one topic, the *log*, which each pool reads once for all its clients.
Messages with QoS 0 go to the clients of the same pool at once, and are forwarded to the other pools if there
are any.

The pool with the gateway's own credential serves any number of devices, and checks their rights itself. Every
other pool serves the clients of one credential, and does without those of the gateway's topics that this
credential may not use.

`session_pools` creates and runs the pools.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Sequence, Sized
from contextlib import AsyncExitStack, suppress
from typing import Any, Final

import millpond
from millpond import Ack
from millpond.errors import (
    BrokerNotReady,
    Forbidden,
    MillpondError,
    RecordTooLarge,
    UnknownTopic,
)
from millpond.gateways import Login
from millpond_gateway.mqtt.connection import Connection
from millpond_gateway.mqtt.errors import answer_for_error
from millpond_gateway.mqtt.logins import Logins
from millpond_gateway.mqtt.messages import Mark, Message, check_fits_any_record
from millpond_gateway.mqtt.own_tables import MemoryTable, WriteOnlyTable
from millpond_gateway.mqtt.packets import (
    NO_PROPERTIES,
    Connect,
    Properties,
    Publish,
    ReasonCode,
    Subscribe,
    Subscription,
)
from millpond_gateway.mqtt.packets.fields import Malformed
from millpond_gateway.mqtt.peers import BEAT_SECONDS, BEATS_MAX, Peers, encode_heartbeat
from millpond_gateway.mqtt.queue_port import SUCCESS, Answer, Delivery, Gone, Queues, Unavailable
from millpond_gateway.mqtt.rights import UNRESTRICTED, may, may_publish, may_subscribe, session_name
from millpond_gateway.mqtt.routing.catching_up import CatchingUp
from millpond_gateway.mqtt.routing.filters import SHARE, is_filter, parse_shared_filter
from millpond_gateway.mqtt.routing.lag import BEHIND_SECONDS, FAR_BEHIND_SECONDS, PACE_SECONDS_MAX, eased
from millpond_gateway.mqtt.routing.live import LIVE, LiveForwarder
from millpond_gateway.mqtt.routing.live import PARTITIONS as LIVE_PARTITIONS
from millpond_gateway.mqtt.routing.log import MESSAGES, PARTITIONS, Batch, Log, messages_of
from millpond_gateway.mqtt.routing.order import FORWARDED_MS
from millpond_gateway.mqtt.routing.retained import RETAINED, RetainedMessages
from millpond_gateway.mqtt.routing.routes import Route, Routes
from millpond_gateway.mqtt.routing.shares import Share, Shares, stored_filter_bytes
from millpond_gateway.mqtt.sessions.keeper import SessionKeeper
from millpond_gateway.mqtt.sessions.outgoing import OutgoingMessage
from millpond_gateway.mqtt.sessions.stored import HeldSubscription
from millpond_gateway.mqtt.sessions.table import CLIENT, POOL, SESSIONS, TAKE, Sessions, now_ms
from millpond_gateway.mqtt.storing import MessageStore
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.rejections import Rejections
from millpond_gateway.shared.tasks import Background

CHECK_SECONDS: Final = 0.5
"""How often the clients' keep-alives and stalled sockets are checked."""
CLOSE_SECONDS: Final = 3.0
"""How long each step of a shutdown may take if the cluster is unreachable."""
WARN_LAG_SECONDS: Final = 3.0
WARN_EVERY_SECONDS: Final = 60.0
TABLE: Final = {"cleanup_policy": "compact", "segment_bytes": 4 << 20}
TOPICS: Final[dict[str, tuple[int, dict[str, Any]]]] = {
    MESSAGES: (PARTITIONS, {}),
    LIVE: (LIVE_PARTITIONS, {"flush": "interval", "retention_ms": 60_000, "segment_bytes": 4 << 20}),
    # One partition, so that a pool that reads its own write back has also read all earlier writes.
    SESSIONS: (1, TABLE),
    RETAINED: (4, TABLE),
}
"""The gateway's topics, with their partitions and settings. Existing topics are not changed."""

_log: Final = logging.getLogger("millpond")


class SessionPool:
    """Serves MQTT clients with one credential: routes their messages, and keeps their subscriptions."""

    def __init__(
        self,
        cluster: Cluster,
        queues: Queues,
        background: Background,
        refused: Collection[str] = (),
        unannounced: set[SessionPool] | None = None,
    ) -> None:
        """`refused`: the filters that nobody may subscribe to.
        `unannounced`: a set that this gateway's pools share. It has the pools that read `mqtt.live`, but have
        no right to send heartbeats. The other pools forward their messages with QoS 0 while the set is not
        empty.
        """
        self._unannounced = set() if unannounced is None else unannounced
        self._login = UNRESTRICTED
        self.has_all_rights = True
        """Whether the pool's credential may read and write all of the gateway's topics."""
        self.cluster: Final = cluster
        self.queues: Final = queues
        self.rejections: Final = Rejections(cluster, background)
        self._background = background
        self._refused = frozenset(refused)
        """Filters that nobody may subscribe to."""
        self._loop = asyncio.get_running_loop()
        self._own = secrets.token_hex(6)
        """This pool's id. A pool that is restarted gets a new id."""
        self._peers = Peers(self._own)
        self._routes: Routes[Any] = Routes()
        self._retained = RetainedMessages()
        self._leaving: set[asyncio.Task[None]] = set()
        """The tasks that close the sessions of clients that have left."""
        self._has_others = False
        """Whether another pool may be alive, and so may need this pool's messages with QoS 0."""
        self._lag_s = 0.0
        """This pool's delivery lag, as its heartbeat reports it."""
        self._lag_warning_at = 0.0
        """The earliest time for the next warning about that lag."""
        self.pace_s = 0.0
        """The least time between two messages of a publisher, while another pool is or was far behind."""
        self._beats = 0
        """How many calls of `_send_heartbeat` there have been since a heartbeat was last stored."""
        self._said: bytes = b""
        """The heartbeat that was last stored. Emptying it makes the next call store one."""
        self._tables: tuple[Sized, ...] = ()
        self._is_open = False
        self._is_ending = False
        self._stopping = asyncio.Event()

    async def run(self, opened: Callable[[], None]) -> None:
        """Serve until `stop`, and call `opened` once clients can join. Raises MillpondError, alone or in a
        group, if the cluster fails or refuses a call.
        """
        client = await self.cluster.client()
        await self._learn_rights(client)
        self._log = Log(client, self._dispatch_batch, self._cut_offsets)
        self._live = LiveForwarder(client, self._own, self._dispatch_live)
        self.catching_up = CatchingUp(self._log, self._routes)
        self._shares = Shares(
            client, self._background, self._is_share_used_elsewhere, self._send_heartbeat_soon
        )
        async with AsyncExitStack() as stack:
            table, retained = await self._open_tables(client, stack)
            self._tables = table, retained
            await self._retained.load(retained)
            self.sessions = Sessions(table, self._peers, self._log, self.publish_will, self._background)
            self._store = MessageStore(
                await self.cluster.producer(),
                log=self._log,
                retained=self._retained,
                queues=self.queues,
                sessions=self.sessions,
                background=self._background,
            )
            self._keeper = SessionKeeper(self.sessions, self._peers)
            for key, value in table.items():
                if key.startswith(POOL):
                    self._peers.record_existing(key.removeprefix(POOL).decode(), value)
                    # That pool counts as alive until its heartbeats, or their absence, show whether it is.
                    self._has_others = True
            self._is_open = True
            await self._keeper.load()
            await (self._log.open() if self._may("view", MESSAGES) else self._log.open_for_writing())
            if self._may("view", MESSAGES, LIVE):
                await self._live.open()
                if isinstance(table, MemoryTable):
                    self._unannounced.add(self)
                    stack.callback(self._unannounced.discard, self)
            await self._send_heartbeat()
            try:
                await self._serve(opened)
            finally:
                await self._shut_down()

    async def _learn_rights(self, client: millpond.Client) -> None:
        """Ask the brokers for the pool's rights, and create those of the gateway's topics that it may
        administer. Raises Forbidden if the pool may neither view nor write messages.
        """
        self.logins = Logins(client)
        await self.logins.open()
        self._login = self.logins.own
        if not (self._may("view", MESSAGES) or self._may("write", MESSAGES)):
            resource = (
                f"topic:{MESSAGES} (rules for MQTT topics need a gateway with a token for topic:mqtt.*)"
            )
            raise Forbidden(principal=self._login.principal, operation="use", resource=resource)
        self.has_all_rights = self._may("read", *TOPICS) and self._may("write", *TOPICS)
        for name, (partitions, config) in TOPICS.items():
            if self._may("administer", name):
                await client.admin.create_topic(
                    name, partitions=partitions, config=config, exist_ok="unchecked"
                )

    def _may(self, operation: str, *topics: str) -> bool:
        return all(may(self._login, operation, topic) for topic in topics)

    def _may_not_retain(self) -> Forbidden:
        return Forbidden(principal=self._login.principal, operation="write", resource=f"topic:{RETAINED}")

    async def _open_tables(self, client: millpond.Client, stack: AsyncExitStack) -> tuple[Any, Any]:
        """Return the tables of sessions and of retained messages. Where the pool lacks the rights for the
        cluster's table, it gets a substitute from `own_tables`.
        """
        sessions: Any = MemoryTable(self._on_session_changed)
        retained: Any = WriteOnlyTable(await self.cluster.producer(), RETAINED)
        if self._may("read", MESSAGES, SESSIONS) and self._may("write", MESSAGES, SESSIONS):
            sessions = client.table(SESSIONS, on_change=self._on_session_changed, need="follow-ups")
            stack.push_async_callback(_close_table, sessions)
            await sessions
        if self._may("view", RETAINED):
            retained = client.table(RETAINED, on_change=self._retained.on_table_changed)
            stack.push_async_callback(_close_table, retained)
            await retained
        return sessions, retained

    async def _serve(self, opened: Callable[[], None]) -> None:
        async with asyncio.TaskGroup() as tasks:
            serving = [
                tasks.create_task(each, name=f"mqtt-{name}")
                for name, each in (
                    ("log", self._log.follow()),
                    ("live", self._live.follow()),
                    ("catching-up", self.catching_up.run()),
                    ("keeper", self._keeper.run()),
                    ("beats", self._heartbeat_loop()),
                    ("silent", self._enforce_client_timeouts()),
                    ("logins", self.logins.follow(self.sessions.connected.values)),
                )
            ]
            opened()
            await self._stopping.wait()
            for task in serving:
                task.cancel()

    @property
    def log(self) -> Log:
        """The log of messages with QoS 1 and 2, once the pool is open."""
        return self._log

    @property
    def is_behind(self) -> bool:
        """Whether publishers have to slow down, because this pool or another delivers late."""
        return self.pace_s > 0 or self._log.lag.seconds > BEHIND_SECONDS

    @property
    def highest_lag_s(self) -> float:
        """The highest delivery lag of all pools in about the last second."""
        return max(self._lag_s, self._peers.highest_lag_s)

    @property
    def is_busy(self) -> bool:
        """Whether the pool has clients, or is still storing the session and will of one that left."""
        return self._is_open and bool(self.sessions.connected or self._leaving)

    def stop(self) -> None:
        """End all connections, and store their sessions."""
        self._stopping.set()

    async def _shut_down(self) -> None:
        """Disconnect all clients, and store their sessions for other gateways. Their wills are not published,
        since the clients may reconnect to those gateways.
        """
        self._is_ending = self.sessions.is_over = True
        left = list(self.sessions.connected.values())
        for client in left:
            # This pool's heartbeat is deleted below, so each session needs offsets of its own.
            client.session.is_apart = True
            client.end(Answer(ReasonCode.SERVER_SHUTTING_DOWN))
        with suppress(MillpondError, TimeoutError):
            async with asyncio.timeout(CLOSE_SECONDS):
                await self._shares.close()
        with suppress(MillpondError, ExceptionGroup, TimeoutError):
            async with asyncio.timeout(CLOSE_SECONDS):
                async with asyncio.TaskGroup() as tasks:
                    for client in left:
                        tasks.create_task(self.sessions.save(client), name="mqtt-save")
                await self.sessions.table.delete(POOL + self._own.encode())
        self.sessions.connected.clear()

    def start_task(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Start a background task. Its errors are logged."""
        return self._background.start(work, name)

    def _is_share_used_elsewhere(self, name: str) -> bool:
        """Whether another pool, or an offline client, has this shared subscription."""
        needle = stored_filter_bytes(name)
        return bool(self._peers.pools_with_share(name)) or any(
            needle in value for value in self.sessions.table.values()
        )

    def _send_heartbeat_soon(self) -> None:
        self.start_task(self._send_heartbeat(), "mqtt-beat")

    # --- what other pools say ------------------------------------------------------------------------------

    def _on_session_changed(self, key: bytes, value: bytes | None) -> None:
        """Handle a change in the table of sessions. Before the pool is open only heartbeats count, since
        `run` then reads all sessions.
        """
        if not self._is_open:
            if key.startswith(POOL):
                self._peers.record_heartbeat(key.removeprefix(POOL).decode(), value, self._loop.time())
            return
        kind = key[:2]
        name = key[2:].decode(errors="replace")
        if kind == CLIENT:
            self.sessions.on_session_changed(name, value)
            self._keeper.reschedule(name, value)
        elif kind == TAKE:
            self.sessions.on_takeover_request(name, value)
        elif kind == POOL and self._peers.record_heartbeat(name, value, self._loop.time()):
            self._has_others = True
            # A new pool has appeared. It is answered at once, even if our heartbeat has not changed.
            self._said = b""
            self._send_heartbeat_soon()
        if kind == POOL and self._peers.highest_lag_s > FAR_BEHIND_SECONDS:
            self.pace_s = PACE_SECONDS_MAX

    async def _enforce_client_timeouts(self) -> None:
        """Disconnect clients whose keep-alive has run out, or that have stopped reading."""
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            now = self._loop.time()
            for client in list(self.sessions.connected.values()):
                client.enforce_timeouts(now)

    async def _heartbeat_loop(self) -> None:
        """Send heartbeats, until cancelled. The pool with the lowest rank also removes expired retained
        messages.
        """
        while True:
            await asyncio.sleep(BEAT_SECONDS)
            self._has_others = self._peers.may_have_others
            self._update_lag()
            try:
                for table in self._tables:
                    len(table)  # raises once the table has stopped
            except UnknownTopic as error:  # a transient error restarts the pool, which creates the topic
                raise BrokerNotReady(reason=str(error)) from error
            try:
                await self._send_heartbeat()
                if self._peers.rank(self._loop.time()) == 0 and self._may("write", RETAINED):
                    await self._retained.remove_expired(now_ms())
            except* MillpondError as errors:
                _log.warning("MQTT sessions cannot be stored for now: %s", errors.exceptions[0])

    def _update_lag(self) -> None:
        if self._peers.highest_lag_s <= FAR_BEHIND_SECONDS:
            self.pace_s = eased(self.pace_s)
        self._lag_s = round(self._log.lag.take_peak(), 1)
        if self._lag_s >= WARN_LAG_SECONDS and self._loop.time() >= self._lag_warning_at:
            self._lag_warning_at = self._loop.time() + WARN_EVERY_SECONDS
            _log.warning(
                "MQTT messages reach this gateway's subscribers %.1f s late, so publishers are slowed down;"
                " give it more CPU, or spread the subscribers over more gateways",
                self._lag_s,
            )

    async def _send_heartbeat(self) -> None:
        """Store how far this pool's persistent sessions have come, as a heartbeat.

        Sessions that keep up share one set of *settled* offsets in the heartbeat, so they need no write each.
        A lagging session would hold those offsets back. It is therefore set *apart*, and stored with offsets
        of its own before the heartbeat moves past them.
        """
        kept = [client for client in self.sessions.connected.values() if client.session.is_persistent]
        async with asyncio.TaskGroup() as tasks:
            for client in kept:
                session = client.session
                session.tick()
                was_apart = session.is_apart
                if session.is_lagging:
                    session.is_apart = True
                elif session.progress.is_idle:
                    session.is_apart = False
                if was_apart or session.is_apart:
                    tasks.create_task(self.sessions.save(client), name="mqtt-save")
            settled = list(self._log.ends)
            epochs = tuple(self._log.epochs)
        for client in kept:
            if not client.session.is_apart:
                settled = list(map(min, settled, client.session.resume_offsets(settled)))
        value = encode_heartbeat(tuple(settled), self._shares.names, epochs, self._lag_s)
        self._beats += 1
        if value != self._said or self._beats >= BEATS_MAX:
            self._said = value
            self._beats = 0
            await self.sessions.table.set(POOL + self._own.encode(), value)

    # --- messages -----------------------------------------------------------------------------------------

    async def _dispatch_batch(self, batch: Batch) -> int | None:
        """The `Dispatch` of the log. A message first waits for any forwarded message with QoS 0 that its
        publisher sent earlier.
        """
        if self._has_others and self._lag_s <= FAR_BEHIND_SECONDS < self._log.lag.seconds:
            self._lag_s = self._log.lag.seconds
            self._send_heartbeat_soon()
        since_ms = now_ms() - FORWARDED_MS
        for message, wanted in messages_of(batch, self._routes.for_topic):
            if message.after and message.at_ms > since_ms and not self._live.has_passed(message.after):
                if message.offset > batch.offsets[0]:
                    return message.offset
                await self._live.wait_until_passed(message.after)
                return await self._dispatch_batch(batch)  # clients may have come and gone
            for each in wanted:
                each.client.offer(message, each)
        return None

    def _cut_offsets(self, partition: int, end: int) -> None:
        """Make all clients forget a partition's offsets from `end` on. The log may have lost those records,
        and then gives their offsets to new messages.
        """
        self.catching_up.interrupt()  # a replay may already have read beyond `end`
        for client in self.sessions.connected.values():
            client.order.cut_from(partition, end)
            for held in client.session.cut_from(partition, end):
                self._routes.replace(client, held)

    async def _dispatch_live(self, batch: Batch) -> int | None:
        """The `Dispatch` of the messages with QoS 0 that other pools have forwarded. Each first waits until
        its publisher's earlier message in the log has been dispatched.
        """
        for message, _ in messages_of(batch, self._has_subscribers, but=self._live.own):
            if (after := message.after) and after.place.isdigit():
                partition, is_first = int(after.place), message.offset == batch.offsets[0]
                if not (is_first or self._log.has_dispatched(partition, after.number)):
                    return message.offset
                await self._log.wait_for_mark(partition, after.number)
            message.partition = message.offset = -1  # the message is not in the log
            self._fan_out(message, self._routes.for_topic(message.topic))
            for share in self._shares.matching(message.topic):
                # If the sending pool had no client for this share, the pool with the lowest id delivers.
                others = self._peers.pools_with_share(share.name)
                if share.name not in message.served and all(self._own < other for other in others):
                    self._give_to_share(share, message)
        return None

    def _fan_out(self, message: Message, wanted: Sequence[Route[Connection]]) -> None:
        """Send a message with QoS 0 to its subscribers, encoding it only once for most of them."""
        expires = message.properties.message_expiry_s is not None
        for each in wanted:
            session = each.client.session
            writer = session.writer
            if (
                expires
                or session.behind
                or session.outgoing.waiting
                or not (each.is_plain and writer.is_plain)
            ):
                each.client.offer(message, each)
                continue
            retain = message.retain and each.retain_as_published
            head, tail = message.encoded(writer.version, 0, retain=retain)
            each.client.write_message(head + tail)

    def _has_subscribers(self, topic: str) -> bool:
        return bool(self._routes.for_topic(topic)) or any(True for _ in self._shares.matching(topic))

    def _give_to_share(self, share: Share, message: Message) -> bool:
        """Give a message with QoS 0 to one of the clients that share a subscription."""
        found = share.next_client_for(message)
        if found is not None:
            found[0].send_message(found[1])
        return found is not None

    def _publish_live(self, message: Message) -> Mark | None:
        """Deliver a message with QoS 0 to this pool's clients, and forward it to the other pools. Returns its
        mark, or None if there is no pool to forward it to.
        """
        self._fan_out(message, self._routes.for_topic(message.topic))
        served = [
            share.name
            for share in self._shares.matching(message.topic)
            if self._give_to_share(share, message)
        ]
        return self._live.send(message, served) if self._has_others or self._unannounced else None

    def publish(self, client: Connection, publish: Publish) -> Awaitable[object] | None:
        """Store a message, or forward one with QoS 0. Returns what to await before acknowledging it, if
        anything. Pass the result to `answer_of`.
        """
        if (refusal := self._refusal_to_publish(client.login, publish.topic, publish.payload)) is not None:
            return self._refuse(refusal)
        queues = self.queues
        if queues.owns(publish.topic):
            return queues.start_job(client, publish) or self._store.start_storing(
                queues.publish(client, publish)
            )
        if publish.retain and not self._may("write", RETAINED):
            return self._refuse(self._may_not_retain())
        if publish.retain or not publish.qos:
            try:
                check_fits_any_record(publish, client.id)
            except RecordTooLarge as error:
                return self._refuse(error)
        is_bound = queues.is_binding
        # A pool without all rights writes QoS 0 to the log too, where the cluster accepts or refuses it.
        if not publish.qos and self.has_all_rights:
            message = Message.of(publish, client.id, now_ms())
            message.after = client.order.mark_for_live()
            if (mark := self._publish_live(message)) is not None:
                client.order.record_forwarded(mark, message.at_ms)
            if not (is_bound or publish.retain):
                return None
            return self._store.start_storing(
                self._store.store_copies(client, publish, message if publish.retain else None)
            )
        return self._store.store(client, publish)

    def _refusal_to_publish(self, login: Login, topic: str, payload: bytes) -> Forbidden | None:
        """Return the refusal for a message that a login does not allow, or None."""
        if login.is_unrestricted:
            return None
        if not may_publish(login, topic):
            return _forbidden(login.principal, "write", topic)
        for operation, named in self.queues.rights_for_settings(topic, payload):
            if not (may_subscribe if operation == "read" else may_publish)(login, named):
                return _forbidden(login.principal, operation, named)
        return None

    def _refuse(self, error: MillpondError) -> Awaitable[object]:
        """Return an awaitable with the error of a message that is refused at once. The connection answers
        that message in its turn, after the earlier ones.
        """
        refused: asyncio.Future[object] = self._loop.create_future()
        refused.set_result(error)
        return refused

    def answer_of(self, outcome: object) -> Answer:
        """Return the answer to a PUBLISH, or raise the error that kept it from being stored."""
        if isinstance(outcome, Exception):
            raise outcome
        if isinstance(outcome, Ack):
            self._log.record_acknowledged(outcome)
        return outcome if isinstance(outcome, Answer) else SUCCESS

    async def publish_will(self, will: Message) -> None:
        """Publish the will of a client that has gone. Raises MillpondError."""
        absent = OfflineClient(will.sender, self.cluster)
        publish = Publish(will.topic, will.payload, will.qos, will.retain, properties=will.properties)
        queues = self.queues
        try:
            if queues.owns(will.topic):
                await queues.publish(absent, publish)
                return
            if queues.is_binding:
                await queues.copy_to_queues(absent, publish)
        except Unavailable as error:
            raise BrokerNotReady(reason=str(error)) from error
        will.at_ms = now_ms()
        if not will.qos and self.has_all_rights:
            self._publish_live(will)
            if will.retain:
                await self._retained.put(will)
            return
        await self._store.store_will(will, publish)

    # --- subscriptions ------------------------------------------------------------------------------------

    async def open_session(self, client: Connection, client_id: str, connect: Connect) -> bool:
        """Give a client its session, and return whether an earlier session was resumed. Raises MillpondError.
        That is Forbidden if the client may not publish its will, or if the session belongs to another
        principal.
        """
        login = client.login if client.login.principal else self._login
        if (will := connect.will) is not None:
            is_for_cluster_to_check = not client.login.principal and self.queues.owns(will.topic)
            refusal = self._refusal_to_publish(login, will.topic, will.payload)
            if refusal is not None and not is_for_cluster_to_check:
                raise refusal
            if will.retain and not self._may("write", RETAINED):
                raise self._may_not_retain()
        owner = "" if login.is_unrestricted else login.principal
        return await self.sessions.open(client, session_name(client.login, client_id), connect, owner)

    def on_client_joined(self, client: Connection) -> None:
        """Restore the subscriptions and unsent retained messages of a client that has just got its
        CONNACK.
        """
        session = client.session
        for topic_filter, held in list(session.subscriptions.items()):
            if not may_subscribe(client.login, topic_filter):
                _log.warning("MQTT client %r has lost its right to %r", client.id, topic_filter)
                session.remove_subscription(topic_filter)
            elif self._is_ordinary_filter(topic_filter):
                self._routes.add(client, held)
            else:
                client.start_task(self._restore_subscription(client, held), "mqtt-subscribe")
        for sent in session.retained_again:
            message = self._retained.message_of(sent.topic)
            if message is not None and may_subscribe(client.login, sent.topic):
                due = OutgoingMessage(message, sent.qos, retain=True, packet_id=sent.packet_id)
                due.is_duplicate = sent.packet_id > 0
                session.outgoing.add(due)
        client.send_queued()

    async def _restore_subscription(self, client: Connection, held: HeldSubscription) -> None:
        """Restore a returning client's subscription to a queue, or its shared subscription."""
        answer = await self._subscribe_to_queue_or_share(client, held)
        if answer.reason.is_failure:
            _log.warning("MQTT client %r has lost %r: %s", client.id, held.subscription.filter, answer.text)

    def _is_ordinary_filter(self, topic_filter: str) -> bool:
        """Whether a filter is neither a shared subscription nor for a queue."""
        return not (topic_filter.startswith(SHARE) or self.queues.owns(topic_filter))

    async def subscribe(self, client: Connection, packet: Subscribe) -> list[Answer]:
        """Handle SUBSCRIBE, and return an answer for each filter. Subscriptions that should get retained
        messages are noted in the session, and the connection sends those messages after the SUBACK.
        """
        session = client.session
        answers = list[Answer]()
        properties = NO_PROPERTIES
        if packet.properties is not NO_PROPERTIES:
            properties = Properties(
                subscription_ids=packet.properties.subscription_ids,
                user_properties=packet.properties.user_properties,
            )
        for each in packet.subscriptions:
            if client.is_ended:
                break
            before = session.subscriptions.get(each.filter)
            since = self._log.current_offsets() if before is None else before.since  # [MQTT-3.8.4-4]
            held = HeldSubscription(session.with_implied_options(each), properties, since)
            gets_retained = self._is_ordinary_filter(each.filter) and (  # [MQTT-3.3.1-9] to -11
                each.retain_handling == 0 or (each.retain_handling == 1 and before is None)
            )
            if gets_retained and not session.can_owe_retained(held):
                answer = Answer(ReasonCode.QUOTA_EXCEEDED, "too many subscriptions await retained messages")
            else:
                answer = await self._add_subscription(client, held)
            answers.append(answer)
            if gets_retained and not answer.reason.is_failure:
                session.owe_retained(held)
        if self._has_others and session.owes_retained:
            await self._retained.catch_up()
        if session.is_persistent:
            await self.sessions.save(client)
        return answers

    async def _add_subscription(self, client: Connection, held: HeldSubscription) -> Answer:
        """Add one subscription, and return the answer for it. The subscription enters the session before the
        first await, so that a disconnect during the wait removes it too.
        """
        topic_filter = held.subscription.filter
        session = client.session
        answer = self._refusal_for_filter(held.subscription) or self._refusal_by_rights(client, topic_filter)
        if answer is not None:
            return answer
        before = session.subscriptions.get(topic_filter)
        session.add_subscription(held)
        try:
            if (
                self.sessions.is_too_large(client)
                if session.is_persistent
                else session.has_too_many_subscriptions
            ):
                answer = Answer(ReasonCode.QUOTA_EXCEEDED, "the session has too many subscriptions")
            elif self._is_ordinary_filter(topic_filter):
                self._routes.add(client, held)
                answer = Answer(ReasonCode(held.subscription.qos))
            else:
                answer = await self._subscribe_to_queue_or_share(client, held)
        finally:
            if answer is None or answer.reason.is_failure:
                if before is None:
                    session.remove_subscription(topic_filter)
                else:
                    session.add_subscription(before)
        return answer

    def _refusal_by_rights(self, client: Connection, topic_filter: str) -> Answer | None:
        """Return the refusal for a filter that the client, or this pool, may not read, or None."""
        if not may_subscribe(client.login, topic_filter):
            return answer_for_error(_forbidden(client.login.principal, "read", topic_filter))
        needed = "view" if self._is_ordinary_filter(topic_filter) else "read"
        if not (
            self._may(needed, MESSAGES) or (self.queues.owns(topic_filter) and self._may("write", MESSAGES))
        ):
            return answer_for_error(_forbidden(self._login.principal, "read", topic_filter))
        return None

    def _refusal_for_filter(self, subscription: Subscription) -> Answer | None:
        """Return the refusal for an invalid or forbidden filter, or None."""
        topic_filter = subscription.filter
        try:
            shared = parse_shared_filter(topic_filter)
        except ValueError as error:
            return Answer(ReasonCode.TOPIC_FILTER_INVALID, str(error))
        if topic_filter in self._refused or (shared is not None and shared[1] in self._refused):
            return Answer(ReasonCode.UNSPECIFIED_ERROR, "this gateway refuses subscriptions to this filter")
        if shared is not None and subscription.no_local:  # [MQTT-3.8.3-4]
            raise Malformed("a shared subscription may not be No Local", ReasonCode.PROTOCOL_ERROR)
        if not is_filter(topic_filter if shared is None else shared[1]):
            return Answer(
                ReasonCode.TOPIC_FILTER_INVALID, f"{topic_filter[:100]!r} is not a valid topic filter"
            )
        return None

    async def _subscribe_to_queue_or_share(self, client: Connection, held: HeldSubscription) -> Answer:
        """Subscribe to a queue, or join a shared subscription."""
        if self.queues.owns(held.subscription.filter):
            return await self.queues.subscribe(client, held.subscription, held.properties)
        return await self._shares.subscribe(client, held)

    def retained_messages_for(self, client: Connection, held: HeldSubscription) -> Iterator[OutgoingMessage]:
        """Yield the retained messages for a subscription."""
        for message in self._retained.matching(held.subscription.filter):
            yield client.session.outgoing_retained(message, held)

    async def unsubscribe(self, client: Connection, filters: Sequence[str]) -> list[ReasonCode]:
        """Remove subscriptions, and return a reason code for each filter. [MQTT-3.10.4-1], -2 and -6."""
        reasons = []
        for topic_filter in filters:
            if not client.session.remove_subscription(topic_filter):
                reasons.append(ReasonCode.NO_SUBSCRIPTION_EXISTED)
                continue
            reasons.append(ReasonCode.SUCCESS)
            if self._is_ordinary_filter(topic_filter):
                self._routes.remove(client, topic_filter)
            elif self.queues.owns(topic_filter):
                await self.queues.unsubscribe(client, topic_filter)
            else:
                self._shares.remove_client(client, topic_filter)
        if client.session.is_persistent:
            await self.sessions.save(client)
        return reasons

    def on_client_left(self, client: Connection, *, is_clean: bool) -> None:
        """Stop delivering to a client whose connection has ended, and close its session."""
        for topic_filter in client.session.subscriptions:
            self._routes.remove(client, topic_filter)
        self._shares.remove_client(client)
        self.catching_up.remove(client)
        # The pool keeps dispatching until the session is stored. This keeps the stored offsets from moving
        # past messages that the client never got.
        client.session.fall_behind(self._log.ends)
        self.start_task(self._leave_queues(client, is_clean=is_clean), "mqtt-leave-queues")
        leaving = self.start_task(self._close_session(client), "mqtt-leave")
        self._leaving.add(leaving)
        leaving.add_done_callback(self._leaving.discard)

    async def _leave_queues(self, client: Connection, *, is_clean: bool) -> None:
        """Remove a client from queues and shared subscriptions. First wait for the client's tasks, since one
        of them may still be adding a subscription.
        """
        while client.tasks:
            await asyncio.wait(client.tasks)
        self._shares.remove_client(client)
        await self.queues.disconnected(client, is_clean=is_clean)

    async def _close_session(self, client: Connection) -> None:
        if not self._is_ending:
            await self.sessions.close(client)


def _forbidden(principal: str, operation: str, topic: str) -> Forbidden:
    return Forbidden(principal=principal, operation=operation, resource=f"mqtt:{topic[:200]}")


async def _close_table(table: millpond.Table[bytes, bytes]) -> None:
    with suppress(MillpondError):  # the pool is ending anyway
        await table.close(CLOSE_SECONDS)


class OfflineClient:
    """Stands in for a disconnected client when its will is published to a queue."""

    is_v5 = True
    receive_max = None

    def __init__(self, client_id: str, cluster: Cluster) -> None:
        self.id = client_id
        self.cluster = cluster

    async def deliver(self, delivery: Delivery) -> None:
        """Raise Gone, since there is no connection."""
        raise Gone

    def deliver_now(self, delivery: Delivery) -> bool:
        """Raise Gone, since there is no connection."""
        raise Gone

    async def wait_for_room(self) -> None:
        """Raise Gone, since there is no connection."""
        raise Gone

    def end(self, answer: Answer) -> None:
        """Do nothing, since there is no connection."""
