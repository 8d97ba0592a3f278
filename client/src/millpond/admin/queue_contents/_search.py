"""The `client.admin` methods that list and find a work queue's messages, and the search behind them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import repeat, zip_longest
from types import MappingProxyType
from typing import Final, Literal, NamedTuple

from millpond._core.admin.found_records import with_epoch
from millpond._core.backoff import Deadline
from millpond._core.queue_messages import MessageStatus, checked_key, checked_keys
from millpond._core.queue_topics import dead_letter, dead_letters_of, place_of
from millpond._transport.admin import single_messages
from millpond._transport.admin import work as calls
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.admin.queue_access import Access
from millpond._transport.admin.work import Listed
from millpond.admin.queue_contents._topics import QueueTopics
from millpond.consumer import Consumer, Isolation
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import InvalidConfig
from millpond.wire.names import check_group_name
from millpond.wire.ranges import OFFSET_MAX
from millpond.wire.rate_topics import group_in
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
        timeout = in_seconds(timeout)
        wanted = self._make_filter(group, since, reason, None, keys=keys, limit=limit, timeout=timeout)
        wanted = wanted._replace(after=after or {})
        found = await self._find_messages(topic, (_checked_state(state),), wanted)
        return await self._read_messages(found, wanted.deadline)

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
