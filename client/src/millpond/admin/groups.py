"""The `client.admin` methods for consumer groups: their members, offsets and lag."""

from __future__ import annotations

import logging
import math
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import chain
from typing import Any, Final, Literal, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import TopicView
from millpond._core.consumer.member import Position
from millpond._core.mistaken_times import check_not_future, checked_offset, time_resembling
from millpond._core.queue_topics import with_priorities
from millpond._transport.admin import groups as calls
from millpond._transport.admin import transactions
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetAnswer, OffsetQuestion, check_partition, list_offsets
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import Retry
from millpond._transport.consumer.membership import skips_of
from millpond.wire.as_dict import AsDict, dict_of
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidRequest
from millpond.wire.feature_levels import GROUP_REPAIRS_LEVEL
from millpond.wire.growths import ancestors
from millpond.wire.names import check_consumer_group_name, is_reserved_name
from millpond.wire.ranges import first_unskipped
from millpond.wire.records.record import TopicPartition
from millpond.wire.timestamps import milliseconds

SHIFT_MAX: Final = 1 << 62
"""The cap on `shift`: more records than any log has, yet small enough for a request's field."""

_log: Final = logging.getLogger("millpond")


@dataclass(frozen=True, kw_only=True)
class GroupListing(AsDict):
    """A summary of one consumer group."""

    group: str
    state: str
    """`"paused"`, `"empty"`, `"rebalancing"` (while partitions move between members) or `"stable"`."""
    members: int
    """The number of members."""


@dataclass(frozen=True, kw_only=True)
class GroupMember(AsDict):
    """One consumer in a group, with its assigned partitions."""

    id: str
    client_id: str
    address: str
    """The address that the consumer connects from."""
    partitions: tuple[TopicPartition, ...]
    stuck: bool = False
    """Whether the member has committed nothing for a minute, although it is alive and its lag is growing."""
    host: str | None = None
    """The host of the consumer's process, or of the gateway that it reads through. `None` if unknown."""
    pid: int | None = None
    """The process ID of the consumer, or of the gateway that it reads through. `None` if unknown."""


@dataclass(frozen=True, kw_only=True)
class HeldUp:
    """An open transaction that blocks the consumers of a partition."""

    offset: int
    """The offset at which the transaction starts."""
    transactional_id: str | None = None
    """The transaction's ID. `None` if it belongs to another principal and the caller lacks permission to read
    the cluster, or if the broker that knows it does not respond.
    """
    seconds: float | None = None
    """A lower bound on how long the transaction has been open. `None` if the broker that knows it does not
    respond.
    """


@dataclass(frozen=True, kw_only=True)
class RecordFailure:
    """The record on which a partition's reader has last failed."""

    offset: int
    error_type: str
    """The name of the exception's class."""
    message: str | None
    """The exception's message. `None` without permission to view the topic's records, and after an erasure or
    a failover, until a member fails again.
    """
    since: int
    """When a member first failed on the record, in milliseconds since the Unix epoch."""


@dataclass(frozen=True, kw_only=True)
class GroupOffset:
    """A group's committed offset and lag in one partition."""

    topic: str
    partition: int
    committed: int | None
    """The next offset to read, or `None` if the group has no committed offset."""
    log_end: int
    """The offset that the partition's next record will get."""
    lag_records: int
    """The number of records that the group has not committed."""
    lag_seconds: float
    """How long ago the first uncommitted record has arrived, whatever its timestamp; 0 if there is none."""
    held_up: HeldUp | None = None
    """The open transaction that keeps the group from reading to the end, if any."""
    is_estimate: bool = False
    """Whether `lag_records` may include records that a compaction or an erasure has removed."""
    failure: RecordFailure | None = None
    """The record that the group cannot get past, if any."""
    skipped: tuple[int, ...] = ()
    """The offsets of the records that the group skips."""
    waits_for: int | None = None
    """The partition whose records from before the topic grew have to be read first, if any."""
    waits_until: int | None = None
    """With `waits_for`: the offset up to which the group has to commit that partition."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON. The last six fields appear only if set."""
        optional = ("held_up", "is_estimate", "failure", "skipped")
        unset = tuple(it for it in optional if not getattr(self, it))
        no_wait = ("waits_for", "waits_until") if self.waits_for is None else ()
        return dict_of(self, without=(*unset, *no_wait))


@dataclass(frozen=True, kw_only=True)
class GroupDescription(AsDict):
    """A consumer group, with its members and offsets."""

    group: str
    state: str
    """`"paused"`, `"empty"`, `"rebalancing"` (while partitions move between members) or `"stable"`."""
    epoch: int
    """A counter that increases as members join and partitions are reassigned."""
    members: tuple[GroupMember, ...]
    offsets: tuple[GroupOffset, ...]
    """The offset and lag in every partition of the topics that the group reads or has read."""
    offline: tuple[TopicPartition, ...] = ()
    """The partitions without a leader that `partial=True` has omitted from `offsets`."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON. It has `offline` only if there are any."""
        return dict_of(self, without=() if self.offline else ("offline",))


class _Reset(NamedTuple):
    """The outcome of a reset. `old` is None where the group had no offset."""

    old: dict[TopicPartition, int | None]
    new: dict[TopicPartition, int]
    topics: frozenset[str]
    """The topics in which the group had offsets."""


class GroupAdmin:
    """Methods to inspect and manage consumer groups.

    Every method takes a `timeout` in seconds.
    """

    _connection: Connection

    async def list_groups(self, *, timeout: Duration | None = None) -> list[GroupListing]:
        """List the consumer groups, sorted by name.

        During a failover, groups that have no coordinator are omitted.
        """
        found = await calls.list_groups(self._connection, self._connection.deadline(timeout))
        return [
            GroupListing(group=each.group, state=each.state, members=each.members)
            for each in found
            if each.kind == "consumers"
        ]

    async def describe_group(
        self, group: str, *, partial: bool = False, timeout: Duration | None = None
    ) -> GroupDescription:
        """Describe a consumer group's members, offsets and lag.

        Args:
            group: The name of the consumer group.
            partial: Omit the offsets of partitions without a leader, instead of waiting for one.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownGroup: The group does not exist.
        """
        deadline = self._connection.deadline(timeout)
        found = await self._ask_coordinator("Describe", group, deadline)
        topics = {topic.topic_id: topic for topic in self._connection.view.topics.values()}
        held = {member.member_id: calls.partitions_of(member.assigned) for member in found.members}
        committed = {(each.topic_id, each.partition): calls.position_of(each) for each in found.offsets}
        read = {topic_id for topic_id, _ in (*committed, *chain.from_iterable(held.values()))}
        # Priorities count even if no member reads them, as with Kafka clients that have not subscribed.
        by_name = self._connection.view.topics
        names = [topics[topic_id].name for topic_id in read & topics.keys()]
        read |= {by_name[each].topic_id for name in names for each in with_priorities(name, by_name)}
        # Topics that were just deleted, or that this client has not heard of yet, are left out.
        known = {
            (topic_id, number): TopicPartition(topics[topic_id].name, number)
            for topic_id in read & topics.keys()
            for number in range(len(topics[topic_id].partitions))
        }
        offline = {key for key in known.values() if partial and self._connection.view.leader(*key) is None}
        skips = skips_of(found.skips)
        for each in skips.keys() & committed.keys():  # a skipped record is no lag
            if (offset := first_unskipped(committed[each].next_offset, skips[each])) > committed[
                each
            ].next_offset:
                committed[each] = Position(offset)
        offsets = await self._offsets_with_lag(
            {key: topics[each[0]] for each, key in known.items() if key not in offline},
            {key: committed.get(each) for each, key in known.items()},
            deadline,
        )
        failures = {(each.topic_id, each.partition): _failure_of(each) for each in found.failures}
        ids = {tuple(key): each for each, key in known.items()}
        behind = {(it.topic, it.partition): it.committed or 0 for it in offsets if it.lag_records}

        def with_wait(offset: GroupOffset, topic_id: bytes) -> GroupOffset:
            unread = [
                (partition, cut)
                for partition, cut in ancestors(topics[topic_id].growths, offset.partition)
                if behind.get((offset.topic, partition), cut) < cut
            ]
            if not unread or not offset.lag_records:
                return offset
            partition, cut = min(unread)
            return replace(offset, waits_for=partition, waits_until=cut)

        return GroupDescription(
            group=group,
            state=found.group.state,
            epoch=found.epoch,
            members=tuple(
                GroupMember(
                    id=member.member_id,
                    client_id=member.client_id,
                    address=member.address,
                    partitions=tuple(sorted(known[each] for each in held[member.member_id] if each in known)),
                    stuck=member.is_stuck,
                    host=member.host or None,
                    pid=member.pid or None,
                )
                for member in found.members
            ),
            offsets=tuple(
                replace(
                    with_wait(it, each[0]),
                    failure=failures.get(each),
                    skipped=tuple(sorted(skips.get(each, ()))),
                )
                for it in offsets
                for each in [ids[it.topic, it.partition]]
            ),
            offline=tuple(sorted(offline)),
        )

    async def reset_offsets(
        self,
        group: str,
        topic: str,
        *,
        to: int | datetime | Literal["beginning", "end"] | None = None,
        shift: int | None = None,
        partitions: Sequence[int] | None = None,
        dry_run: bool = False,
        progress: Callable[[list[str]], object] | None = None,
        timeout: Duration | None = None,
    ) -> dict[TopicPartition, int]:
        """Reset a consumer group's committed offsets in one topic.

        The members can keep running. Each finishes its current record or batch, which the call waits for, and
        continues at the new offsets. Its commit of that record has no effect, and its transaction aborts.

        Pass exactly one of `to` and `shift`. Offsets outside the log are
        clamped to its start or end. Without `partitions`, a reset to the beginning, the end or a time also
        covers the topic's priorities. So does `shift=0`, which only skips deleted records.

        Args:
            group: The name of the consumer group.
            topic: The name of an existing topic.
            to: The new position: an offset, a timezone-aware `datetime`, `"beginning"` or `"end"`.
            shift: The number of records to move forward by. A negative number moves back.
            partitions: The partitions to reset. `None` resets all of them.
            dry_run: Compute the new offsets without changing anything.
            progress: Called with the members that the call waits for, whenever those change.
            timeout: Seconds to wait. `None` waits until the group would have removed a member that hangs.

        Returns:
            The new offset of each partition.

        Raises:
            UnknownGroup: The group does not exist.
            UnknownTopic: The topic does not exist.
            OperationTimeout: A member has not finished in time. If the error names one, the reset holds.
            InvalidRequest: The time is in the future, the offset is past the end of every partition and
                looks like a timestamp, or the topic is internal.
        """
        reset = await self._reset(
            group,
            topic,
            to=to,
            shift=shift,
            partitions=partitions,
            dry_run=dry_run,
            progress=progress,
            timeout=timeout,
        )
        return reset.new

    async def _reset(
        self,
        group: str,
        topic: str,
        *,
        to: int | datetime | Literal["beginning", "end"] | None,
        shift: int | None,
        partitions: Sequence[int] | None,
        dry_run: bool,
        progress: Callable[[list[str]], object] | None = None,
        timeout: Duration | None = None,
    ) -> _Reset:
        if (to is None) == (shift is None):
            raise TypeError("reset_offsets() takes exactly one of to= and shift=")
        if isinstance(to, str) and to not in ("beginning", "end"):
            raise ValueError(f"the position must be 'beginning', 'end', an offset or a time, not {to!r}")
        if not isinstance(to, str | datetime | None):
            to = "end" if to == math.inf else checked_offset(to, "to")
        timestamp = milliseconds(to, "to") if isinstance(to, datetime) else None
        if timestamp is not None:
            check_not_future(timestamp, time.time())
        if is_reserved_name(topic):
            raise InvalidRequest(reason=f"groups do not read {topic}, which is internal")
        deadline = self._connection.deadline(timeout)
        await catch_up(self._connection, deadline)
        view = await self._connection.topic(topic, deadline)
        for partition in partitions or ():
            check_partition(view, partition)
        found = await self._ask_coordinator("Describe", group, deadline)
        known = self._connection.view.topics
        views = {topic: view}
        means_same_everywhere = isinstance(to, str | datetime) or shift == 0
        if means_same_everywhere and partitions is None:
            views = {name: known.get(name, view) for name in with_priorities(topic, known)}
        names = {each.topic_id: name for name, each in views.items()}
        committed = {
            TopicPartition(names[each.topic_id], each.partition): calls.position_of(each)
            for each in found.offsets
            if each.topic_id in names
        }
        questions = {
            TopicPartition(name, number): OffsetQuestion(each, number, timestamp)
            for name, each in views.items()
            for number in (range(len(each.partitions)) if partitions is None else partitions)
        }
        if shift is not None:
            records = max(-SHIFT_MAX, min(shift, SHIFT_MAX))
            for key, question in questions.items():
                questions[key] = _asked_from(question, committed.get(key))._replace(shift=records)
        answers = await list_offsets(self._connection, questions.values(), deadline)
        _check_not_a_time(to, topic, answers)
        offsets = {key: _reset_target_offset(answer, to, shift) for key, answer in answers.items()}
        if not dry_run:
            wanted = {
                (views[key.topic].topic_id, key.partition): Position(offset, answers[key].epoch_for(offset))
                for key, offset in offsets.items()
                # Members have read on since their commits, and would repeat those records.
                if not (shift == 0 and key in committed and found.members)
                or committed[key].next_offset < answers[key].log_start
            }
            request = calls.reset_request(group, wanted)
            if found.members or self._connection.view.feature_level >= GROUP_REPAIRS_LEVEL:
                request.reset_id = secrets.randbits(63) + 1
            await calls.change_group(
                self._connection, "ResetOffsets", request, timeout, progress, topics=[*views.values()]
            )
        read_ids = {each.topic_id for each in found.offsets}
        return _Reset(
            old={key: _resumed_at(committed.get(key), answers[key]) for key in offsets},
            new=dict(sorted(offsets.items())),
            topics=frozenset(
                it.name for it in self._connection.view.topics.values() if it.topic_id in read_ids
            ),
        )

    async def delete_group(self, group: str, *, timeout: Duration | None = None) -> None:
        """Delete a consumer group and its committed offsets.

        Args:
            group: The name of a consumer group that has no members.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownGroup: The group does not exist.
            GroupNotEmpty: The group has members.
        """
        await self._ask_coordinator("Delete", group, self._connection.deadline(timeout))

    async def _ask_coordinator(self, kind: str, group: str, deadline: Deadline) -> Any:
        check_consumer_group_name(group)
        request = calls.group_request(kind, group)
        return await calls.ask_coordinator(self._connection, f"{kind}Group", group, request, deadline)

    async def _offsets_with_lag(
        self,
        topics: Mapping[TopicPartition, TopicView],
        stored: Mapping[TopicPartition, Position | None],
        deadline: Deadline,
    ) -> tuple[GroupOffset, ...]:
        questions = [
            _asked_from(OffsetQuestion(topic, key.partition, uncommitted=True), stored[key] or Position(0))
            for key, topic in topics.items()
        ]
        ends = await list_offsets(self._connection, questions, deadline)
        committed = {key: _resumed_at(stored[key], end) for key, end in ends.items()}
        # The partitions in which an open transaction lies between the group's offset and the end.
        stops = {
            key: end.last_stable
            for key, end in ends.items()
            if (committed[key] or 0) <= end.last_stable < end.high_watermark
        }
        held_up = await self._blocking_transactions(topics, stops, deadline) if stops else {}
        return tuple(
            GroupOffset(
                topic=key.topic,
                partition=key.partition,
                committed=committed[key],
                log_end=end.log_end,
                lag_records=end.waiting_records or 0,
                lag_seconds=(end.waiting_ms or 0) / 1000,
                held_up=held_up.get(key),
                is_estimate=topics[key].has_gaps,
            )
            for key, end in sorted(ends.items())
        )

    async def _blocking_transactions(
        self,
        topics: Mapping[TopicPartition, TopicView],
        stops: Mapping[TopicPartition, int],
        deadline: Deadline,
    ) -> dict[TopicPartition, HeldUp]:
        """Return the open transactions that begin at the offsets in `stops`.

        Brokers are asked only once, and their errors are ignored: the lag is useful even without the
        transactional ids.
        """
        answers, _ = await transactions.list_once(self._connection, Retry(self._connection, deadline))
        ids = {
            each.transaction.producer_id: each.transactional_id
            for answer in answers.values()
            for each in answer.ids
        }
        begun = {
            (each.topic_id, each.partition, each.offset): each
            for answer in answers.values()
            for each in answer.open
        }
        found: dict[TopicPartition, HeldUp] = {}
        for key, offset in stops.items():
            leader = self._connection.view.leader(*key)
            if (first := begun.get((topics[key].topic_id, key.partition, offset))) is not None:
                name = ids.get(first.transaction.producer_id)
                found[key] = HeldUp(offset=offset, transactional_id=name, seconds=first.open_ms / 1000)
            elif leader is None or leader.id not in answers:  # otherwise it has ended meanwhile
                found[key] = HeldUp(offset=offset)
        return found


def _failure_of(found: Any) -> RecordFailure:
    message = found.message or None
    return RecordFailure(
        offset=found.offset, error_type=found.error_type, message=message, since=found.since_ms
    )


def _asked_from(question: OffsetQuestion, position: Position | None) -> OffsetQuestion:
    """Return the question as a reader at this stored position would ask it."""
    if position is None:
        return question
    return question._replace(next_offset=position.next_offset, leader_epoch=position.leader_epoch)


def _resumed_at(position: Position | None, answer: OffsetAnswer) -> int | None:
    """Return where a group continues: before its commit, if the log has lost records that it had read."""
    if position is None:
        return None
    return position.next_offset if answer.diverged_at is None else answer.diverged_at


def _check_not_a_time(to: object, topic: str, logs: Mapping[TopicPartition, OffsetAnswer]) -> None:
    """Reject a time that was given as an offset: clamping it would skip every unread record."""
    if not isinstance(to, int) or any(to <= log.log_end for log in logs.values()):
        return
    if moment := time_resembling(to):
        raise InvalidRequest(
            reason=f"offset {to} is past the end of {topic} and looks like a time, so nothing was changed;"
            f" reset to the time {moment}, or to 'end' to skip all records"
        )


def _reset_target_offset(answer: OffsetAnswer, to: object, shift: int | None) -> int:
    """Return where a reset moves a group in one partition, clamped to the offsets that the log has."""
    if shift is not None and answer.offset is not None:
        wanted = answer.offset
    elif isinstance(to, int):
        wanted = to
    elif isinstance(to, datetime):
        wanted = answer.of_time
    else:
        wanted = answer.log_start if to == "beginning" else answer.high_watermark
    return min(max(wanted, answer.log_start), answer.high_watermark)
