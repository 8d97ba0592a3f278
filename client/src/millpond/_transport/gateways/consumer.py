"""`GroupDelegate`: a member of a consumer group that stands in for a gateway's clients.

With Kafka's classic protocol, the clients work out among themselves who reads which partition. Brokers know
nothing of that. They see one member, the *delegate*, which holds the partitions for all clients of one
gateway. That keeps the offsets safe: a commit counts only while the delegate holds the partition, so a
gateway that was out of touch overwrites nothing. If a group has two delegates, or other consumers too, each
gets a part of the partitions, and none is read twice.

Newer Kafka clients let the coordinator assign. Each of them gets a delegate of its own, whose member id the
client knows. With that id another gateway can take over the membership, as long as its session lasts.

It is for gateways, through `millpond.gateways`. Programs that only want to read use
`client.consumer(…, group=…)`.
"""

from __future__ import annotations

import asyncio
import random
import uuid
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.consumer.member import (
    Member,
    Offsets,
    Partition,
    PartitionsLost,
    Position,
    Revoke,
    StartReading,
    Subscribed,
)
from millpond._core.gateways.known_member import KnownMember
from millpond._runtime.opening import Openable
from millpond._transport.admin import groups as calls
from millpond._transport.admin.offsets import past_the_end
from millpond._transport.connection.connection import Connection
from millpond._transport.consumer.membership import Membership, group_offsets, positions_of
from millpond.v1 import groups_pb2
from millpond.wire.errors import (
    CommitFenced,
    MillpondError,
    OperationTimeout,
    UnknownGroup,
    UnknownMember,
    UnknownPartition,
)
from millpond.wire.names import check_consumer_group_name
from millpond.wire.records.record import TopicPartition

NO_TOPIC: Final = "(?!)"
"""A pattern that matches nothing: a delegate can be a member before it knows what its clients want."""
LEAVE_SECONDS: Final = 2.0
"""The timeout for leaving the group. After it, the group waits until the session expires."""


class GroupOffset(NamedTuple):
    """The committed position of a group in a partition."""

    offset: int
    """The offset of the next record to read."""
    leader_epoch: int | None = None
    """The leader epoch of the last record that was read, if known."""
    note: str = ""
    """Up to 4,096 characters that are stored with the offset."""


class GroupDelegate(Openable):
    """A group member that holds partitions for a gateway's clients. Await it or use `async with` to join.

    on_change: called whenever `held`, `revoked`, `is_fenced` or `failure` may have changed.
    """

    def __init__(
        self,
        connection: Connection,
        group: str,
        *,
        session_timeout: float,
        on_change: Callable[[], None],
        member_id: str = "",
        is_returning: bool = False,
        topics: Iterable[str] = (),
        assignor: str = "balanced",
    ) -> None:
        """See `millpond.gateways.group_delegate`. Raises InvalidGroupName."""
        check_consumer_group_name(group)
        self.group: Final = group
        self.is_fenced = False
        """Set when the group drops this delegate; others may then read what it held. The caller clears it."""
        self.reset_id: int | None = None
        """The group's latest reset when the delegate last got partitions (rule G13). None before that."""
        self._connection: Final = connection
        self._on_change = on_change
        self._held: set[Partition] = set()
        self._revoked: set[Partition] = set()
        self._topic_names: dict[bytes, str] = {}
        """Topic names by id: a cache that is rebuilt when an id is missing or stale."""
        self._first_ids: dict[TopicPartition, bytes] = {}
        """For each partition, the id that its topic had when the delegate first held it. If the topic was
        recreated since, a client's offset may belong to the old one: see `_resolve_partitions`.
        """
        kind = partial(KnownMember, member_id=member_id, is_returning=is_returning) if member_id else Member
        self._member: Final = kind(
            group,
            _subscription_to(topics),
            session_s=session_timeout,
            draw_id=lambda: uuid.uuid4().hex,
            jitter=random.random,
        )
        self._membership = Membership(
            self._connection,
            self._member,
            assignor=assignor,
            session_s=session_timeout,
            progress=self._apply_member_events,
        )

    async def _open(self) -> None:
        self._connection.adopt(self)
        self._membership.start()
        await self._membership.joined(self._connection.deadline(None))

    async def close(self, timeout: float | None = None) -> None:
        """Leave the group."""
        self._connection.release(self)
        try:
            await self._membership.leave(LEAVE_SECONDS if timeout is None else min(timeout, LEAVE_SECONDS))
        finally:
            await self._membership.close()

    async def abandon(self) -> None:
        """Close without leaving the group: its partitions wait for a delegate that returns with its id."""
        self._connection.release(self)
        await self._membership.close()

    # --- partitions -------------------------------------------------------------------------------------

    @property
    def member_id(self) -> str:
        """The delegate's current member id, which can change if it was disconnected while joining."""
        return self._member.id

    @property
    def is_starting(self) -> bool:
        """Whether more partitions are about to be `held`."""
        return isinstance(self._member, KnownMember) and self._member.is_starting

    @property
    def epoch(self) -> int:
        """The member epoch, which grows whenever partitions are assigned or revoked."""
        return self._member.epoch

    @property
    def failure(self) -> MillpondError | None:
        """Why the group refuses this delegate for good, if it does."""
        return self._member.failure

    @property
    def is_in_touch(self) -> bool:
        """Whether the delegate's session is certainly still alive. If not, others may read its partitions."""
        return self._connection.loop.time() < self._member.alive_until

    @property
    def held(self) -> frozenset[TopicPartition]:
        """Partitions that clients may read."""
        return self._with_topic_names(self._held)

    @property
    def revoked(self) -> frozenset[TopicPartition]:
        """Revoked partitions that other members wait for. Their offsets can be committed until they are
        released, which must happen within a minute.
        """
        return self._with_topic_names(self._revoked)

    def is_whole(self, topics: Iterable[str]) -> bool:
        """Whether the delegate holds every partition of these topics. Unknown topics are ignored."""
        view = self._connection.view
        return all(
            (topic.topic_id, number) in self._held
            for name in topics
            if (topic := view.topics.get(name)) is not None
            for number in range(len(topic.partitions))
        )

    def subscribe(self, topics: Iterable[str]) -> None:
        """Replace the subscription with these topics."""
        self._member.subscribe(_subscription_to(topics))
        self._membership.wake()

    def release(self, partitions: Iterable[TopicPartition]) -> None:
        """Hand revoked partitions back to the group, once no client reads them any more."""
        given_up = self._with_topic_ids(partitions).keys() & self._revoked
        self._revoked -= given_up
        self._member.release(given_up)
        self._membership.wake()

    def _apply_member_events(self) -> None:
        """Update `_held` and `_revoked` from the member's new events, and call `on_change`."""
        while self._member.events:
            match self._member.events.popleft():
                case StartReading(offsets=offsets, reset_id=reset_id):
                    self.reset_id = reset_id
                    self._held |= offsets.keys()
                    # An id that is known already wins: it is on the right of the `|`.
                    self._first_ids = {
                        key: each[0]
                        for each, key in self._with_topic_ids(self._with_topic_names(offsets)).items()
                    } | self._first_ids
                    self._revoked -= offsets.keys()
                case Revoke(partitions=partitions):
                    self._held -= set(partitions)
                    self._revoked |= set(partitions)
                case PartitionsLost(partitions=partitions, is_fenced=is_fenced):
                    self._held -= set(partitions)
                    self._revoked -= set(partitions)
                    self.is_fenced |= is_fenced
        self._on_change()

    # --- offsets ----------------------------------------------------------------------------------------

    async def commit(
        self, offsets: Mapping[TopicPartition, GroupOffset], *, timeout: float | None = None
    ) -> frozenset[TopicPartition]:
        """Commit offsets, and return the partitions that were refused.

        A partition is refused if the group reads its topic and the delegate does not hold it, or if its
        offset belongs to a deleted topic of the same name.

        Raises OperationTimeout, after which some may have been committed.
        """
        deadline = self._connection.deadline(timeout)
        ids = await self._resolve_partitions(offsets, deadline)
        held, others = self._split_by_holding(offsets, ids)
        if held:
            try:
                await self._membership.commit(held, deadline)
            except CommitFenced:
                return frozenset(offsets)
        refused = await self._commit_unsubscribed(others, deadline)
        return frozenset(key for key in offsets if key not in ids or ids[key] in refused)

    def _split_by_holding(
        self, offsets: Mapping[TopicPartition, GroupOffset], ids: Mapping[TopicPartition, Partition]
    ) -> tuple[dict[Partition, Position], dict[Partition, Position]]:
        """Return the positions in the partitions that the delegate holds, and those in the others."""
        positions = {each: Position(*offsets[key]) for key, each in ids.items()}
        held = {each: position for each, position in positions.items() if self._member.holds(each)}
        return held, {each: position for each, position in positions.items() if each not in held}

    async def _commit_unsubscribed(
        self, positions: Mapping[Partition, Position], deadline: Deadline, **transaction: int
    ) -> Collection[Partition]:
        """Commit in topics to which nobody in the group subscribes, and return the refused partitions."""
        if not positions:
            return ()
        request = groups_pb2.CommitUnsubscribedRequest(
            group=self.group,
            member_id=self._member.id,
            offsets=group_offsets(positions),
            **transaction,
        )
        try:
            answer = await calls.ask_coordinator(
                self._connection, "CommitUnsubscribed", self.group, request, deadline
            )
        except (UnknownMember, UnknownPartition):
            return positions.keys()
        return set(calls.partitions_of(answer.fenced))

    async def committed(
        self, partitions: Iterable[TopicPartition], *, timeout: float | None = None
    ) -> dict[TopicPartition, GroupOffset]:
        """Return the group's committed offsets, for those partitions that have one.

        Raises OperationTimeout if a transaction that commits some of them does not end in time.
        """
        deadline = self._connection.deadline(timeout)
        answer: asyncio.Future[Mapping[Partition, Position]] = self._connection.loop.create_future()

        def on_offsets(found: Offsets) -> None:
            if not answer.done():
                answer.set_result(found.positions)

        keys = self._with_topic_ids(partitions)
        self._member.ask(tuple(keys), on_offsets)
        self._membership.wake()
        try:
            async with asyncio.timeout_at(deadline.at):
                found = await answer
        except TimeoutError:
            what = f"the offsets of group {self.group!r}"
            raise OperationTimeout(what=what, timeout=deadline.timeout) from None
        return {keys[each]: GroupOffset(*position) for each, position in found.items()}

    async def commit_in_transaction(
        self,
        producer_id: int,
        producer_epoch: int,
        offsets: Mapping[TopicPartition, GroupOffset],
        *,
        timeout: float | None = None,
    ) -> bool:
        """Add offsets to a transaction, which has to name the group when it ends.

        Returns False if any partition is refused, as by `commit`. Then the transaction must not commit.
        """
        deadline = self._connection.deadline(timeout)
        ids = await self._resolve_partitions(offsets, deadline)
        if ids.keys() != offsets.keys():
            return False
        positions, others = self._split_by_holding(offsets, ids)
        if await self._commit_unsubscribed(
            others, deadline, producer_id=producer_id, producer_epoch=producer_epoch
        ):
            return False
        request = groups_pb2.CommitInTransactionRequest(
            group=self.group,
            member_id=self._member.id,
            commit=groups_pb2.CommitOffsets(epoch=self._member.epoch, offsets=group_offsets(positions)),
            producer_id=producer_id,
            producer_epoch=producer_epoch,
        )
        try:
            answer = await calls.ask_coordinator(
                self._connection, "CommitInTransaction", self.group, request, deadline
            )
        except UnknownMember:
            return False
        return not answer.fenced

    async def _resolve_partitions(
        self, offsets: Mapping[TopicPartition, GroupOffset], deadline: Deadline
    ) -> dict[TopicPartition, Partition]:
        """Return each partition with its topic's id, leaving out those whose offset is of a deleted topic.

        Clients send no topic ids. So if a topic was recreated, an offset past the end of the new log is taken
        to belong to the old topic. Only that check asks the cluster.
        """
        ids = {key: each for each, key in self._with_topic_ids(offsets).items()}
        anew = {
            key: offsets[key].offset for key, (new, _) in ids.items() if self._first_ids.get(key, new) != new
        }
        for error in await past_the_end(self._connection, anew, deadline):
            del ids[TopicPartition(error.topic, error.partition)]
        self._first_ids |= {key: ids[key][0] for key in anew if key in ids}
        return ids

    # --- names ------------------------------------------------------------------------------------------

    def _with_topic_names(self, partitions: Collection[Partition]) -> frozenset[TopicPartition]:
        topics = self._connection.view.topics
        names = self._topic_names
        for each in {topic_id for topic_id, _ in partitions}:
            if each not in names or names[each] not in topics or topics[names[each]].topic_id != each:
                self._topic_names = names = {topic.topic_id: name for name, topic in topics.items()}
                break
        return frozenset(TopicPartition(names[each], number) for each, number in partitions if each in names)

    def _with_topic_ids(self, partitions: Iterable[TopicPartition]) -> dict[Partition, TopicPartition]:
        return _with_topic_ids(self._connection, partitions)


def _subscription_to(topics: Iterable[str]) -> Subscribed:
    names = tuple(sorted(set(topics)))
    return Subscribed(names) if names else Subscribed((), NO_TOPIC)


async def committed_offsets(
    connection: Connection, group: str, *, timeout: float | None = None
) -> dict[TopicPartition, GroupOffset] | None:
    """Return all committed offsets of a group, or None if there is no such group."""
    check_consumer_group_name(group)
    request = calls.group_request("Describe", group)
    try:
        found = await calls.ask_coordinator(
            connection, "DescribeGroup", group, request, connection.deadline(timeout)
        )
    except UnknownGroup:
        return None
    names = {topic.topic_id: name for name, topic in connection.view.topics.items()}
    return {
        TopicPartition(names[topic_id], number): GroupOffset(*position)
        for (topic_id, number), position in positions_of(found.offsets).items()
        if topic_id in names
    }


async def set_offsets(
    connection: Connection,
    group: str,
    offsets: Mapping[TopicPartition, GroupOffset],
    *,
    timeout: float | None = None,
) -> None:
    """Set the offsets of a group without members, and create the group if necessary.

    Raises GroupNotEmpty, UnknownTopic and UnknownPartition. It takes the right to administer the group.
    """
    check_consumer_group_name(group)
    deadline: Deadline = connection.deadline(timeout)
    for topic in {key.topic for key in offsets}:
        await connection.topic(topic, deadline)
    positions = {each: Position(*offsets[key]) for each, key in _with_topic_ids(connection, offsets).items()}
    request = groups_pb2.ResetOffsetsRequest(group=group, offsets=group_offsets(positions), may_create=True)
    await calls.ask_coordinator(connection, "ResetOffsets", group, request, deadline)


def _with_topic_ids(
    connection: Connection, partitions: Iterable[TopicPartition]
) -> dict[Partition, TopicPartition]:
    topics = connection.view.topics
    return {(topics[key.topic].topic_id, key.partition): key for key in partitions if key.topic in topics}
