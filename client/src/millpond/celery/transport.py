"""Implements the kombu transport: the AMQP calls that Celery makes, built on `queues`, `exchanges` and
`feeds`.

kombu loads this module for a `broker_url` of `millpond://`.
"""

from __future__ import annotations

import itertools
import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

from amqp.protocol import queue_declare_ok_t
from celery.backends.rpc import RPCBackend
from celery.utils.nodenames import WORKER_DIRECT_EXCHANGE
from kombu import Queue
from kombu.exceptions import ChannelError, EncodeError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils import json, uuid

import millpond
from millpond.celery import _direct_queues, _options, _private_parts, exchanges, queues
from millpond.celery._consumer_threads import Feed, Inbox, QueueFeed, TapFeed, Window
from millpond.celery._outages import for_caller, waiting, waits_out_outages
from millpond.celery._replies import ReplyFeed, replies_of
from millpond.celery.address import SCHEME, Address
from millpond.celery.exchanges import DEFAULT, Routes, TemporaryQueue
from millpond.celery.queues import Arrival, Settle, Verdict
from millpond.celery.session import TEMPORARY_ERRORS, CelerySession, log, reach, session_of
from millpond.errors import Forbidden, InvalidConfig, RecordTooLarge, UnknownTopic

MALFORMED: Final = (AttributeError, LookupError, TypeError, ValueError)
"""What kombu and Celery raise for a message that lacks a part, or has one of the wrong type."""
UNADDRESSED: Final = re.compile(r".*\.pidbox|(celeryev|bcast)\..*")
"""Matches Celery's queues for commands, events and broadcasts. Nobody sends to them by name, so they need no
feed for the default exchange.
"""
TLS_FILES: Final = {"ca_certs": "ca", "certfile": "certificate", "keyfile": "key"}
"""The keys of `broker_use_ssl`, which have `ssl_` before them for Redis, and our names for them."""


class TaskMessage(virtual.Message):  # type: ignore[misc]  # its base has no types
    """A message that becomes a dead letter if it cannot be decoded. Celery would just acknowledge it."""

    _failure: Exception | None = None

    def decode(self) -> Any:
        self._failure = None
        try:
            return super().decode()
        except Exception as error:  # a serializer may raise anything; it is noted and raised again
            self._failure = error
            raise

    def ack(self, multiple: bool = False) -> None:
        self._reject_if_undecodable()
        super().ack(multiple)

    def reject(self, requeue: bool = False) -> None:
        if not requeue:
            self._reject_if_undecodable()
        super().reject(requeue)

    def _reject_if_undecodable(self) -> None:
        if (failure := self.errors[0][1] if self.errors else self._failure) is not None:
            self.channel.settle(self.delivery_tag, "reject", f"cannot be decoded: {failure!r}")


class _Subscription(NamedTuple):
    queue: str
    no_ack: bool
    callback: Callable[[TaskMessage], object]
    feeds: dict[str, Feed | ReplyFeed] | None
    """The feeds of a temporary queue, by exchange. None for a work queue, since all work queues share one
    feed.
    """


class Channel(virtual.Channel):  # type: ignore[misc]  # its base has no types
    """Declares, sends and receives. Messages can be settled in any thread."""

    Message = TaskMessage
    supports_fanout = True

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._address = connection.address
        self._inbox = connection.inbox
        self._pid = os.getpid()
        self._window = Window()
        self._declared: dict[str, bool] = {}
        """The queues that are not temporary, and for each whether it has `auto_delete` or is `exclusive`."""
        self._expendable: set[str] = set()
        """The queues to delete at closing, if they are unused and empty: those with `auto_delete` that this
        channel has consumed from, except queues for tasks; and the worker's own queue of `worker_direct`.
        """
        self._prepared_exchanges = {DEFAULT, WORKER_DIRECT_EXCHANGE.name}
        """The exchanges for which `_publish` declares no further queues."""
        self._follows_fanout = False
        """Whether a fanout exchange was declared last. kombu declares a queue right after its exchange."""
        self._subscriptions: dict[str, _Subscription] = {}
        """By consumer tag."""
        self._feed: QueueFeed | None = None
        self._feeds: list[Feed] = []
        """All feeds that have not ended. A stopped feed still keeps the leases of its tasks that are running.
        """
        self._tags = itertools.count(1)
        self._unsettled: dict[int, Settle] = {}
        """By delivery tag."""

    @property
    def _session(self) -> CelerySession:
        # Looked up each time, since a forked child may send on its parent's channel.
        return session_of(for_caller(self._address))

    # --- queues and bindings ----------------------------------------------------------------------------

    def exchange_declare(self, exchange: str = "", type: str = "direct", **options: Any) -> None:  # noqa: A002 - kombu's name
        if type and type not in exchanges.KINDS:
            raise ChannelError(f"exchange {exchange!r} is of the type {type!r}, which millpond does not have")
        self._follows_fanout = type == "fanout"
        super().exchange_declare(exchange, type, **options)

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        exchanges.change(self._session, exchange, lambda _: Routes())
        self.state.exchanges.pop(exchange, None)

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **options)

    @waiting()
    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        queue = queue or f"amq.gen-{uuid()}"
        session = self._session
        ready = 0
        follows_fanout = self._follows_fanout
        self._follows_fanout = False
        is_passing = bool(options.get("auto_delete") or options.get("exclusive"))
        expires = (options.get("arguments") or {}).get("x-expires") is not None
        if expires and follows_fanout and not options.get("durable") and not _has_tasks(queue):
            is_passing = True  # one process's subscription to broadcasts, as of Socket.IO
        _direct_queues.reopen(session, queue)
        if queue in session.temporary_queues:
            pass
        elif passive:
            if (found := queues.describe(session, queue)) is None:
                raise ChannelError(
                    f"NOT_FOUND - no queue {queue!r}", (50, 10), "Channel.queue_declare", "404"
                )
            return queue_declare_ok_t(queue, found.ready, found.workers)
        elif (
            is_passing and (options.get("exclusive") or not options.get("durable")) and not _has_tasks(queue)
        ):
            temporary = TemporaryQueue(queue)
            temporary.bind(session, DEFAULT, None, queue)
            session.temporary_queues.setdefault(queue, temporary)
        else:
            if not (is_passing and follows_fanout):  # otherwise its binding makes it temporary
                ready = queues.declare(session, queue)
                ttl_ms = (options.get("arguments") or {}).get("x-message-ttl")
                queues.set_ttl(session, queue, None if ttl_ms is None else int(ttl_ms))
            self._declared[queue] = is_passing
        return queue_declare_ok_t(queue, ready, 0)

    @waiting()
    def declare_replies(self, queue: str, expires: float | None) -> Any:
        """Declare a queue of the backend `rpc://`."""
        replies_of(self._session).declare(self._session, queue, expires)
        return queue_declare_ok_t(queue, 0, 0)

    @waiting()
    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        session = self._session
        exchange = exchange or "amq.direct"
        key = routing_key or ""
        kind = self.state.exchanges.get(exchange, {}).get("type")
        if kind == "fanout" and self._declared.get(queue):  # kombu's `Broadcast`
            del self._declared[queue]
            session.temporary_queues.setdefault(queue, TemporaryQueue(queue))
        if (temporary := session.temporary_queues.get(queue)) is not None:
            temporary.bind(session, exchange, kind, key)
            self._start_taps()
            return
        exchanges.change(
            session,
            exchange,
            lambda old: old._replace(kind=kind or old.kind, bindings=old.bindings | {(key, queue)}),
        )
        self.state.binding_declare(queue, exchange, key, None)

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        session = self._session
        exchange = exchange or "amq.direct"
        key = routing_key or ""
        if (temporary := session.temporary_queues.get(queue)) is None:
            exchanges.change(
                session, exchange, lambda old: old._replace(bindings=old.bindings - {(key, queue)})
            )
            self.state.binding_delete(queue, exchange, key)
        elif (tap := temporary.taps.get(exchange)) is not None:
            tap.binding_keys -= {key}

    def get_table(self, exchange: str) -> list[tuple[str, None, str]]:
        return [(key, None, queue) for key, queue in exchanges.routes_of(self._session, exchange).bindings]

    def queue_purge(self, queue: str, **_: Any) -> int:
        session = self._session
        if (temporary := session.temporary_queues.get(queue)) is not None:
            return sum(1 for _ in iter(lambda: temporary.receive(session), None))
        return queues.purge(session, queue)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        session = self._session
        if session.temporary_queues.pop(queue, None) is not None:
            return
        found = queues.describe(session, queue) if if_unused or if_empty else None
        if found and (
            (if_unused and found.workers) or (if_empty and found.ready + found.leased + found.waiting)
        ):
            return
        for exchange, routing_key, _arguments in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, exchange, routing_key)
        queues.delete(session, queue)

    def after_reply_message_received(self, queue: str) -> None:
        # A temporary queue has already ended with its consumer.
        if self._declared.pop(queue, None) is not None:
            self.queue_delete(queue)

    # --- sending ----------------------------------------------------------------------------------------

    @waiting()
    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **_: Any) -> None:
        body = message["body"]
        properties = message["properties"]
        # Text stays text, so that people can read it in the console.
        body, encoding = self.encode_body(body, None if isinstance(body, str) else "base64")
        properties["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        message = {**message, "body": body, "properties": {**properties, "body_encoding": encoding}}
        try:
            if not exchange and routing_key in self._declared:
                queues.send(self._session, routing_key, message)
            else:
                self._publish(exchange or DEFAULT, routing_key or "", message)
        except RecordTooLarge as error:
            # For an EncodeError, Celery fails the task that was sending this successor.
            raise EncodeError(str(error)) from error

    def _publish(self, exchange: str, routing_key: str, message: dict[str, Any]) -> None:
        """Celery declares no queue for a route that names only an exchange. So that no worker has to start
        first, declare that exchange's queues of `task_queues` before this channel's first task to it.
        """
        if exchange not in self._prepared_exchanges and queues.is_task(message):
            for queue in _task_queues():
                if any(it.exchange and it.exchange.name == exchange for it in (queue, *queue.bindings)):
                    with suppress(Forbidden):  # a client that only sends leaves it to the workers
                        queue(self).declare()
            self._prepared_exchanges.add(exchange)
        exchanges.publish(self._session, exchange, routing_key, message)

    # --- receiving --------------------------------------------------------------------------------------

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self._window.resize(prefetch_count)

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[TaskMessage], object], consumer_tag: str, **_: Any
    ) -> None:
        if queue in replies_of(self._session):
            feed = ReplyFeed(queue, self._session, self._inbox, self._deliver)
            self._subscriptions[consumer_tag] = _Subscription(queue, no_ack, callback, {DEFAULT: feed})
            return
        if queue in self._session.temporary_queues:
            self._subscriptions[consumer_tag] = _Subscription(queue, no_ack, callback, {})
            self._start_taps()
            return
        if self._declared.get(queue, True):
            queues.declare(self._session, queue)
        if _direct_queues.is_own(queue) or (self._declared.get(queue) and not _has_tasks(queue)):
            self._expendable.add(queue)
        self._subscriptions[consumer_tag] = _Subscription(queue, no_ack, callback, None)
        self._replace_feed()

    def basic_cancel(self, consumer_tag: str) -> None:
        if (ended := self._subscriptions.pop(consumer_tag, None)) is None or self._pid != os.getpid():
            return
        if ended.feeds is None:
            self._replace_feed()
            return
        for feed in ended.feeds.values():
            feed.stop()
        self._session.temporary_queues.pop(ended.queue, None)

    def _start_taps(self) -> None:
        session = self._session
        for queue, _no_ack, _callback, feeds in self._subscriptions.values():
            if feeds is not None and (temporary := session.temporary_queues.get(queue)) is not None:
                spared = {DEFAULT} if len(temporary.taps) > 1 and UNADDRESSED.fullmatch(queue) else set()
                for exchange in temporary.taps.keys() - spared - feeds.keys():
                    feed = TapFeed(temporary.taps[exchange], session, self._inbox, self._deliver)
                    feeds[exchange] = feed
                    self._keep(feed)

    def _replace_feed(self) -> None:
        """Stop the feed of the work queues. The next feed starts only when kombu waits for messages, by which
        time it has subscribed to all its queues.
        """
        if (feed := self._feed) is not None:
            self._feed = None
            feed.stop()
        self._inbox.put([self._start_feed])

    def _start_feed(self) -> bool:
        names = {each.queue for each in self._subscriptions.values() if each.feeds is None}
        if names and self._feed is None:
            self._feed = QueueFeed(names, self._session, self._inbox, self._window, self._deliver)
            self._keep(self._feed)
        return False

    def _keep(self, feed: Feed) -> None:
        self._feeds = [*(each for each in self._feeds if not each.has_ended), feed]

    def _deliver(self, arrival: Arrival) -> bool:
        found = [each for each in list(self._subscriptions.values()) if each.queue == arrival.queue]
        if not found:  # a signal handler or another thread has just cancelled it
            arrival.settle("release", "")
            return False
        subscription = found[0]
        if (message := self._message_of(arrival, no_ack=subscription.no_ack)) is None:
            return False
        try:
            subscription.callback(message)
        except Exception as error:  # a callback may raise anything, and its message needs a verdict
            if not (isinstance(error, MALFORMED) and self.connection and self.connection.has_event_loop):
                # Count the attempt, or the message would end one consumer after another.
                self.settle(message.delivery_tag, "nack", repr(error))
                raise
            log.exception("Celery cannot read a message of the queue %r", arrival.queue)
            self.settle(message.delivery_tag, "reject", f"cannot be decoded: {error!r}")
        return True

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> TaskMessage | None:
        session = self._session
        temporary = session.temporary_queues.get(queue)
        receive = replies.receive if queue in (replies := replies_of(session)) else queues.receive
        while arrival := receive(session, queue) if temporary is None else temporary.receive(session):
            if (message := self._message_of(arrival, no_ack=no_ack)) is not None:
                return message
        return None

    def _message_of(self, arrival: Arrival, *, no_ack: bool) -> TaskMessage | None:
        """Make kombu's message. A record that is no kombu message becomes a dead letter, and None is
        returned.
        """
        tag = next(self._tags)
        try:
            payload = json.loads(arrival.value)
            payload["properties"]["delivery_tag"] = tag
            payload["properties"]["delivery_info"]["redelivered"] = arrival.is_redelivered
            message = TaskMessage(payload, channel=self)
        except (*MALFORMED, ArithmeticError, RecursionError) as error:
            log.error("a record in the queue %r is not a message of kombu: %r", arrival.queue, error)
            arrival.settle("reject", f"cannot be decoded: {error!r}")
            return None
        if no_ack:
            arrival.settle("ack", "")
        else:
            self._unsettled[tag] = arrival.settle
        return message

    # --- settling ---------------------------------------------------------------------------------------

    def settle(self, delivery_tag: int, verdict: Verdict, reason: str = "") -> None:
        """End a delivery, unless it has ended."""
        if (settle := self._unsettled.pop(delivery_tag, None)) is not None:
            settle(verdict, reason)

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        for tag in (
            [tag for tag in list(self._unsettled) if tag <= delivery_tag] if multiple else [delivery_tag]
        ):
            self.settle(tag, "ack")

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        # A requeue counts as an attempt, so a task that kills its process is not redelivered for ever.
        if requeue:
            self.settle(delivery_tag, "nack", "requeued: its process was lost, or it asked for that")
        else:
            self.settle(delivery_tag, "reject", "rejected by the worker, whose log has the reason")

    def basic_recover(self, requeue: bool = False) -> None:
        for tag in list(self._unsettled):
            self.settle(tag, "release")

    def close(self) -> None:
        try:
            if self._pid == os.getpid():  # a forked child has neither the threads nor the leases
                for consumer_tag in list(self._subscriptions):
                    self.basic_cancel(consumer_tag)
                self.basic_recover()
                while self._feeds:
                    self._feeds.pop().close()
                # After such an error, deleting the queue is left to its next consumer.
                with suppress(Forbidden, UnknownTopic, *TEMPORARY_ERRORS):
                    while self._expendable:
                        if not _direct_queues.is_own(queue := self._expendable.pop()):
                            self.queue_delete(queue, if_unused=True, if_empty=True)
                        elif _direct_queues.delete_if_empty(self._session, queue):
                            _direct_queues.unbind(self._session, queue)
        finally:
            super().close()


class Transport(virtual.Transport):  # type: ignore[misc]  # its base has no types
    """One of kombu's connections. It has no socket of its own: the client of its process reconnects."""

    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = SCHEME
    implements = virtual.Transport.implements.extend(asynchronous=True, exchange_type=exchanges.KINDS)
    # UnknownTopic is among them, so that kombu reconnects and declares a deleted topic again.
    connection_errors = (*virtual.Transport.connection_errors, *TEMPORARY_ERRORS, UnknownTopic)
    recoverable_connection_errors = connection_errors

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        _private_parts.require(self, "_avail_channels")
        self.address: Final = _address_of(client)
        # `celery inspect stats` shows these fields, except the password. The alternate URLs are cleared,
        # since they have become bootstrap addresses.
        client.hostname = replace(self.address, secret="").url()
        client.userid = self.address.user or None
        client.password = self.address.secret or None
        client.alt = []
        client.cycle = None
        self.inbox = Inbox()
        self._pid = os.getpid()
        self._hub: Any = None

    def driver_version(self) -> str:
        return millpond.__version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return self.address.url(None if include_password else mask)

    def establish_connection(self) -> Any:
        _options.warn_of_ignored(_options.BROKER, self.client.transport_options)
        if self._pid != os.getpid():
            self._pid, self.inbox, self._hub = os.getpid(), Inbox(), None
            self._avail_channels.clear()
        if waits_out_outages():
            with waiting():
                session_of(for_caller(self.address))
        else:
            reach(self.address, self.client.connect_timeout or None)
        return super().establish_connection()

    def verify_connection(self, connection: Any) -> bool:
        return self._pid == os.getpid()

    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        if self._pid == os.getpid():
            if self._hub is not None and self.inbox.fileno() in self._hub.readers:
                self._hub.remove(self.inbox.fileno())
            self._hub = None
            self.inbox.close()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Deliver one message. Raises TimeoutError if none comes in time."""
        until = None if timeout is None else time.monotonic() + timeout
        while step := self.inbox.take(None if until is None else until - time.monotonic()):
            if step():
                return
        raise TimeoutError

    @property
    def has_event_loop(self) -> bool:
        """Whether this is the connection on which a worker of Celery receives."""
        return self._hub is not None

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._hub = loop
        loop.add_reader(self.inbox.fileno(), self._take_step)

    def _take_step(self) -> None:
        # One step for each turn of the loop: the solo pool runs the task inside the step, and sends the
        # acknowledgement only when the loop gets its turn.
        if step := self.inbox.take(0):
            step()


def _has_tasks(queue: str) -> bool:
    """Whether a Celery app of this process uses the queue for tasks. As on Redis, such a queue is shared and
    is never temporary.
    """
    return any(each.name == queue for each in _task_queues())


def _task_queues() -> list[Queue]:
    """Return the queues that the Celery apps of this process use for tasks."""
    # Use only what the apps have computed already: asking them would freeze their settings too early.
    used = [vars(app).get("amqp") for app in list(_private_parts.active_apps())]
    return [
        queue for amqp in used if amqp is not None for queue in list(vars(amqp).get("queues", {}).values())
    ]


def _address_of(client: Any) -> Address:
    """Combine a connection's URLs, credentials, prefix and `broker_use_ssl`. Raises InvalidConfig."""
    url = client.hostname or ""
    if "://" not in url:  # it was given in parts, or kombu's `switch` has taken it apart
        url = f"{url}{f':{client.port}' if client.port else ''}/{client.virtual_host}"
    first, *others = (Address.parse(each, client.connect_timeout) for each in client.alt or [url])
    if any(replace(other, bootstrap=first.bootstrap) != first for other in others):
        raise InvalidConfig(key="broker_url", reason="several URLs may differ only in their hosts and ports")
    if not isinstance(prefix := client.transport_options.get("global_keyprefix") or "", str):
        raise InvalidConfig(key="global_keyprefix", reason=f"must be a string, not {prefix!r}")
    changes: dict[str, Any] = {
        "prefix": prefix,
        "bootstrap": ",".join(each.bootstrap for each in (first, *others)),
        "user": first.user or client.userid or "",
        "secret": first.secret or client.password or "",
    }
    if client.ssl:
        changes["tls"] = True
        for name, value in client.ssl.items() if isinstance(client.ssl, dict) else ():
            if ours := TLS_FILES.get(name.removeprefix("ssl_")):
                changes[ours] = value
    return replace(first, **changes)


def _declare_rpc_queue(queue: Any, nowait: bool = False, passive: bool = False, channel: Any = None) -> Any:
    """Declare a queue of `rpc://` by `declare_replies` if the channel is ours. Through `queue_declare`, a
    transport could not tell it from any other queue.
    """
    if declare := getattr(channel or queue.channel, "declare_replies", None):
        return declare(queue.name, queue.expires)
    return Queue.queue_declare(queue, nowait, passive, channel)


RPCBackend.Queue.queue_declare = _declare_rpc_queue
