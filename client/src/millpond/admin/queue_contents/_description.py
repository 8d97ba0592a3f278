"""The `client.admin` method that counts a work queue's messages, and lists its workers and blocked keys."""

from __future__ import annotations

import heapq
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
from millpond._transport.admin.selections import count_selected, list_selected
from millpond._transport.admin.work import Wait
from millpond.admin.queue_contents._search import (
    STATES,
    QueueMessage,
    QueueSearch,
    State,
    _FoundMessage,
    checked_selection,
)
from millpond.admin.queues import Order
from millpond.wire.as_dict import AsDict
from millpond.wire.companions import Priority, companion
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import Forbidden
from millpond.wire.rate_topics import group_in
from millpond.wire.records.record import TopicPartition
from millpond.wire.selections import Selection

BLOCKED_MAX: Final = 10
"""The most blocked keys that a description names."""
_MAY_BLOCK: Final[tuple[State, ...]] = ("ready", "waiting")
"""A message that waits for a limit counts as ready."""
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
    """A key of an ordered queue whose first message has to wait, and holds up the others."""

    key: bytes | None
    waits_for: Wait
    """What the message waits for: its next attempt after a failure (`"retry"`) or a release (`"delay"`), a
    token or slot (`"limit"`), a retry or skip after its final failure (`"operator"`), or the end of its
    key's pause (`"resume"`).
    """
    id: str
    """The ID of the message."""
    partition: TopicPartition
    """The partition of its record."""
    offset: int
    """The offset of its record."""
    timestamp: int
    """When the message was written, in milliseconds since the Unix epoch."""
    attempts: int
    """The number of failed attempts."""
    reason: str
    """Why the latest attempt failed."""
    due: int | None
    """The time of the next attempt, in milliseconds since the Unix epoch, or `None` if that is not known."""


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
    """In an ordered queue, the first ten keys that `blocked_keys` lists. With `keys`, it includes those that
    are paused and have messages. Empty if the caller may not read the topic.
    """
    blocked_keys: int = 0
    """The number of blocked keys."""
    paused_keys: int = 0
    """The number of keys in the whole queue that `pause_queue` has paused."""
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
            keys: Restrict `ready`, `leased`, `waiting`, `dead`, `oldest_seconds`, `reasons`, `blocked` and
                `blocked_keys` to the present messages with these keys.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
        """
        suffix = None if priority is None else companion("", priority)
        selection = checked_selection(STATES, keys=keys)
        deadline = self._connection.deadline(in_seconds(timeout))
        queue = await self._require_queue(topic, group, deadline)
        roots = await self._root_topics(topic, group, deadline, "describe")
        known = self._connection.view.topics
        counted = [
            name for root in roots for name in tiers(root, known) if suffix in (None, name.removeprefix(root))
        ]
        dead = dead_letters_of(counted, known)
        partitions = self._partitions_of((*counted, *dead))
        ends = dict.fromkeys(partitions, None if keys is None else 0)
        found = await calls.describe(self._connection, group, ends, deadline)
        oldest = {key: it.oldest_offset for key, it in found.items() if it.HasField("oldest_offset")}
        counts: Counter[str] = Counter()
        reasons: Counter[str] = Counter()
        for key, answer in found.items():
            for name in ("ready", "leased", "waiting", "expired", "blocked_keys"):
                counts[name] += getattr(answer, name)
            # Dead letters that were redriven count in their present state, and no longer as dead.
            counts["dead"] += -answer.settled - _unsettled_count(answer) if key.topic in dead else answer.dead
            counts["dead_max"] += answer.dead_here - (_unsettled_count(answer) if key.topic in dead else 0)
            reasons.update(answer.reasons)
        has_deleted = any(answer.trimmed for key, answer in found.items() if key.topic in dead)
        # A queue that keeps no dead letters counts the messages that it has dropped.
        lacks_letters = queue.settings.dead_letter and counts["dead"] > counts["dead_max"]
        if (has_deleted or lacks_letters) and keys is None:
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
        selected: dict[TopicPartition, Selection] = {}
        if keys is not None:
            selected = {
                k: it
                for k, it in (await self._selections(topic, group, selection, deadline)).items()
                if k in found
            }
            by_state, reasons, oldest = await count_selected(self._connection, group, selected, deadline)
            for state in STATES:
                counts[state] = by_state[state]
        questions = [OffsetQuestion(known[it.topic], it.partition, next_offset=oldest[it]) for it in oldest]
        ages = await list_offsets(self._connection, questions, deadline)
        asked = {queue.settings.order, *(member.order for member in members)}
        order = next((each for each in reversed([*_ORDERS.values()]) if each in asked), None)
        blocked: list[BlockedKey] = []
        if keys is not None and order is not None and oldest:
            blocking = {key: selected[key]._replace(states=_MAY_BLOCK, only_blocking=True) for key in oldest}
            blocked = await self._find_blocked_keys(group, blocking, deadline)
            counts["blocked_keys"] = len(blocked)
        elif counts["blocked_keys"]:
            first = Selection(_MAY_BLOCK, only_blocking=True, limit=BLOCKED_MAX)
            blocking = {
                k: first._replace(dead_letters_of=group if k.topic in dead else "")
                for k, it in found.items()
                if it.blocked_keys
            }
            with suppress(Forbidden):  # counting needs no permission to read
                blocked = await self._find_blocked_keys(group, blocking, deadline)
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
            blocked=tuple(blocked[:BLOCKED_MAX]),
            blocked_keys=counts["blocked_keys"],
            paused_keys=queue.settings.paused_keys,
            order=order or "none",
        )

    async def blocked_keys(
        self,
        topic: str,
        group: str,
        *,
        limit: int = 100,
        after: Mapping[TopicPartition, int] | None = None,
        timeout: Duration | None = None,
    ) -> list[BlockedKey]:
        """List the blocked keys of an ordered queue, starting with the one whose first message is oldest.

        `paused_keys` lists the keys that `pause_queue` has paused.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            limit: The maximum number of keys to return.
            after: The offset to start at in each partition. To get the next page, pass the offset after the
                last one returned from each.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
        """
        deadline = self._connection.deadline(in_seconds(timeout))
        selection = checked_selection(_MAY_BLOCK, limit=limit)._replace(only_blocking=True)
        selected = await self._selections(topic, group, selection, deadline, after=after)
        found = await calls.describe(self._connection, group, dict.fromkeys(selected, 0), deadline)
        ordered = {key: it for key, it in selected.items() if found[key].ordered}
        return (await self._find_blocked_keys(group, ordered, deadline))[:limit]

    async def _find_blocked_keys(
        self, group: str, blocking: Mapping[TopicPartition, Selection], deadline: Deadline
    ) -> list[BlockedKey]:
        """Merge the partitions' blocked keys by age. Each partition's stay in the order of their offsets."""
        by_partition = []
        pages = await list_selected(self._connection, group, blocking, deadline)
        for key, page in pages.items():
            found = (_FoundMessage(key, "waiting", it, bool(blocking[key].dead_letters_of)) for it in page)
            messages = await self._read_messages(found, deadline)
            by_partition.append(sorted(map(_blocked_by, messages), key=lambda it: it.offset))
        return list(heapq.merge(*by_partition, key=lambda it: it.timestamp))

    async def _count_stored_letters(self, topics: Sequence[str], group: str, deadline: Deadline) -> int:
        """Count these topics' dead letters, of any group, that `group` has neither settled nor redriven."""
        await catch_up(self._connection, deadline)
        keys = self._partitions_of(dead_letters_of(topics, self._connection.view.topics))
        found = await calls.describe(self._connection, group, dict.fromkeys(keys), deadline)
        return sum(answer.dead_here - _unsettled_count(answer) for answer in found.values())


def _blocked_by(message: QueueMessage) -> BlockedKey:
    record = message.record
    return BlockedKey(
        key=record.key,
        waits_for=message.waits_for or "key",
        id=message.id,
        partition=TopicPartition(record.topic, record.partition),
        offset=record.offset,
        timestamp=record.timestamp,
        attempts=message.attempts,
        reason=message.reason,
        due=message.due,
    )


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
