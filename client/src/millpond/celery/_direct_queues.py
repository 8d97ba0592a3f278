"""Deletes a worker's own queue, that of `worker_direct`, when the worker leaves it empty.

A task may be sent at any moment, so the topic is first closed, as a restore closes one that it replaces.
Senders wait meanwhile, and afterwards create the queue again.

A queue with a dead letter stays. So does that of a killed worker, until `millpond topic delete`. If a worker
is killed during the deletion, the topic stays closed until a worker of that name starts.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any, Final

from celery.utils.nodenames import WORKER_DIRECT_EXCHANGE, worker_direct

from millpond.celery import exchanges, queues
from millpond.celery.session import CelerySession
from millpond.errors import Forbidden, UnknownTopic
from millpond.wire.companions import DEAD_LETTERS, PRIORITIES, TO_BE_REPLACED, companion

_own: Final[dict[str, int]] = {}
"""The queues of workers, each with the id of its worker's main process."""
_known_open: Final[set[str]] = set()
"""Those that `reopen` leaves alone. A task that declares one must not open it while it is being deleted."""


def note_worker(sender: str, **_: Any) -> None:
    """Learn the name of a worker in this process."""
    _own[worker_direct(sender).name] = os.getpid()


def is_own(queue: str) -> bool:
    """Whether a queue is that of a worker in this process."""
    return _own.get(queue) == os.getpid()


def reopen(session: CelerySession, queue: str) -> None:
    """Open a worker's own queue if `delete_if_empty` has left it closed, as when its process was killed."""
    if not is_own(queue) or queue in _known_open:
        return
    admin = session.client.admin
    names = _topics_of(session, queue)
    with suppress(Forbidden, UnknownTopic):
        for topic in admin.list_topics():
            if topic.name in names and topic.config.get("restoring") == str(TO_BE_REPLACED):
                admin.alter_topic(topic.name, unset=["restoring"])
    _known_open.add(queue)


def delete_if_empty(session: CelerySession, queue: str) -> bool:
    """Delete a worker's own queue unless it has a worker, a task or a dead letter. Returns whether it did."""
    admin = session.client.admin
    topic = session.address.queue_topic(queue)
    ends = _log_ends(session, queue)
    found = queues.describe(session, queue)
    if not ends or found is None or found.workers or found.ready + found.leased + found.waiting + found.dead:
        return False
    if admin.list_scheduled(topic, limit=1):
        return False
    try:
        for name in ends:  # the queue's topic is first, so a companion that is created later begins closed
            admin.alter_topic(name, config={"restoring": TO_BE_REPLACED})
        if _log_ends(session, queue) != ends or admin.list_scheduled(topic, limit=1):
            return False
        queues.delete(session, queue)
        return True
    finally:
        _known_open.discard(queue)
        reopen(session, queue)


def unbind(session: CelerySession, queue: str) -> None:
    """Remove the binding of a deleted queue. Senders find a worker's own queue without one."""

    def unbound(old: exchanges.Routes) -> exchanges.Routes:
        return old._replace(bindings=frozenset(each for each in old.bindings if each[1] != queue))

    exchanges.change(session, WORKER_DIRECT_EXCHANGE.name, unbound)


def _topics_of(session: CelerySession, queue: str) -> set[str]:
    topic = session.address.queue_topic(queue)
    return {topic + DEAD_LETTERS, *(companion(topic, priority) for priority in PRIORITIES)}


def _log_ends(session: CelerySession, queue: str) -> dict[str, list[int | None]] | None:
    """Return where the logs of a queue's topics end. None if a write is under way, or an end is unknown."""
    admin = session.client.admin
    ends = {}
    for name in sorted(_topics_of(session, queue) & {topic.name for topic in admin.list_topics()}):
        partitions = admin.describe_topic(name).partitions
        if any(each.log_end is None or each.log_end != each.high_watermark for each in partitions):
            return None
        ends[name] = [each.log_end for each in partitions]
    return ends
