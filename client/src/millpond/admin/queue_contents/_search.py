"""The `client.admin` methods that list and find a work queue's messages, and the search behind them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import product, zip_longest
from typing import Final, Literal, NamedTuple

from millpond._core.admin.found_records import with_epoch
from millpond._core.backoff import Deadline
from millpond._core.queue_messages import MessageStatus, checked_key, checked_keys
from millpond._core.queue_topics import dead_letter, dead_letters_of, place_of
from millpond._transport.admin import single_messages
from millpond._transport.admin import work as calls
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.admin.queue_access import Access
from millpond._transport.admin.selections import list_selected
from millpond._transport.admin.work import Listed, Wait
from millpond.admin.queue_contents._topics import QueueTopics
from millpond.consumer import Consumer, Isolation
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import InvalidConfig
from millpond.wire.names import check_group_name
from millpond.wire.ranges import OFFSET_MAX
from millpond.wire.records.record import Record, TopicPartition
from millpond.wire.selections import Selection
from millpond.wire.timestamps import milliseconds

State = Literal["ready", "leased", "waiting", "dead"]
"""A message's state: available, held by a worker, waiting for its next attempt, or dead-lettered."""
STATES: Final[tuple[State, ...]] = ("ready", "leased", "waiting", "dead")
SEEK_AFTER: Final = 2_000
"""To skip more records than this, the reader seeks; otherwise it reads through them."""
BUFFER_BYTES: Final = 4 << 20
PAGE_RECORDS: Final = 1000
"""How many records a walk through a whole selection holds at a time."""

Stored = Record[bytes | None, bytes | None]
"""A record whose key and value are not deserialized."""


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
    waits_for: Wait | None = None
    """What the message waits for: as `BlockedKey.waits_for`, or `"key"` for an earlier message of its key."""


class _FoundMessage(NamedTuple):
    key: TopicPartition
    state: State
    listed: Listed
    is_letter: bool


class QueueSearch(QueueTopics):
    """Methods to search the messages in work queues."""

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
        deadline = self._connection.deadline(in_seconds(timeout))
        selection = checked_selection([state], reason=reason, keys=keys, limit=limit)
        selected = await self._selections(topic, group, selection, deadline, since=since, after=after)
        return await self._read_messages(
            await self._find_messages(group, selected, limit, deadline), deadline
        )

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

    async def _start_offsets(
        self, keys: Sequence[TopicPartition], since: int | datetime | None, deadline: Deadline
    ) -> dict[TopicPartition, int]:
        """Return each partition's first offset from this time on."""
        if since is None:
            return dict.fromkeys(keys, 0)
        known, since_ms = self._connection.view.topics, milliseconds(since, "since")
        questions = [OffsetQuestion(known[key.topic], key.partition, since_ms) for key in keys]
        answers = await list_offsets(self._connection, questions, deadline)
        return {key: answer.of_time for key, answer in answers.items()}

    async def _selections(
        self,
        topic: str,
        group: str,
        selection: Selection,
        deadline: Deadline,
        *,
        since: int | datetime | None = None,
        message_id: str | None = None,
        after: Mapping[TopicPartition, int] | None = None,
        before: Mapping[TopicPartition, int] | None = None,
        access: Access = "view",
    ) -> dict[TopicPartition, Selection]:
        """Narrow a selection to each partition of a queue. A key is sought in all, since a producer may
        choose any.

        `after` and `before` are the offsets at which partitions start and end. Partitions that `before` does
        not name are left out. Rate topics are included only if the caller has `access` to them.
        """
        place = checked_place(message_id)
        since = None if since is None else milliseconds(since, "since")
        await self._require_queue(topic, group, deadline)
        names = await self._tiers_of(topic, group, deadline, access)
        if "dead" in selection.states:
            await calls.wait_for_letters(self._connection, group, self._partitions_of(names), deadline)
        of_dead = selection._replace(dead_letters_of=group)
        of_messages = selection._replace(states=[it for it in selection.states if it != "dead"])
        partitions = self._partitions_of(names) if of_messages.states else []
        if place is not None:
            key, offset = place
            names = [name for name in names if name == key.topic]
            partitions = [it for it in partitions if it == key]
            of_messages = of_messages._replace(start=offset, end=offset + 1)
            of_dead = of_dead._replace(origin=(key.partition, offset))
        # The dead-letter topics are always searched: a redriven dead letter can be in any state.
        dead = self._partitions_of(dead_letters_of(names, self._connection.view.topics))
        whole = dict.fromkeys(partitions, of_messages) | dict.fromkeys(dead, of_dead)
        ends = dict.fromkeys(whole, OFFSET_MAX) if before is None else before
        starts = await self._start_offsets([key for key in whole if key in ends], since, deadline)
        return {
            key: whole[key]._replace(
                start=max(start, whole[key].start, (after or {}).get(key, 0)),
                end=min(ends[key], whole[key].end),
            )
            for key, start in starts.items()
        }

    async def _find_messages(
        self, group: str, selected: Mapping[TopicPartition, Selection], limit: int | None, deadline: Deadline
    ) -> list[_FoundMessage]:
        """List the selected messages. The result takes one message from each partition in turn, so that the
        partitions share the limit.
        """
        found = {key: dict[int, _FoundMessage]() for key in selected}
        for state in STATES:
            asked = {key: it._replace(states=[state]) for key, it in selected.items() if state in it.states}
            for key, page in (await list_selected(self._connection, group, asked, deadline)).items():
                is_letter = bool(asked[key].dead_letters_of)
                found[key] |= {it.offset: _FoundMessage(key, state, it, is_letter) for it in page}
        in_order = ([by_offset[at] for at in sorted(by_offset)] for by_offset in found.values())
        return [each for turn in zip_longest(*in_order) for each in turn if each is not None][:limit]

    async def _records_of(
        self, group: str, select: Callable[[], Awaitable[Mapping[TopicPartition, Selection]]]
    ) -> AsyncIterator[list[Stored]]:
        """Yield all selected records, whatever the limit, in pages that each have their own deadline."""
        selected = await select()
        # In the order in which messages move, so that a busy worker hides few of them.
        for state, key in product(("waiting", "ready", "leased", "dead"), selected):
            rest = selected[key]._replace(states=[state], limit=PAGE_RECORDS)
            while state in selected[key].states:
                deadline = self._connection.deadline(None)
                page = (await list_selected(self._connection, group, {key: rest}, deadline))[key]
                yield await self._read_records(key, [it.offset for it in page], deadline)
                if len(page) < PAGE_RECORDS:
                    break
                rest = rest._replace(start=page[-1].offset + 1)

    async def _read_messages(self, found: Iterable[_FoundMessage], deadline: Deadline) -> list[QueueMessage]:
        """Return these messages with their records, sorted by timestamp."""
        prefix = self._connection.view.full_name("")
        by_partition: dict[TopicPartition, dict[int, _FoundMessage]] = {}
        for each in found:
            by_partition.setdefault(each.key, {})[each.listed.offset] = each
        messages = [
            queue_message(*of_it[record.offset][1:], record, prefix)
            for key, of_it in by_partition.items()
            for record in await self._read_records(key, sorted(of_it), deadline)
        ]
        return sorted(messages, key=lambda message: message.record.timestamp)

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
            stop=offsets[-1] + 1,
            buffer_bytes=BUFFER_BYTES,
            isolation=isolation,
            on_gap="warn",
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


def queue_message(state: State, listed: Listed, is_letter: bool, record: Stored, prefix: str) -> QueueMessage:
    """`is_letter`: the record is in the queue's dead-letter topic. `prefix` is that of the tenant."""
    letter = dead_letter(record, prefix) if is_letter else None
    if letter is not None and state == "dead":
        listed = listed._replace(failures=letter.attempts, reason=letter.reason)
    return QueueMessage(
        id=f"{record.topic}-{record.partition}-{record.offset}" if letter is None else letter.id,
        state=state,
        attempts=listed.failures,
        reason=listed.reason,
        due=listed.due or None,
        worker=listed.worker,
        record=with_epoch(record, listed.leader_epoch),
        waits_for=listed.waits_for or ("key" if state == "waiting" else None),
    )


def checked_selection(
    states: Sequence[State],
    *,
    reason: str | None = None,
    keys: Iterable[bytes] | None = None,
    limit: int | None = None,
) -> Selection:
    """Return the selection that a caller's arguments describe. Raises InvalidConfig and TypeError."""
    for state in states:
        if state not in STATES:
            raise InvalidConfig(key="state", reason=f"{state!r} is not one of {', '.join(STATES)}")
    if limit is not None and limit < 1:
        raise InvalidConfig(key="limit", reason=f"must be at least 1, not {limit}")
    return Selection(states, keys=checked_keys(keys), reason=reason or "", limit=limit)


def checked_place(message_id: str | None) -> tuple[TopicPartition, int] | None:
    """Return the partition and offset that a message ID names. Raises InvalidConfig."""
    place = place_of(message_id or "")
    if message_id is not None and place is None:
        raise InvalidConfig(
            key="id", reason=f"{message_id!r} is not the id of a message, such as emails-0-17"
        )
    return place
