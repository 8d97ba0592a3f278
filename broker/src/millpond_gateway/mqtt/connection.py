"""One MQTT client's connection, which handles and answers its packets in order.

Most packets are handled as they arrive. Some have to wait for the cluster, and the packets that arrive after
them wait in a *backlog*. Several messages with QoS 1 and 2 are stored concurrently, but they are acknowledged
in the order in which they came. When the client closes its side, or opens a newer connection, this connection
ends only after it has handled its backlog. After a malformed or rejected packet, it first acknowledges the
messages that are being stored: the client would otherwise resend them with that packet on every connection.

While a gateway delivers late, each message for the log waits in the backlog for the client's previous one.
That slows the clients that send most, and hardly delays the others. Their pings skip the backlog, or they
would take the gateway for dead.

`framing` creates the connection and passes it the client's bytes. `session_pool`, `routing.shares` and the
queues pass it the messages for the client.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import deque
from collections.abc import Awaitable, Coroutine, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from millpond import Ack
from millpond.errors import Forbidden, MillpondError, Unauthenticated
from millpond.gateways import Login
from millpond_gateway.mqtt.errors import answer_for_error, is_permanent_refusal
from millpond_gateway.mqtt.messages import Message
from millpond_gateway.mqtt.packets import (
    NO_PROPERTIES,
    Auth,
    Connack,
    Connect,
    Disconnect,
    Packet,
    Pingreq,
    Pingresp,
    Properties,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    ReasonCode,
    Suback,
    Subscribe,
    Unsuback,
    Unsubscribe,
    Version,
)
from millpond_gateway.mqtt.packets.codec import Reader, UnsupportedVersion, encode
from millpond_gateway.mqtt.packets.fields import Malformed
from millpond_gateway.mqtt.queue_port import Answer, Delivery, Gone, TooLarge, Unavailable
from millpond_gateway.mqtt.rights import UNRESTRICTED, may_connect, may_publish, may_subscribe
from millpond_gateway.mqtt.routing.order import Path, PublisherOrder, path_of
from millpond_gateway.mqtt.routing.routes import Route
from millpond_gateway.mqtt.sessions.incoming import RECEIVE_MAX, TOPIC_ALIAS_MAX, check_connect
from millpond_gateway.mqtt.sessions.outgoing import OutgoingMessage
from millpond_gateway.mqtt.sessions.session import MqttSession
from millpond_gateway.mqtt.sessions.table import now_ms
from millpond_gateway.mqtt.sessions.writer import Writer
from millpond_gateway.shared.budget import CROWDED_SECONDS
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.listener import Link

if TYPE_CHECKING:
    from millpond_gateway.mqtt.session_pool import SessionPool
    from millpond_gateway.mqtt.session_pools import SessionPools

CONNECT_SECONDS: Final = 10.0
"""How long a client may take to send its CONNECT. The cluster then has as long again to accept the client."""
BACKLOG_MAX: Final = RECEIVE_MAX + 100
"""Reading pauses while more than this many packets wait. A ping behind a full send window is still read."""
LEAVE_SECONDS: Final = 5.0
"""How long an ending connection may take to handle its last packets. Then its session is closed and its will
is published regardless.
"""
PARTING_SECONDS: Final = 1.0
"""A client is disconnected this long before its JWT expires, if that has to store its session and will."""
RELEASE_SECONDS: Final = 5.0
"""How long a client with a rejected message gets to finish the QoS 2 exchanges of its other messages."""
STORING_BYTES_MAX: Final = 4 << 20
"""Reading also pauses while more than this many bytes of messages are being stored, or wait."""
MESSAGE_BYTES: Final = 256
"""What a packet counts for in the gateway's budget, besides its payload."""
PUBACK: Final = b"\x40\x02"
PUBREC: Final = b"\x50\x02"
"""The first bytes of a successful PUBACK and PUBREC. The packet id follows."""
STALLED_SECONDS: Final = 60.0
"""How long a client may leave the gateway's packets unread."""
YIELD_PACKETS: Final = 100
"""Other tasks run after this many packets of one client, since each may fan out to many subscribers."""
YIELD_RETAINED_MESSAGES: Final = 50
"""Retained messages are flushed, and other tasks run, after this many."""
UNSAVED_MAX: Final = 1000
"""The most packets that may wait for the session to be stored, if a message with QoS 0 is to queue behind
them. Beyond that, the message overtakes them.
"""
WRITTEN_BYTES_MAX: Final = 1 << 20
"""Messages with QoS 0 for a stalled client are dropped once its write buffer has this many bytes."""

_log: Final = logging.getLogger("millpond")


class Connection:
    """One MQTT client's connection: decodes its packets, answers them, and sends it messages. Its link calls
    `received` and `lost`.
    """

    session: MqttSession
    """The client's session. It is set while the CONNECT is handled, before the CONNACK."""

    def __init__(self, link: Link, pools: SessionPools) -> None:
        self._link = link
        self._pools = pools
        self._loop = asyncio.get_running_loop()
        self._reader = Reader(pools.options.packet_bytes_max)
        self._pool: SessionPool | None = None
        self._connect: Connect | None = None
        self.login = UNRESTRICTED
        """The client's rights, which the gateway checks. UNRESTRICTED if the session pool has the client's
        own credential, so that the cluster checks them; with a JWT, that has an expiry.
        """
        self.will: Message | None = None
        self.heard_at = self._loop.time()
        """When bytes last came from the client, by the event loop's clock. The keep-alive
        counts from here.
        """
        self._has_begun = False
        self.is_ended = False
        self._is_clean = False
        """Whether the client has sent a DISCONNECT."""
        self._backlog: deque[Packet | Malformed] | None = None
        """The packets that wait behind one that needs the cluster. None while packets are handled as they
        arrive. A decoding error takes its turn here too, after the packets before it.
        """
        self._draining: asyncio.Task[None] | None = None
        self._is_input_over = False
        """Whether the connection is to end after its backlog."""
        self._is_taken_over = False
        self._acknowledging: asyncio.Task[None] | None = None
        self._storing: deque[tuple[Publish, Awaitable[object]]] = deque()
        """The client's messages that are being stored, each with what to await for its outcome.
        Oldest first.
        """
        self._storing_bytes = 0
        self._is_storing = False
        self._paced_until = 0.0
        """The earliest time for the client's next message, while its pool has a pace."""
        self._has_lost = False
        """Whether a warning has been logged that this client's messages are not stored."""
        self._rejection: Answer | None = None
        """Set once the connection has to end for a rejected message. Further messages are then ignored."""
        self._unsaved: list[bytes] = []
        """Packets that wait until the session is stored, so that a QoS 2 exchange survives this gateway.
        Later messages wait here too, to keep their order.
        """
        self._needs_saving = False
        """Whether a packet in `_unsaved` needs the session to be stored first, and does not only wait behind
        others.
        """
        self._is_saving = False
        self._is_sending_retained = False
        self.tasks: Final[set[asyncio.Task[None]]] = set()
        """The running tasks that call the cluster for this client."""
        self.order: Final = PublisherOrder()
        self.once: Final = asyncio.Lock()
        """Keeps messages with QoS 2 in order while they are stored."""
        self._is_stalled = False
        """Whether the socket's write buffer is full, because the client does not read."""
        self._stalled_at = 0.0
        self._between_packets_at = self.heard_at
        """When the gateway last was not waiting for the rest of a packet."""
        self._unsent: list[bytes] = []
        """The packets for the next flush."""
        self._room: list[asyncio.Future[None]] = []
        """One future for each task that waits for room to send a message."""
        self._late = self._loop.call_later(CONNECT_SECONDS, self._on_connect_timeout)
        """The timer that closes the connection if the client is not accepted in time, or its JWT ends."""

    # --- what others see ----------------------------------------------------------------------------------

    @property
    def id(self) -> str:
        """The client id."""
        return self.session.id

    @property
    def is_v5(self) -> bool:
        """Whether the client speaks version 5."""
        return self.session.is_v5

    @property
    def receive_max(self) -> int | None:
        """The Receive Maximum of the client's CONNECT, if it has one."""
        return None if self._connect is None else self._connect.properties.receive_max

    @property
    def cluster(self) -> Cluster:
        """The connection to the cluster of this client's pool."""
        return self.pool.cluster

    @property
    def _requested_client_id(self) -> str:
        return "" if self._connect is None else self._connect.client_id

    @property
    def pool(self) -> SessionPool:
        """The pool that serves this client."""
        assert self._pool is not None, "it is connected"
        return self._pool

    # --- bytes --------------------------------------------------------------------------------------------

    @property
    def has_received_data(self) -> bool:
        """Whether the client has sent anything."""
        return self._has_begun

    def received(self, data: bytes) -> None:
        """Handle bytes from the client."""
        if self.is_ended or self._is_input_over or self._pools.is_closed:
            return
        self._has_begun = True
        self.heard_at = self._loop.time()
        try:
            for index, packet in enumerate(self._reader.feed(data)):
                self._between_packets_at = self.heard_at
                if self._backlog is not None and not self._skips_backlog(packet):
                    self._backlog.append(packet)
                elif self._backlog is not None:
                    self._try_handle_now(packet)
                elif index >= YIELD_PACKETS or not self._try_handle_now(packet):
                    self._start_backlog(packet)
                if self.is_ended:
                    return
        except Malformed as error:
            if self._backlog is not None:
                self._backlog.append(error)
            elif self._is_storing:
                self._start_backlog(error)
            else:
                self._end_as_malformed(error)
        self._pause_or_resume_reading()

    def _skips_backlog(self, packet: Packet) -> bool:
        pool = self._pool
        return type(packet) is Pingreq and pool is not None and (pool.is_behind or pool.pace_s > 0)

    def _pause_or_resume_reading(self) -> None:
        """Pause or resume reading, so that packets arrive no faster than they are handled."""
        backlog = self._backlog or ()
        backlog_bytes = _payload_bytes(backlog) if backlog else 0
        is_busy = (
            len(backlog) > BACKLOG_MAX
            or len(self._storing) > RECEIVE_MAX
            or max(self._storing_bytes, backlog_bytes) > STORING_BYTES_MAX
            or self._is_stalled
        )
        arrived, missing = (0, 0) if self.is_ended or self._is_input_over else self._reader.partial
        handled = self._storing_bytes + backlog_bytes + MESSAGE_BYTES * (len(self._storing) + len(backlog))
        if self._pool is not None:
            self._link.charge_to(self.cluster.share)
        self._link.regulate(handled + arrived, missing, is_busy=is_busy)

    def _start_backlog(self, packet: Packet | Malformed) -> None:
        """Start a backlog with this packet, and a task that handles the backlog in order."""
        self._backlog = deque((packet,))
        self._draining = self.start_task(self._drain_backlog(self._backlog), "mqtt-client")

    def start_task(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Start a task for this client. Cleanup after a disconnect waits for it."""
        task = self._pools.background.start(work, name)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    async def _drain_backlog(self, backlog: deque[Packet | Malformed]) -> None:
        """Handle a packet that has to wait for the cluster, and those queued behind it."""
        count = 0
        while backlog and not self.is_ended:
            count += 1
            if count % YIELD_PACKETS == 0:
                await asyncio.sleep(0)
            packet = backlog.popleft()
            try:
                if isinstance(packet, Malformed):
                    raise packet
                if not self._try_handle_now(packet):
                    await self._handle_with_cluster(packet)
            except Malformed as error:
                await self._wait_for_acknowledgements()
                self._end_as_malformed(error)
            except Unavailable as error:
                self.end(Answer(ReasonCode.SERVER_BUSY, str(error)))
            except MillpondError as error:
                self.end(answer_for_error(error))
            except Exception:  # a bug of ours must not leave the client without an answer for ever
                _log.exception("a packet of MQTT client %r could not be handled", self._requested_client_id)
                self.end(Answer(ReasonCode.UNSPECIFIED_ERROR))
        self._backlog = None
        if self._is_taken_over:
            self.end(Answer(ReasonCode.SESSION_TAKEN_OVER))
        elif self._is_input_over:
            self._close()
        self._pause_or_resume_reading()

    def send(self, packet: Packet) -> None:
        """Encode a packet, and queue it for the next flush."""
        self._write(self.session.writer.encode_packet(packet))

    def _write(self, data: bytes) -> None:
        """Buffer bytes, to be flushed with all others of this iteration of the event loop."""
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent.append(data)

    def _flush(self) -> None:
        unsent = self._unsent
        self._unsent = []
        if unsent:
            self._link.write(unsent[0] if len(unsent) == 1 else b"".join(unsent))

    def set_stalled(self, *, is_stalled: bool) -> None:
        """Record that the client has stopped reading from its socket, or has resumed."""
        self._is_stalled, self._stalled_at = is_stalled, self._loop.time()
        self._wake_senders()
        if not self.is_ended and self._pool is not None:
            self.send_queued()
            self._pause_or_resume_reading()

    # --- the end ------------------------------------------------------------------------------------------

    def enforce_timeouts(self, now: float) -> None:
        """End the connection if its keep-alive has run out, or the client has been stalled for too long."""
        if not (self._link.is_reading and any(self._reader.partial)):
            self._between_packets_at = now
        if self._is_stalled:
            if now > self._stalled_at + STALLED_SECONDS:
                self._link.abort()
                self._leave()
        elif not self._link.is_reading:
            self.heard_at = now  # reading is paused, so the client may not be silent at all
        elif self._link.keeps_others_waiting and now > self._between_packets_at + CROWDED_SECONDS:
            self.end(Answer(ReasonCode.SERVER_BUSY, "the packet did not arrive in time"))
        elif self.session.is_silent(self.heard_at, now):
            self.end(Answer(ReasonCode.KEEP_ALIVE_TIMEOUT))  # [MQTT-3.1.2-22]

    def _on_connect_timeout(self) -> None:
        if self._pool is None:
            self._close()

    def _end_as_malformed(self, error: Malformed) -> None:
        is_about_message = error.reason in (ReasonCode.PACKET_TOO_LARGE, ReasonCode.TOPIC_NAME_INVALID)
        if is_about_message and self._pool is not None and not self.is_v5:
            self._pool.rejections.report(self.id, str(error))
        self.end(Answer(error.reason, str(error)), error)

    def end(self, answer: Answer, error: Malformed | None = None) -> None:
        """Close the connection. First tell the client the reason, in a DISCONNECT or CONNACK, if its version
        allows that. `error`: the client's protocol violation, if that is the cause.
        """
        if self.is_ended:
            return
        properties = Properties(reason_string=answer.text) if answer.text else NO_PROPERTIES
        if self._pool is not None:
            if error is None and self._backlog and isinstance(goodbye := self._backlog[-1], Disconnect):
                # The client has left in good order, but an error keeps its backlog from being handled. Its
                # DISCONNECT still counts, and cancels the will.
                with suppress(Malformed):
                    self._accept_disconnect(goodbye)
            if self.is_v5:  # [MQTT-3.14.4-1] and -2; version 3.1.1 is only closed
                self.send(Disconnect(answer.reason, properties))
        elif isinstance(error, UnsupportedVersion):
            self._write(encode(Connack(answer.reason), error.answers_in))
        elif self._connect is not None and answer.reason is not ReasonCode.SESSION_TAKEN_OVER:
            self._write(Writer(self._connect).encode_packet(Connack(answer.reason, False, properties)))
        self._close()  # [MQTT-3.2.2-7]

    def end_as_taken_over(self) -> None:
        """End this connection because the client has opened a newer one. [MQTT-3.1.4-3]."""
        self._link.receive_unread()
        self._is_input_over = self._is_taken_over = True
        if self._backlog is None:
            self.end(Answer(ReasonCode.SESSION_TAKEN_OVER))

    async def finish(self) -> None:
        """Wait until a connection that is ending has handled its last packets and stored its messages. So
        neither the will nor the client's next connection overtakes those messages.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_SECONDS):
                if self._draining is not None and not self._draining.done():
                    await asyncio.wait([self._draining])
                await self._wait_for_earlier_messages()
        # Only a connection that was taken over can still be open here.
        self.end(Answer(ReasonCode.SESSION_TAKEN_OVER))
        if self.will is not None:
            order = self.order
            self.will.after = order.mark_for_log(now_ms()) if self.will.qos else order.mark_for_live()

    def _close(self) -> None:
        self._flush()
        self._link.close()
        self._leave()

    def lost(self) -> None:
        """Handle the end of the client's input. The packets that have arrived are still handled."""
        self._is_input_over = True
        if self._backlog is None:
            self._leave()

    def _leave(self) -> None:
        """Mark the connection as ended, and tell the session pool. A second call does nothing."""
        if self.is_ended:
            return
        self.is_ended = True
        self._late.cancel()
        self._pause_or_resume_reading()  # gives back the memory of an incomplete packet
        self._wake_senders()
        if self._pool is not None:
            self._pool.on_client_left(self, is_clean=self._is_clean)

    # --- packets ------------------------------------------------------------------------------------------

    def _try_handle_now(self, packet: Packet) -> bool:
        """Handle a packet at once, or return False if it has to wait for the cluster. Raises Malformed."""
        if type(packet) is Publish and self._pool is not None:
            if self.session.incoming.must_wait(packet) or self._could_overtake(packet):
                return False
            if self._pool.is_behind and self._adds_to_lag(packet):
                return False
            self._handle_publish(packet)
            return True
        match packet:
            case Puback() | Pubrec() | Pubcomp() if self._pool is not None:
                answer = self.session.acknowledge(packet)
                if answer is not None:
                    self._send_pubrel_or_pubcomp(answer)
                if self._room:
                    self._wake_senders()
                self.send_queued()
            case Pubrel() if self._pool is not None:
                if self.session.incoming.held.get(packet.packet_id) is False:
                    return False  # the message is not stored yet: the client has not waited for the PUBREC
                self._send_pubrel_or_pubcomp(self.session.release(packet.packet_id))
            case Pingreq():
                self.send(Pingresp())  # [MQTT-3.12.4-1]
            case Disconnect():
                self._accept_disconnect(packet)
                if self._is_storing:
                    return False
                self._close()
            case Connect() if self._connect is None:
                return False
            case Subscribe() | Unsubscribe():
                return False
            case Auth():
                raise Malformed("there was no authentication method", ReasonCode.PROTOCOL_ERROR)
            case _:  # for instance a second CONNECT: [MQTT-3.1.0-2]
                raise Malformed("a client may not send this packet now", ReasonCode.PROTOCOL_ERROR)
        return True

    async def _handle_with_cluster(self, packet: Packet) -> None:
        """Handle a packet that has to wait for the cluster. The client's earlier messages come first."""
        await self._wait_for_earlier_messages()
        if type(packet) is Publish and self.pool.pace_s and self._adds_to_lag(packet):
            await asyncio.sleep(self._paced_until - self._loop.time())
            self._paced_until = self._loop.time() + self.pool.pace_s
        if self.is_ended:
            return
        match packet:
            case Publish():
                self._handle_publish(packet)
            case Pubrel() | Disconnect():
                self._try_handle_now(packet)
            case Connect():
                await self._handle_connect(packet)
            case Subscribe():
                await self._handle_subscribe(packet)
            case Unsubscribe():
                reasons = await self.pool.unsubscribe(self, packet.filters)
                self.send(Unsuback(packet.packet_id, tuple(reasons)))  # [MQTT-3.10.4-4] and -5

    async def _wait_for_earlier_messages(self) -> None:
        """Wait until each earlier message of the client is refused, or else is stored and has been offered to
        this pool's subscribers.
        """
        await self._wait_for_acknowledgements()
        if self.order.logged is not None:
            await self.pool.log.wait_until_dispatched(*self.order.logged)

    async def _wait_for_acknowledgements(self) -> None:
        if self._is_storing:
            assert self._acknowledging is not None, "that task is storing"
            await asyncio.wait([self._acknowledging])

    def _accept_disconnect(self, packet: Disconnect) -> None:
        self.session.change_expiry(packet.properties.session_expiry_s)
        if packet.reason is not ReasonCode.DISCONNECT_WITH_WILL:
            self.will = None  # [MQTT-3.14.4-3]
        self._is_clean = True

    # --- CONNECT ------------------------------------------------------------------------------------------

    async def _handle_connect(self, connect: Connect) -> None:
        """Handle CONNECT: authenticate the client, open its session, and send the CONNACK."""
        self._connect = connect
        check_connect(connect)
        client_id = connect.client_id or f"mqtt-{secrets.token_hex(10)}"  # [MQTT-3.1.3-6]
        will = connect.will
        try:
            async with asyncio.timeout(CONNECT_SECONDS), self._pools.admit(connect) as (pool, login):
                self.login = login
                self.will = None if will is None else Message.of(will, client_id, now_ms())
                is_present = await pool.open_session(self, client_id, connect)
        except Unauthenticated as error:
            self.end(Answer(ReasonCode.BAD_USER_NAME_OR_PASSWORD, error.reason))
            return
        except Forbidden as error:
            self.end(answer_for_error(error))
            return
        except (TimeoutError, MillpondError) as error:
            self.end(Answer(ReasonCode.SERVER_UNAVAILABLE, str(error) or "the cluster does not answer"))
            return
        self._pool = pool
        self._late.cancel()
        if self.is_ended:  # the client left while its session was opened
            pool.on_client_left(self, is_clean=False)
            return
        if login.expires_ms is not None and not login.ticket:  # brokers are asked about those with a ticket
            expired = Answer(ReasonCode.NOT_AUTHORIZED, "the token has expired")
            left_s = (login.expires_ms - now_ms()) / 1000 - PARTING_SECONDS
            self._late = self._loop.call_later(left_s, self.end, expired)
        self.send(Connack(ReasonCode.SUCCESS, is_present, self._connack_properties(connect, client_id)))
        for data in self.session.pubrels_to_resend():
            self._write(data)
        pool.on_client_joined(self)

    def change_login(self, login: Login) -> None:
        """Apply the client's current rights. The connection ends if its credential is no longer valid, or if
        the client has lost the right to connect, to one of its subscriptions, or to its will.
        """
        if login.refusal:  # the will is still published: others have to learn that the client is gone
            self.end(Answer(ReasonCode.NOT_AUTHORIZED, login.refusal))
            return
        self.login = login
        is_allowed = may_connect(login) and all(
            may_subscribe(login, each) for each in self.session.subscriptions
        )
        if self.will is not None and not may_publish(login, self.will.topic):
            self.will = None
            is_allowed = False
        if not is_allowed:
            self.end(Answer(ReasonCode.NOT_AUTHORIZED, "the rights of this client have changed"))

    def _connack_properties(self, connect: Connect, client_id: str) -> Properties:
        """Return the CONNACK's properties: this server's limits, and an assigned client id."""
        if connect.version is not Version.V5_0:
            return NO_PROPERTIES
        options = self._pools.options
        keep_alive_s = None
        if connect.keep_alive_s > options.keep_alive_s_max:
            keep_alive_s = self.session.keep_alive_s = options.keep_alive_s_max  # [MQTT-3.2.2-21] and -22
        return Properties(
            assigned_client_id=None if connect.client_id else client_id,  # [MQTT-3.2.2-16]
            server_keep_alive_s=keep_alive_s,
            receive_max=RECEIVE_MAX,
            topic_alias_max=TOPIC_ALIAS_MAX,
            packet_bytes_max=options.packet_bytes_max,
        )

    # --- SUBSCRIBE ----------------------------------------------------------------------------------------

    async def _handle_subscribe(self, packet: Subscribe) -> None:
        pool = self.pool
        answers = await pool.subscribe(self, packet)
        text = "; ".join(answer.text for answer in answers if answer.text)
        properties = Properties(reason_string=text) if text else NO_PROPERTIES
        reasons = tuple(answer.reason for answer in answers)
        self.send(Suback(packet.packet_id, reasons, properties))  # [MQTT-3.8.4-1], -2, -5 and -6
        if self.session.owes_retained and not self._is_sending_retained:
            self._is_sending_retained = True
            pool.start_task(self._send_retained(), "mqtt-retained")

    async def _send_retained(self) -> None:
        """Send retained messages as fast as the client takes them, for one subscription after the other."""
        dues = (
            due
            for held in self.session.take_owed_retained()
            for due in self.pool.retained_messages_for(self, held)
        )
        try:
            for index, due in enumerate(dues):
                if index % YIELD_RETAINED_MESSAGES == YIELD_RETAINED_MESSAGES - 1:
                    self._flush()
                    await asyncio.sleep(0)
                while not self.is_ended and (self.session.outgoing.is_full or self._is_stalled):
                    await self.wait_for_room()
                if self.is_ended:
                    return
                self.send_message(due)
                self.send_queued()
        finally:
            self._is_sending_retained = False

    # --- messages of the client ---------------------------------------------------------------------------

    def _could_overtake(self, publish: Publish) -> bool:
        """Whether a message has to wait, because the client's earlier messages are still under way on another
        path (see `routing.order`).
        """
        path = path_of(publish, is_persistent=self.session.is_persistent)
        logged = self.order.logged
        if not self.order.changes_path(path):
            return False
        if self._is_storing:
            return True
        return path is Path.LIVE and logged is not None and not self.pool.log.has_dispatched(*logged)

    def _adds_to_lag(self, publish: Publish) -> bool:
        """Whether a message goes through the log, and may be held back. A client that has left cannot be
        slowed any more, and its last messages have only LEAVE_SECONDS.
        """
        return path_of(publish, is_persistent=False) is Path.LOG and not self._is_input_over

    def _handle_publish(self, packet: Publish) -> None:
        """Store a message, or forward one with QoS 0."""
        if self._rejection is not None:
            return
        publish = self.session.incoming.accept(packet)
        if publish is None:
            # A repeated message with QoS 2. If the first copy is still being stored, its PUBREC follows then.
            if self.session.incoming.held[packet.packet_id]:  # [MQTT-4.3.3-10]
                self.send(Pubrec(packet.packet_id))
            return
        self.order.path = path_of(publish, is_persistent=self.session.is_persistent) or self.order.path
        stored = self.pool.publish(self, publish)
        if stored is None:
            return
        self._storing.append((publish, stored))
        self._storing_bytes += len(publish.payload)
        if not self._is_storing:
            self._is_storing = True
            self._acknowledging = self.start_task(self._acknowledge_in_order(), "mqtt-acknowledge")

    async def _acknowledge_in_order(self) -> None:
        """Acknowledge messages in the order in which they came. [MQTT-4.3.2-4], [MQTT-4.3.3-8]."""
        while self._storing:
            publish, stored = self._storing[0]
            answer = await self._wait_for_store_answer(publish, stored)
            self._storing.popleft()
            self._storing_bytes -= len(publish.payload)
            if len(self._storing) == RECEIVE_MAX // 2:
                self._pause_or_resume_reading()
            if answer is None or self.is_ended or not publish.qos:
                continue
            self.session.incoming.acknowledged(publish, answer.reason)
            if answer.reason == 0 and not answer.text:
                self._write((PUBACK if publish.qos == 1 else PUBREC) + publish.packet_id.to_bytes(2))
                continue
            properties = Properties(reason_string=answer.text) if answer.text else NO_PROPERTIES
            kind = Puback if publish.qos == 1 else Pubrec
            self.send(kind(publish.packet_id, answer.reason, properties))
        self._is_storing = False
        if self._rejection is not None:
            self._end_after_rejection(self._rejection)
        self._pause_or_resume_reading()

    def _end_after_rejection(self, answer: Answer) -> None:
        """End the connection, after a pause if the client has yet to release stored messages with QoS 2."""
        if any(self.session.incoming.held.values()):
            self._loop.call_later(RELEASE_SECONDS, self.end, answer)
        else:
            self.end(answer)

    async def _wait_for_store_answer(self, publish: Publish, stored: Awaitable[object]) -> Answer | None:
        """Wait until a message is stored, and return the answer, or None if it must not be acknowledged.
        After a transient error the connection ends, so that the client sends the message again.
        """
        try:
            outcome = await stored
            if isinstance(outcome, Ack):
                self.order.logged = outcome.partition, outcome.offset + 1
            answer = self.pool.answer_of(outcome)
            is_final = True
            if answer.reason == 0 or (self.is_v5 and publish.qos):
                return answer  # otherwise the client cannot be told of the rejection
        except Unavailable as error:
            answer = Answer(ReasonCode.SERVER_BUSY, str(error))
            is_final = False
        except MillpondError as error:
            answer, is_final = answer_for_error(error), is_permanent_refusal(error, is_v5=self.is_v5)
        except Exception:  # a bug of ours must not leave the client without an answer for ever
            _log.exception("a message of MQTT client %r could not be stored", self.id)
            answer = Answer(ReasonCode.UNSPECIFIED_ERROR)
            is_final = False
        if is_final or not publish.qos:
            self.session.received.pop(publish.packet_id, None)
            return self._reject(publish, answer)
        self.end(answer)
        return None

    def _reject(self, publish: Publish, answer: Answer) -> Answer | None:
        """Return the answer to send. Before version 5, every acknowledgement means success, so there is none,
        and the connection is to be closed instead.
        """
        if publish.qos and not self.is_v5 and not self._pools.options.drops_rejected:
            self.pool.rejections.report(self.id, answer.text)
            self._rejection = answer
            return None
        if not self._has_lost:
            self._has_lost = True
            _log.warning("messages of MQTT client %r are not stored: %s", self.id, answer.text)
        return answer

    # --- messages for the client --------------------------------------------------------------------------

    def offer(self, message: Message, wanted: Route[Any]) -> None:
        """Send or queue a message that matches the client's subscriptions."""
        due = self.session.offer(message, wanted)
        if due is not None:
            self.send_message(due)
            return
        # A client that is behind in one partition falls behind in all. Otherwise later messages of other
        # partitions would overtake those that it still lacks.
        if self.session.behind:
            self.session.fall_behind(self.pool.log.ends)
        self.send_queued()

    @property
    def has_room(self) -> bool:
        """Whether a message with QoS 1 or 2 would be sent at once."""
        outgoing = self.session.outgoing
        return not (self.is_ended or self._is_stalled or outgoing.waiting) and outgoing.has_credit

    def send_message(self, due: OutgoingMessage) -> None:
        """Queue a message for the client. A message with QoS 0 is sent at once, unless earlier
        messages wait.
        """
        if due.qos:
            self.session.outgoing.add(due)
        elif not self.session.outgoing.queue_in_order(due, is_behind=bool(self.session.behind)):
            data = self.session.writer.encode_message(due, now_ms())
            if data is not None:
                self.write_message(data)

    def write_message(self, data: bytes) -> None:
        """Send an encoded PUBLISH with QoS 0. It is dropped if the client is stalled with too many unsent
        bytes.
        """
        if self._is_saving and len(self._unsaved) < UNSAVED_MAX:
            self._unsaved.append(data)
        elif not self._is_stalled or self._link.unsent_bytes < WRITTEN_BYTES_MAX:
            self._write(data)

    def send_queued(self) -> None:
        """Send queued messages while the client has room. If its session is behind and its queue has drained,
        ask for a replay of the log.
        """
        if self.is_ended or self._is_stalled:
            return
        session = self.session
        if session.outgoing.waiting:
            for due, data in session.take_sendable(now_ms()):
                self._write_publish(due, data)
        if session.behind and session.outgoing.is_drained:
            self.pool.catching_up.add(self)

    async def deliver(self, delivery: Delivery) -> None:
        """Send a message of a queue or shared subscription, once the client has room. Raises Gone and
        TooLarge.
        """
        since_ms = now_ms()
        while not self.deliver_now(delivery, since_ms):
            await self.wait_for_room()

    def deliver_now(self, delivery: Delivery, waiting_since_ms: int | None = None) -> bool:
        """Like `deliver`, but return False instead of waiting for room. The message's expiry counts from
        `waiting_since_ms`, if that is given.
        """
        if self.is_ended:
            raise Gone
        publish = delivery.publish
        outgoing = self.session.outgoing
        if self._is_stalled or (publish.qos and not outgoing.has_credit):
            return False
        at_ms = now_ms()
        message = Message(
            publish.topic,
            publish.payload,
            qos=publish.qos,
            retain=publish.retain,
            properties=publish.properties,
            sender="",
            at_ms=waiting_since_ms or at_ms,
        )
        subscription_ids = publish.properties.subscription_ids
        due = OutgoingMessage(message, publish.qos, publish.retain, subscription_ids, delivery)
        if due.qos:
            outgoing.put_in_flight(due)
        data = self.session.writer.encode_message(due, at_ms)
        if data is None:
            outgoing.discard_unsent(due)
            raise TooLarge
        self._write_publish(due, data)
        return True

    def _write_publish(self, due: OutgoingMessage, data: bytes) -> None:
        """Send a PUBLISH. With QoS 2, a persistent session is stored first: the client remembers the packet
        id, so the gateway that resumes the session has to know that id too.
        """
        if due.qos == 2 and self.session.is_persistent:
            self._send_after_saving(data)
        elif self._is_saving and (due.qos or len(self._unsaved) < UNSAVED_MAX):
            self._unsaved.append(data)
        else:
            self._write(data)

    async def wait_for_room(self) -> None:
        """Wait until the client may have room for another packet."""
        self._flush()
        room = self._loop.create_future()
        self._room.append(room)
        await room

    def _wake_senders(self) -> None:
        """Wake the tasks that are waiting for room to send."""
        waiting = self._room
        self._room = []
        for room in waiting:
            if not room.done():
                room.set_result(None)

    # --- QoS 2 --------------------------------------------------------------------------------------------

    def _send_pubrel_or_pubcomp(self, answer: Packet) -> None:
        """Send a PUBREL or PUBCOMP. A persistent session is stored first, so that another gateway can
        continue the exchange from this step.
        """
        if self.session.is_persistent:
            self._send_after_saving(self.session.writer.encode_packet(answer))
        else:
            self.send(answer)

    def _send_after_saving(self, data: bytes) -> None:
        """Send these bytes once the session has been stored."""
        self._unsaved.append(data)
        self._needs_saving = True
        if not self._is_saving:
            self._is_saving = True
            self._pools.background.start(self._save_session_and_send(), "mqtt-save")

    async def _save_session_and_send(self) -> None:
        while self._unsaved and not self.is_ended:
            unsaved = self._unsaved
            self._unsaved = []
            needs_saving = self._needs_saving
            self._needs_saving = False
            try:
                if needs_saving:
                    await self.pool.sessions.save(self)
            except MillpondError as error:
                self.end(answer_for_error(error))
                return
            if not self.is_ended:
                for data in unsaved:
                    self._write(data)
        self._is_saving = False


def _payload_bytes(packets: Iterable[Packet | Malformed]) -> int:
    return sum(len(packet.payload) for packet in packets if type(packet) is Publish)
