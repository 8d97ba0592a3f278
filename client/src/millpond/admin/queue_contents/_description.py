"""The `client.admin` method that counts a work queue's messages, and lists its workers and blocked keys."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from millpond._core.backoff import Deadline
from millpond._core.queue_topics import dead_letters_of, tiers
from millpond._transport.admin import work as calls
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond.admin.queue_contents._search import (
    PAGE,
    STATES,
    QueueSearch,
    _MessageFilter,
)
from millpond.admin.queues import Order
from millpond.wire.as_dict import AsDict
from millpond.wire.companions import Priority, companion
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import Forbidden
from millpond.wire.rate_topics import group_in
from millpond.wire.records.record import TopicPartition

BLOCKED_MAX: Final = 10
"""The most blocked keys that a description names."""
BLOCKED_PAGES: Final = (100, PAGE)
"""The sizes of the pages of a partition's waiting messages in which a description looks for blocked keys.
Dashboards poll for descriptions, so one must not list a whole backlog.
"""
_ORDERS: Final[Mapping[int, Order]] = {1: "key", 2: "strict"}
"""The ordering modes, by the numbers that brokers report."""


@dataclass(frozen=True, kw_only=True)
class QueueWorker:
    """A worker that is connected to a queue.

    `order`, `retries`, `rate` and `fair` are the worker's own settings. `None` means that it uses the
    queue's.
    """

    id: str
    client_id: str
    address: str
    """The address that the worker connects from."""
    concurrency: int
    leased: int
    """The number of messages that the worker holds."""
    order: Order | None = None
    retries: tuple[float, ...] | None = None
    """The delay before each retry, in seconds."""
    rate: float | None = None
    """The rate limit, in messages per second."""
    fair: str | None = None
    process: str = ""
    """The worker's host and process ID, as `HOST-PID`. Empty if it has not reported them."""


@dataclass(frozen=True, kw_only=True)
class BlockedKey:
    """A key of an ordered queue whose first message has failed and is waiting for a retry."""

    key: bytes | None
    id: str
    """The ID of the failed message."""
    timestamp: int
    """When that message was written, in milliseconds since the Unix epoch."""
    attempts: int
    """The number of failed attempts."""
    reason: str
    """Why the latest attempt failed."""
    due: int
    """The time of the next attempt, in milliseconds since the Unix epoch."""


@dataclass(frozen=True, kw_only=True)
class QueueDescription(AsDict):
    """A work queue's message counts and workers."""

    topic: str
    group: str
    ready: int
    """The number of messages available to workers."""
    leased: int
    """The number of messages held by workers."""
    waiting: int
    """The number of messages waiting for their next attempt."""
    dead: int
    """The number of dead letters that have been neither settled nor redriven."""
    expired: int
    """The total number of messages that have exceeded their time to live."""
    oldest_seconds: float
    """The age of the oldest unsettled message, or 0 if there is none."""
    workers: int
    """The number of connected workers."""
    paused: bool
    reasons: Mapping[str, int]
    """Cumulative counts of waiting and dead messages, by failure reason."""
    members: tuple[QueueWorker, ...]
    """The connected workers."""
    full: int = 0
    """The number of partitions that deliver no new messages because workers hold 10,000 of their messages."""
    depth: int | None = None
    """The number of unsettled messages at which the queue rejects sends. `None` means unlimited."""
    unjudged: int = 0
    """The number of `ready` and `waiting` messages that the queue's filter may still reject, because the
    brokers are still reading the backlog. The counts are final when this is 0.
    """
    blocked: tuple[BlockedKey, ...] = ()
    """In an ordered queue, up to ten blocked keys, starting with the one whose failed message is oldest. They
    are taken from about the first 10,000 waiting messages of each partition. Empty if the caller may not read
    the topic.
    """
    order: Order = "none"
    """The order in effect: the strictest that the queue's settings or one of its workers ask for."""


class QueueDescribing(QueueSearch):
    """The method that describes a work queue."""

    async def describe_queue(
        self,
        topic: str,
        group: str,
        *,
        priority: Priority | None = None,
        keys: Iterable[bytes] | None = None,
        timeout: Duration | None = None,
    ) -> QueueDescription:
        """Count a queue's messages by state, and list its workers and blocked keys.

        The counts can be half a second old. In an ordered queue, messages blocked behind a failed one count
        as `waiting`.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            priority: Count only messages of this priority. `None` counts all priorities.
            keys: Restrict `ready`, `leased`, `waiting`, `dead`, `oldest_seconds`, `reasons` and `blocked` to
                the present messages with these keys. The call then reads the backlog of their partitions.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
        """
        suffix = None if priority is None else companion("", priority)
        wanted = self._make_filter(
            group, None, None, None, keys=keys, limit=None, timeout=in_seconds(timeout)
        )
        deadline = wanted.deadline
        queue = await self._require_queue(topic, group, deadline)
        roots = await self._root_topics(topic, group, deadline, "describe")
        known = self._connection.view.topics
        counted = [
            name for root in roots for name in tiers(root, known) if suffix in (None, name.removeprefix(root))
        ]
        dead = dead_letters_of(counted, known)
        partitions = self._partitions_of((*counted, *dead))
        found = await calls.describe(self._connection, group, dict.fromkeys(partitions), deadline)
        oldest = {key: it.oldest_offset for key, it in found.items() if it.HasField("oldest_offset")}
        counts: Counter[str] = Counter()
        reasons: Counter[str] = Counter()
        for key, answer in found.items():
            for name in ("ready", "leased", "waiting", "expired"):
                counts[name] += getattr(answer, name)
            # Dead letters that were redriven count in their present state, and no longer as dead.
            counts["dead"] += -answer.settled - _unsettled_count(answer) if key.topic in dead else answer.dead
            counts["dead_max"] += answer.dead_here - (_unsettled_count(answer) if key.topic in dead else 0)
            reasons.update(answer.reasons)
        has_deleted = any(answer.trimmed for key, answer in found.items() if key.topic in dead)
        # A queue that keeps no dead letters counts the messages that it has dropped.
        lacks_letters = queue.settings.dead_letter and counts["dead"] > counts["dead_max"]
        if has_deleted or lacks_letters:
            # "dead" still counts deleted dead letters.
            if not has_deleted:  # either a whole topic was deleted, or letters arrived during the count
                pending = sum(answer.dead_here for key, answer in found.items() if key.topic not in dead)
                counts["dead_max"] = pending + await self._count_stored_letters(counted, group, deadline)
            counts["dead"] = min(counts["dead"], counts["dead_max"])
        # The same workers have other ids in the rate topics.
        members = _merge_workers(
            answer for key, answer in found.items() if group_in(key.topic, group) == group
        )
        reasons = reasons if counts["waiting"] or counts["dead"] > 0 else Counter()
        with_waiting = [key for key, answer in found.items() if answer.waiting]
        if wanted.keys is not None:
            selected = await self._find_messages(topic, STATES, wanted)
            # A message that changes its state during the search is listed twice.
            latest = {(it.key, it.listed.offset): it for it in selected if it.key in found}
            for state in STATES:
                counts[state] = sum(it.state == state for it in latest.values())
            reasons = Counter(it.listed.reason for it in latest.values() if it.listed.reason)
            unsettled = sorted((place for place, it in latest.items() if it.state != "dead"), reverse=True)
            oldest = dict(unsettled)  # a partition's lowest offset comes last
            with_waiting = [key for key in with_waiting if key in oldest]
        questions = [OffsetQuestion(known[it.topic], it.partition, next_offset=oldest[it]) for it in oldest]
        ages = await list_offsets(self._connection, questions, deadline)
        asked = {queue.settings.order, *(member.order for member in members)}
        order = next((each for each in reversed([*_ORDERS.values()]) if each in asked), None)
        blocked: list[BlockedKey] = []
        if order is not None:
            with suppress(Forbidden):  # counting needs no permission to read
                for key in with_waiting:
                    blocked += await self._find_blocked_keys(key, wanted, has_letters=key.topic in dead)
        return QueueDescription(
            topic=topic,
            group=group,
            ready=counts["ready"],
            leased=counts["leased"],
            waiting=counts["waiting"],
            dead=max(0, counts["dead"]),
            expired=counts["expired"],
            oldest_seconds=max((age.waiting_ms or 0 for age in ages.values()), default=0) / 1000,
            workers=len(members),
            paused=queue.settings.paused,
            reasons=dict(reasons.most_common()),
            members=members,
            full=sum(answer.full for answer in found.values()),
            depth=queue.settings.depth,
            unjudged=sum(answer.unjudged for answer in found.values()),
            blocked=tuple(sorted(blocked, key=lambda each: each.timestamp)[:BLOCKED_MAX]),
            order=order or "none",
        )

    async def _find_blocked_keys(
        self, key: TopicPartition, wanted: _MessageFilter, *, has_letters: bool
    ) -> list[BlockedKey]:
        """Return the first blocked keys of a partition. Only a key's first message can await a retry, so they
        are the keys of the first such messages.
        """
        wanted = wanted._replace(limit=BLOCKED_MAX, only_awaiting_retry=True)
        sizes = BLOCKED_PAGES if wanted.keys is None else None
        failed = await self._find_in_partition(
            key, "waiting", 0, wanted, has_letters=has_letters, sizes=sizes
        )
        return [
            BlockedKey(
                key=each.record.key,
                id=each.id,
                timestamp=each.record.timestamp,
                attempts=each.attempts,
                reason=each.reason,
                due=each.due or 0,
            )
            for each in await self._read_messages(failed, wanted.deadline)
        ]

    async def _count_stored_letters(self, topics: Sequence[str], group: str, deadline: Deadline) -> int:
        """Count these topics' dead letters, of any group, that `group` has neither settled nor redriven."""
        await catch_up(self._connection, deadline)
        keys = self._partitions_of(dead_letters_of(topics, self._connection.view.topics))
        found = await calls.describe(self._connection, group, dict.fromkeys(keys), deadline)
        return sum(answer.dead_here - _unsettled_count(answer) for answer in found.values())


def _merge_workers(answers: Iterable[Any]) -> tuple[QueueWorker, ...]:
    """Merge the workers that the partitions report, listing each worker once."""
    leased: Counter[str] = Counter()
    found: dict[str, Any] = {}
    for answer in answers:
        for each in answer.workers:
            leased[each.worker_id] += each.leased
            found[each.worker_id] = each
    return tuple(
        QueueWorker(
            id=name,
            client_id=found[name].client_id,
            address=found[name].address,
            concurrency=found[name].concurrency,
            leased=leased[name],
            order=_ORDERS.get(found[name].order),
            retries=_retry_delays(found[name]),
            rate=found[name].rate or None,
            fair=found[name].fair or None,
            process=found[name].process,
        )
        for name in sorted(found)
    )


def _retry_delays(worker: Any) -> tuple[float, ...] | None:
    if not worker.HasField("retries"):
        return None
    return tuple(delay / 1000 for delay in worker.retries.delays_ms)


def _unsettled_count(answer: Any) -> int:
    """Return the number of unsettled messages in a partition's answer."""
    return int(answer.ready + answer.leased + answer.waiting)
