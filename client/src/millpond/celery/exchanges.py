"""Implements exchanges, which decide which queues get a message. The sender of a message decides that, from a
table of bindings that all processes share.

Celery's commands, their replies and events go to temporary queues, which come and go too often to be topics.
A temporary queue is only a position in its exchange's topic, and a filter, in the process that declared the
queue. So the table need not list temporary queues, and a process that dies leaves nothing behind.

A `Broadcast` is temporary. So is a queue that is not for tasks, if it is `exclusive`, or if it is not durable
and has either `auto_delete`, or `x-expires` and a fanout exchange. Each process that declares it gets every
message once, in the order of sending. The topics `NAMESPACE.exchange-NAME` are shared, and stay.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, TypeVar

from celery.utils.nodenames import WORKER_DIRECT_EXCHANGE, worker_direct

from millpond import Record
from millpond.celery import queues
from millpond.celery._outages import is_in_task
from millpond.celery._positions import Position, at_end, reached, resumed
from millpond.celery.session import CelerySession, log
from millpond.errors import InvalidConfig, UnknownTopic
from millpond.wire.needs import Need

T = TypeVar("T")

KINDS: Final = frozenset({"direct", "topic", "fanout"})
DEFAULT: Final = ""
"""The exchange to which every queue is bound by its name."""
TOPIC_CONFIG: Final = {"retention_ms": 3_600_000}
"""A short retention, since messages for temporary queues are of use only to those who are listening."""
REPLY_BYTES_MAX: Final = 4_000_000
"""The largest record of an exchange's topic. One reply can list all tasks of a worker, or all revoked tasks.
This size fits into a batch with the brokers' default limit.
"""
CONTROL_BYTES_MAX: Final = 64 << 10
"""The largest command or reply that counts as a control write on a full disk."""
EVENT_SECONDS: Final = 5.0
"""How long a message that is not persistent, such as a heartbeat, may hold up its sender."""
NOT_PERSISTENT: Final = 1
"""The `delivery_mode` of events."""


class Routes(NamedTuple):
    """What the table has about one exchange."""

    kind: str = "direct"
    bindings: frozenset[tuple[str, str]] = frozenset()
    """Pairs of a binding key and a queue."""
    has_listeners: bool = False
    """Whether a temporary queue was ever bound to the exchange."""


def _decode(value: bytes | None) -> Routes:
    if value is None:
        return Routes()
    found = json.loads(value)
    return Routes(found["kind"], frozenset(map(tuple, found["bindings"])), found["has_listeners"])


def _key_of(session: CelerySession, exchange: str) -> bytes:
    return f"exchange:{session.address.prefix}{exchange}".encode()


def routes_of(session: CelerySession, exchange: str, timeout: float | None = None) -> Routes:
    """Read the routes of an exchange. They include every binding that any process has made so far."""
    key = _key_of(session, exchange)
    entry = session.with_table("bindings", lambda table: table.get(key, timeout=timeout))
    return _decode(None if entry is None else entry.value)


def change(session: CelerySession, exchange: str, changed: Callable[[Routes], Routes]) -> Routes:
    """Change the routes of an exchange atomically. Writes nothing if they stay the same."""
    if changed(routes := routes_of(session, exchange)) == routes:
        return routes

    def encoded(value: bytes | None) -> bytes:
        new = changed(_decode(value))
        return json.dumps(new._asdict() | {"bindings": sorted(new.bindings)}).encode()

    key = _key_of(session, exchange)
    return _decode(session.with_table("bindings", lambda table: table.update(key, encoded)))


def matches(kind: str, binding_key: str, routing_key: str) -> bool:
    """Whether an exchange of this kind passes a message on through a binding."""
    if kind == "topic":
        return _pattern_of(binding_key).fullmatch(f".{routing_key}") is not None
    return kind == "fanout" or binding_key == routing_key


@lru_cache(maxsize=1024)
def _pattern_of(binding_key: str) -> re.Pattern[str]:
    """Compile a topic binding, in which `*` stands for one word and `#` for any number of words.

    The pattern matches each word with a dot before it, so a routing key needs a dot in front.
    """
    wildcards = {"*": r"\.[^.]*", "#": r"(?:\..*)?"}
    return re.compile("".join(wildcards.get(word, re.escape(f".{word}")) for word in binding_key.split(".")))


# --- sending ------------------------------------------------------------------------------------------------


def publish(session: CelerySession, exchange: str, routing_key: str, message: dict[str, Any]) -> None:
    """Send a message to each queue that it is meant for."""
    if exchange == DEFAULT:
        if queues.is_task(message) or routing_key not in session.temporary_queues:
            # Without a topic of that name, the message is a reply to a temporary queue of another process.
            with suppress(UnknownTopic):
                return queues.send(session, routing_key, message, creates=queues.is_task(message))
        return _broadcast(session, exchange, routing_key, message)
    routes = routes_of(session, exchange, _event_seconds() if _is_event(message) else None)
    found = {queue for key, queue in routes.bindings if matches(routes.kind, key, routing_key)}
    if not found and exchange == WORKER_DIRECT_EXCHANGE.name and queues.is_task(message):
        found = {worker_direct(routing_key).name}  # its worker has stopped, and may have removed the binding
    for queue in found:
        queues.send(session, queue, message)
    if routes.has_listeners:
        _broadcast(session, exchange, routing_key, message)
    elif not found and queues.is_task(message):
        reason = (
            f"exchange {exchange!r} has no queue for {routing_key!r}; correct it, or add a queue to"
            " task_queues"
        )
        raise InvalidConfig(key="routing_key", reason=reason)
    return None


def _is_event(message: dict[str, Any]) -> bool:
    return message["properties"].get("delivery_mode") == NOT_PERSISTENT and not queues.is_task(message)


def _event_seconds() -> float | None:
    """Return the timeout for sending an event. Inside a task there is no special one: the event waits like
    all that the task sends, since its failure would fail the task.
    """
    return None if is_in_task() else EVENT_SECONDS


def _broadcast(session: CelerySession, exchange: str, routing_key: str, message: dict[str, Any]) -> None:
    value = queues.encode(message)
    producer = session.producer_for(_need_of(exchange, message, len(value)))
    is_awaited = exchange == DEFAULT or not _is_event(message)
    send = producer.send if is_awaited else partial(producer.enqueue, timeout=_event_seconds())
    key = routing_key.encode()
    ttl = None if queues.is_task(message) else queues.ttl_of(message)
    _with_topic(session, exchange, lambda topic: send(topic, value, key=key, ttl=ttl))


def _need_of(exchange: str, message: dict[str, Any], size_bytes: int) -> Need:
    """Return how much of a full disk's reserve a message for temporary queues may use (rule 73)."""
    if queues.is_task(message):
        return "follow-ups" if queues.is_sent_by_task() else "new work"
    if exchange.endswith(".pidbox"):  # commands and their replies, such as those of a worker's start
        return "control" if size_bytes <= CONTROL_BYTES_MAX else "follow-ups"
    is_reply = exchange == DEFAULT and "correlation_id" in message["properties"]  # as of `rpc://`
    return "results" if is_reply or _is_event(message) else "new work"


def _with_topic(session: CelerySession, exchange: str, call: Callable[[str], T]) -> T:
    topic = session.address.exchange_topic(exchange)
    try:
        return call(topic)
    except UnknownTopic:
        create = partial(session.client.admin.create_topic, topic, partitions=1, exist_ok="unchecked")
        try:
            create(config={**TOPIC_CONFIG, "record_bytes_max": REPLY_BYTES_MAX})
        except InvalidConfig:  # the brokers take only smaller batches
            create(config=TOPIC_CONFIG)
        return call(topic)


# --- temporary queues ---------------------------------------------------------------------------------------


def end_of(session: CelerySession, exchange: str) -> Position:
    """Return the position of an exchange's next message for temporary queues."""
    return _with_topic(session, exchange, partial(at_end, session))


@dataclass
class Tap:
    """The part of a temporary queue that reads one exchange: a position in its topic, and binding keys."""

    queue: str
    topic: str
    position: Position
    kind: str = "direct"
    binding_keys: frozenset[str] = frozenset()

    def arrival_of(self, record: Record[bytes | None, bytes | None]) -> queues.Arrival | None:
        """Return a record's message if that is for this queue and has not expired."""
        routing_key = (record.key or b"").decode(errors="replace")
        expires_ms = record.headers.get("millpond-expires", b"")
        if expires_ms.isdigit() and int(expires_ms) <= time.time() * 1000:
            return None
        if not any(matches(self.kind, key, routing_key) for key in self.binding_keys):
            return None
        return queues.Arrival(self.queue, record.value or b"", False, self._settle)

    def _settle(self, verdict: queues.Verdict, reason: str) -> None:
        if verdict in ("nack", "reject"):
            log.warning("the temporary queue %r has dropped a message: %s", self.queue, reason)


@dataclass
class TemporaryQueue:
    """A queue that has the messages sent since it was bound, until its consumer ends."""

    name: str
    taps: dict[str, Tap] = field(default_factory=dict)
    """By exchange."""

    def bind(self, session: CelerySession, exchange: str, kind: str | None, binding_key: str) -> None:
        """Take more messages from now on. `kind` is None if this process has not declared the exchange."""
        if (tap := self.taps.get(exchange)) is None:
            tap = Tap(self.name, session.address.exchange_topic(exchange), end_of(session, exchange))
            if exchange != DEFAULT:
                tap.kind = change(
                    session, exchange, lambda old: old._replace(kind=kind or old.kind, has_listeners=True)
                ).kind
            self.taps[exchange] = tap
        tap.binding_keys |= {binding_key}

    def receive(self, session: CelerySession) -> queues.Arrival | None:
        """Take one message if there is one."""
        for tap in self.taps.values():
            tap.position = resumed(session, tap.topic, tap.position)
            with session.client.consumer(
                tap.topic, start=tap.position.next_offset, stop="end", on_gap="warn"
            ) as consumer:
                for record in consumer:
                    tap.position = reached(consumer, tap.topic, tap.position)
                    if (arrival := tap.arrival_of(record)) is not None:
                        return arrival
        return None
