"""The methods of `client.admin` for what is in a work queue: counts, single messages, and changes to them."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import zip_longest
from types import MappingProxyType
from typing import Any, Final, Literal, NamedTuple

from millpond._core.as_dict import AsDict
from millpond._core.durations import Duration, in_seconds
from millpond._core.queue_lanes import dead_letter, dead_letters, lanes, place_of
from millpond._core.retry import Deadline
from millpond._core.timestamps import milliseconds
from millpond._transport.admin import queues as settings
from millpond._transport.admin import work as calls
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.admin.work import Listed
from millpond.admin.queues import Order, QueueAdmin, QueueListing
from millpond.consumer import Consumer, Isolation
from millpond.wire.errors import GroupNotEmpty, InvalidConfig, InvalidRequest, UnknownGroup, UnsupportedFormat
from millpond.wire.names import check_group_name
from millpond.wire.ranges import ranges_of
from millpond.wire.record import Record, TopicPartition

State = Literal["ready", "leased", "waiting", "dead"]
STATES: Final[tuple[State, ...]] = ("ready", "leased", "waiting", "dead")
PAGE: Final = 10_000
"""Messages that a broker lists at once."""
LETTERS: Final = 1_000
"""Dead letters that are read at once."""
SEEK_AFTER: Final = 2_000
"""Records that are skipped; fewer are read over."""
BUFFER_BYTES: Final = 4 << 20
NAMED_MAX: Final = 5
"""Workers in an error."""
OFFSET_MAX: Final = 1 << 62
_ORDERS: Final[Mapping[int, Order]] = {1: "key", 2: "strict"}
"""As brokers tell them."""

Stored = Record[bytes | None, bytes | None]


@dataclass(frozen=True, kw_only=True)
class QueueWorker:
    """A worker that is connected. `leased`: the messages that it has. `order`, `retries` and `rate` are what
    it brought; None: it follows the settings of the queue.
    """

    id: str
    client_id: str
    address: str
    concurrency: int
    leased: int
    order: Order | None = None
    retries: tuple[float, ...] | None = None
    rate: float | None = None


@dataclass(frozen=True, kw_only=True)
class QueueDescription(AsDict):
    """How far a queue is. Messages are `ready` to be taken, `leased` to workers, or `waiting` for their next
    attempt. `dead` are the dead letters that were neither settled nor opened again, and `expired` the
    messages that were past their time to live, so far. `oldest_seconds` is the age of the oldest message that
    is not settled; 0 if there is none. `reasons` counts why messages have failed that wait or died, so far.
    `members` has the workers one by one. `full` is the number of partitions in which nothing new begins,
    because 10,000 of their messages are in work or wait for a retry.
    """

    topic: str
    group: str
    ready: int
    leased: int
    waiting: int
    dead: int
    expired: int
    oldest_seconds: float
    workers: int
    paused: bool
    reasons: Mapping[str, int]
    members: tuple[QueueWorker, ...]
    full: int = 0


@dataclass(frozen=True, kw_only=True)
class QueueMessage:
    """A message of a queue. `id` is what workers know it by. `attempts` have failed, the latest for this
    `reason`. `due` is the time of the next one, in ms since 1970, or None. `worker` is the id of the one that
    has the message. `record` is what is stored; that of a dead letter is in the topic of dead letters.
    """

    id: str
    state: State
    attempts: int
    reason: str
    due: int | None
    worker: str
    record: Stored


class _Wanted(NamedTuple):
    """Which messages to look for, and until when."""

    group: str
    since_ms: int | None
    reason: str | None
    id: str | None
    limit: int | None
    deadline: Deadline
    after: Mapping[TopicPartition, int] = MappingProxyType({})
    """The first offset in each partition that is not left out."""

    def takes(self, message_id: str, reason: str) -> bool:
        """Whether a message that is new enough is wanted."""
        return self.id in (None, message_id) and (self.reason is None or self.reason in reason)


class _Found(NamedTuple):
    key: TopicPartition
    state: State
    listed: Listed
    id: str


class QueueContents(QueueAdmin):
    """Shows, settles and hands out again the messages of work queues."""

    async def describe_queue(
        self, topic: str, group: str, *, timeout: Duration | None = None
    ) -> QueueDescription:
        """Count the messages of a queue, and list its workers. Raises UnknownTopic and UnknownGroup."""
        deadline = self._connection.deadline(timeout)
        queue = await self._queue(topic, group, deadline)
        known = self._connection.view.topics
        dead = dead_letters(topic, known)
        keys = self._partitions((*lanes(topic, known), *dead))
        found = await calls.describe(self._connection, group, dict.fromkeys(keys), deadline)
        questions = [
            OffsetQuestion(known[key.topic], key.partition, next_offset=answer.oldest_offset)
            for key, answer in found.items()
            if answer.HasField("oldest_offset")
        ]
        ages = await list_offsets(self._connection, questions, deadline)
        counts: Counter[str] = Counter()
        reasons: Counter[str] = Counter()
        for key, answer in found.items():
            for name in ("ready", "leased", "waiting", "expired"):
                counts[name] += getattr(answer, name)
            # Those that were opened again are counted as what they are now.
            counts["dead"] += -answer.settled - _open_in(answer) if key.topic in dead else answer.dead
            reasons.update(answer.reasons)
        members = _workers(found.values())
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
            reasons=dict(reasons.most_common()) if counts["waiting"] or counts["dead"] > 0 else {},
            members=members,
            full=sum(answer.full for answer in found.values()),
        )

    async def delete_queue(self, topic: str, group: str, *, timeout: Duration | None = None) -> None:
        """Delete a queue that has no workers: its settings, and the record of which messages are settled. A
        later worker starts from scratch. Messages and dead letters stay in their topics. Raises UnknownTopic,
        UnknownGroup, and GroupNotEmpty, which names workers that have to be stopped first.
        """
        deadline = self._connection.deadline(timeout)
        await catch_up(self._connection, deadline)
        await self._queue(topic, group, deadline)
        known = self._connection.view.topics
        keys = self._partitions((*lanes(topic, known), *dead_letters(topic, known)))
        found = await calls.describe(self._connection, group, dict.fromkeys(keys), deadline)
        if members := _workers(found.values()):
            some = ", ".join(f"{each.client_id or each.id} at {each.address}" for each in members[:NAMED_MAX])
            more = f" and {len(members) - NAMED_MAX} more" if len(members) > NAMED_MAX else ""
            raise GroupNotEmpty(group=group, members=f"{some}{more}")
        await settings.delete_queue(self._connection, topic, group, deadline)

    async def peek(
        self,
        topic: str,
        group: str,
        *,
        state: State = "ready",
        since: int | datetime | None = None,
        reason: str | None = None,
        limit: int = 100,
        after: Mapping[TopicPartition, int] | None = None,
        timeout: Duration | None = None,
    ) -> list[QueueMessage]:
        """Look at messages without taking them: those in one state, written (or dead) since a time, with this
        text in the reason of their latest failure. The first ones of each partition come, by time; to go on,
        say the next offset of each partition in `after`. Raises UnknownTopic and UnknownGroup.
        """
        timeout = in_seconds(timeout)
        wanted = self._wanted(group, since, reason, None, limit=limit, timeout=timeout)
        wanted = wanted._replace(after=after or {})
        found = await self._find(topic, (_checked(state),), wanted)
        by_partition: dict[TopicPartition, dict[int, _Found]] = {}
        for each in found:
            by_partition.setdefault(each.key, {})[each.listed.offset] = each
        messages = [
            _message(of_it[record.offset], record)
            for key, of_it in by_partition.items()
            for record in await self._records(key, sorted(of_it), wanted.deadline)
        ]
        return sorted(messages, key=lambda message: message.record.timestamp)

    async def redrive(
        self,
        topic: str,
        group: str,
        *,
        since: int | datetime | None = None,
        reason: str | None = None,
        limit: int | None = None,
        id: str | None = None,  # noqa: A002 - as messages call it
        dry_run: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Hand dead letters to the workers of the group again: all, or those that died since a time, with
        this text in their reason, or with this id. Nobody else gets them, and nothing is copied. One that
        dies again is a dead letter as before.

        Returns how many; with `dry_run` nothing is changed. Raises UnknownTopic and UnknownGroup.
        """
        timeout = in_seconds(timeout)
        wanted = self._wanted(group, since, reason, id, limit=limit, timeout=timeout)
        found = await self._find(topic, ("dead",), wanted)
        return await self._change(found, wanted, reopen=True, dry_run=dry_run)

    async def purge(
        self,
        topic: str,
        group: str,
        *,
        state: State | None = None,
        since: int | datetime | None = None,
        reason: str | None = None,
        limit: int | None = None,
        id: str | None = None,  # noqa: A002 - as messages call it
        dry_run: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Settle messages that nobody is to work on: all but the dead letters, or those in one state. The
        other arguments narrow that down, as for `redrive`. Other groups still get the messages.

        Returns how many; with `dry_run` nothing is changed. Raises UnknownTopic and UnknownGroup.
        """
        timeout = in_seconds(timeout)
        wanted = self._wanted(group, since, reason, id, limit=limit, timeout=timeout)
        if state is None and (reason, id, limit) == (None, None, None):
            return await self._purge_all(topic, wanted, dry_run=dry_run)
        states = STATES[:-1] if state is None else (_checked(state),)
        found = await self._find(topic, states, wanted)
        return await self._change(found, wanted, reopen=False, dry_run=dry_run)

    async def _purge_all(self, topic: str, wanted: _Wanted, *, dry_run: bool) -> int:
        """Without a look at single messages, of which there may be millions."""
        group, deadline = wanted.group, wanted.deadline
        await self._queue(topic, group, deadline)
        keys = self._partitions(lanes(topic, self._connection.view.topics))
        starts = await self._starts(keys, wanted)
        redriven = await self._find(topic, STATES[:-1], wanted, letters_only=True)
        count = await self._change(redriven, wanted, reopen=False, dry_run=dry_run)
        if not dry_run:
            ranges = {key: [(starts[key], OFFSET_MAX)] for key in keys}
            return count + await calls.change(self._connection, group, ranges, deadline, reopen=False)
        whole, before = await asyncio.gather(
            calls.describe(self._connection, group, dict.fromkeys(keys), deadline),
            calls.describe(self._connection, group, starts, deadline),
        )
        return count + sum(map(_open_in, whole.values())) - sum(map(_open_in, before.values()))

    async def _change(self, found: Sequence[_Found], wanted: _Wanted, *, reopen: bool, dry_run: bool) -> int:
        offsets: dict[TopicPartition, set[int]] = {}
        for each in found:
            offsets.setdefault(each.key, set()).add(each.listed.offset)
        if dry_run:
            return sum(map(len, offsets.values()))
        ranges = {key: ranges_of(of_it) for key, of_it in offsets.items()}
        return await calls.change(self._connection, wanted.group, ranges, wanted.deadline, reopen=reopen)

    async def _check_order_allows(self, topic: str, partitions: int, deadline: Deadline) -> None:
        """Raise InvalidRequest if messages in new partitions could overtake their keys (rule Q7)."""
        connection = self._connection
        await catch_up(connection, deadline)
        if partitions <= len((await connection.topic(topic, deadline)).partitions):
            return
        keys = dict.fromkeys(self._partitions(lanes(topic, connection.view.topics)))
        for queue in await self._queues_or_none(topic, deadline):
            found = (await calls.describe(connection, queue.group, keys, deadline)).values()
            has_order = queue.settings.order in _ORDERS.values() or any(
                each.order for each in _workers(found)
            )
            if has_order and (count := sum(map(_open_in, found))):
                raise InvalidRequest(
                    reason=f"the queue {queue.group!r} keeps an order and has not settled {count} messages of"
                    f" {topic!r}, which later ones in new partitions would overtake; add partitions when"
                    " it is empty, or give up the order first"
                )

    async def _queues_or_none(self, topic: str, deadline: Deadline) -> list[QueueListing]:
        try:
            return await self.list_queues(topic, timeout=self._connection.left_s(deadline))
        except UnsupportedFormat:  # the brokers are older than queues
            return []

    # --- finding messages -----------------------------------------------------------------------------

    def _wanted(
        self,
        group: str,
        since: int | datetime | None,
        reason: str | None,
        message_id: str | None,
        *,
        limit: int | None,
        timeout: float | None,
    ) -> _Wanted:
        if message_id is not None and place_of(message_id) is None:
            raise InvalidConfig(
                key="id", reason=f"{message_id!r} is not the id of a message, such as emails-0-17"
            )
        if limit is not None and limit < 1:
            raise InvalidConfig(key="limit", reason=f"must be at least 1, not {limit}")
        since_ms = None if since is None else milliseconds(since, "since")
        return _Wanted(group, since_ms, reason, message_id, limit, self._connection.deadline(timeout))

    async def _queue(self, topic: str, group: str, deadline: Deadline) -> QueueListing:
        check_group_name(group)
        for queue in await self.list_queues(topic, timeout=self._connection.left_s(deadline)):
            if queue.group == group:
                return queue
        raise UnknownGroup(group=group)

    def _partitions(self, topics: Iterable[str]) -> list[TopicPartition]:
        known = self._connection.view.topics
        return [
            TopicPartition(name, number) for name in topics for number in range(len(known[name].partitions))
        ]

    async def _starts(self, keys: Sequence[TopicPartition], wanted: _Wanted) -> dict[TopicPartition, int]:
        """The first offset in each partition that is new enough."""
        starts = {key: wanted.after.get(key, 0) for key in keys}
        if wanted.since_ms is None:
            return starts
        known = self._connection.view.topics
        questions = [OffsetQuestion(known[key.topic], key.partition, wanted.since_ms) for key in keys]
        answers = await list_offsets(self._connection, questions, wanted.deadline)
        return {key: max(answer.of_time, starts[key]) for key, answer in answers.items()}

    async def _find(
        self, topic: str, states: Sequence[State], wanted: _Wanted, *, letters_only: bool = False
    ) -> list[_Found]:
        """Messages that are wanted. If they are limited, partitions take turns."""
        await self._queue(topic, wanted.group, wanted.deadline)
        known = self._connection.view.topics
        found = []
        for state in states:
            keys = [] if state == "dead" or letters_only else self._partitions(lanes(topic, known))
            if wanted.id is not None:
                keys = [key for key in keys if key == _place(wanted.id)[0]]
            letters = self._partitions(dead_letters(topic, known))  # those that were redriven have any state
            starts = await self._starts([*keys, *letters], wanted)
            for key, start in starts.items():
                found.append(await self._find_in(key, state, start, wanted, has_letters=key in letters))
        return [each for turn in zip_longest(*found) for each in turn if each is not None][: wanted.limit]

    async def _find_in(
        self, key: TopicPartition, state: State, start: int, wanted: _Wanted, *, has_letters: bool
    ) -> list[_Found]:
        found: list[_Found] = []
        size, is_dead = PAGE, state == "dead"
        if has_letters:
            size = LETTERS
        elif wanted.id is not None:
            size, start = 1, max(start, _place(wanted.id)[1])
        elif wanted.limit is not None:
            size = min(PAGE, wanted.limit)
        while wanted.limit is None or len(found) < wanted.limit:
            page = await calls.list_page(
                self._connection,
                wanted.group,
                key,
                state=state,
                start=start,
                limit=size,
                reason="" if is_dead else wanted.reason or "",
                deadline=wanted.deadline,
            )
            if has_letters:
                found += await self._letters(key, state, page, wanted)
            else:
                passing = (each for each in page if wanted.takes(_id(key, each.offset), each.reason))
                found += [_Found(key, state, each, _id(key, each.offset)) for each in passing]
            if len(page) < size or size == 1:
                break
            start = page[-1].offset + 1
        return found[: wanted.limit]

    async def _letters(
        self, key: TopicPartition, state: State, page: Sequence[Listed], wanted: _Wanted
    ) -> list[_Found]:
        """Dead letters of this group. The topic has those of all."""
        found, by_offset = [], {each.offset: each for each in page}
        for record in await self._records(key, list(by_offset), wanted.deadline):
            letter = dead_letter(record, self._connection.view.full_name(""))
            if letter is None or letter.group != wanted.group:
                continue
            listed = by_offset[record.offset]
            if state == "dead":
                listed = Listed(record.offset, letter.attempts, letter.reason, 0, "")
            if wanted.takes(letter.id, listed.reason):
                found.append(_Found(key, state, listed, letter.id))
        return found

    async def _records(
        self,
        key: TopicPartition,
        offsets: Sequence[int],
        deadline: Deadline,
        *,
        isolation: Isolation = "committed",
    ) -> list[Stored]:
        """The records at these sorted offsets, but for those that retention has deleted."""
        if not offsets:
            return []
        found: list[Stored] = []
        wanted = frozenset(offsets)
        async with Consumer[bytes | None, bytes | None](
            self._connection,
            key.topic,
            partitions=(key.partition,),
            start=offsets[0],
            stop="end",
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


def _workers(answers: Iterable[Any]) -> tuple[QueueWorker, ...]:
    """The workers of all partitions, each once."""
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
            retries=_retries(found[name]),
            rate=found[name].rate or None,
        )
        for name in sorted(found)
    )


def _retries(worker: Any) -> tuple[float, ...] | None:
    if not worker.HasField("retries"):
        return None
    return tuple(delay / 1000 for delay in worker.retries.delays_ms)


def _open_in(answer: Any) -> int:
    """Messages that are not settled."""
    return int(answer.ready + answer.leased + answer.waiting)


def _place(message_id: str) -> tuple[TopicPartition, int]:
    place = place_of(message_id)
    assert place is not None, "it was checked"
    return place


def _id(key: TopicPartition, offset: int) -> str:
    return f"{key.topic}-{key.partition}-{offset}"


def _message(found: _Found, record: Stored) -> QueueMessage:
    return QueueMessage(
        id=found.id,
        state=found.state,
        attempts=found.listed.failures,
        reason=found.listed.reason,
        due=found.listed.due or None,
        worker=found.listed.worker,
        record=record,
    )


def _checked(state: State) -> State:
    if state not in STATES:
        raise InvalidConfig(key="state", reason=f"{state!r} is not one of {', '.join(STATES)}")
    return state
