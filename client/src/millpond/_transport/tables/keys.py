"""Runs a client's `Router`: a stream to each broker that it has calls for, which all lazy tables share.

The streams are tasks of the connection and not one of its children, so they serve a worker's handlers for as
long as the worker takes to close.

`client.py` has one `KeyStreams`, which `lazy_table.py` and the backends of tasks call.
`_core/tables/keys/router.py` makes the decisions.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView, TopicView
from millpond._core.tables.keys.router import LostRound, Message, RoutedCall, Router
from millpond._platform.background import Tasks
from millpond._streams.message_writer import Messages, MessageWriter
from millpond._transport.connection.channel import WRITE_ERRORS
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.convert import error_of
from millpond._transport.connection.socket_pool import SocketPool
from millpond._transport.connection.stream_pump import StreamPump
from millpond._transport.producer import pipeline
from millpond._transport.tables.fast_keys import KeySocket
from millpond.v1 import keys_pb2 as pb
from millpond.wire.errors import ClientClosed, ClusterUnavailable, MillpondError, OperationTimeout, Outcome
from millpond.wire.keys import KEEPS_EXPIRY, KeyOutcome, KeyResult
from millpond.wire.needs import NEED_CODES

KEYS: Final = pb.DESCRIPTOR.services_by_name["KeyService"]

PING_SECONDS: Final = 2.0
"""After this long without a response, a broker that owes one is asked for a sign of life."""
TICK_SECONDS: Final = 1 / 128
"""Deadlines are rounded up to a multiple of this, so that calls of one moment share a timer."""
PINGS_MAX: Final = 3
"""After this many unanswered pings, the stream is replaced. A quota or a schema check delays an
answer less.
"""

_OUTCOMES: Final = tuple(KeyOutcome)
"""The members of `KeyOutcome` by their number in protobuf."""


class _Stream:
    """The stream to one broker."""

    def __init__(self) -> None:
        self.writer: MessageWriter | None = None
        """None until the broker is connected. A write that the writer has taken may have been written, so
        none is taken without a connection (rule 8).
        """
        self.pump: StreamPump | None = None
        self.pooled: asyncio.Future[None] | None = None
        """None until the stream's connection has moved to the socket pool. Done when a caller has closed
        that.
        """
        self.pings = 0
        """How many checks in a row have found the broker silent while it owed an answer."""
        self.has_heard = False
        self.is_ping_due = False


class _Caller:
    """Waits for some calls. It is called when one of them has its result."""

    __slots__ = ("calls", "done", "left", "timeout", "topic", "what")

    def __init__(
        self,
        calls: Sequence[RoutedCall],
        done: asyncio.Future[None],
        what: str,
        topic: str,
        deadline: Deadline,
    ) -> None:
        self.calls = calls
        self.left = len(calls)
        self.done = done
        self.what = what
        self.topic = topic
        self.timeout = deadline.timeout

    def __call__(self) -> None:
        self.left -= 1
        if not self.left and not self.done.done():
            self.done.set_result(None)


class KeyStreams:
    """Takes the calls of one client to the leaders of their partitions."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._loop = connection.loop
        self._router = Router(pipeline.new_producer_id, random.random)
        self._streams: dict[int, _Stream] = {}
        self.socket_pool: Final = SocketPool(KeySocket)
        self._view: ClusterView | None = None
        """The view that the router has; None before the first call."""
        self._is_send_due = False
        self._timer: asyncio.TimerHandle | None = None
        self._deadlines: dict[float, tuple[dict[_Caller, None], asyncio.TimerHandle]] = {}
        """By their rounded deadline: the callers that wait, and their timer."""
        self._turns = WeakValueDictionary[tuple[str, bytes], asyncio.Lock]()
        """The lock of each key that is being updated, by topic and key. It goes with its last user."""

    @asynccontextmanager
    async def turn(self, topic: str, key: bytes, deadline: Deadline) -> AsyncIterator[None]:
        """Let one update of a key run at a time, in the order of the calls. Raises OperationTimeout.

        Otherwise each successful write would make all other updates of the key conflict, and start over.
        """
        lock = self._turns.setdefault((topic, key), asyncio.Lock())
        try:
            async with asyncio.timeout_at(deadline.at):
                await lock.acquire()
        except TimeoutError:
            what = f"waiting for earlier updates of a key in topic {topic!r}"
            raise OperationTimeout(what=what, timeout=deadline.timeout, outcome=Outcome.NOT_WRITTEN) from None
        try:
            yield
        finally:
            lock.release()

    async def run(
        self,
        topic: TopicView,
        calls: Sequence[RoutedCall],
        deadline: Deadline,
        what: str,
        lost: LostRound | None = None,
    ) -> None:
        """Wait until each call has its result, which is OperationTimeout at the deadline.

        `topic` is from the current view. `what` names the activity in the error. With `lost`, there is only
        one call: a write that the fast path has sent in that round, without a clear answer.
        """
        if not calls:
            return
        caller = _Caller(calls, self._loop.create_future(), what, topic.name, deadline)
        for call in calls:
            call.on_done = caller
        # The first call starts following the view.
        if self._view is None:
            self._view_changed()
        self._follow()
        if lost is None:
            self._router.add(topic, calls)
        else:
            self._router.adopt(topic, calls[0], lost)
        self._send_soon()
        tick = deadline.at + -deadline.at % TICK_SECONDS if deadline.at < math.inf else math.inf
        if tick not in self._deadlines:
            self._deadlines[tick] = {}, self._loop.call_at(tick, self._time_out, tick, context=Context())
        callers, timer = self._deadlines[tick]
        callers[caller] = None
        try:
            await caller.done
        finally:
            del callers[caller]
            if not callers and not timer.cancelled():
                timer.cancel()
                del self._deadlines[tick]
            if caller.left:  # it was cancelled
                self._withdraw(caller)
            caller.calls = ()  # which ends a cycle

    def _time_out(self, tick: float) -> None:
        callers, timer = self._deadlines.pop(tick)
        timer.cancel()  # which tells them that it is gone
        for caller in callers:
            self._withdraw(caller)

    def _withdraw(self, caller: _Caller) -> None:
        late = OperationTimeout(what=f"{caller.what} in topic {caller.topic!r}", timeout=caller.timeout)
        for call in caller.calls:
            self._router.withdraw(call, late)
        self._send_soon()

    def _view_changed(self, _changed: object = None) -> None:
        """Follow the new view, and wait for the next change. If the connection has closed, fail all calls."""
        if self._connection.closed:
            self._router.withdraw_all(ClientClosed(what="client"))
            if self._timer is not None:
                self._timer.cancel()
            return
        self._connection.changed().add_done_callback(self._view_changed)
        self._follow()

    def _follow(self) -> None:
        if self._view is not self._connection.view:
            self._view = self._connection.view
            self._router.follow(self._view)
            self._send_soon()

    # --- sending ----------------------------------------------------------------------------------------

    def _send_soon(self) -> None:
        """Send when the caller has returned to the event loop, so that calls of one turn share a message."""
        if not self._is_send_due:
            self._is_send_due = True
            self._loop.call_soon(self._send)

    def _send(self) -> None:
        self._is_send_due = False
        if self._connection.closed:
            return
        brokers, wake_at = self._router.plan(self._loop.time())
        for broker in brokers:
            if (stream := self._streams.get(broker)) is None:
                stream = self._streams[broker] = _Stream()
                running = self._connection.start(self._run_stream(broker, stream), f"keys-{broker}")
                running.add_done_callback(partial(self._stream_ended, broker, stream))
            elif stream.writer is not None:
                stream.writer.flush()
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if math.isinf(wake_at) else self._loop.call_at(wake_at, self._send)
        for broker in self.socket_pool.wanted.copy() if self.socket_pool.wanted else ():
            self._pool_if_idle(broker)

    def _pool_if_idle(self, broker: int) -> None:
        """Give a stream's connection to the fast path (rule N6). Later calls get another stream."""
        stream = self._streams.get(broker)
        if stream is None or stream.pump is None or not stream.pump.can_be_pooled:
            return
        if self.socket_pool.may_add(broker) and not self._router.awaits(broker):
            del self._streams[broker]
            stream.pooled = stream.pump.move_to_pool(self.socket_pool, broker)

    def _requests(self, broker: int, stream: _Stream) -> Messages:
        while True:
            if (message := self._router.take(broker, self._loop.time())) is not None:
                yield _encode(message)
            elif stream.is_ping_due:
                stream.is_ping_due = False
                yield pb.KeyRequest(ping=True).SerializeToString()
            else:
                yield None

    # --- one stream -------------------------------------------------------------------------------------

    async def _run_stream(self, broker: int, stream: _Stream) -> MillpondError | None:
        """Run one stream until it ends or its broker is silent, and return the error, if any."""
        try:
            link = self._connection.link(broker)
        except MillpondError as error:
            return error
        silence = ClusterUnavailable(tried={link.address: f"no answer within {PINGS_MAX * PING_SECONDS:g} s"})
        async with StreamPump(
            Tasks("keys"), link, KEYS, "Use", partial(self._receive, stream), may_break=False
        ) as pump:
            with suppress(*WRITE_ERRORS):  # the reader says why
                try:
                    async with asyncio.timeout(PINGS_MAX * PING_SECONDS):
                        await pump.call.wait_for_connection()
                except TimeoutError:
                    return silence
                stream.writer = MessageWriter(self._requests(broker, stream))
                pump.start_writer(stream.writer)
                stream.pump = pump
            while stream.writer is not None and pump.is_running:
                stream.has_heard = False
                progress_at = pump.progress_at
                await pump.wait(timeout=PING_SECONDS)
                # The broker serves a pooled connection only while its stream is open.
                if stream.pooled is not None:
                    await pump.wait(stream.pooled)
                    return None
                stream.has_heard |= pump.progress_at > progress_at
                stream.pings = 0 if stream.has_heard or not self._router.awaits(broker) else stream.pings + 1
                if stream.pings > PINGS_MAX:
                    return silence
                stream.is_ping_due = stream.pings > 0
                stream.writer.flush()
            return await pump.result()

    def _receive(self, stream: _Stream, response: pb.KeyResponse) -> None:
        stream.has_heard = True
        self._router.answered(map(_decode, response.results), self._loop.time())
        # This runs after the callers that were just woken, so their next calls join the same message.
        self._send_soon()

    def _stream_ended(self, broker: int, stream: _Stream, task: asyncio.Task[MillpondError | None]) -> None:
        stream.pump = None  # a cycle would keep the call alive
        if stream.pooled is not None:
            return  # the router has had no calls on this stream since it was pooled
        del self._streams[broker]
        error = None if task.cancelled() or task.exception() is not None else task.result()
        if self._connection.closed:
            error = ClientClosed(what="client")
        ended = ClusterUnavailable(tried={f"broker {broker}": "the stream has ended"})
        self._router.lost(broker, error or ended, self._loop.time())
        self._send_soon()


def _encode(message: Message) -> bytes:
    request = pb.KeyRequest(cancel=message.cancel)
    for topic_id, partition, first_id, calls in message.reads:
        add_read = request.reads.add(topic_id=topic_id, partition=partition, first_id=first_id).reads.add
        for call in calls:
            add_read(key=call.key, unless_version=call.unless_version, awaits_job=call.awaits_job)
    for topic_id, partition, first_id, calls in message.commands:
        commands = [call.command for call in calls]
        request.commands.add(topic_id=topic_id, partition=partition, first_id=first_id, commands=commands)
    for each in message.writes:
        add_write = request.writes.add(
            topic_id=each.topic_id,
            partition=each.partition,
            first_id=each.first_id,
            writer_id=each.writer_id,
            round=each.round,
            lost=each.lost,
        ).writes.add
        for key, value, if_version, ttl_ms, after, need in each.writes:
            add_write(
                key=key,
                value=value,
                if_version=if_version,
                ttl_ms=max(0, ttl_ms),
                keeps_expiry=ttl_ms == KEEPS_EXPIRY,
                if_version_after_write=after,
                need=NEED_CODES[need],
            )
    return request.SerializeToString()


def _decode(result: pb.KeyResult) -> KeyResult:
    outcome = _OUTCOMES[result.outcome]
    error = error_of(result.error) if outcome is KeyOutcome.FAILED else None
    return KeyResult(result.id, outcome, result.version, result.expires_ms, result.value, result.more, error)
