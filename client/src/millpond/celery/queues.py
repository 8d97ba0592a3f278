"""Maps Celery's queues to work queues: each has a topic, and all workers of a namespace are one group.

A task's id is its key. As on Redis, a queue of `task_queues` is shared and never deleted, even with
`auto_delete` or `exclusive`. Any other durable queue with `auto_delete` goes when its last consumer leaves it
empty. On a full disk, `delay()` raises outside tasks, but workers still start, answer and store results.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, TypeAlias

from kombu.utils import json

from millpond.celery import _private_parts
from millpond.celery.session import CelerySession
from millpond.errors import Forbidden, UnknownGroup, UnknownTopic
from millpond.receipts import Outcome
from millpond.wire.fair import FAIR
from millpond.wire.jobs import as_follow_up

if TYPE_CHECKING:
    from millpond.admin.queue_contents import QueueDescription

Verdict: TypeAlias = Literal["ack", "nack", "reject", "release"]
Settle: TypeAlias = Callable[[Verdict, str], None]
"""Ends a delivery with a verdict and its reason. May be called in any thread."""

RETRIES: Final = (0, 0, 1, 1, 1, 1, 1, 1, 1)
"""The seconds before each redelivery in a new queue. They apply only after a lost worker or a requeue, since
Celery's own retry is a new message.
"""
RECEIVE_SECONDS: Final = 2.0
"""How long `receive` waits for a message that is known to exist. A new queue needs a moment to deliver its
first message.
"""


class Arrival(NamedTuple):
    """A message on its way to kombu. `value` should be the JSON of kombu's dictionary, but is not checked
    yet.
    """

    queue: str
    value: bytes
    is_redelivered: bool
    settle: Settle
    may_begin: Callable[[], bool] = lambda: True
    """Returns False once the message's lease may have ended (rule Q2)."""


def describe(session: CelerySession, queue: str) -> QueueDescription | None:
    """Count the messages and workers of a queue. Returns None if there is no such queue."""
    with suppress(UnknownTopic, UnknownGroup):
        topic = session.address.queue_topic(queue)
        return session.client.admin.describe_queue(topic, session.address.namespace)
    return None


def declare(session: CelerySession, queue: str) -> int:
    """Create a queue unless it exists, and return how many messages are ready: 0 if we may not ask."""
    with suppress(Forbidden):  # a client that only sends need not have the right to describe the queue
        if (found := describe(session, queue)) is not None:
            return found.ready
        _create(session, queue)
    return 0


def set_ttl(session: CelerySession, queue: str, ttl_ms: int | None) -> None:
    """Apply a queue's `x-message-ttl`, or with None remove the `ttl` that this argument has set. Raises
    Forbidden if we may see that the argument differs, but not apply it.
    """
    admin, topic, group = session.client.admin, session.address.queue_topic(queue), session.address.namespace
    found = []  # a client that only sends sees no queue, and leaves this to the workers
    with suppress(Forbidden, UnknownTopic):
        found = [each.settings.ttl for each in admin.list_queues(topic) if each.group == group]
    ttl = None if ttl_ms is None else max(1, ttl_ms) / 1000
    if not found or found[0] is ttl is None:
        return
    key, declared = f"ttl:{topic}".encode(), None  # it tells a declared `ttl` from an operator's
    with suppress(Forbidden):
        declared = session.with_table("bindings", lambda table: table.get(key))
        if ttl is not None and (declared is None or float(declared.value) != ttl):
            session.with_table("bindings", lambda table: table.set(key, b"%r" % ttl))
        if ttl is None and declared is not None and float(declared.value) == found[0]:
            admin.alter_queue(topic, group, ttl=None)
            session.with_table("bindings", lambda table: table.delete(key))
    if ttl not in (None, found[0]):
        admin.alter_queue(topic, group, ttl=ttl)


def _create(session: CelerySession, queue: str) -> None:
    admin = session.client.admin
    topic = session.address.queue_topic(queue)
    # One partition keeps tasks in their order, and carries far more of them than Celery can run.
    admin.create_topic(topic, partitions=1, exist_ok="unchecked")
    with suppress(Forbidden):  # then the first worker creates the queue, with the cluster's defaults
        admin.alter_queue(topic, session.address.namespace, retries=RETRIES)


def send(session: CelerySession, queue: str, message: dict[str, Any], *, creates: bool = True) -> None:
    """Store a message durably. Raises UnknownTopic if the queue is missing and `creates` is false."""
    try:
        _send(session, queue, message)
    except UnknownTopic:
        if not creates:
            raise
        _create(session, queue)
        _send(session, queue, message)


def _send(session: CelerySession, queue: str, message: dict[str, Any]) -> None:
    topic = session.address.queue_topic(queue)
    value = encode(message)
    headers = message["headers"]
    options: dict[str, Any] = {"priority": _priority_of(message, session.address.most_urgent)}
    if session.address.fair and (fair := headers.get(session.address.fair)) is not None:
        options["headers"] = {FAIR: str(fair).encode(errors="replace")}
    if not is_task(message):
        session.producer.send(topic, value, ttl=ttl_of(message), **options)
        return
    if is_sent_by_task():  # a follow-up may use the reserve of a full disk
        value = as_follow_up(value)
    # An expired task must still reach a worker, which stores that it was revoked. So a task gets no ttl.
    options["key"] = str(headers.get("id")).encode(errors="replace")
    if (due := _due_time(headers.get("eta"))) is None:
        session.producer.send(topic, value, **options)
    else:
        session.producer.schedule(topic, value, at=due, **options)


def is_sent_by_task() -> bool:
    """Whether a worker sends for a task that it runs, as for a chain or a retry."""
    return _private_parts.current_worker_task() is not None


def encode(message: dict[str, Any]) -> bytes:
    """Return the value of a message's record."""
    text: str = json.dumps(message)
    return text.encode()


def is_task(message: dict[str, Any]) -> bool:
    """Whether a message has the headers of a Celery task."""
    return "task" in message["headers"]


def ttl_of(message: dict[str, Any]) -> float | None:
    """Return the seconds for which a message may wait, if there is a limit."""
    expiration_ms = message["properties"].get("expiration")
    return None if expiration_ms is None else max(1, int(expiration_ms)) / 1000


def _priority_of(message: dict[str, Any], most_urgent: int) -> str | None:
    """Map Celery's priority to ours, or to None for normal.

    Celery gives 0 to a task without a priority, so 0 is normal. Higher numbers are more urgent than that, or,
    with `most_urgent=0`, less urgent.
    """
    number = int(message["properties"].get("priority") or 0)
    if number <= 0:
        return None
    near, far = ("high", "critical") if most_urgent else ("low", "background")
    return near if number <= 5 else far


def _due_time(eta: object) -> datetime | None:
    """Return a task's `eta` if it is in the future. One without a time zone is left to the worker."""
    with suppress(TypeError, ValueError):
        if (due := datetime.fromisoformat(str(eta or ""))) > datetime.now(UTC):
            return due
    return None


def receive(session: CelerySession, queue: str) -> Arrival | None:
    """Take one message if there is one. It is leased for the queue's `lease`."""
    counts = describe(session, queue)
    if counts is None or not counts.ready + counts.waiting:
        return None
    receipts = session.client.receipts
    address = session.address
    found = receipts.receive(address.queue_topic(queue), address.namespace, wait=RECEIVE_SECONDS)
    if not found:
        return None

    def settle(verdict: Verdict, reason: str) -> None:
        if error := receipts.settle([Outcome(found[0].receipt, verdict, reason=reason)])[0]:
            raise error

    return Arrival(queue, found[0].value or b"", found[0].attempt > 1, settle)


def purge(session: CelerySession, queue: str) -> int:
    """Discard the messages that no worker has, also those with a countdown, and return their number."""
    admin = session.client.admin
    topic = session.address.queue_topic(queue)
    count = 0
    with suppress(UnknownTopic, UnknownGroup):
        count += admin._cancel_scheduled(topic)  # noqa: SLF001 - it is not for programs
        count += admin.purge(topic, session.address.namespace, state="waiting")
        count += admin.purge(topic, session.address.namespace, state="ready")
    return count


def delete(session: CelerySession, queue: str) -> None:
    """Delete a queue with its messages and dead letters, if it exists."""
    with suppress(UnknownTopic):
        session.client.admin.delete_topic(session.address.queue_topic(queue))
