"""Runs a member of a consumer group: its stream to the coordinator, and the search for the coordinator.

The member decides (`_core.consumer.member`); this module connects, writes, reads and closes. The coordinator
leads one partition of an internal topic, which the name of the group decides (rule G1).
`millpond.group_consumer` and the gateways' consumers each own a `Membership`.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final

from millpond._core.backoff import Backoff, Deadline
from millpond._core.cluster_view import ClusterView, is_turned_away
from millpond._core.consumer import member as core
from millpond._core.consumer.member import Member, Partition, Position
from millpond._core.refusals import stays_read_only
from millpond._platform.background import Tasks
from millpond._transport.connection import this_process
from millpond._transport.connection.channel import WRITE_ERRORS, Link
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.convert import error_of
from millpond._transport.connection.retry import find_coordinator
from millpond._transport.connection.stream_pump import StreamPump
from millpond.v1 import groups_pb2
from millpond.wire.errors import (
    BrokerNotReady,
    ClusterUnavailable,
    CoordinatorLoading,
    Forbidden,
    InternalError,
    MillpondError,
    NotLeader,
    OperationTimeout,
    Outcome,
    QuotaExceeded,
    Unauthenticated,
    caused,
)

GROUPS: Final = groups_pb2.DESCRIPTOR.services_by_name["GroupService"]
GROUPS_TOPIC: Final = "__groups"

RETRY: Final = Backoff(first_s=0.05, factor=2.0, max_s=1.0)
BLOCKED_SECONDS: Final = 2.0
"""An event loop that was blocked for this long causes a warning, because no heartbeats are sent meanwhile."""
BLOCKED_AGAIN_SECONDS: Final = 60.0
"""The least time between two such warnings."""

_log: Final = logging.getLogger("millpond")


def coordinator_of(view: ClusterView, group: str) -> int | None:
    """Return the broker that coordinates the group, or None if there is none now."""
    return find_coordinator(view, GROUPS_TOPIC, group)


class Membership:
    """Keeps a group member's stream to its coordinator open. `progress` is called whenever the member may
    have events or a failure.
    """

    def __init__(
        self,
        connection: Connection,
        member: Member,
        *,
        assignor: str,
        session_s: float,
        progress: Callable[[], None],
        follows_cuts: bool = False,
    ) -> None:
        self._connection = connection
        self._follows_cuts = follows_cuts
        self._member = member
        self._assignor = assignor
        self._session_ms = round(session_s * 1000)
        self._blocked_s = min(BLOCKED_SECONDS, session_s / 2)
        self._progress = progress
        self._tasks = Tasks("consumer")
        self._wake = asyncio.Event()
        """Wakes the stream's task."""
        self._changed = asyncio.Event()
        """Set after each change of the member, to wake tasks that wait for one."""
        self._loop = asyncio.get_running_loop()
        self._warned_of_blocking_at = -BLOCKED_AGAIN_SECONDS
        self.last_error: MillpondError | None = None
        """Why the last stream has ended, until the member hears from its coordinator again."""

    def start(self) -> None:
        """Begin to look for the coordinator, and join."""
        self._tasks.keep(self._supervise, "group")

    def wake(self) -> None:
        """Wake the stream's task, because the member may have a request or the cluster has changed."""
        self._wake.set()

    async def joined(self, deadline: Deadline) -> None:
        """Wait until the group has accepted the member. Raises the reason if it refuses, and
        OperationTimeout.
        """
        await self._wait_until(
            lambda: self._member.is_joined, deadline, f"joining group {self._member.group!r}"
        )

    async def commit(self, offsets: dict[Partition, Position], deadline: Deadline) -> None:
        """Commit these offsets, and wait for the answer, and for that of earlier commits."""
        outcome: list[MillpondError | None] = []

        def on_result(error: MillpondError | None) -> None:
            outcome.append(error)
            self._changed.set()

        self._member.commit(offsets, on_result)
        self.wake()
        await self._wait_until(
            lambda: bool(outcome), deadline, f"committing for group {self._member.group!r}"
        )
        if outcome[0] is not None:
            raise outcome[0]

    async def _wait_until(self, condition: Callable[[], bool], deadline: Deadline, what: str) -> None:
        """Wait until `condition` holds. Raises the member's failure, and OperationTimeout at the deadline."""
        try:
            async with asyncio.timeout_at(deadline.at):
                while not condition():
                    if self._member.failure is not None:
                        raise self._member.failure
                    self._changed.clear()
                    await self._changed.wait()
                    self._connection.check()
        except TimeoutError as error:
            # The member's failure can be a TimeoutError too. It is passed on as it is.
            if isinstance(error, MillpondError):
                raise
            raise caused(OperationTimeout(what=what, timeout=deadline.timeout), self.last_error)  # noqa: B904 - it has its cause

    async def leave(self, timeout: float) -> bool:
        """Commit the remaining offsets and leave the group. Returns whether that was done within `timeout`
        seconds.
        """
        self._member.leave()
        self.wake()
        with suppress(MillpondError):
            deadline = Deadline.after(self._loop.time(), timeout)
            await self._wait_until(lambda: self._member.has_left, deadline, "leaving")
        return self._member.has_left

    async def close(self) -> None:
        """End the stream and its task."""
        self._changed.set()
        await self._tasks.stop()

    # --- the stream ------------------------------------------------------------------------------------

    async def _supervise(self) -> None:
        try:
            await self._run()
        except Exception as error:  # a defect of this package, for which the program must not wait for ever
            self._member.failure = InternalError(reason=f"the consumer's own task failed: {error!r}")
            self._notify_change()
            raise

    async def _run(self) -> None:
        """Open one stream to the coordinator after the other, until the member has left or failed."""
        member = self._member
        failures = 0
        named_leader: int | None = None
        while not member.has_left and member.failure is None:
            broker = named_leader or coordinator_of(self._connection.view, member.group)
            was_in_touch = False
            error: MillpondError | None = BrokerNotReady(reason="consumer groups have no coordinator now")
            if broker is not None:
                try:
                    was_in_touch, error = await self._stream(self._connection.link(broker), broker)
                except MillpondError as failed:
                    error = failed
                finally:
                    member.disconnected(is_unheard=_no_request_was_executed(error))
            self.last_error = error or BrokerNotReady(reason="the coordinator ended the stream")
            named_leader = error.leader if isinstance(error, NotLeader) else None
            if isinstance(error, Unauthenticated | Forbidden | QuotaExceeded) or stays_read_only(error):
                member.failure = error
            self._notify_change()
            failures = 1 if was_in_touch else failures + 1
            self._wake.clear()
            with suppress(TimeoutError):  # a change of the cluster may bring another coordinator
                async with asyncio.timeout(RETRY.delay_s(failures, random.random())):  # noqa: S311 - jitter
                    await self._wake.wait()

    def _should_end_stream(self, broker: int, now: float) -> bool:
        """Whether the stream is no longer of use: the member is done, needs another, or the coordinator has
        moved.
        """
        member = self._member
        if member.has_left or member.failure is not None:
            return True
        if member.needs_stream or member.is_stalled(now):
            return True
        view = self._connection.view
        return GROUPS_TOPIC in view.topics and coordinator_of(view, member.group) not in (broker, None)

    async def _stream(self, link: Link, broker: int) -> tuple[bool, MillpondError | None]:
        """Run one stream. Returns whether the member was in contact with the coordinator, and why the stream
        ended.
        """
        async with StreamPump(self._tasks, link, GROUPS, "Join", self._receive) as pump:
            call = pump.call
            reading = pump.reading
            self._member.connected()
            reading.add_done_callback(lambda _: self._wake.set())
            with suppress(*WRITE_ERRORS, TimeoutError):  # `pump.result` returns the reason
                while not reading.done() and not self._should_end_stream(broker, self._loop.time()):
                    self._wake.clear()
                    for request_id, request in self._member.take(self._loop.time()):
                        async with asyncio.timeout(core.HEARTBEAT_ANSWER_SECONDS):
                            await call.write(self._encode_request(request_id, request).SerializeToString())
                    await self._sleep_until_request_due()
                    self._member.held_up_at = pump.progress_at
                await call.done_writing()
            error = await pump.result()
            return self._member.is_joined, error

    async def _sleep_until_request_due(self) -> None:
        """Sleep until the member has something to do, and warn if the event loop was blocked meanwhile."""
        now = self._loop.time()
        due_at = self._member.wake_at(now)
        with suppress(TimeoutError):
            async with asyncio.timeout_at(max(due_at, now + 0.001)):
                await self._wake.wait()
        late_s = self._loop.time() - max(due_at, now)
        if late_s < self._blocked_s:
            return
        if self._loop.time() - self._warned_of_blocking_at >= BLOCKED_AGAIN_SECONDS:
            self._warned_of_blocking_at = self._loop.time()
            _log.warning(
                "the event loop did not run for %.1f s, and the consumer could not tell group %r that it is "
                "alive; unless the process was suspended, run slow work in a thread, for example with "
                "asyncio.to_thread",
                late_s,
                self._member.group,
            )

    def _receive(self, response: groups_pb2.MemberResponse) -> None:
        # A message without a request id is no answer, but a change that the coordinator pushes.
        if response.request_id:
            self._member.answered(response.request_id, _decode_answer(response), self._loop.time())
        elif response.HasField("change"):
            change = response.change
            self._member.changed(
                core.Change(
                    change.epoch,
                    assigned=_decode_partitions(change.assigned),
                    revoked=_decode_partitions(change.revoked),
                    removed=_decode_partitions(change.removed),
                )
            )
        if self._member.is_joined:
            self.last_error = None
        self._notify_change()

    def _notify_change(self) -> None:
        self._progress()
        self._changed.set()
        self._wake.set()

    # --- messages --------------------------------------------------------------------------------------

    def _encode_request(self, request_id: int, request: core.Request) -> groups_pb2.MemberRequest:
        message = groups_pb2.MemberRequest(request_id=request_id)
        match request:
            case core.Join():
                message.join.CopyFrom(self._encode_join(request))
            case core.Heartbeat():
                message.heartbeat.SetInParent()
            case core.Commit(epoch=epoch, offsets=offsets, may_wait=may_wait):
                message.commit.epoch = epoch
                message.commit.may_wait = may_wait
                message.commit.offsets.extend(group_offsets(offsets))
            case core.Confirm(epoch=epoch, partitions=partitions):
                message.confirm.epoch = epoch
                message.confirm.partitions.extend(_encode_partitions(partitions))
            case core.FetchOffsets(partitions=partitions):
                message.fetch_offsets.partitions.extend(_encode_partitions(partitions))
            case core.ReportFailure(epoch, (topic_id, partition), offset, error_type, text):
                failure = groups_pb2.RecordFailure(
                    topic_id=topic_id, partition=partition, offset=offset, error_type=error_type, message=text
                )
                message.failure.CopyFrom(groups_pb2.ReportFailure(epoch=epoch, failure=failure))
            case core.Leave():
                message.leave.SetInParent()
        return message

    def _encode_join(self, join: core.Join) -> groups_pb2.JoinGroup:
        host, pid = this_process.host_and_pid()
        return groups_pb2.JoinGroup(
            group=self._member.group,
            member_id=join.member_id,
            topics=join.to.topics,
            pattern=join.to.pattern,
            metadata_version=join.to.metadata_version,
            is_returning=join.is_returning,
            previous_member_id=join.previous_member_id,
            assignor=self._assignor,
            session_ms=self._session_ms,
            host=host,
            pid=pid,
            follows_skips=join.to.follows_skips,
            follows_cuts=self._follows_cuts,
        )


def group_offsets(offsets: Mapping[Partition, Position]) -> list[groups_pb2.GroupOffset]:
    """Encode offsets to commit as protobuf messages."""
    return [
        groups_pb2.GroupOffset(
            topic_id=topic_id,
            partition=partition,
            next_offset=position.next_offset,
            leader_epoch=position.leader_epoch,
            note=position.note,
        )
        for (topic_id, partition), position in offsets.items()
    ]


def _no_request_was_executed(error: MillpondError | None) -> bool:
    """Whether this error proves that the broker executed none of the stream's requests."""
    if isinstance(error, ClusterUnavailable):
        return is_turned_away(error)
    if isinstance(error, BrokerNotReady | CoordinatorLoading | NotLeader):
        return error.outcome is Outcome.NOT_WRITTEN
    return False


def _encode_partitions(partitions: Iterable[Partition]) -> list[groups_pb2.TopicPartitions]:
    numbers: dict[bytes, list[int]] = {}
    for topic_id, partition in partitions:
        numbers.setdefault(topic_id, []).append(partition)
    return [
        groups_pb2.TopicPartitions(topic_id=topic_id, partitions=partition_numbers)
        for topic_id, partition_numbers in numbers.items()
    ]


def _decode_partitions(topics: Iterable[groups_pb2.TopicPartitions]) -> list[Partition]:
    return [(topic.topic_id, partition) for topic in topics for partition in topic.partitions]


def _decode_answer(response: groups_pb2.MemberResponse) -> core.Answer:
    if response.HasField("error"):
        return error_of(response.error)
    match response.WhichOneof("response"):
        case "assignment":
            assignment = response.assignment
            return core.Assignment(
                assignment.epoch,
                _decode_partitions(assignment.assigned),
                _decode_partitions(assignment.revoked),
            )
        case "commit":
            return core.Fenced(_decode_partitions(response.commit.fenced), response.commit.is_renewed)
        case "offsets":
            found = response.offsets
            return core.Offsets(positions_of(found.offsets), skips_of(found.skips), found.reset_id)
    return None


def positions_of(offsets: Iterable[groups_pb2.GroupOffset]) -> dict[Partition, Position]:
    """Decode a group's committed offsets from protobuf messages."""
    return {
        (offset.topic_id, offset.partition): Position(
            offset.next_offset,
            offset.leader_epoch if offset.HasField("leader_epoch") else None,
            offset.note,
        )
        for offset in offsets
    }


def skips_of(records: Iterable[groups_pb2.SkippedRecord]) -> dict[Partition, dict[int, int]]:
    """Return the timestamps of a group's skipped records, by partition and offset."""
    skips: dict[Partition, dict[int, int]] = {}
    for record in records:
        skips.setdefault((record.topic_id, record.partition), {})[record.offset] = record.timestamp
    return skips
