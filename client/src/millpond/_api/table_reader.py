"""Reads a table's topic in steps that divide no transaction (rule 62), and notices when the table has to be
read again (rule 63).

`millpond.table` makes a `TableReader` for each reading of its topic, and applies what `step` returns. The
batches of a transaction are *held back* in `_core.tables.held_batches` until a *round* shows that all of them
are there. A round asks the leaders for their high watermarks, and then reads up to them, or *looks ahead* at
the headers of the batches that the reader has not reached.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView, TopicView
from millpond._core.consumer.cursor import Cursor
from millpond._core.consumer.fetch_buffer import FetchedBatch, FetchedDivergence, FetchedError, FetchedGap
from millpond._core.consumer.whole import lacks_records, transaction_of
from millpond._core.tables.held_batches import HeldBatches, Offsets
from millpond._platform.background import Tasks
from millpond._transport.admin.ends import find_ends, written_ends
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import is_transient
from millpond._transport.consumer.look_ahead import LookAhead
from millpond.consumer import Consumer
from millpond.wire.errors import MillpondError, OperationTimeout, UnknownTopic
from millpond.wire.records.batch import Batch
from millpond.wire.records.record import TopicPartition

ROUND_SECONDS_MIN: Final = 0.01
"""The least time between two rounds. Otherwise the tables of a busy topic would flood its leaders with
requests.
"""
READ_SECONDS: Final = 0.1
"""How long a round waits for the reader to reach the high watermarks, before it looks ahead instead."""
RETRY_SECONDS: Final = 1.0
"""The pause before the topic is read again after an error."""
ROUND_BYTES_MAX: Final = 4 << 20
"""Once this many bytes were held back since the last round began, reading pauses until the next round begins.
"""
HELD_BYTES_MAX: Final = 256 << 20
"""If more than this is held back, the table is read again from the start. A load holds back nothing of the
transactions that ended before it began.
"""


class ReadAgain(Exception):
    """The table cannot be brought up to date by reading on. It has to load its topic again, with a new
    reader.
    """


class TableReader(Consumer[Any, Any]):
    """A table's consumer. It has two phases.

    First it *loads* the topic up to its end, until `is_loaded` returns True. The program sees none of the
    values during that time. Then it *follows* the topic.
    """

    def __init__(self, connection: Connection, topic: TopicView) -> None:
        super().__init__(connection, topic.name, on_gap="warn")
        self._subscription = self._subscription._replace(has_priorities=False)
        self.topic_id: Final = topic.topic_id
        self.log_starts: dict[int, int] = {}
        """The highest log start that leaders have reported, by partition. Each change replaces the
        dictionary, so that the table notices it by identity.
        """
        self.has_met_compaction = False
        """Whether a partition was compacted between two batches of the load."""
        self._topic = topic
        self._questions = [OffsetQuestion(topic, number) for number in range(len(topic.partitions))]
        self._held = HeldBatches()
        self._ahead = LookAhead(connection, self._questions, self._held.see_ahead)
        """Reads the headers of batches that this reader has not reached, to learn where transactions end."""
        self._tasks = Tasks("table")
        # `_is_replaced`: the topic was recreated or has lost records. `_has_news`: an offset or a log start
        # has moved, so `step` returns even without batches.
        self._is_in_round = self._is_replaced = self._has_news = False
        self._round_result: Offsets | MillpondError | None = None
        """The high watermarks that a finished round has found, or its error, until `_end_round` takes it."""
        self._has_read = asyncio.Event()
        self._next_round_at = 0.0
        self._is_loading = True
        self._ended_below: Offsets = {}
        """The last stable offsets at the start. The load holds nothing back below them."""
        self._load_to: dict[TopicPartition, int] = {}
        """The offsets that the load has to reach. They grow if they would divide a transaction."""
        self._load_deadline: Deadline | None = None
        self._watching_ends: asyncio.Task[None] | None = None
        """During the load, the task that notices if a log no longer reaches `_load_to`."""
        self._first_compacted_to: dict[TopicPartition, int] = {}
        """Each partition's compaction bound when the load read its first batch."""

    async def _begin(self, deadline: Deadline) -> None:
        wanted = self._offset_questions()
        if self._connection.view.topics[self._topic.name].topic_id != self.topic_id:
            raise ReadAgain
        before = await written_ends(self._connection, self._questions, deadline)
        ends = await find_ends(self._connection, self._questions, deadline)
        self._ended_below = {key: log.stable_end for key, log in before.items()}
        self._load_to = {key: log.high_watermark for key, log in ends.items()}
        # A transaction that seems open in one partition may be committed, and lack only its marker there.
        # Look ahead for its batches, so that the load does not end with a part of it.
        await self._ahead.read(self._load_to, {key: log.high_watermark for key, log in before.items()})
        for key in wanted:
            self.note_log_start(key.partition, ends[key].log_start)
            start = ends[key].log_start
            self._fetcher.add(key, self.topic_id, start, leader_epoch=ends[key].epoch_for(start))

    def _start_fetching(self) -> None:
        super()._start_fetching()
        assert self._fetching is not None, "it was just made"
        self._watching_ends = self._fetching.watch_ends(self._end_of_load, self._load_again)

    def _end_of_load(self, cursor: Cursor) -> int | None:
        return self._load_to.get(cursor.key)

    def _load_again(self, _cursor: Cursor, _end: int) -> None:
        """Make the next step raise ReadAgain, because the log has lost records that the load waits for."""
        self._is_replaced = True
        self._ready.set()

    async def _end(self, timeout: float | None) -> None:
        try:
            await self._tasks.stop()
        finally:
            await super()._end(timeout)

    def _follow(self, view: ClusterView) -> None:
        super()._follow(view)
        now = view.topics.get(self._topic.name)
        if now is not None and now.topic_id != self.topic_id:
            self._is_replaced = True
            self._ready.set()

    def _check(self) -> None:
        super()._check()
        if self._is_replaced:
            raise ReadAgain
        if self._missing:
            raise UnknownTopic(topic=self._topic.name)

    # --- how far it is ----------------------------------------------------------------------------------

    def shown_to(self, partition: int) -> int:
        """Return the offset below which `step` has returned all batches."""
        key = TopicPartition(self._topic.name, partition)
        if (first := self._held.first_offset(key)) is not None:
            return first
        return self.read_to(partition)

    def read_to(self, partition: int) -> int:
        """Return the offset of the first unread batch."""
        cursor = self._fetcher.cursors.get(TopicPartition(self._topic.name, partition))
        return 0 if cursor is None else cursor.next_offset

    def held(self, partition: int) -> list[Batch]:
        """Return the batches that are held back in a partition."""
        return self._held.batches(TopicPartition(self._topic.name, partition))

    def passed_to(self, partition: int, leader_epoch: int) -> int:
        """Return the offset below which the table has dealt with the records that were written in this leader
        epoch: it has shown them, or they are before the log start.

        What the reader has fetched in an earlier epoch says nothing about such records. The log may have lost
        those offsets, and given them to new records (rule 3).
        """
        cursor = self._fetcher.cursors.get(TopicPartition(self._topic.name, partition))
        log_start = self.log_starts.get(partition, 0)
        if cursor is None or cursor.has_diverged:
            return 0
        if (cursor.fetched_epoch or 0) >= leader_epoch:
            return max(self.shown_to(partition), log_start)
        is_start_newer_than_fetched = log_start > cursor.fetch_offset
        return log_start if is_start_newer_than_fetched else 0

    def has_shown(self, key: TopicPartition, end: int) -> bool:
        """Whether `step` has returned all records below `end`, or those that have replaced them."""
        cursor = self._fetcher.cursors.get(key)
        return cursor is not None and self.shown_to(key.partition) >= max(end, cursor.compacted_to)

    async def has_lost_records(self, epochs: Mapping[int, int], deadline: Deadline) -> bool:
        """Whether a log has lost records that this reader has fetched. The reader's offsets then say nothing
        about later records.

        `epochs` names the partitions to check, each with a leader epoch that its log has reached.
        """
        keys = [TopicPartition(self._topic.name, number) for number in epochs]
        cursors = [self._fetcher.cursors[key] for key in keys if key in self._fetcher.cursors]
        questions = []
        for cursor in cursors:
            number = cursor.key.partition
            epoch = cursor.fetched_epoch
            if epoch is not None and epoch < epochs[number]:  # a leader loses nothing within its epoch
                asked = OffsetQuestion(self._topic, number, uncommitted=True)
                questions.append(asked._replace(next_offset=cursor.fetch_offset, leader_epoch=epoch))
        answers = await list_offsets(self._connection, questions, deadline) if questions else {}
        was_told = any(cursor.has_diverged for cursor in cursors)
        return was_told or any(answer.diverged_at is not None for answer in answers.values())

    def note_log_start(self, partition: int, offset: int) -> None:
        """Remember a log start that a leader has reported, if it is higher than the known one."""
        if offset > self.log_starts.get(partition, 0):
            self.log_starts = {**self.log_starts, partition: offset}
            self._has_news = True
            self._ready.set()

    def is_loaded(self) -> bool:
        """Whether the steps so far make a complete table.

        Once they do, this call ends the load. From then on the reader waits out any outage.
        """
        if all(self.has_shown(key, end) for key, end in self._load_to.items()):
            self._is_loading = False
            self._trouble_timeout = math.inf
            if self._watching_ends is not None:
                self._watching_ends.cancel()
        return not self._is_loading

    # --- steps ------------------------------------------------------------------------------------------

    async def step(self) -> Sequence[FetchedBatch]:
        """Wait for the next batches, which the caller must apply without yielding to other tasks. The result
        is empty if only offsets have moved.

        Raises ReadAgain, the errors of a consumer, and OperationTimeout if a load waits for a transaction.
        """
        self._check()
        found = await self._wait_for_result(self._attempt, None, wait=True)
        assert found is not None, "there is no end"
        return found[0]

    def _follow_parents(self) -> None:
        """A table compares timestamps instead, and has to read ahead for whole transactions."""

    async def _wait(self, deadline: Deadline | None) -> bool:
        if self._is_loading:
            self._check_load_deadline()
        if not self._is_full:
            return await super()._wait(deadline)
        self._ready.clear()
        await self._ready.wait()  # this ends, because the running round has a deadline
        return True

    def _check_load_deadline(self) -> None:
        """Raise OperationTimeout if the load has made no progress for too long because of an open
        transaction.
        """
        self._load_deadline = deadline = self._load_deadline or self._connection.deadline(None)
        now = self._connection.loop.time()
        if deadline.expired(now) and self._held.ahead and self._fetcher.lasting_error(now, 0.0) is None:
            what = f"waiting for an open transaction in {self._topic.name} (see `millpond transaction list`)"
            raise OperationTimeout(what=what, timeout=deadline.timeout)

    @property
    def _is_full(self) -> bool:
        return self._held.round_bytes >= ROUND_BYTES_MAX

    def _attempt(self, now: float) -> tuple[Sequence[FetchedBatch]] | None:
        """Return the result of `step`, or None if it has to wait. Start a round if one is due.

        The batches are wrapped in a tuple, so that a result without batches still counts as a result.
        """
        batches = self._end_round(now)
        while not (batches or self._is_full) and (item := self._fetcher.pop(now)) is not None:
            self._has_read.set()
            if isinstance(item, FetchedError):
                raise item.error
            if isinstance(item, FetchedDivergence):
                self._on_divergence(item)
                raise ReadAgain
            if isinstance(item, FetchedGap) and item.is_lost:
                self._on_records_skipped(item)  # the empty batch follows
            elif isinstance(item, FetchedGap):
                item.cursor.next_offset = item.resumed_at
                self._has_news = True
                self.note_log_start(item.cursor.key.partition, item.resumed_at)
                self._held.moved()
            elif not self._is_held(item, now):
                batches = [item]
        if self._held.size_bytes > HELD_BYTES_MAX and not batches:
            raise ReadAgain
        if (self._held.is_due or self._is_full) and not self._is_in_round:
            self._is_in_round = True
            self._tasks.start(self._run_round(), "table-round")
        while self._fetcher.trimmed:
            key, offset = self._fetcher.trimmed.popitem()
            self.note_log_start(key.partition, offset)
        self._since_yield += sum(1 + each.batch.header.record_count for each in batches)
        has_news = self._has_news
        self._has_news = False
        return (batches,) if batches or has_news else None

    def _is_held(self, item: FetchedBatch, now: float) -> bool:
        """Take note of a fetched batch, and return whether it is held back. Raises ReadAgain."""
        cursor = item.cursor
        header = item.batch.header
        if self._is_loading:
            first = self._first_compacted_to.setdefault(cursor.key, cursor.compacted_to)
            self.has_met_compaction |= cursor.compacted_to > first
            if item.start < self._load_to[cursor.key]:
                self._load_deadline = None
        elif lacks_records(header, item.start, cursor.compacted_to):
            raise ReadAgain  # compaction has removed unread records, and a tombstone may be among them
        cursor.next_offset = item.next_offset
        if item.next_offset > self._ended_below[cursor.key]:
            return self._held.hold(item, now)
        self._held.moved()
        # The batch is shown at once. The load must then also include the rest of its transaction.
        if (transaction := transaction_of(header)) is not None:
            for key, end in self._held.ahead.get(transaction, {}).items():
                self._load_to[key] = max(end, self._load_to[key])
        return False

    # --- rounds -----------------------------------------------------------------------------------------

    def _read_to(self) -> Offsets:
        """Return how far each partition was read, including the batches that are held back."""
        reached = {key: cursor.next_offset for key, cursor in self._fetcher.cursors.items()}
        return dict.fromkeys(self._load_to, 0) | reached

    async def _run_round(self) -> None:
        """Find the high watermarks, read or look ahead up to them, and leave them in `_round_result`."""
        clock = self._connection.loop.time
        await asyncio.sleep(max(0.0, self._next_round_at - clock()))
        self._next_round_at = clock() + ROUND_SECONDS_MIN
        self._held.begin_round()
        self._ready.set()  # `begin_round` has reset `round_bytes`, so reading may go on
        try:
            logs = await written_ends(self._connection, self._questions, self._connection.deadline(None))
            ends = {key: log.high_watermark for key, log in logs.items()}
            with suppress(TimeoutError):
                async with asyncio.timeout(READ_SECONDS):
                    while any(offset < ends.get(key, 0) for key, offset in self._read_to().items()):
                        self._has_read.clear()
                        await self._has_read.wait()
            await self._ahead.read(self._read_to(), ends)
            self._round_result = ends
        except MillpondError as error:
            await asyncio.sleep(RETRY_SECONDS)
            self._round_result = error
        self._ready.set()

    def _end_round(self, now: float) -> list[FetchedBatch]:
        """If a round has finished, return the batches that it releases."""
        result = self._round_result
        self._round_result = None
        if result is None:
            return []
        self._is_in_round = False
        if isinstance(result, MillpondError):
            if self._is_loading or not (is_transient(result) or isinstance(result, UnknownTopic)):
                raise result
            self._held.moved()
            return []
        if self._ahead.is_invalidated:
            self._ahead.is_invalidated = False
            self._held.doubt()
        return self._held.end_round(self._read_to(), result, now)
