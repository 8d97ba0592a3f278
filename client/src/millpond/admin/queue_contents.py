"""The `client.admin` methods that count, inspect, purge and redrive a work queue's messages.

A queue's messages are spread over its *tiers* (the topic itself and its priority topics) and each tier's
dead-letter topic. A redrive copies nothing: it reopens the dead letter in the dead-letter topic. A record
there can therefore be in any state, so every search includes those topics.

A task queue also includes its rate topics, with their own tiers and dead letters (rule J18).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import repeat, zip_longest
from types import MappingProxyType
from typing import Any, Final, Literal, NamedTuple

from millpond._core.admin.found_records import with_epoch
from millpond._core.backoff import Deadline
from millpond._core.queue_messages import Cancellation, MessageStatus, checked_key, checked_keys, checked_wait
from millpond._core.queue_topics import dead_letter, dead_letters_of, place_of, tiers
from millpond._transport.admin import queues as settings
from millpond._transport.admin import single_messages
from millpond._transport.admin import work as calls
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.admin.queue_access import Access, is_permitted
from millpond._transport.admin.work import Listed
from millpond.admin.queues import Order, QueueAdmin, QueueListing
from millpond.consumer import Consumer, Isolation
from millpond.wire.as_dict import AsDict
from millpond.wire.companions import Priority, companion
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import Forbidden, GroupNotEmpty, InvalidConfig, UnknownGroup
from millpond.wire.jobs import is_queue_of_app
from millpond.wire.names import check_group_name
from millpond.wire.ranges import OFFSET_MAX
from millpond.wire.rate_topics import group_in, rate_topics_of
from millpond.wire.records.record import Record, TopicPartition
from millpond.wire.timestamps import milliseconds

State = Literal["ready", "leased", "waiting", "dead"]
"""A message's state: available, held by a worker, waiting for its next attempt, or dead-lettered."""
STATES: Final[tuple[State, ...]] = ("ready", "leased", "waiting", "dead")
PAGE: Final = 10_000
"""The most messages that one request to a broker lists."""
LETTERS: Final = 1_000
"""The most dead letters that are read in one page."""
SEEK_AFTER: Final = 2_000
"""To skip more records than this, the reader seeks; otherwise it reads through them."""
BUFFER_BYTES: Final = 4 << 20
NAMED_MAX: Final = 5
"""The most workers that an error message names."""
BLOCKED_MAX: Final = 10
"""The most blocked keys that a description names."""
BLOCKED_PAGES: Final = (100, PAGE)
"""The sizes of the pages of a partition's waiting messages in which a description looks for blocked keys.
Dashboards poll for descriptions, so one must not list a whole backlog.
"""
_ORDERS: Final[Mapping[int, Order]] = {1: "key", 2: "strict"}
"""The ordering modes, by the numbers that brokers report."""

Stored = Record[bytes | None, bytes | None]
"""A record whose key and value are not deserialized."""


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


@dataclass(frozen=True, kw_only=True)
class QueueMessage:
    """A message in a work queue, with its delivery state."""

    id: str
    """The message ID, as workers see it."""
    state: State
    attempts: int
    """The number of failed attempts."""
    reason: str
    """Why the latest attempt failed."""
    due: int | None
    """The time of the next attempt, in milliseconds since the Unix epoch, or `None`."""
    worker: str
    """The ID of the worker that holds the message, if any."""
    record: Stored
    """The stored record. For a dead letter, it comes from the dead-letter topic."""


class _MessageFilter(NamedTuple):
    """The criteria of a search for messages, and its deadline."""

    group: str
    since_ms: int | None
    reason: str | None
    id: str | None
    limit: int | None
    deadline: Deadline
    after: Mapping[TopicPartition, int] = MappingProxyType({})
    """The offset at which the search starts in each partition."""
    access: Access = "view"
    """Rate topics are included only if the caller has this access to them."""
    keys: frozenset[bytes] | None = None
    """All leaders are asked where these are, since a producer may have chosen any partition."""
    only_awaiting_retry: bool = False

    def matches(self, message_id: str, listed: Listed) -> bool:
        """Whether a message has the requested id and failure. Its time and key are checked elsewhere."""
        if self.only_awaiting_retry and not listed.awaits_retry:
            return False
        return self.id in (None, message_id) and (self.reason is None or self.reason in listed.reason)

    def has_key_of(self, record: Stored) -> bool:
        """Whether a record has one of the requested keys."""
        return self.keys is None or record.key in self.keys


class _FoundMessage(NamedTuple):
    key: TopicPartition
    state: State
    listed: Listed
    id: str


class QueueContents(QueueAdmin):
    """Methods to inspect, cancel, purge and redrive the messages in work queues."""

    _includes_rate_topics = True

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

    async def delete_queue(self, topic: str, group: str, *, timeout: Duration | None = None) -> None:
        """Delete a queue's settings and its record of which messages are settled.

        The queue must have no workers. Messages and dead letters stay in their topics, and a worker that
        connects later starts from scratch.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            GroupNotEmpty: The queue has workers. The error names workers to stop first.
            InvalidRequest: The queue is a task queue, whose finished jobs would run again.
        """
        deadline = self._connection.deadline(timeout)
        await catch_up(self._connection, deadline)
        await self._require_queue(topic, group, deadline)
        roots = await self._root_topics(topic, group, deadline, "change")
        names = [name for root in roots for name in tiers(root, self._connection.view.topics)]
        keys = self._partitions_of((*names, *dead_letters_of(names, self._connection.view.topics)))
        found = await calls.describe(self._connection, group, dict.fromkeys(keys), deadline)
        if members := _merge_workers(found.values()):
            some = ", ".join(f"{each.client_id or each.id} at {each.address}" for each in members[:NAMED_MAX])
            more = f" and {len(members) - NAMED_MAX} more" if len(members) > NAMED_MAX else ""
            raise GroupNotEmpty(group=group, members=f"{some}{more}")
        # The main topic comes last, so that an interrupted call can be repeated.
        for root in reversed(roots):
            await settings.delete_queue(self._connection, root, group_in(root, group), deadline)

    async def peek(
        self,
        topic: str,
        group: str,
        *,
        state: State = "ready",
        since: int | datetime | None = None,
        reason: str | None = None,
        keys: Iterable[bytes] | None = None,
        limit: int = 100,
        after: Mapping[TopicPartition, int] | None = None,
        timeout: Duration | None = None,
    ) -> list[QueueMessage]:
        """List a queue's messages without leasing them.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            state: List only messages in this state.
            since: Only messages written (or dead-lettered) at or after this time: a timezone-aware
                `datetime`, or milliseconds since the Unix epoch.
            reason: Only messages whose latest failure reason contains this text.
            keys: Only messages with one of these keys.
            limit: The maximum number of messages to return.
            after: The offset to start at in each partition. To get the next page, pass the offset after the
                last message returned from each.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Returns:
            The first matches from each partition, sorted by timestamp.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
        """
        timeout = in_seconds(timeout)
        wanted = self._make_filter(group, since, reason, None, keys=keys, limit=limit, timeout=timeout)
        wanted = wanted._replace(after=after or {})
        found = await self._find_messages(topic, (_checked_state(state),), wanted)
        return await self._read_messages(found, wanted.deadline)

    async def _read_messages(self, found: Iterable[_FoundMessage], deadline: Deadline) -> list[QueueMessage]:
        """Return these messages with their records, sorted by timestamp."""
        by_partition: dict[TopicPartition, dict[int, _FoundMessage]] = {}
        for each in found:
            by_partition.setdefault(each.key, {})[each.listed.offset] = each
        messages = [
            _to_queue_message(of_it[record.offset], record)
            for key, of_it in by_partition.items()
            for record in await self._read_records(key, sorted(of_it), deadline)
        ]
        return sorted(messages, key=lambda message: message.record.timestamp)

    async def find_message(
        self, topic: str, group: str, *, key: bytes, timeout: Duration | None = None
    ) -> MessageStatus | None:
        """Look up a message and its state by key.

        The lookup covers all priorities and the dead letters. It finds any message whose send was
        acknowledged before the call, however long the queue is, even if the group has never had a worker. If
        several messages have the key, it takes the newest from each partition and prefers an unsettled one.

        In each partition, it covers the unsettled messages and the million before them, up to 16 million in
        total. From the first call on, leaders use four bytes of memory for each of these messages.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            key: The key that the message was sent with.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Returns:
            The message and its state, or `None` if no message has the key.

        Raises:
            UnknownTopic: The topic does not exist.
        """
        check_group_name(group)
        deadline = self._connection.deadline(timeout)
        topic, group = await self._queue_with_key(topic, group, checked_key(key), deadline)
        return await single_messages.find(self._connection, topic, group, checked_key(key), deadline)

    async def cancel_message(
        self, topic: str, group: str, *, key: bytes, wait: Duration = 2.0, timeout: Duration | None = None
    ) -> Cancellation | None:
        """Cancel a message by key, for this group only.

        This cancels the message that `find_message` returns. If no handler has started it, none ever will. If
        a handler is running, `message.is_cancelled` becomes true, an `async` handler is cancelled, and a pool
        process is killed.

        Just after a failover, it can take ten seconds to learn whether a worker holds the message.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            key: The key that the message was sent with.
            wait: Maximum seconds to wait for a running handler to stop.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Returns:
            The outcome, or `None` if no message has the key.

        Raises:
            UnknownTopic: The topic does not exist.
        """
        check_group_name(group)
        deadline = self._connection.deadline(timeout)
        topic, group = await self._queue_with_key(topic, group, checked_key(key), deadline)
        return await single_messages.cancel(
            self._connection, topic, group, checked_key(key), wait_s=checked_wait(wait), deadline=deadline
        )

    async def redrive(
        self,
        topic: str,
        group: str,
        *,
        since: int | datetime | None = None,
        reason: str | None = None,
        keys: Iterable[bytes] | None = None,
        limit: int | None = None,
        id: str | None = None,  # noqa: A002 - as messages call it
        key: bytes | None = None,
        dry_run: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Redeliver dead letters to the queue's workers.

        Without filters, all of the queue's dead letters are redriven. Nothing is copied, and other groups do
        not receive them. A message that fails permanently again becomes a dead letter again. In an
        ordered queue, a key's redriven messages run one at a time, in the order in which they failed.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            since: Only messages dead-lettered at or after this time: a timezone-aware `datetime`, or
                milliseconds since the Unix epoch.
            reason: Only messages whose latest failure reason contains this text.
            keys: Only messages with one of these keys.
            limit: The maximum number of messages to redrive. `None` means no limit.
            id: Only the message with this ID, such as `emails-0-17`.
            key: Redrive only the message that `find_message` returns for this key, without reading the other
                dead letters. Cannot be combined with another filter.
            dry_run: Count the messages without changing anything.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Returns:
            The number of messages that were redriven, or would be in a dry run.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            InvalidConfig: `key` is combined with another filter, `id` is not a message ID, or `limit` is
                below 1.
        """
        timeout = in_seconds(timeout)
        wanted = self._make_filter(
            group, since, reason, id, keys=keys, limit=limit, timeout=timeout, changes=not dry_run
        )
        if key is not None:
            if (since, reason, keys, limit, id) != (None, None, None, None, None):
                raise InvalidConfig(
                    key="key", reason="cannot be combined with since, reason, keys, limit or id"
                )
            topic, group = await self._queue_with_key(topic, group, checked_key(key), wanted.deadline)
            return await single_messages.redrive(
                self._connection, topic, group, checked_key(key), wanted.deadline, dry_run=dry_run
            )
        found = await self._find_messages(topic, ("dead",), wanted)
        return await self._settle_or_redrive(found, wanted, reopen=True, dry_run=dry_run)

    async def purge(
        self,
        topic: str,
        group: str,
        *,
        state: State | None = None,
        since: int | datetime | None = None,
        reason: str | None = None,
        keys: Iterable[bytes] | None = None,
        limit: int | None = None,
        id: str | None = None,  # noqa: A002 - as messages call it
        dry_run: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Discard a queue's messages by settling them unprocessed.

        Other groups still receive the messages.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            state: Purge only messages in this state. `None` purges every state except `"dead"`.
            since: Only messages written (or dead-lettered) at or after this time: a timezone-aware
                `datetime`, or milliseconds since the Unix epoch.
            reason: Only messages whose latest failure reason contains this text.
            keys: Only messages with one of these keys.
            limit: The maximum number of messages to purge. `None` means no limit.
            id: Only the message with this ID, such as `emails-0-17`.
            dry_run: Count the messages without changing anything.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Returns:
            The number of messages that were purged, or would be in a dry run.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            InvalidConfig: `state` is unknown, `id` is not a message ID, or `limit` is below 1.
        """
        timeout = in_seconds(timeout)
        wanted = self._make_filter(
            group, since, reason, id, keys=keys, limit=limit, timeout=timeout, changes=not dry_run
        )
        if state is None and (reason, keys, id, limit) == (None, None, None, None):
            return await self._purge_all(topic, wanted, dry_run=dry_run)
        states = STATES[:-1] if state is None else (_checked_state(state),)
        found = await self._find_messages(topic, states, wanted)
        return await self._settle_or_redrive(found, wanted, reopen=False, dry_run=dry_run)

    async def _purge_all(self, topic: str, wanted: _MessageFilter, *, dry_run: bool) -> int:
        """Purge whole offset ranges without listing their messages, of which there may be millions."""
        group = wanted.group
        deadline = wanted.deadline
        queue = await self._require_queue(topic, group, deadline)
        keys = self._partitions_of(await self._tiers_of(topic, group, deadline, wanted.access))
        if queue.settings.filter:
            await calls.wait_for_filter(self._connection, group, keys, deadline)
        starts = await self._start_offsets(keys, wanted)
        # Redriven dead letters are listed one by one, since all groups share the dead-letter topic.
        redriven = await self._find_messages(topic, STATES[:-1], wanted, letters_only=True)
        count = await self._settle_or_redrive(redriven, wanted, reopen=False, dry_run=dry_run)
        if not dry_run:
            ranges = {key: [(starts[key], OFFSET_MAX)] for key in keys}
            return count + await calls.change(self._connection, group, ranges, deadline, reopen=False)
        whole, before = await asyncio.gather(
            calls.describe(self._connection, group, dict.fromkeys(keys), deadline),
            calls.describe(self._connection, group, starts, deadline),
        )
        return (
            count + sum(map(_unsettled_count, whole.values())) - sum(map(_unsettled_count, before.values()))
        )

    async def _settle_or_redrive(
        self, found: Sequence[_FoundMessage], wanted: _MessageFilter, *, reopen: bool, dry_run: bool
    ) -> int:
        seen = [calls.Seen(each.key, each.listed.offset, each.listed.leader_epoch) for each in found]
        if dry_run:
            return len({(each.key, each.offset) for each in seen})
        are_dead = all(each.state == "dead" for each in found)
        return await calls.change_seen(
            self._connection, wanted.group, seen, wanted.deadline, reopen=reopen, spares_redriven=are_dead
        )

    # --- finding messages -----------------------------------------------------------------------------

    def _make_filter(
        self,
        group: str,
        since: int | datetime | None,
        reason: str | None,
        message_id: str | None,
        *,
        keys: Iterable[bytes] | None = None,
        limit: int | None,
        timeout: float | None,
        changes: bool = False,
    ) -> _MessageFilter:
        if message_id is not None and place_of(message_id) is None:
            raise InvalidConfig(
                key="id", reason=f"{message_id!r} is not the id of a message, such as emails-0-17"
            )
        if limit is not None and limit < 1:
            raise InvalidConfig(key="limit", reason=f"must be at least 1, not {limit}")
        since_ms = None if since is None else milliseconds(since, "since")
        deadline = self._connection.deadline(timeout)
        access: Access = "change" if changes else "view"
        return _MessageFilter(
            group, since_ms, reason, message_id, limit, deadline, access=access, keys=checked_keys(keys)
        )

    async def _require_queue(self, topic: str, group: str, deadline: Deadline) -> QueueListing:
        check_group_name(group)
        for queue in await self.list_queues(topic, timeout=self._connection.left_s(deadline)):
            if queue.group == group:
                return queue
        raise UnknownGroup(group=group)

    async def _root_topics(
        self, topic: str, group: str, deadline: Deadline, access: Access = "view"
    ) -> list[str]:
        """Return a queue's main topic, and then the rate topics to which the caller has this access."""
        if not (self._includes_rate_topics and group == topic and is_queue_of_app(topic)):
            return [topic]
        await catch_up(self._connection, deadline)  # a rate topic may be new
        listed = await settings.list_queues(self._connection, deadline)
        names = {queue.topic for queue in listed.queues if queue.group == queue.topic}
        rated = rate_topics_of(topic, names & self._connection.view.topics.keys())
        return [topic, *[it for it in rated if await is_permitted(self._connection, it, access, deadline)]]

    async def _tiers_of(
        self, topic: str, group: str, deadline: Deadline, access: Access = "view"
    ) -> list[str]:
        roots = await self._root_topics(topic, group, deadline, access)
        return [name for root in roots for name in tiers(root, self._connection.view.topics)]

    async def _queue_with_key(
        self, topic: str, group: str, key: bytes, deadline: Deadline
    ) -> tuple[str, str]:
        """Return the rate topic that has a message with this key, and its group; or else the given ones."""
        _, *rate_topics = await self._root_topics(topic, group, deadline)
        for name in rate_topics:
            if await single_messages.find(self._connection, name, name, key, deadline) is not None:
                return name, name
        return topic, group

    def _partitions_of(self, topics: Iterable[str]) -> list[TopicPartition]:
        known = self._connection.view.topics
        return [
            TopicPartition(name, number) for name in topics for number in range(len(known[name].partitions))
        ]

    async def _start_offsets(
        self, keys: Sequence[TopicPartition], wanted: _MessageFilter
    ) -> dict[TopicPartition, int]:
        """Return the first offset in each partition that satisfies `since_ms` and `after`."""
        starts = {key: wanted.after.get(key, 0) for key in keys}
        if wanted.since_ms is None:
            return starts
        known = self._connection.view.topics
        questions = [OffsetQuestion(known[key.topic], key.partition, wanted.since_ms) for key in keys]
        answers = await list_offsets(self._connection, questions, wanted.deadline)
        return {key: max(answer.of_time, starts[key]) for key, answer in answers.items()}

    async def _find_messages(
        self, topic: str, states: Sequence[State], wanted: _MessageFilter, *, letters_only: bool = False
    ) -> list[_FoundMessage]:
        """Return the messages in these states that match the filter.

        The result takes one message from each partition in turn, so that the partitions share the limit.
        `letters_only`: search only the dead-letter topics.
        """
        await self._require_queue(topic, wanted.group, wanted.deadline)
        names = await self._tiers_of(topic, wanted.group, wanted.deadline, wanted.access)
        if "dead" in states:
            await calls.wait_for_letters(
                self._connection, wanted.group, self._partitions_of(names), wanted.deadline
            )
        known = self._connection.view.topics
        searched = None
        if wanted.keys is not None:
            searched = await single_messages.partitions_with(
                self._connection,
                [*names, *dead_letters_of(names, known)],
                wanted.group,
                wanted.keys,
                wanted.deadline,
            )
        found = []
        for state in states:
            keys = [] if state == "dead" or letters_only else self._partitions_of(names)
            if wanted.id is not None:
                keys = [key for key in keys if key == _parse_message_id(wanted.id)[0]]
            # The dead-letter topics are always searched: a redriven dead letter can be in any state.
            letters = self._partitions_of(dead_letters_of(names, known))
            keys = [key for key in (*keys, *letters) if searched is None or key in searched]
            starts = await self._start_offsets(keys, wanted)
            for key, start in starts.items():
                found.append(
                    await self._find_in_partition(key, state, start, wanted, has_letters=key in letters)
                )
        return [each for turn in zip_longest(*found) for each in turn if each is not None][: wanted.limit]

    async def _find_in_partition(
        self,
        key: TopicPartition,
        state: State,
        start: int,
        wanted: _MessageFilter,
        *,
        has_letters: bool,
        sizes: Iterable[int] | None = None,
    ) -> list[_FoundMessage]:
        """Return the matching messages of one partition from `start` on. `has_letters`: the partition belongs
        to a dead-letter topic. `sizes`: search only as far as pages of these sizes reach.
        """
        found: list[_FoundMessage] = []
        usual_size = PAGE
        is_dead = state == "dead"
        if has_letters:
            usual_size = LETTERS
        elif wanted.id is not None:
            sizes = (1,)
            start = max(start, _parse_message_id(wanted.id)[1])
        elif wanted.limit is not None and wanted.keys is None:
            usual_size = min(PAGE, wanted.limit)
        for size in sizes or repeat(usual_size):
            page = await calls.list_page(
                self._connection,
                wanted.group,
                key,
                state=state,
                start=start,
                limit=size,
                # The reason of a dead letter is in its record's headers, so the broker cannot filter by it.
                reason="" if is_dead else wanted.reason or "",
                deadline=wanted.deadline,
            )
            matching = self._matching_dead_letters if has_letters else self._matching_messages
            found += await matching(key, state, page, wanted)
            if len(page) < size or (wanted.limit is not None and len(found) >= wanted.limit):
                break
            start = page[-1].offset + 1
        return found[: wanted.limit]

    async def _matching_messages(
        self, key: TopicPartition, state: State, page: Sequence[Listed], wanted: _MessageFilter
    ) -> list[_FoundMessage]:
        """Return the page's matching messages. Their records are read only to check their keys."""
        passing = {each.offset: each for each in page if wanted.matches(_message_id(key, each.offset), each)}
        offsets = list(passing)
        if wanted.keys is not None:
            records = await self._read_records(key, offsets, wanted.deadline)
            offsets = [record.offset for record in records if wanted.has_key_of(record)]
        return [_FoundMessage(key, state, passing[offset], _message_id(key, offset)) for offset in offsets]

    async def _matching_dead_letters(
        self, key: TopicPartition, state: State, page: Sequence[Listed], wanted: _MessageFilter
    ) -> list[_FoundMessage]:
        """Return the page's matching dead letters of this group. All groups share the dead-letter topic."""
        found = []
        by_offset = {each.offset: each for each in page}
        for record in await self._read_records(key, list(by_offset), wanted.deadline):
            letter = dead_letter(record, self._connection.view.full_name(""))
            if letter is None or letter.group != group_in(key.topic, wanted.group):
                continue
            listed = by_offset[record.offset]
            if state == "dead":
                listed = Listed(record.offset, letter.attempts, letter.reason, 0, "", listed.leader_epoch)
            if wanted.matches(letter.id, listed) and wanted.has_key_of(record):
                found.append(_FoundMessage(key, state, listed, letter.id))
        return found

    async def _read_records(
        self,
        key: TopicPartition,
        offsets: Sequence[int],
        deadline: Deadline,
        *,
        isolation: Isolation = "committed",
    ) -> list[Stored]:
        """Read the records at these sorted offsets, except those that retention has deleted."""
        if not offsets:
            return []
        found: list[Stored] = []
        wanted = frozenset(offsets)
        async with Consumer[bytes | None, bytes | None](
            self._connection,
            key.topic,
            partitions=(key.partition,),
            start=offsets[0],
            stop=OFFSET_MAX,  # stops at the end; "end" would also adjust it to transactions
            buffer_bytes=BUFFER_BYTES,
            isolation=isolation,
            trouble_timeout=max(0.001, self._connection.left_s(deadline)),
        ) as consumer:
            position = offsets[0]
            for offset in offsets:
                if offset > position + SEEK_AFTER:
                    await consumer.seek(*key, offset=offset)
                while position <= offset:
                    record = await anext(consumer, None)
                    if record is None:
                        return found
                    position = record.offset + 1
                    if record.offset in wanted:
                        found.append(record)
        return found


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


def _parse_message_id(message_id: str) -> tuple[TopicPartition, int]:
    place = place_of(message_id)
    assert place is not None, "it was checked"
    return place


def _message_id(key: TopicPartition, offset: int) -> str:
    return f"{key.topic}-{key.partition}-{offset}"


def _to_queue_message(found: _FoundMessage, record: Stored) -> QueueMessage:
    return QueueMessage(
        id=found.id,
        state=found.state,
        attempts=found.listed.failures,
        reason=found.listed.reason,
        due=found.listed.due or None,
        worker=found.listed.worker,
        record=with_epoch(record, found.listed.leader_epoch),
    )


def _checked_state(state: State) -> State:
    if state not in STATES:
        raise InvalidConfig(key="state", reason=f"{state!r} is not one of {', '.join(STATES)}")
    return state
