"""The consumer group member, which shares its topics with the other members. Create one by passing `group` to
`Client.consumer`.

The class connects these parts, from `_core.consumer` and `_transport.consumer`:

- `Member` holds the partitions that the coordinator assigns, and `Membership` runs its stream.
- `Beginnings` finds where to start in a newly assigned partition.
- `Assignment` tracks which records are processed, and so which offsets may be committed.
- `PartitionReleaser` releases revoked partitions, and `Callbacks` calls the rebalance callbacks.
- `ReadingTask` knows which task has the records, and `Binding` commits offsets in transactions.
- `GroupEnd` detects that the group has read up to `stop`.

No record is returned after the member's session has ended, not even a buffered one (rule G7).
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
import uuid
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from traceback import TracebackException
from types import TracebackType
from typing import Any, Final, Literal, TypeVar

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView
from millpond._core.consumer.arrow import ArrowRecords
from millpond._core.consumer.assignment import Assignment, InHand
from millpond._core.consumer.commits import seconds_to_commit
from millpond._core.consumer.cursor import Cursor
from millpond._core.consumer.fetch_buffer import FetchedDivergence
from millpond._core.consumer.member import (
    Member,
    Partition,
    PartitionsLost,
    Position,
    Revoke,
    StartReading,
)
from millpond._core.consumer.options import check_group, checked_group_durations
from millpond._core.consumer.parents import waits_of
from millpond._core.consumer.record_batch import RecordBatch
from millpond._core.consumer.remedies import record_note
from millpond._core.consumer.subscription import assign, subscribed
from millpond._core.mistaken_times import check_not_future, checked_offset
from millpond._platform.background import Tasks
from millpond._transactions.offsets import ConsumerPart
from millpond._transactions.parts import AnyProducer, HasPart, part_of
from millpond._transport.admin.offsets import epochs_for, past_the_end
from millpond._transport.connection.connection import Connection
from millpond._transport.consumer.beginnings import Beginnings
from millpond._transport.consumer.binding import Binding
from millpond._transport.consumer.callbacks import Callbacks
from millpond._transport.consumer.giving_up import PartitionReleaser
from millpond._transport.consumer.group_end import GroupEnd
from millpond._transport.consumer.group_progress import GroupProgress
from millpond._transport.consumer.membership import Membership
from millpond._transport.consumer.reading_task import ReadingTask
from millpond._transport.consumer.run import Run
from millpond.consumer import ERROR_CHECK_SECONDS, Consumer, OnRevoke
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import (
    ClientClosed,
    CommitFenced,
    DeserializationError,
    InvalidConfig,
    InvalidRequest,
    MillpondError,
    OffsetOutOfRange,
    OperationTimeout,
    caused,
)
from millpond.wire.feature_levels import GROUP_REPAIRS_LEVEL
from millpond.wire.records.record import Record, TopicPartition
from millpond.wire.timestamps import milliseconds

__all__ = ["GroupConsumer"]

K = TypeVar("K")
V = TypeVar("V")
T = TypeVar("T")

GROUP_OPTIONS: Final = frozenset(("assignor", "session_timeout", "commit_interval", "on_revoke"))
"""Options that are ignored without `group`."""
NEED_GROUP: Final = ("producer", "on_assign", "on_lost")
"""Options that are refused without `group`."""
FIRST_SECONDS: Final = 1.0
"""How long opening waits for the first partitions. There may be none left for this member."""
COMMIT_SECONDS: Final = 5.0
"""The timeout for the last commit and for leaving the group."""
LEAVE_SECONDS: Final = 1.0
"""The timeout for leaving if nothing is left to commit. If leaving fails, the group waits out the session."""
ABANDONED_SECONDS: Final = 5.0
"""An earlier consumer of the same client and group seems abandoned after this long without being read."""
MESSAGE_CHARACTERS_MAX: Final = 1000
"""How much of an error's message is reported to the group."""

_log: Final = logging.getLogger("millpond")


class _LeaveGroupAtExit:
    """Leaves the group at the end of a program that did not close its consumer."""

    undelivered = 0
    """A consumer has no records to deliver at exit."""

    def __init__(self, consumer: GroupConsumer[Any, Any]) -> None:
        self._consumer = consumer

    async def deliver(self, timeout: float) -> None:
        """Commit the finished records, and leave the group."""
        await self._consumer.close(timeout)


class GroupConsumer(Consumer[K, V], HasPart[ConsumerPart]):
    """A consumer that shares its topics' partitions with the other members of a consumer group.

    Create one by passing `group` to `Client.consumer`. The group name can be any string of up to 32,767
    bytes.

    Each partition is read by one member, starting at the group's last committed offset. `start` applies only
    where the group has not committed an offset. The `assignor` (`"balanced"`, `"range"` or `"round-robin"`)
    determines how partitions are distributed.

    A record counts as processed when you request the next one. With `commit="auto"`, the offsets of processed
    records are committed every `commit_interval` seconds and when the consumer is closed. With
    `commit="manual"`, call `GroupConsumer.commit` yourself.

    After `session_timeout` seconds without contact, the group reassigns this consumer's partitions, and the
    consumer returns no records until it has rejoined.

    The rebalance callbacks may be `async`. `on_assign` and `on_lost` run when you request records, and their
    exceptions propagate from that call. `on_revoke` must finish within 50 seconds and cannot call a
    synchronous client.

    With `producer`, a partition that is being reassigned waits up to ten seconds for its transaction to
    begin, and up to a minute in total; after that, the commit fails. Closing the consumer inside a
    transaction adds its offsets to that transaction. Closing it from anywhere else aborts the transaction.

    With `stop`, each member determines its own end offsets and waits until the whole group has read up to
    them, so close a member once it has finished.
    """

    def __init__(
        self,
        connection: Connection,
        *topics: str,
        group: str,
        commit: Literal["auto", "manual"] = "auto",
        commit_interval: Duration = 1.0,
        assignor: Literal["balanced", "range", "round-robin"] = "balanced",
        session_timeout: Duration = 10.0,
        producer: AnyProducer | None = None,
        on_assign: OnRevoke | None = None,
        on_revoke: OnRevoke | None = None,
        on_lost: OnRevoke | None = None,
        partitions: Sequence[int] | None = None,
        **options: Any,
    ) -> None:
        check_group(group, commit, assignor, partitions)
        session_timeout, commit_interval = checked_group_durations(session_timeout, commit_interval)
        self._callbacks = Callbacks(on_assign, on_revoke, on_lost)
        super().__init__(connection, *topics, **options)
        self._has_group = True
        self._group = self._fetcher.group = group
        self._commit_interval = commit_interval
        self._tasks = Tasks("consumer")
        self._member = Member(
            group,
            subscribed(connection.view, self._subscription),
            session_s=session_timeout,
            draw_id=lambda: uuid.uuid4().hex,
            jitter=random.random,
        )
        self._membership = Membership(
            connection,
            self._member,
            assignor=assignor,
            session_s=session_timeout,
            progress=self._apply_member_events,
            follows_cuts=True,
        )
        self._transactional = None if producer is None else part_of(producer).transactions()
        self._session_timeout = session_timeout
        self._collected_to: dict[tuple[str, int], tuple[Cursor | None, int]] = {}
        """By partition, the cursor through which `read_all` has last read, and the offset that it reached."""
        self._commits_automatically = commit == "auto" and producer is None
        self._create_components(is_auto=self._commits_automatically)

    def _create_components(self, *, is_auto: bool) -> None:
        self._assignment = Assignment(self._member, self._fetcher, self._record_reader, self._interrupt)
        self._reading_task = ReadingTask(self._group, self._put_back, self._interrupt)
        self._binding = Binding(
            self._member,
            self._membership,
            self._assignment,
            self._reading_task,
            is_auto=is_auto,
            changed=self._wake_all,
        )
        self._part = ConsumerPart(
            self._binding,
            self._transactional,
            open=self._opened,
            is_over=lambda: self.finished or self._closed,
            assignments=lambda: self._callbacks.assignments,
            consumer=self,
        )
        self._releaser = PartitionReleaser(
            self._assignment,
            self._binding,
            self._callbacks,
            self._tasks,
            committed=self._log_commit_error,
            changed=self._wake_all,
        )
        self._beginnings = Beginnings(
            self._connection,
            self._start,
            trouble_timeout=self._trouble_timeout,
            holds=self._member.holds,
            fail=self._fail,
        )
        new_progress = partial(
            GroupProgress, self._connection, self._member, self._wake_all, is_uncommitted=self._is_uncommitted
        )
        self._group_progress = new_progress()
        self._parents.group_stop = self._stop_in
        self._group_end = GroupEnd(
            self._connection,
            self._member,
            self._assignment,
            self._record_reader,
            self._fetcher,
            progress=new_progress(),
            ask=self._offset_questions,
            changed=self._wake_all,
        )
        self._is_asked = False
        """Whether the program is waiting for records."""
        self._is_in_loop = False
        """Whether the latest request came from a loop, and has got a record or a batch."""
        self._is_run_stopping: Callable[[], bool] | None = None
        """During `run`: returns whether it is to end."""
        self._end_run: Callable[[float | None], Awaitable[None]] | None = None
        """During `run`: ends it before the consumer closes, given the timeout of `close`."""
        self._read_at = self._now()
        """When the program's latest request for records returned."""
        self._earlier_members: dict[GroupConsumer[Any, Any], float] = {}
        """The client's earlier consumers of this group, each with its `_read_at` when this one was opened."""
        self._postponed: list[StartReading] = []
        """Assignments that wait while the program still processes records of partitions that were lost. Where
        to start may depend on how far it gets (rule G7).
        """
        self._begins: dict[Partition, StartReading] = {}
        """Partitions that are not read yet, each with the latest event that says where to start."""
        self._fenced_since: float | None = None
        """When the program began to wait for a new session, or last got an error for that wait."""

    # --- opening and closing ---------------------------------------------------------------------------

    async def _open(self) -> None:
        self._earlier_members = {
            child: child._read_at  # noqa: SLF001 - of this class
            for child in self._connection.children.values()
            if isinstance(child, GroupConsumer) and child._group == self._group  # noqa: SLF001 - likewise
        }
        self._connection.adopt(self, _LeaveGroupAtExit(self))
        deadline = self._connection.deadline(None)
        await self._find_topics(deadline)
        view = self._connection.view
        wanted = assign(view, self._subscription).wanted
        # `start` applies to the partitions that exist now. Later ones are read from their beginning.
        # An offset says nothing about a topic's priorities.
        names = self._subscription._replace(has_priorities=not isinstance(self._start, int)).names(
            view.topics
        )
        self._beginnings.partitions = {
            topic.topic_id: len(topic.partitions) for name in names if (topic := view.topics.get(name))
        }
        if self._stop is not None:
            await self._group_end.find(self._stop, deadline)
            view = self._connection.view
        if self._closed:  # another task closed the consumer meanwhile
            raise ClientClosed(what="consumer")
        if self._transactional is not None:
            self._binding.bind(self._transactional, is_declared=True)
        self._member.subscribe(subscribed(view, self._subscription))
        self._start_fetching()
        self._membership.start()
        await self._membership.joined(deadline)
        if self._binding.is_auto:
            self._tasks.keep(self._commit_regularly, "group-commit")
        if self._stop is not None:
            self._tasks.keep(self._group_end.watch, "group-end")
        if wanted:  # so that a program can look at its partitions, and seek
            await self._wait_for(lambda: bool(self._assignment.reading), FIRST_SECONDS)

    async def _wait_for(self, condition: Callable[[], bool], seconds: float) -> None:
        """Wait up to `seconds` for a condition that depends on the group."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not (condition() or self._closed):
                    self._ready.clear()
                    await self._ready.wait()

    async def close(self, timeout: Duration | None = None) -> None:
        """Commit processed records, leave the group and stop the consumer's background work.

        Closing commits only with `commit="auto"`. A record counts as processed once you ask for the next one,
        so call `commit` first if you have finished the records returned last. A second call only waits for
        the first to finish. During `run`, closing first waits up to 25 seconds for the handler's call.

        Args:
            timeout: Maximum seconds to wait. None means about seven seconds.
        """
        if self._closed and self._tasks.has_caller:
            return  # called from `on_revoke`, whose end the first call waits for
        timeout = in_seconds(timeout)
        began = self._now()
        try:
            if self._end_run is not None and not self._closed:
                await self._end_run(timeout)
            if not (self._closed or self._releaser.is_closing):
                await self._releaser.close(self._seconds_left(timeout, began), is_fenced=self._is_fenced())
        finally:
            self._binding.closed()
            await super().close(self._seconds_left(timeout, began))

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, Exception) and not self._closed and self._end_run is None:
            self._name_records_in(error)
        await self.close()

    def _seconds_left(self, timeout: float | None, began: float) -> float | None:
        """Return what remains of a timeout that started at `began`."""
        if timeout is None:
            return None
        return max(0.0, began + timeout - self._now())

    async def _end(self, timeout: float | None) -> None:
        self._earlier_members.clear()
        began = self._now()
        try:
            leave_s = COMMIT_SECONDS if timeout is None else min(timeout, COMMIT_SECONDS)
            await self._leave(leave_s)
        finally:
            try:
                await super()._end(self._seconds_left(timeout, began))
            finally:
                await self._membership.close()  # first, because the membership starts tasks
                await self._tasks.stop()

    async def _leave(self, timeout: float) -> None:
        if self._binding.is_auto:
            self._assignment.commit_finished(self._log_commit_error, may_wait=False)
        if self._member.is_committed:
            timeout = min(timeout, LEAVE_SECONDS)
        has_left = await self._membership.leave(timeout)
        if not has_left and not self._member.is_committed:
            _log.warning(
                "the last offsets of group %r could not be committed; some records will be read again",
                self._group,
            )

    # --- the assignment --------------------------------------------------------------------------------

    def _follow(self, view: ClusterView) -> None:
        """Subscribe to the topics that are included now. The group assigns new partitions by itself."""
        self._allow_holes(view)
        self._missing = frozenset(name for name in self._subscription.topics if name not in view.topics)
        self._member.subscribe(subscribed(view, self._subscription))
        self._membership.wake()

    def _apply_member_events(self) -> None:
        """Apply the coordinator's assignments and revocations."""
        while self._member.events:
            match self._member.events.popleft():
                case StartReading() as begin:
                    self._postponed.append(begin)
                case Revoke(partitions=partitions):
                    self._assignment.revoke(partitions)
                    self._group_end.void()  # they may come back at other positions
                case PartitionsLost(partitions=partitions, is_fenced=is_fenced):
                    self._on_partitions_lost(partitions, is_fenced=is_fenced)
        self._begin_postponed()
        self._releaser.step()
        self._wake_all()

    def _begin_postponed(self) -> None:
        """Start to read the assigned partitions, unless records of lost partitions are still in hand."""
        if self._postponed and not self._assignment.has_dropped_in_hand:
            begins = self._postponed
            self._postponed = []
            for begin in begins:
                self._begins |= dict.fromkeys(begin.offsets, begin)
                self._tasks.start(self._begin_reading(begin), "group-begin")

    async def _begin_reading(self, begin: StartReading) -> None:
        """Start reading newly assigned partitions as soon as their start offsets are known."""
        beginnings = await self._beginnings.find(begin.offsets)
        for partition, beginning in beginnings.items():
            # The partition may have been lost, or assigned again, during the search.
            if self._begins.get(partition) is not begin or not self._member.holds(partition):
                continue
            del self._begins[partition]
            key, position, is_floating, is_known, is_compacted = beginning
            finished = self._assignment.take_dropped(partition)
            may_continue = self._binding.is_auto and partition in begin.unmoved
            if may_continue and finished is not None and finished.next_offset != position.next_offset:
                # The group had dropped this member, and nobody has committed here since: continue after the
                # finished records (rule G7). Otherwise a record that blocks the event loop for a whole
                # session would be read again for ever.
                position = finished
                is_floating = False
                is_known = True
            if key in self._fetcher.cursors:
                self._fetcher.remove(key)  # the cursor of a topic that was deleted and created again
            # A partition without an entry has nothing to read, so it stops where it starts.
            stop_at = self._group_end.stops.get(partition, position.next_offset)
            topic_id, _ = partition
            cursor = self._fetcher.add(
                key,
                topic_id,
                position.next_offset,
                floating=is_floating,
                holes=is_compacted,
                stop_at=None if self._stop is None else stop_at,
                leader_epoch=position.leader_epoch,
            )
            # A position from an earlier leader may be at the end only because the log has lost records before
            # it. The current leader has to confirm it.
            cursor.is_doubtful = cursor.fetched_all and self._is_from_earlier_leader(key, position)
            cursor.skips, cursor.was_reset = begin.skips.get(partition), partition in begin.reset
            self._assignment.begin(partition, cursor)
            self._callbacks.assigned(key)
            if is_known and position != begin.offsets[partition]:
                # Store the start (rule G10). Otherwise the next member might choose a later one, and skip the
                # records in between.
                self._member.commit({partition: position}, self._log_commit_error)
        self._wake_all()

    def _stop_in(self, partition: Partition) -> int | None:
        return None if self._stop is None else self._group_end.stops.get(partition, 0)

    def _follow_parents(self) -> None:
        # Automatic commits and transactions cover all partitions at once, and `read_all` has no order.
        if self._assignment.given_up_from and not (self._binding.is_auto or self._binding.producer):
            waits = waits_of(self._fetcher.cursors.values(), self._connection.view)
            self._assignment.rewind_children(waits if self._collected is None else [])
        super()._follow_parents()

    def _is_from_earlier_leader(self, key: TopicPartition, position: Position) -> bool:
        topic = self._connection.view.topics.get(key.topic)
        if topic is None or key.partition >= len(topic.partitions):
            return False
        if position.leader_epoch is None:
            return False
        return position.leader_epoch < topic.partitions[key.partition].leader_epoch

    def _fail(self, error: MillpondError) -> None:
        self._fetcher.fail(error)
        self._ready.set()

    def _on_partitions_lost(self, partitions: Sequence[Partition], *, is_fenced: bool) -> None:
        waits = waits_of(self._assignment.reading.values(), self._connection.view)
        lost = self._assignment.lose(partitions, is_fenced=is_fenced)
        self._callbacks.lost(lost)
        if is_fenced:
            if self._binding.is_auto:
                self._assignment.forget_dropped_children(waits)
            if self._binding.producer is not None:
                self._group_end.void()
            _log.warning(
                "group %r has dropped this consumer, which was out of touch or did not give up a partition "
                "in time; it joins again, and other members may read its partitions by now",
                self._group,
            )
        elif self._stop is not None:
            self._cut_short |= {key.topic for key in lost}

    def _interrupt(self) -> None:
        """Send the program's next request for a record through `_more`, even if records are ready."""
        self._until = 0

    def _put_back(self, finished_to: tuple[TopicPartition, int] | None = None) -> None:
        """Deliver the records in hand again, as `Assignment.put_back` does."""
        if self._assignment.has_in_hand:
            self._group_end.void()
        self._assignment.put_back(finished_to)
        self._begin_postponed()
        self._releaser.step()
        self._wake_all()

    def _wake_all(self) -> None:
        """Wake the fetch streams, membership and reader: partitions changed, or a commit is due."""
        if self._fetching is not None:
            self._fetching.moved()
        self._membership.wake()
        self._ready.set()

    # --- committing --------------------------------------------------------------------------------------

    async def commit(
        self,
        what: Record[Any, Any] | Mapping[TopicPartition, int] | None = None,
        *,
        timeout: Duration | None = None,
    ) -> None:
        """Commit the group's offsets and wait until they are durable.

        Args:
            what: What to commit. None commits all records returned so far. A `Record` commits that record and
                the earlier ones in its partition. A mapping gives the next offset to read for each
                `TopicPartition`.
            timeout: Seconds to wait. None means the client's timeout.

        Raises:
            CommitFenced: This consumer no longer reads one of the partitions, or the records are from a
                deleted topic.
            OffsetOutOfRange: An offset is past the end of its partition.

        Example:
            ```python
            async with client.consumer("orders", group="billing", commit="manual", stop="end") as consumer:
                async for record in consumer:
                    print(record.value.decode())
                    await consumer.commit(record)
            ```

            ```text
            placed
            paid
            sent
            ```
        """
        self._check()
        deadline = self._connection.deadline(timeout)
        if what is not None and not isinstance(what, Record | Mapping):
            kind = type(what).__name__
            raise TypeError(f"commit() takes a record, or a mapping of partitions to offsets, not {kind}")
        if isinstance(what, Record):
            offsets = self._assignment.offset_after(what)
        elif what is not None:
            offsets = self._assignment.explicit_offsets(what)
        else:
            self._reading_task.check_ended()
            if self._callbacks.has_caller:  # the program may still be processing records of other partitions
                self._assignment.finish_others()
            else:
                self._assignment.finish_all()
            if self._assignment.take_missed():
                raise CommitFenced(group=self._group)
            offsets = self._assignment.take_uncommitted()
        if what is not None:
            by_cursor = {
                self._assignment.reading[partition]: position.next_offset
                for partition, position in offsets.items()
            }
            keys = {partition: self._assignment.reading[partition].key for partition in offsets}
            to_verify = self._assignment.offsets_past_known_end(by_cursor)
            errors = await past_the_end(self._connection, to_verify, deadline)
            if errors:
                raise errors[0]
            offsets = await self._with_epochs(offsets, keys, deadline)
        committed = offsets if what is not None else self._assignment.finished()
        try:
            # Without new offsets, this still waits for earlier commits.
            if offsets or not self._member.is_committed:
                await self._membership.commit(offsets, deadline)
        except CommitFenced:
            self._assignment.take_missed()  # this exception already reports the missed commit
            raise
        self._binding.committed_by_program(committed)
        if (
            what is not None
            and self._binding.producer is None
            and self._assignment.covers_records_in_hand(offsets)
        ):
            self._assignment.finish_all()

    async def _with_epochs(
        self, offsets: dict[Partition, Position], keys: Mapping[Partition, TopicPartition], deadline: Deadline
    ) -> dict[Partition, Position]:
        """Add a leader epoch to each position that has none, because no record before it was read
        (rule 3).
        """
        unread = {
            keys[partition]: position.next_offset
            for partition, position in offsets.items()
            if position.leader_epoch is None
        }
        if not unread:
            return offsets
        epochs = await epochs_for(self._connection, unread, deadline)
        return {
            partition: position._replace(leader_epoch=epochs.get(keys[partition], position.leader_epoch))
            for partition, position in offsets.items()
        }

    async def _commit_regularly(self) -> None:
        while True:
            await asyncio.sleep(seconds_to_commit(self._commit_interval, time.time()))
            if self._binding.is_auto and self._assignment.commit_finished(
                self._log_commit_error, may_wait=True
            ):
                self._membership.wake()

    def _log_commit_error(self, error: MillpondError | None) -> None:
        # A fenced commit is left to `_on_partitions_lost`, which warns if the group has dropped the member.
        if error is not None and not isinstance(error, CommitFenced):
            _log.warning("offsets of group %r could not be committed: %s", self._group, error)

    # --- records -----------------------------------------------------------------------------------------

    def _begin_loop(self) -> None:
        """An exception may have ended the last loop, so its record or batch is not finished (rule G7)."""
        if self._is_in_loop and self._binding.producer is None and not self._closed:
            self._is_in_loop = False
            self._put_back()

    def _new_run(self, *arguments: Any) -> Run:
        return Run(self, *arguments)

    def _stay_before(self, error: DeserializationError) -> None:
        """Go back to a record that could not be deserialized, so that no commit passes it (rule G16)."""
        key = TopicPartition(error.record.topic, error.record.partition)
        self._put_back((key, error.record.offset))
        self._failed_on(error.record, error)

    def _failed_on(self, record: Record[Any, Any], error: Exception) -> None:
        """Name a record in its error, and report both to the group."""
        key = TopicPartition(record.topic, record.partition)
        error.add_note(record_note(self._group, key, record.offset))
        if (cursor := self._fetcher.cursors.get(key)) is not None and not self._assignment.has_gone(key):
            self._report_failure(cursor, record.offset, error)

    def _name_records_in(self, error: Exception) -> None:
        """Say which records the program had not finished when this error ended it."""
        unfinished = self._assignment.unfinished()
        for cursor, offsets in unfinished.items():
            if len(offsets) == len(unfinished) == 1:
                error.add_note(record_note(self._group, cursor.key, offsets[0]))
                self._report_failure(cursor, offsets[0], error)
            else:
                where = f"{cursor.key.topic}-{cursor.key.partition} offsets {offsets[0]} to {offsets[-1]}"
                error.add_note(f"Group {self._group!r} has not finished {where}.")

    def _report_failure(self, cursor: Cursor, offset: int, error: Exception) -> None:
        if self._connection.view.feature_level >= GROUP_REPAIRS_LEVEL:
            text = str(TracebackException.from_exception(error, limit=0))  # `str(error)` itself may raise
            message = text[:MESSAGE_CHARACTERS_MAX].encode(errors="replace").decode()
            self._member.report_failure(
                (cursor.topic_id, cursor.key.partition), offset, type(error).__name__, message
            )
            self._membership.wake()

    async def __anext__(self) -> Record[K, V]:
        # As in `Consumer`, plus a check of the session for each record. `_is_fenced` is written out to save a
        # call.
        reader = self._record_reader
        at = reader.at
        if at >= self._until or self._now() >= self._member.alive_until:
            if not await self._more():
                raise StopAsyncIteration
            at = reader.at
        if reader.is_raw:
            try:
                return reader.take_raw()
            except DeserializationError as error:
                self._stay_before(error)
                raise
        reader.at = at + 1
        return reader.records[at]

    def _is_fenced(self) -> bool:
        """Whether other members may be reading this consumer's partitions by now (rule G7)."""
        return self._now() >= self._member.alive_until

    @property
    def finished(self) -> bool:
        """Whether the group has read up to `stop` and this consumer has no unprocessed records."""
        if self._binding.is_auto and self._assignment.has_in_hand:
            return False  # a loop that polls until the end must ask once more, which finishes those records
        return self._group_end.is_reached and self._record_reader.finished and not self._cut_short

    async def _fetch_for_program(
        self,
        work: Callable[[], Awaitable[T]],
        what: InHand,
        *,
        is_claimed: bool = False,
        is_for_run: bool = False,
    ) -> T:
        """Run `work` to get more records for the program. By asking, it has finished the earlier ones.

        The returned records are then in hand, as `what` says. `is_claimed`: the caller is already
        registered as the reading task. `is_for_run`: it is `run`, which puts its records back itself.
        """
        self._check()
        if self._is_asked or (self._is_run_stopping is not None and not is_for_run):
            self._check_no_other_reader()
        self._is_asked = True
        self._is_in_loop = False
        try:
            if not (is_claimed or is_for_run):
                self._reading_task.asks()
            self._binding.asked()
            self._assignment.asked()
            self._begin_postponed()
            self._releaser.step()
            result = await work()
        except MillpondError as error:
            self._assignment.handed_out(InHand.ALL)
            if isinstance(error, DeserializationError):
                self._stay_before(error)
            raise
        finally:
            self._is_asked = False
            self._read_at = self._now()
        if result:
            self._assignment.handed_out(what)
            self._is_in_loop = not (is_claimed or is_for_run)
        return result

    def _check_no_other_reader(self) -> None:
        """Another task's record would count as finished while it is still in progress."""
        if self._is_asked or self._is_run_stopping is not None:
            raise InvalidRequest(
                reason="two tasks read from one consumer of a group; open one for each, or let one pass"
                " records on"
            )

    async def _more(self) -> bool:
        return await self._fetch_for_program(self._wait_for_more, InHand.RECORD)

    async def _wait_for_more(self) -> bool:
        """Like `Consumer._more`, but first wait for a new session whenever the current one has ended."""
        while self._is_fenced() or not await super()._more():
            if self.finished:
                return False
            if self._is_fenced() and not await self._wait(None):
                return False
        return True

    async def _next_batch(self, deadline: Deadline | None = None) -> RecordBatch[K, V] | None:
        return await self._fetch_for_program(partial(super()._next_batch, deadline), InHand.ALL)

    async def _next_to_collect(self, collected: ArrowRecords) -> RecordBatch[K, V] | None:
        """Wait for other members only until a crashed one would have lost its partitions. A running one may
        be in `read_all` too, and then waits for this member's commit.
        """
        if not collected:
            self._collected_to.clear()
        while True:
            batch = await self._next_batch(self._connection.deadline(self._session_timeout + COMMIT_SECONDS))
            if batch is None:
                has_own = all(it.fetched_all or it.is_held for it in self._fetcher.cursors.values())
                if self.finished or (
                    collected and has_own and not (self._fetcher.buffer or self._is_fenced())
                ):
                    return None
            elif batch := self._without_collected(batch):
                return batch

    def _without_collected(self, batch: RecordBatch[K, V]) -> RecordBatch[K, V]:
        """Remove the records that `read_all` already has, because their partition was assigned again."""
        key, cursor = (batch.topic, batch.partition), self._record_reader.cursor
        earlier_cursor, end = self._collected_to.get(key, (cursor, 0))
        if earlier_cursor is not cursor and batch.offsets[0] < end:
            batch = batch.slice(bisect_left(batch.offsets, end), len(batch))
        if batch:
            self._collected_to[key] = cursor, batch.next_offset
        return batch

    def poll(
        self, max_records: int | None = None, timeout: Duration | None = 1.0, *, min_records: int = 1
    ) -> Coroutine[Any, Any, list[Record[K, V]]]:
        """Wait for records and return those that are ready.

        Calling `poll` marks the records from the previous call as processed.

        Args:
            max_records: Maximum records to return. None means 500, or `min_records` if that is larger.
            timeout: Seconds to wait for `min_records` records. None means the client's timeout.
            min_records: The number of records to wait for. Records collected while waiting are not committed
                and do not count toward `buffer_bytes`.

        Returns:
            The records. There may be fewer than `min_records` after a timeout, at `stop`, or next to an
            error, a gap in the log or a growth of the topic. The list is empty if nothing arrives in time.
            Once `finished` is true, an empty list is returned immediately.

        Raises:
            ValueError: `min_records` is less than 1 or greater than `max_records`.
            DeserializationError: A record cannot be deserialized, and `on_bad_record` is `"raise"`.
            ClientClosed: The consumer is closed.

        Note:
            Cancelling the call loses no records.
        """
        if not self._is_asked:
            # Register the caller before the coroutine starts: `asyncio.wait_for` may run that in a task of
            # its own. That is why this method is not `async`.
            self._reading_task.asks()
        return self._fetch_for_program(
            partial(self._poll, max_records, min_records, in_seconds(timeout)), InHand.ALL, is_claimed=True
        )

    async def _poll(
        self, max_records: int | None, min_records: int, timeout: float | None
    ) -> list[Record[K, V]]:
        deadline = self._connection.deadline(timeout)
        while self._is_fenced():
            if not await self._wait(deadline):
                return []
        return await super().poll(max_records, self._connection.left_s(deadline), min_records=min_records)

    async def _poll_one_partition(self, size_from: Callable[[Record[K, V]], int]) -> list[Record[K, V]]:
        """Like `_poll`, for `run`. See `_take_records`."""
        deadline = self._connection.deadline(None)
        while self._is_fenced():
            if not await self._wait(deadline):
                return []
        self._unload_later_batches()
        return await self._take_records(1, deadline, size_from)

    async def _wait_for_result(
        self, attempt: Callable[[float], Any], deadline: Deadline | None, *, wait: bool
    ) -> Any:
        """As in `Consumer`, but take no batch while the session has ended or a callback is due."""

        def attempt_in_session(now: float) -> Any:
            if self._is_fenced() or self._callbacks.are_due:
                return None
            try:
                return attempt(now)
            except OffsetOutOfRange as error:
                if not self._resume_at_end(error):
                    raise
                return None
            finally:
                self._assignment.touch()

        return await super()._wait_for_result(attempt_in_session, deadline, wait=wait)

    def _resume_at_end(self, error: OffsetOutOfRange) -> bool:
        """Seek to the log's end if the offset is past it, and return whether that was done.

        After an unclean election the group may have committed an offset that the log has not reached.
        """
        cursor = self._fetcher.cursors.get(TopicPartition(error.topic, error.partition))
        if cursor is None or error.offset <= error.log_end:
            return False
        _log.warning("%s; the group continues at %d", error, error.log_end)
        self._fetcher.seek(cursor.key, error.log_end)
        self._assignment.moved(cursor)
        self._wake_all()
        return True

    def _on_divergence(self, divergence: FetchedDivergence) -> None:
        super()._on_divergence(divergence)
        self._assignment.diverged(divergence.cursor)

    async def _wait(self, deadline: Deadline | None) -> bool:
        """As in `Consumer`, but run due callbacks first, and wait for a new session if this one has ended.

        Raises the member's failure, and OperationTimeout after each `trouble_timeout` without a session.
        """
        if self._member.failure is not None:
            raise self._member.failure
        if self._is_run_stopping is not None and self._is_run_stopping():
            raise ClientClosed(what="consumer")
        if self._earlier_members:
            self._warn_of_abandoned_member()
        if self._callbacks.are_due:
            await self._callbacks.call_due(self._fetcher.cursors.__contains__)
            return True
        if not self._is_fenced():
            self._fenced_since = None
            return await super()._wait(deadline)
        now = self._now()
        if self._fenced_since is None:
            self._fenced_since = now
        if now - self._fenced_since >= self._trouble_timeout:
            self._fenced_since = now
            what = f"joining group {self._group!r} again"
            late = OperationTimeout(what=what, timeout=self._trouble_timeout)
            raise caused(late, self._membership.last_error)
        if deadline is not None and deadline.expired(now):
            await asyncio.sleep(0)
            return False
        self._ready.clear()
        wait_s = ERROR_CHECK_SECONDS
        if deadline is not None:
            wait_s = min(wait_s, deadline.left_s(now))
        try:
            async with asyncio.timeout(wait_s):
                await self._ready.wait()
        except TimeoutError:
            pass
        self._check()
        return True

    def _warn_of_abandoned_member(self) -> None:
        """Warn once if an earlier consumer holds partitions, and was not read since this one was opened."""
        for other, read_at in list(self._earlier_members.items()):
            if other._closed or other._is_asked or other._read_at != read_at:  # noqa: SLF001 - of this class
                del self._earlier_members[other]
            elif (unread_s := self._now() - read_at) >= ABANDONED_SECONDS:
                wanted = assign(self._connection.view, self._subscription).wanted
                if any(key in wanted for key in other.assignment):
                    _log.warning(
                        "this consumer gets no records from the partitions of group %r that an earlier"
                        " consumer of the same client holds, which has not been read for %.0f s; close that"
                        " consumer, or close the client if you no longer have it",
                        self._group,
                        unread_s,
                    )
                    self._earlier_members.clear()
                    return

    async def seek(self, topic: str, partition: int, **where: Any) -> None:
        """Move a partition's read position to an offset, a timestamp, or its beginning or end.

        Pass exactly one of `offset`, `timestamp` and `to`. The new position becomes the group's position once
        it is committed.

        Args:
            topic: The name of a topic that this consumer reads.
            partition: The partition number.
            **where: The following options, passed by keyword.
            offset: The offset of the next record to read. If it was deleted, `on_gap` applies. An
                offset past the end means the end.
            timestamp: The time to read from, as milliseconds since the Unix epoch (UTC) or a timezone-aware
                datetime. A time after the last record means the end.
            to: `"beginning"` or `"end"`.
            timeout: Seconds to wait for the offset lookup. None means the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            InvalidRequest: This consumer does not read the partition, or the time is in the future.
        """
        self._check()
        if (timestamp := where.get("timestamp")) is not None:
            check_not_future(milliseconds(timestamp), time.time())
        offset = where.get("offset")
        if offset is not None:
            offset = checked_offset(offset, "offset")
            to_verify = self._assignment.offsets_past_known_end({self._cursor_of(topic, partition): offset})
            deadline = self._connection.deadline(where.get("timeout"))
            for error in await past_the_end(self._connection, to_verify, deadline):
                _log.warning("%s; the group continues at %d", error, error.log_end)
                where["offset"] = error.log_end
        is_pending = self._assignment.has_pending_in(self._cursor_of(topic, partition))
        await super().seek(topic, partition, **where)
        is_bound = self._binding.producer is not None
        self._assignment.moved(self._cursor_of(topic, partition), keeps_pending=is_bound and is_pending)


class BoundConsumer(GroupConsumer[K, V]):
    """A group consumer with `producer=`.

    Its offsets join the transactions of the task that reads. So it has to know that task, even if the program
    reads with `wait_for(anext(consumer))`, which runs the coroutine in another. That costs one extra call per
    record.
    """

    def __anext__(self) -> Coroutine[Any, Any, Record[K, V]]:
        if self._record_reader.at >= self._until and not self._is_asked:
            self._reading_task.claims()
        return super().__anext__()


def consumer_of(
    connection: Connection, topics: tuple[str, ...], options: dict[str, Any]
) -> Consumer[Any, Any]:
    """Create the kind of consumer that the options of `Client.consumer` ask for. Raises InvalidConfig."""
    if options.get("group") is None:
        for name in NEED_GROUP:
            if options.pop(name, None) is not None:
                raise InvalidConfig(key=name, reason="needs a consumer with group=")
        options = {name: value for name, value in options.items() if name not in GROUP_OPTIONS}
        return Consumer(connection, *topics, **options)
    if options.get("producer") is None:
        return GroupConsumer(connection, *topics, **options)
    if options.get("commit") == "auto" or "commit_interval" in options:
        raise InvalidConfig(key="commit", reason="with producer=, only transactions commit")
    return BoundConsumer(connection, *topics, **options)
