"""The admin client, `client.admin`: it describes and changes topics, brokers and offsets.

Descriptions are frozen dataclasses; `as_dict()` returns the object that the command line prints as JSON.

`Admin` has the methods for topics and brokers itself, and inherits the others from the modules of this
package. The calls to brokers are in `millpond._transport.admin`.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Final, Literal

from millpond._core.cluster_view import BrokerView, PartitionView, TopicView
from millpond._core.mistaken_times import checked_offset
from millpond._core.retry import Deadline
from millpond._core.tolerance import FaultTolerance, fault_tolerance
from millpond._transport.admin import status as surveys
from millpond._transport.admin import topics as calls
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetAnswer, OffsetQuestion, check_partition, list_offsets
from millpond._transport.admin.status import Trouble
from millpond._transport.admin.topics import CompactedPartition
from millpond._transport.connection import Connection
from millpond.admin._reruns import QueueReruns
from millpond.admin.access import AccessAdmin
from millpond.admin.activity import ActivityAdmin
from millpond.admin.demand import DemandAdmin
from millpond.admin.events import EventAdmin
from millpond.admin.groups import GroupAdmin
from millpond.admin.issuers import IssuerAdmin
from millpond.admin.load import LoadAdmin
from millpond.admin.queue_contents import QueueContents
from millpond.admin.queues import QueueAdmin
from millpond.admin.rebalance import RebalanceAdmin
from millpond.admin.rights import RightsAdmin
from millpond.admin.scans import ScanAdmin
from millpond.admin.schemas import SchemaAdmin
from millpond.admin.trace import MessageTraces
from millpond.admin.traces import TraceSearch
from millpond.admin.transactions import TransactionAdmin
from millpond.schedules import ScheduleAdmin
from millpond.wire.as_dict import dict_of
from millpond.wire.durations import Duration
from millpond.wire.errors import (
    Forbidden,
    InvalidConfig,
    MillpondError,
    OffsetOutOfRange,
    TopicExists,
    UnknownTopic,
)
from millpond.wire.names import is_reserved_name
from millpond.wire.record import TopicPartition
from millpond.wire.timestamps import milliseconds

OFFSETS_WAIT_SECONDS: Final = 5.0
"""How long `describe_topic` waits for the log ends of a partition whose leader does not answer. After that it
leaves them out.
"""


COMPACTION_SECONDS_MAX: Final = 3600.0
"""The default timeout of `compact_topic`, which reads whole partitions."""


@dataclass(frozen=True, kw_only=True)
class PartitionDescription:
    """One partition. The log's offsets are None if they were not requested or the leader did not answer."""

    partition: int
    leader: int | None
    leader_epoch: int
    replicas: tuple[int, ...]
    isr: tuple[int, ...]
    """The replicas that are in sync."""
    elr: tuple[int, ...]
    """The eligible leader replicas: no longer in sync, but with all committed records."""
    log_start: int | None = None
    high_watermark: int | None = None
    log_end: int | None = None
    last_stable: int | None = None
    """The last stable offset: consumers wait there while a transaction is open."""
    adding: tuple[int, ...] = ()
    """Replicas that a reassignment in progress adds."""
    removing: tuple[int, ...] = ()
    """Replicas that the reassignment removes once the added ones are in sync."""
    size_bytes: int | None = field(default=None, compare=False)
    """The size of the leader's log."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return dict_of(self, without=("last_stable", "adding", "removing", "size_bytes"))


@dataclass(frozen=True, kw_only=True)
class TopicDescription:
    """One topic. `config` maps every setting to its effective value, as text."""

    name: str
    id: uuid.UUID
    replicas: int
    min_insync: int
    config: Mapping[str, str]
    partitions: tuple[PartitionDescription, ...]

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return dict_of(self, without=("replicas", "min_insync")) | {"id": str(self.id)}


@dataclass(frozen=True, kw_only=True)
class TopicSetting:
    """A key of a topic's `config`. One without `choices` is a number, for which -1 means no limit."""

    name: str
    default: str
    description: str
    choices: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class BrokerDescription:
    """One broker. `address` is its host:port for clients. `state` is running, fenced or stopping; in a
    `ClusterStatus` it can also be unreachable or not_ready. A `voter` votes on the cluster's metadata. One
    that is `leaving` gets no new replicas, because the last `rebalance` listed it in `without`.
    """

    id: int
    address: str
    rack: str
    state: str
    controller: bool
    epoch: int
    version: str
    voter: bool = False
    leaving: bool = False

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return dict_of(self, without=("voter",) if self.leaving else ("voter", "leaving"))


@dataclass(frozen=True, kw_only=True)
class ClusterStatus:
    """The state of a cluster as seen from this client: brokers by id, and topics by name with internal ones.

    The status is not `current` if no reachable broker has heard from a controller within the session timeout,
    or if all of them are `behind`. Topics and broker states are then the last known ones, and no broker is
    marked as the controller. Brokers that do not answer have the state `unreachable`, and those that answer
    but are not ready have the state `not_ready`.
    """

    brokers: tuple[BrokerDescription, ...]
    topics: tuple[TopicDescription, ...]
    current: bool
    told_by: int | None
    """Id of the broker that reported this status. None if its version is too old to report the id; `current`
    is then unreliable.
    """
    unheard_seconds: float
    """Seconds since that broker last heard from the controller."""
    silent: Mapping[int, str]
    """Brokers that did not answer this client, with the reason, whatever their state in the cluster is."""
    not_ready: Mapping[int, str] = field(default_factory=dict)
    """Brokers that answered but serve no clients because they are starting or stopping, with their reason."""
    behind: bool = False
    """True if this client has already seen newer metadata, from brokers that do not answer now."""
    troubles: Mapping[int, tuple[Trouble, ...]] = field(default_factory=dict)
    """Problems that brokers report, by broker id: a full disk, a damaged log. Old brokers report none."""
    feature_level: int | None = None
    """The cluster's feature level, which rises after an upgrade. None if the broker is too old to say."""
    feature_level_held_by: tuple[int, ...] = ()
    """Ids of the responding brokers that have `MILLPOND_HOLD_FEATURE_LEVEL` set."""
    tolerance: FaultTolerance | None = None
    """How many more brokers can fail without stopping `writes`, and without losing `records`. It also has
    `spare_voters`, the `fragile_topics` that one failure stops, and `weaknesses`, each with a `kind`,
    `topics`, `message` and `advice`. None if the status is not current, or was requested without topics.
    """


_GROWTH_LEVEL = 11
"""From this feature level on, brokers check ordered queues before a topic grows (rule Q7)."""


class Admin(
    AccessAdmin,
    IssuerAdmin,
    RightsAdmin,
    MessageTraces,
    ActivityAdmin,
    DemandAdmin,
    EventAdmin,
    LoadAdmin,
    GroupAdmin,
    ScanAdmin,
    QueueReruns,
    QueueContents,
    QueueAdmin,
    ScheduleAdmin,
    TraceSearch,
    SchemaAdmin,
    TransactionAdmin,
    RebalanceAdmin,
):
    """Describes and changes topics, brokers, offsets, groups and work queues. Every call takes a `timeout` in
    seconds.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def create_topic(
        self,
        name: str,
        *,
        partitions: int = 3,
        replicas: int | None = None,
        min_insync: int | None = None,
        config: Mapping[str, Any] | None = None,
        exist_ok: bool = False,
        timeout: Duration | None = None,
    ) -> TopicDescription:
        """Create a topic. This client can produce to it as soon as the call returns.

        `replicas` defaults to the number of brokers, at most 3, and `min_insync` to a majority of the
        replicas. With `exist_ok`, an existing topic is described and left as it is, also for a client that
        has no right to create it. Raises TopicExists, InvalidTopicName, NotEnoughBrokers, and InvalidConfig,
        which names the key.
        """
        for key, number in (("partitions", partitions), ("replicas", replicas), ("min_insync", min_insync)):
            if number is not None and not 0 <= number < 1 << 31:
                raise InvalidConfig(key=key, reason=f"must be from 0 to {(1 << 31) - 1}, not {number}")
        deadline = self._connection.deadline(timeout)
        try:
            topic = await calls.create_topic(
                self._connection,
                name,
                deadline,
                partitions=partitions,
                replicas=replicas,
                min_insync=min_insync,
                config=_config_as_strings(config),
            )
        except (TopicExists, Forbidden) as error:
            if not exist_ok:
                raise
            try:
                await self._connection.topic(name, deadline)
            except (UnknownTopic, Forbidden):
                if isinstance(error, TopicExists):  # it was deleted meanwhile
                    raise
                raise error from None
            return await self._describe(name, deadline)
        return _topic_description(topic)

    async def delete_topic(self, name: str, *, timeout: Duration | None = None) -> None:
        """Delete a topic and all its records. Raises UnknownTopic.

        A dead-letter topic that you created yourself is not deleted with it.
        """
        await calls.delete_topic(self._connection, name, self._connection.deadline(timeout))

    async def describe_topic(self, name: str, *, timeout: Duration | None = None) -> TopicDescription:
        """Describe one topic, with the log offsets that the partition leaders report. Raises UnknownTopic."""
        return await self._describe(name, self._connection.deadline(timeout))

    async def list_topics(
        self, *, internal: bool = False, timeout: Duration | None = None
    ) -> list[TopicDescription]:
        """Describe all topics, sorted by name, without log offsets. `internal` includes internal topics."""
        topics = await calls.describe(self._connection, (), self._connection.deadline(timeout))
        return [_topic_description(topic) for topic in topics if internal or not is_reserved_name(topic.name)]

    async def topic_settings(self, *, timeout: Duration | None = None) -> list[TopicSetting]:
        """Describe the settings that topics can have. Raises UnsupportedFormat if the broker is too old."""
        return [
            TopicSetting(
                name=it.key, default=it.default_value, description=it.description, choices=tuple(it.choices)
            )
            for it in await calls.list_settings(self._connection, self._connection.deadline(timeout))
        ]

    async def alter_topic(
        self,
        name: str,
        *,
        partitions: int | None = None,
        config: Mapping[str, Any] | None = None,
        unset: Iterable[str] = (),
        min_insync: int | None = None,
        timeout: Duration | None = None,
    ) -> TopicDescription:
        """Add partitions, change settings, and reset the settings in `unset` to their defaults.

        Adding partitions changes the partition of many keys, and the records of a key are ordered only within
        a partition. Raises UnknownTopic, InvalidConfig, and InvalidRequest for fewer partitions than the
        topic has, or for more while an ordered queue has unsettled messages. The change also applies to the
        topic's companion topics, such as its priority topics. Every running broker has the change when this
        returns. To change the replication factor, use `set_replicas`.
        """
        if isinstance(unset, str):
            raise TypeError(f"unset must be a list of names, not a str: unset=[{unset!r}]")
        deadline = self._connection.deadline(timeout)
        # Older brokers do not check ordered queues, so the client does.
        if partitions is not None and self._connection.view.feature_level < _GROWTH_LEVEL:
            await self._check_order_allows(name, partitions, deadline)
        topic = await calls.alter_topic(
            self._connection,
            name,
            deadline,
            partitions=partitions,
            config=_config_as_strings(config),
            unset=tuple(unset),
            min_insync=min_insync,
        )
        return _topic_description(topic)

    async def trim_topic(
        self,
        name: str,
        *,
        before: int | datetime | Literal["end"],
        partition: int | None = None,
        timeout: Duration | None = None,
    ) -> dict[int, int]:
        """Delete the records before an offset, a time or the end, in one partition or in all.

        Returns the new log start of each partition. A log that already starts after `before` does not change.
        The deletion stops at the first open transaction, and is durable when the call returns. Raises
        OffsetOutOfRange, and deletes nothing, for an offset past the high watermark of any of the partitions.
        Priority topics, dead letters and scheduled messages are not trimmed.
        """
        deadline = self._connection.deadline(timeout)
        topic, offsets = await self._plan_trim(name, before, partition, deadline)
        return await calls.trim_topic(self._connection, topic, offsets, deadline)

    async def _plan_trim(
        self,
        name: str,
        before: int | datetime | str,
        partition: int | None,
        deadline: Deadline,
        *,
        dry_run: bool = False,
    ) -> tuple[TopicView, dict[int, int]]:
        """Return the topic, and the offset to which each partition is to be trimmed."""
        await catch_up(self._connection, deadline)
        topic = await self._connection.topic(name, deadline)
        numbers = _checked_partitions(topic, None if partition is None else [partition])
        if not isinstance(before, str | datetime | bool):
            before = checked_offset(before, "before")
            offsets = dict.fromkeys(numbers, before)
            # Brokers check a partition only after they have trimmed the earlier ones.
            if dry_run or len(numbers) > 1:
                await self._check_all_reach(topic, numbers, before, deadline)
        else:
            found = await self._offsets_at(topic, numbers, before, deadline)
            offsets = {key.partition: offset for key, offset in found.items()}
        return topic, offsets

    async def give_up_damaged(
        self, name: str, *, partition: int, timeout: Duration | None = None
    ) -> list[range]:
        """Give up the batches that stop a partition because they are damaged in every replica.

        Later records stay at their offsets, and consumers treat the lost ones as `on_gap` says. Returns the
        lost offsets, which is an empty list if no damage stops the partition. Raises InvalidRequest if a
        replica that may have the batches cannot be asked.
        """
        deadline = self._connection.deadline(timeout)
        await catch_up(self._connection, deadline)
        topic = await self._connection.topic(name, deadline)
        (number,) = _checked_partitions(topic, [partition])
        return await calls.give_up_damaged(self._connection, topic, number, deadline)

    async def compact_topic(
        self,
        name: str,
        *,
        dry_run: bool = False,
        partition: int | None = None,
        timeout: Duration = COMPACTION_SECONDS_MAX,
    ) -> dict[int, CompactedPartition]:
        """Compact a topic now, in one partition or in all, and return what was removed from each.

        Topics with `cleanup_policy=compact` or `both` are compacted by themselves once enough was written.
        With `dry_run`, nothing changes, and the result is what the leaders would remove. When this returns,
        every replica that is in sync has been compacted. A warning is logged for each other replica that was
        not. Raises InvalidRequest if the topic is not compacted.
        """
        deadline = self._connection.deadline(timeout)
        topic = await self._connection.topic(name, deadline)
        numbers = _checked_partitions(topic, None if partition is None else [partition])
        return await calls.compact_topic(self._connection, topic, numbers, deadline, dry_run=dry_run)

    async def reassign(
        self,
        name: str,
        replicas: Mapping[int, Sequence[int]],
        *,
        wait: bool = False,
        timeout: Duration | None = None,
    ) -> TopicDescription:
        """Move partitions to other brokers.

        `replicas` maps each partition to its new broker ids; the first is the preferred leader. New replicas
        are added first, and the old ones are removed once the new ones are in sync. Producers and consumers
        are not interrupted. To cancel a reassignment, ask for the current replicas.

        Returns when the reassignment has started, or with `wait` when it is complete. Raises UnknownTopic,
        UnknownPartition, InvalidRequest and NotEnoughBrokers; with `wait` also OperationTimeout, after which
        the reassignment continues.
        """
        deadline = self._connection.deadline(timeout)
        topic = await calls.reassign(self._connection, name, replicas, deadline)
        if wait:
            topic = await calls.moved(self._connection, topic, replicas, deadline)
        return _topic_description(topic)

    async def elect_leaders(
        self,
        topic: str | None = None,
        *,
        partitions: Sequence[int] | None = None,
        unclean: bool = False,
        timeout: Duration | None = None,
    ) -> dict[TopicPartition, int]:
        """Return partitions of one topic, or of all, to their preferred leaders.

        Returns the new leader of each partition whose leader changed. The cluster also does this by itself
        some time after a broker has come back.

        With `unclean`, elect leaders for partitions that have none instead. Any running replica can be
        elected; acknowledged records that it does not have are lost. Raises UnknownTopic and
        UnknownPartition.
        """
        if topic is None and (partitions is not None or unclean):
            raise TypeError("partitions= and unclean= require a topic")
        return await calls.elect_leaders(
            self._connection,
            topic or "",
            partitions or (),
            self._connection.deadline(timeout),
            unclean=unclean,
        )

    async def drain(
        self, broker: int, *, timeout: Duration | None = None
    ) -> tuple[dict[TopicPartition, int], dict[TopicPartition, int]]:
        """Move partition leadership away from a broker before maintenance. The broker remains a follower.

        Returns two mappings: the partitions that were moved, with their new leaders, and the partitions that
        the broker still leads because no other replica is in sync. The preferred leaders change too; use
        `reassign` to change them back. Raises InvalidRequest if the broker is not a member of the cluster.
        """
        return await calls.drain(self._connection, broker, self._connection.deadline(timeout))

    async def add_voter(self, broker: int, *, timeout: Duration | None = None) -> tuple[int, ...]:
        """Make a member of the cluster a voter on its metadata, and return the ids of all voters.

        Voters are added one at a time. Adding a voter again changes nothing. Raises InvalidRequest if the
        broker cannot be reached or cannot vote.
        """
        return await calls.change_voters(
            self._connection, "AddVoter", broker, self._connection.deadline(timeout)
        )

    async def remove_voter(self, broker: int, *, timeout: Duration | None = None) -> tuple[int, ...]:
        """Remove a voter, running or not, and return the ids of the remaining voters.

        The broker can remain in the cluster, but can never become a voter again. Raises InvalidRequest if too
        few of the other voters are running to form a majority.
        """
        return await calls.change_voters(
            self._connection, "RemoveVoter", broker, self._connection.deadline(timeout)
        )

    async def forget_broker(
        self, broker: int, *, lose_records: bool = False, timeout: Duration | None = None
    ) -> None:
        """Remove a broker that has stopped for good and has neither replicas nor a vote. Its id can be
        reused.

        With `lose_records`, give up the data directory of any stopped broker, and with it the records that no
        other broker has. The broker can then come back with an empty directory. Raises InvalidRequest.
        """
        await calls.forget_broker(
            self._connection, broker, self._connection.deadline(timeout), lose_records=lose_records
        )

    async def brokers(self, *, timeout: Duration | None = None) -> list[BrokerDescription]:
        """Describe all brokers, sorted by id, as known to the broker that answers.

        `status` also tells how old that knowledge is. If all reachable brokers are behind what this client
        has already seen, the most recent of their views is used and no broker is marked as the controller.
        """
        brokers, controller = await calls.brokers(self._connection, self._connection.deadline(timeout))
        return [_broker_description(broker, controller) for broker in brokers]

    async def status(
        self, *, brief: bool = False, topics: bool = True, timeout: Duration | None = None
    ) -> ClusterStatus:
        """Describe the brokers and topics, how old that information is, and which brokers answer.

        Every broker is asked, and has two seconds to answer. With `brief`, topics are left out, and the other
        brokers are not asked if the first to answer is in contact with the controller. `topics=False`
        leaves out only the topics. Raises ClusterUnavailable if no broker answers.
        """
        found = await surveys.survey(
            self._connection, self._connection.deadline(timeout), brief=brief, topics=topics
        )
        controller = found.controller if found.current else None
        brokers = [_broker_description(broker, controller) for broker in found.brokers]
        if not found.current:
            seen = dict.fromkeys(found.silent, "unreachable") | dict.fromkeys(found.not_ready, "not_ready")
            brokers = [replace(broker, state=seen.get(broker.id, broker.state)) for broker in brokers]
        tolerance = None
        if found.current and topics and not brief:
            kinds = {trouble.kind for troubles in found.troubles.values() for trouble in troubles}
            unreachable = {*found.silent, *found.not_ready}
            tolerance = fault_tolerance(
                found.brokers, found.topics, unreachable, has_broken_link="peer_unreachable" in kinds
            )
        return ClusterStatus(
            brokers=tuple(brokers),
            topics=tuple(map(_topic_description, found.topics)),
            current=found.current,
            told_by=found.told_by,
            unheard_seconds=found.unheard_s,
            silent=found.silent,
            not_ready=found.not_ready,
            behind=found.behind,
            troubles=found.troubles,
            feature_level=found.feature_level,
            feature_level_held_by=found.feature_level_held_by,
            tolerance=tolerance,
        )

    async def list_offsets(
        self,
        topic: str,
        *,
        at: int | datetime | Literal["beginning", "end"] = "beginning",
        partitions: Sequence[int] | None = None,
        timeout: Duration | None = None,
    ) -> dict[TopicPartition, int]:
        """Return the offset of each partition at its beginning, its end, or a time (ms UTC or a datetime).

        The end is the offset up to which records can be read: the high watermark, or the start of the first
        open transaction. It is also the result for a time after the last record.
        """
        deadline = self._connection.deadline(timeout)
        view = await self._connection.topic(topic, deadline)
        return await self._offsets_at(view, _checked_partitions(view, partitions), at, deadline)

    async def _describe(self, name: str, deadline: Deadline) -> TopicDescription:
        topics = await calls.describe(self._connection, (name,), deadline)
        if not topics:
            raise UnknownTopic(topic=name)
        return _topic_description(topics[0], await self._log_offsets(topics[0], deadline))

    async def _log_offsets(self, topic: TopicView, deadline: Deadline) -> dict[int, OffsetAnswer]:
        """Return the log offsets of the partitions whose leaders answer in time."""
        await self._connection.topic(topic.name, deadline)  # leaders are looked up in the view
        by_leader: dict[int, list[OffsetQuestion]] = {}
        for partition in topic.partitions:
            if partition.leader is not None:
                question = OffsetQuestion(topic, partition.partition, uncommitted=True, with_size=True)
                by_leader.setdefault(partition.leader, []).append(question)
        wait = self._connection.deadline(min(OFFSETS_WAIT_SECONDS, self._connection.left_s(deadline)))
        # One request per leader, so that a leader that does not answer does not delay the others.
        try:
            async with asyncio.TaskGroup() as group:
                asked = [
                    group.create_task(self._log_offsets_from_leader(questions, wait))
                    for questions in by_leader.values()
                ]
        except ExceptionGroup as failed:
            raise failed.exceptions[0] from None
        return {key.partition: answer for task in asked for key, answer in task.result().items()}

    async def _log_offsets_from_leader(
        self, questions: Sequence[OffsetQuestion], deadline: Deadline
    ) -> dict[TopicPartition, OffsetAnswer]:
        try:
            return await list_offsets(self._connection, questions, deadline)
        except MillpondError as error:
            if not error.retriable:
                raise
            return {}

    async def _check_all_reach(
        self, topic: TopicView, numbers: Iterable[int], offset: int, deadline: Deadline
    ) -> None:
        """Raise OffsetOutOfRange if the offset is past the high watermark of any of these partitions."""
        questions = [OffsetQuestion(topic, it, uncommitted=True) for it in numbers]
        for key, log in sorted((await list_offsets(self._connection, questions, deadline)).items()):
            if offset > log.high_watermark:
                raise OffsetOutOfRange(
                    topic=key.topic,
                    partition=key.partition,
                    offset=offset,
                    log_start=log.log_start,
                    log_end=log.high_watermark,
                )

    async def _offsets_at(
        self, topic: TopicView, partitions: Iterable[int], at: int | datetime | str, deadline: Deadline
    ) -> dict[TopicPartition, int]:
        if isinstance(at, str) and at not in ("beginning", "end"):
            raise ValueError(f"the position must be 'beginning', 'end' or a time, not {at!r}")
        timestamp = None if isinstance(at, str) else milliseconds(at, "at")
        questions = [OffsetQuestion(topic, number, timestamp) for number in partitions]
        answers = await list_offsets(self._connection, questions, deadline)
        return {key: _select_offset(answer, at) for key, answer in sorted(answers.items())}


def _select_offset(answer: OffsetAnswer, at: int | datetime | str) -> int:
    if at == "beginning":
        return answer.log_start
    return answer.high_watermark if at == "end" else answer.of_time


def _checked_partitions(topic: TopicView, wanted: Sequence[int] | None) -> Sequence[int]:
    if wanted is None:
        return range(len(topic.partitions))
    for partition in wanted:
        check_partition(topic, partition)
    return wanted


def _config_as_strings(config: Mapping[str, Any] | None) -> dict[str, str]:
    """Convert settings to strings. None, which means no limit, becomes -1."""
    return {key: _setting_as_string(value) for key, value in (config or {}).items()}


def _setting_as_string(value: object) -> str:
    if value is None:
        return "-1"
    return str(value).lower() if isinstance(value, bool) else str(value)


def _topic_description(topic: TopicView, ends: Mapping[int, OffsetAnswer] | None = None) -> TopicDescription:
    ends = ends or {}
    return TopicDescription(
        name=topic.name,
        id=uuid.UUID(bytes=topic.topic_id),
        replicas=topic.replicas,
        min_insync=topic.min_insync,
        config=dict(topic.config),
        partitions=tuple(
            _partition_description(partition, ends.get(partition.partition)) for partition in topic.partitions
        ),
    )


def _partition_description(partition: PartitionView, ends: OffsetAnswer | None) -> PartitionDescription:
    return PartitionDescription(
        partition=partition.partition,
        leader=partition.leader,
        leader_epoch=partition.leader_epoch,
        replicas=partition.replicas,
        isr=partition.isr,
        elr=partition.elr,
        log_start=None if ends is None else ends.log_start,
        high_watermark=None if ends is None else ends.high_watermark,
        log_end=None if ends is None else ends.log_end,
        last_stable=None if ends is None else ends.last_stable,
        adding=partition.adding,
        removing=partition.removing,
        size_bytes=None if ends is None else ends.size_bytes,
    )


def _broker_description(broker: BrokerView, controller: int | None) -> BrokerDescription:
    return BrokerDescription(
        id=broker.id,
        address=broker.address,
        rack=broker.rack,
        state=broker.state,
        controller=broker.id == controller,
        epoch=broker.epoch,
        version=broker.version,
        voter=broker.voter,
        leaving=broker.leaving,
    )
