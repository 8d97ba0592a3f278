"""The `client.admin` method that reports where a message is and what it is waiting for.

It does not require tracing: the result is derived from logs, high watermarks, committed offsets, work queue
state, dead letters and schedules.
"""

from __future__ import annotations

import asyncio
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Any, Final, Literal, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import PartitionView, TopicView
from millpond._core.queue_topics import dead_letter, dead_letters, owner_of, place_of, tiers
from millpond._transport.admin import groups as group_calls
from millpond._transport.admin import work as calls
from millpond._transport.admin.offsets import (
    OffsetAnswer,
    OffsetQuestion,
    check_partition,
    list_offsets,
    out_of_range,
)
from millpond._transport.admin.work import Listed
from millpond.admin.groups import GroupAdmin
from millpond.admin.queue_contents import QueueContents
from millpond.admin.queue_contents._search import BUFFER_BYTES, State, Stored
from millpond.admin.queues import QueueListing
from millpond.consumer import Consumer
from millpond.schedules import ScheduleAdmin
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.durations import Duration
from millpond.wire.errors import (
    Forbidden,
    InvalidRequest,
    OperationTimeout,
    UnknownGroup,
)
from millpond.wire.rate_topics import rate_topics_of
from millpond.wire.records.record import TopicPartition

AT_ONCE: Final = 16
"""The most groups that are described concurrently."""
SCHEDULED_MAX: Final = 10_000
"""The most scheduled messages that brokers list."""
FIRST_SEARCH_RECORDS: Final = 200
"""How many records at the end of a partition are searched for a key first. Each further step goes back four
times as far. The first step is short because each record may be a batch of its own, which takes about a
kilobyte in the broker and in the client while it is read.
"""
SEARCH_RECORDS_MAX: Final = 1_000_000
"""The most records that one step of that search reads."""
CLOCKS_APART_MS: Final = 60_000
"""How far the clock of a producer may be ahead of that of a broker."""
NOT_READABLE: Final = "it cannot be read yet"
_STATES_IN_ORDER: Final[tuple[State, ...]] = ("ready", "leased", "waiting", "dead")
"""Message states in the order of their transitions, so that a message that moves on meanwhile is found."""


@dataclass(frozen=True, kw_only=True)
class GroupTrace:
    """A consumer group's progress on one message."""

    group: str
    state: Literal["read", "unread"]
    """`"read"` once the group has committed an offset past the message."""
    before: int = 0
    """For an unread message, the number of offsets that the group must commit first."""
    member: str = ""
    """For an unread message, the consumer that reads its partition, if any."""
    why: str = ""
    """What an unread message is waiting for."""


@dataclass(frozen=True, kw_only=True)
class QueueTrace:
    """The state of one message in a work queue."""

    group: str
    state: Literal["ready", "leased", "waiting", "dead", "settled"]
    before: int = 0
    """The number of messages that will be delivered first."""
    attempts: int = 0
    """The number of failed attempts."""
    reason: str = ""
    """Why the latest attempt failed."""
    due: int | None = None
    """The time of the next attempt, in milliseconds since the Unix epoch, or `None`."""
    worker: str = ""
    """The worker that holds the message, if any."""
    dead_letter: str = ""
    """The location of the message's dead letter, if any, such as `emails.dlq-0-4`."""
    why: str = ""
    """What the message is waiting for."""


@dataclass(frozen=True, kw_only=True)
class MessageTrace:
    """Where a message is: its state in the log, in consumer groups and in work queues.

    `state` is one of:

    - `"scheduled"`: It is not in the log yet, and has no partition or offset.
    - `"replicating"`: It is in the log, but consumers cannot read it yet.
    - `"replicated"`: Consumers can read it, unless an open transaction blocks them.
    - `"aborted"`: It was part of an aborted transaction, and is never delivered.
    - `"deleted"`: It is no longer in the log.
    """

    id: str
    topic: str
    state: Literal["scheduled", "replicating", "replicated", "aborted", "deleted"]
    partition: int | None = None
    offset: int | None = None
    why: str = ""
    """What the message is waiting for, or what deleted it."""
    leader: int | None = None
    """The ID of the broker that leads the partition."""
    in_sync: tuple[int, ...] = ()
    """The broker IDs of the partition's in-sync replicas."""
    record: Stored | None = None
    """The stored record, or `None` if it cannot be read."""
    received: int | None = None
    """When the leader received the message, in milliseconds since the Unix epoch. `None` unless the message
    is in one of the leader's last 10,000 batches.
    """
    acknowledged_ms: float | None = None
    """How long the leader took to acknowledge the message after receiving it. `None` unless the message is in
    one of the leader's last 10,000 batches.
    """
    groups: tuple[GroupTrace, ...] = ()
    """The progress of each consumer group that reads the topic."""
    queues: tuple[QueueTrace, ...] = ()
    """The message's state in each of the topic's work queues."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON, without the record."""
        record = self.record
        return {
            "id": self.id,
            "topic": self.topic,
            "partition": self.partition,
            "offset": self.offset,
            "state": self.state,
            "why": self.why,
            "timestamp": None if record is None else record.timestamp,
            "received": self.received,
            "acknowledged_ms": self.acknowledged_ms,
            "leader": self.leader,
            "in_sync": list(self.in_sync),
            "groups": [asdict(group) for group in self.groups],
            "queues": [asdict(queue) for queue in self.queues],
        }


class _MessageLocation(NamedTuple):
    """A message's partition and offset, with the topic's metadata and the offsets of that log."""

    key: TopicPartition
    offset: int
    topic: TopicView
    log: OffsetAnswer

    @property
    def id(self) -> str:
        return _message_id(self.key, self.offset)

    @property
    def partition(self) -> PartitionView:
        return self.topic.partitions[self.key.partition]


class MessageTraces(GroupAdmin, QueueContents, ScheduleAdmin):
    """A method to find out where a message is and what it is waiting for."""

    async def trace(
        self,
        topic: str,
        partition: int | None = None,
        offset: int | None = None,
        *,
        key: bytes | str | None = None,
        id: str | None = None,  # noqa: A002 - as messages call it
        timeout: Duration | None = None,
    ) -> MessageTrace:
        """Report where a message is and what it is waiting for.

        The result says whether the message is replicated and, for each consumer group and work queue, whether
        it was delivered, settled or dead-lettered. Groups that the caller lacks permission to see are
        omitted. A message that has expired, or that is older than a queue, shows as `"settled"` in that
        queue.

        Identify the message by `partition` and `offset`, by `key`, or by `id`. If it is a dead letter, the
        original message is traced.

        Args:
            topic: The name of the topic. Alternatively, pass only a message ID here, such as `emails-0-17`.
            partition: The message's partition. Requires `offset`.
            offset: The message's offset. Requires `partition`.
            key: Trace the newest message with this key.
            id: A message ID as workers see it, such as `emails-0-17`, or the ID of a scheduled message.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            OffsetOutOfRange: No record has that offset yet.
            InvalidRequest: No message was found for the key or ID.
        """
        deadline = self._connection.deadline(timeout)
        if (partition is None) != (offset is None) or [offset, key, id].count(None) < 2:
            raise TypeError("trace() takes a partition and an offset, key=, id=, or only the id of a message")
        if partition is None and key is None:
            place = place_of(topic if id is None else id)
            if place is None or (
                id is not None and not await self._belongs_to_queue(place[0].topic, topic, deadline)
            ):
                return await self._trace_scheduled(topic, id, deadline)
            (topic, partition), offset = place
        elif key is not None:
            found = await self._find_newest_with_key(
                topic, key.encode() if isinstance(key, str) else key, deadline
            )
            topic, partition, offset = found[:3]
        assert partition is not None, "a partition was given or found"
        assert offset is not None, "likewise"
        try:
            async with asyncio.timeout_at(deadline.at):
                return await self._trace(TopicPartition(topic, partition), offset, deadline)
        except OperationTimeout:
            raise
        except TimeoutError:
            what = f"following {topic}-{partition}-{offset}"
            raise OperationTimeout(what=what, timeout=deadline.timeout) from None

    async def _trace(self, key: TopicPartition, offset: int, deadline: Deadline) -> MessageTrace:
        view = await self._connection.topic(key.topic, deadline)
        check_partition(view, key.partition)
        question = OffsetQuestion(view, key.partition, written=(offset,), uncommitted=True)
        log = (await list_offsets(self._connection, [question], deadline))[key]
        if not 0 <= offset < log.log_end:
            raise out_of_range(key, offset, log.log_start, log.log_end)
        # From here on, `place.log.high_watermark` is where readers stop: before any open transaction.
        readable = log.last_stable
        place = _MessageLocation(key, offset, view, log._replace(high_watermark=readable))
        record = None
        if log.log_start <= offset < readable:
            record = next(iter(await self._read_records(key, [offset], deadline)), None)
            # A record that only a reader of uncommitted records sees belongs to an aborted transaction.
            if record is None and await self._read_records(key, [offset], deadline, isolation="uncommitted"):
                return MessageTrace(
                    id=place.id,
                    topic=key.topic,
                    state="aborted",
                    partition=key.partition,
                    offset=offset,
                    why="its transaction was aborted: nobody gets it",
                )
        if record is not None and (letter := self._parse_dead_letter(record)) is not None:
            original = place_of(letter.id)
            if original is not None and original[0].topic in self._connection.view.topics:
                return await self._trace(*original, deadline)
        groups, queues = await asyncio.gather(
            self._trace_in_groups(place, deadline), self._trace_in_queues(place, record, deadline)
        )
        state, why = log_state(place.partition, log, offset, has_record=record is not None)
        times = log.written.get(offset)
        return MessageTrace(
            id=place.id,
            topic=key.topic,
            partition=key.partition,
            offset=offset,
            state=state,
            why=why,
            leader=place.partition.leader,
            in_sync=place.partition.isr,
            record=record,
            received=None if times is None else times.received_ms,
            acknowledged_ms=None if times is None else times.acknowledged_ms,
            groups=groups,
            queues=queues,
        )

    # --- which message is meant -------------------------------------------------------------------------

    async def _belongs_to_queue(self, name: str, topic: str, deadline: Deadline) -> bool:
        """Whether `name` is `topic` itself, or one of its priority, rate or dead-letter topics."""
        await self._connection.topic(topic, deadline)
        known = self._connection.view.topics
        roots = (topic, *rate_topics_of(topic, known))
        return any(name in (*tiers(root, known), *dead_letters(root, known)) for root in roots)

    async def _trace_scheduled(self, topic: str, message_id: str | None, deadline: Deadline) -> MessageTrace:
        if message_id is None:
            raise InvalidRequest(reason=f"{topic!r} is not the id of a message, such as emails-0-17")
        left_s = self._connection.left_s(deadline)
        listed = await self.list_scheduled(topic, limit=SCHEDULED_MAX, timeout=left_s)
        if len(listed) == SCHEDULED_MAX and all(each.id != message_id for each in listed):
            found = await self.find_scheduled(topic, message_id, timeout=self._connection.left_s(deadline))
            listed = [] if found is None else [found]
        for each in listed:
            if each.id == message_id:
                why = each.reason or f"it is sent at {_format_time(round(1000 * each.at.timestamp()))}"
                return MessageTrace(id=message_id, topic=topic, state="scheduled", why=why)
        raise InvalidRequest(
            reason=f"no scheduled message {message_id!r} waits; if it was sent, name its key or offset"
        )

    async def _find_newest_with_key(self, topic: str, key: bytes, deadline: Deadline) -> Stored:
        """Return the newest message with this key. Raises InvalidRequest if there is none."""
        await self._connection.topic(topic, deadline)
        names = await self._tiers_of(topic, topic, deadline)
        known = self._connection.view.topics
        own = [TopicPartition(name, known[name].partition_for(key)) for name in names]
        # If the key is not where it hashes to, its producer may have chosen the partition, or the topic has
        # grown since.
        others = [each for each in self._partitions_of(names) if each not in own]
        for partitions in (own, others):
            questions = [OffsetQuestion(known[each.topic], each.partition) for each in partitions]
            logs = await list_offsets(self._connection, questions, deadline)
            looked = [
                await self._find_last_in_partition(each, key, logs[each], deadline) for each in partitions
            ]
            if found := [record for record in looked if record is not None]:
                return max(found, key=lambda record: record.timestamp)
        raise InvalidRequest(reason=f"no message of {topic!r} has the key {key.decode(errors='replace')!r}")

    async def _find_last_in_partition(
        self, partition: TopicPartition, key: bytes, log: OffsetAnswer, deadline: Deadline
    ) -> Stored | None:
        """Return a partition's last record with this key, searching backwards one range at a time."""
        end = log.high_watermark
        size = FIRST_SEARCH_RECORDS
        while end > log.log_start:
            start = max(log.log_start, end - size)
            if (found := await self._find_last_in_range(partition, key, start, end, deadline)) is not None:
                return found
            end = start
            size = min(4 * size, SEARCH_RECORDS_MAX)
        return None

    async def _find_last_in_range(
        self, partition: TopicPartition, key: bytes, start: int, end: int, deadline: Deadline
    ) -> Stored | None:
        found = None
        async with Consumer[bytes | None, bytes | None](
            self._connection,
            partition.topic,
            partitions=(partition.partition,),
            start=start,
            stop=end,
            buffer_bytes=BUFFER_BYTES,
            trouble_timeout=max(0.001, self._connection.left_s(deadline)),
        ) as consumer:
            async for batch in consumer.batches():
                if deadline.expired(self._connection.loop.time()):
                    raise OperationTimeout(what="searching for the key", timeout=deadline.timeout)
                if key in (keys := batch.keys):
                    at = len(keys) - 1 - keys[::-1].index(key)
                    (found,) = batch.slice(at, at + 1).records()
        return found

    # --- consumer groups --------------------------------------------------------------------------------

    async def _trace_in_groups(self, place: _MessageLocation, deadline: Deadline) -> tuple[GroupTrace, ...]:
        turn = asyncio.Semaphore(AT_ONCE)

        async def ask(group: str) -> GroupTrace | None:
            async with turn:
                try:
                    found = await self._ask_coordinator("Describe", group, deadline)
                except (UnknownGroup, Forbidden):
                    return None
            return group_trace(found, (place.topic.topic_id, place.key.partition), place.offset, place.log)

        listed = await self.list_groups(timeout=self._connection.left_s(deadline))
        found = await asyncio.gather(*(ask(each.group) for each in listed))
        return tuple(each for each in found if each is not None)

    # --- work queues ------------------------------------------------------------------------------------

    async def _trace_in_queues(
        self, place: _MessageLocation, record: Stored | None, deadline: Deadline
    ) -> tuple[QueueTrace, ...]:
        owner = owner_of(place.key.topic, self._connection.view.topics)
        listed = await self.list_queues(owner, timeout=self._connection.left_s(deadline))
        found = await asyncio.gather(
            *(self._trace_in_queue(each, place, record, deadline) for each in listed)
        )
        return tuple(each for each in found if each is not None)

    async def _trace_in_queue(
        self, queue: QueueListing, place: _MessageLocation, record: Stored | None, deadline: Deadline
    ) -> QueueTrace | None:
        if place.offset >= place.log.high_watermark:
            return QueueTrace(group=queue.group, state="ready", why=NOT_READABLE)
        try:
            state, listed, known = await self._state_in_queue(queue.group, place.key, place.offset, deadline)
            if state is not None:
                return queue_trace(queue, state, listed, known)
            return await self._trace_settled_or_dead(queue, place, record, deadline)
        except Forbidden:
            return None

    async def _state_in_queue(
        self, group: str, key: TopicPartition, offset: int, deadline: Deadline
    ) -> tuple[State | None, Listed, Any]:
        """Return a message's state (None if it is settled), its listing, and the group's counts of the
        messages before it.
        """
        known = (await calls.describe(self._connection, group, {key: offset}, deadline))[key]
        # Go through the states twice, since the message may move back to one that was already asked for.
        for state in _STATES_IN_ORDER * 2:
            page = await calls.list_page(
                self._connection,
                group,
                key,
                state=state,
                start=offset,
                limit=1,
                reason="",
                deadline=deadline,
            )
            if page and page[0].offset == offset:
                return state, page[0], known
        return None, Listed(offset, 0, "", 0, ""), known

    async def _trace_settled_or_dead(
        self, queue: QueueListing, place: _MessageLocation, record: Stored | None, deadline: Deadline
    ) -> QueueTrace:
        """Trace a message that is no longer in the queue: it is settled, unless it has a dead letter."""
        name = place.key.topic + DEAD_LETTERS
        known = self._connection.view.topics
        owner = owner_of(place.key.topic, known)
        if name not in dead_letters(owner, known):
            return QueueTrace(group=queue.group, state="settled")
        # A dead letter is younger than its message, so the search begins at the message's time.
        written = 0 if record is None else record.timestamp
        since = max(0, min(written, _now_ms()) - CLOCKS_APART_MS)
        question = OffsetQuestion(known[name], 0, since)
        (answer,) = (await list_offsets(self._connection, [question], deadline)).values()
        letter = await self._find_dead_letter(place.id, queue.group, name, answer, deadline)
        if letter is None:
            return QueueTrace(group=queue.group, state="settled")
        offset, attempts, reason = letter
        key = TopicPartition(name, 0)
        state, listed, described = await self._state_in_queue(queue.group, key, offset, deadline)
        dead = _message_id(key, offset)
        if state is None:
            return QueueTrace(
                group=queue.group, state="settled", attempts=attempts, reason=reason, dead_letter=dead
            )
        if state != "dead":  # the dead letter was redriven
            return queue_trace(queue, state, listed._replace(failures=attempts), described, dead)
        return queue_trace(queue, state, Listed(offset, attempts, reason, 0, ""), described, dead)

    async def _find_dead_letter(
        self, message_id: str, group: str, topic: str, log: OffsetAnswer, deadline: Deadline
    ) -> tuple[int, int, str] | None:
        """Find the dead letter of a message, and return its offset, failed attempts and reason, or None."""
        if log.of_time >= log.high_watermark:
            return None
        found = None
        async with Consumer[bytes | None, bytes | None](
            self._connection,
            topic,
            partitions=(0,),
            start=log.of_time,
            stop="end",
            buffer_bytes=BUFFER_BYTES,
            trouble_timeout=max(0.001, self._connection.left_s(deadline)),
        ) as consumer:
            async for record in consumer:
                letter = dead_letter(record, self._connection.view.full_name(""))
                if letter is not None and (letter.id, letter.group) == (message_id, group):
                    found = record.offset, letter.attempts, letter.reason
                    break
        return found

    def _parse_dead_letter(self, record: Stored) -> Any:
        """Parse the headers of a dead letter; None for any other record."""
        if not record.topic.endswith(DEAD_LETTERS):
            return None
        return dead_letter(record, self._connection.view.full_name(""))


# --- in words -------------------------------------------------------------------------------------------


def log_state(
    partition: PartitionView, log: OffsetAnswer, offset: int, *, has_record: bool
) -> tuple[Literal["replicating", "replicated", "deleted"], str]:
    """Return whether a record is replicating, replicated or deleted, and an explanation."""
    if offset < log.log_start:
        return "deleted", f"the log begins at offset {log.log_start}: retention or a trim has deleted it"
    if offset >= log.high_watermark:
        others = [broker for broker in partition.isr if broker != partition.leader]
        names = ", ".join(map(str, others))
        return (
            "replicating",
            f"it waits for broker {names}" if others else "it waits for the leader's disk",
        )
    if offset >= log.last_stable:
        return "replicated", (
            "readers wait for an open transaction, of this message or of one before it; "
            "`millpond transaction list` names it"
        )
    if not has_record:
        return (
            "deleted",
            "no message has this offset: compaction or a restore left it out, or it ends a transaction",
        )
    return "replicated", ""


def group_trace(
    group: Any, partition: tuple[bytes, int], offset: int, log: OffsetAnswer
) -> GroupTrace | None:
    """Return a group's progress on a message, from its description. None if it does not read the topic."""
    topic_id = partition[0]
    committed = {(each.topic_id, each.partition): each.next_offset for each in group.offsets}
    held = {member.member_id: group_calls.partitions_of(member.assigned) for member in group.members}
    read = {each[0] for each in (*committed, *(each for parts in held.values() for each in parts))}
    if topic_id not in read:
        return None
    name = group.group.group
    reached = committed.get(partition)
    if reached is not None and reached > offset:
        return GroupTrace(group=name, state="read")
    before = max(0, offset - max(reached or 0, log.log_start))
    reader = next((each for each in group.members if partition in held[each.member_id]), None)
    if reader is None:
        why = "no member reads the partition now" if group.members else "the group has no members"
        return GroupTrace(group=name, state="unread", before=before, why=why)
    if reader.is_stuck:
        why = "the member is alive and makes no progress"
    elif offset >= log.high_watermark:
        why = NOT_READABLE
    elif before:
        why = f"the group has not committed {_count_with_noun(before, 'record')} before it"
    else:
        why = "it is the next one that the group commits"
    member = f"{reader.client_id} at {reader.address}"
    return GroupTrace(group=name, state="unread", before=before, member=member, why=why)


def queue_trace(
    queue: QueueListing, state: State, listed: Listed, known: Any, dead_letter: str = ""
) -> QueueTrace:
    """Build the trace of an unsettled message. `known`: the queue's counts of the messages before it."""
    workers = {each.worker_id: f"{each.client_id} at {each.address}" for each in known.workers}
    worker = workers.get(listed.worker, listed.worker)
    before = known.ready if state == "ready" else 0
    return QueueTrace(
        group=queue.group,
        state=state,
        before=before,
        attempts=listed.failures,
        reason=listed.reason,
        due=listed.due or None,
        worker=worker,
        dead_letter=dead_letter,
        why=_explain_queue_state(queue, state, listed, known, worker),
    )


def _explain_queue_state(queue: QueueListing, state: State, listed: Listed, known: Any, worker: str) -> str:
    if state == "leased":
        return f"{worker} has it" if worker else "it was received with a receipt, or its worker is away"
    if listed.waits_for == "operator":
        return "it failed permanently, and holds its key until it is retried or skipped"
    if state == "waiting" and not listed.due:
        return "its key is blocked or paused; `millpond queue describe --key` says why"
    if state == "waiting":
        return f"attempt {listed.failures + 1} begins at {_format_time(listed.due)}"
    if state == "dead":
        return "it failed permanently; a redrive redelivers it"
    if queue.settings.paused:
        return "the queue is paused"
    if not known.workers:
        return "no worker is connected to the leader of the partition"
    if known.full:
        return "nothing new begins in the partition: 10,000 of its messages are with workers"
    if known.ready:
        return f"{_count_with_noun(known.ready, 'message')} before it can be delivered first"
    return "the next free worker gets it"


def _count_with_noun(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def _format_time(milliseconds: int) -> str:
    return datetime.fromtimestamp(milliseconds / 1000, tz=UTC).isoformat(timespec="seconds")


def _now_ms() -> int:
    return round(1000 * datetime.now(UTC).timestamp())


def _message_id(key: TopicPartition, offset: int) -> str:
    return f"{key.topic}-{key.partition}-{offset}"
