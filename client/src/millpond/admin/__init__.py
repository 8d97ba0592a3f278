"""The admin client, `client.admin`, which manages topics, brokers and offsets.

Descriptions are frozen dataclasses. Their `as_dict()` returns the object that the command line prints as
JSON.

`Admin` defines the methods for topics and brokers, and inherits the others from the modules of this package.
The requests to brokers are in `millpond._transport.admin`.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, Literal

from millpond._core.admin.tolerance import FaultTolerance, fault_tolerance
from millpond._core.backoff import Deadline
from millpond._core.cluster_view import BrokerView, PartitionView, TopicView
from millpond._core.mistaken_times import checked_offset
from millpond._core.queue_topics import with_priorities
from millpond._transport.admin import status as surveys
from millpond._transport.admin import topics as calls
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import (
    OffsetAnswer,
    OffsetQuestion,
    check_partition,
    list_offsets,
    out_of_range,
    warn_if_expired,
)
from millpond._transport.admin.status import Trouble
from millpond._transport.admin.topics import CompactedPartition
from millpond._transport.connection.connection import Connection
from millpond.admin._erasures import Erasure as Erasure
from millpond.admin._erasures import ErasureAdmin
from millpond.admin._group_repairs import GroupRepairs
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
from millpond.wire.amounts import without_unit
from millpond.wire.as_dict import dict_of
from millpond.wire.durations import Duration
from millpond.wire.errors import (
    Forbidden,
    InvalidConfig,
    MillpondError,
    TopicExists,
    UnknownTopic,
)
from millpond.wire.names import is_reserved_name
from millpond.wire.records.record import TopicPartition
from millpond.wire.retention import check_retention
from millpond.wire.timestamps import milliseconds

if TYPE_CHECKING:
    from millpond.lazy_table import LazyTable

_PARTITIONS_DEFAULT: Final = 3
OFFSETS_WAIT_SECONDS: Final = 5.0
"""How long `describe_topic` waits for the log ends of a partition whose leader does not answer. After that it
leaves them out.
"""

_TrimPlan = list[tuple[TopicView, dict[int, int]]]
"""Topics, each with the offsets to which its partitions are to be trimmed."""

COMPACTION_SECONDS_MAX: Final = 3600.0
"""The default timeout of `compact_topic`, which reads whole partitions."""


@dataclass(frozen=True, kw_only=True)
class PartitionDescription:
    """The replicas and log offsets of one partition.

    The offsets, `size_bytes` and `messages` are None if the call does not fetch them, as with
    `Admin.list_topics`, or if the leader did not respond.
    """

    partition: int
    leader: int | None
    """The ID of the broker that leads the partition, or None if it has no leader."""
    leader_epoch: int
    """A number that increases with each leader change."""
    replicas: tuple[int, ...]
    """The IDs of the brokers that hold a replica, including those in `adding` and `removing`."""
    isr: tuple[int, ...]
    """The in-sync replicas, as broker IDs."""
    elr: tuple[int, ...]
    """The eligible leader replicas, which are no longer in sync but have all committed records."""
    log_start: int | None = None
    """The offset at which the log starts. Earlier records have been deleted."""
    high_watermark: int | None = None
    """The offset below which all in-sync replicas have the records. Consumers cannot read past it."""
    log_end: int | None = None
    """The offset of the next record that the leader will append."""
    last_stable: int | None = None
    """The last stable offset, at which consumers wait while a transaction is open."""
    adding: tuple[int, ...] = ()
    """The replicas that a reassignment in progress is adding."""
    removing: tuple[int, ...] = ()
    """The replicas that the reassignment will remove once the added ones are in sync."""
    throttle: int = 0
    """The copy rate in bytes per second that the reassignment shares with other moves, or 0."""
    size_bytes: int | None = field(default=None, compare=False)
    """The size of the leader's log."""
    messages: int | None = field(default=None, compare=False)
    """The number of records, without transaction markers and aborted records."""
    is_estimate: bool = field(default=False, compare=False)
    """Whether `messages` may be too high, as it is after a compaction or an erasure."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        sizes = "size_bytes", "messages", "is_estimate"
        return dict_of(self, without=("last_stable", "adding", "removing", "throttle", *sizes))


@dataclass(frozen=True, kw_only=True)
class TopicDescription:
    """The settings and partitions of one topic."""

    name: str
    id: uuid.UUID
    """A unique ID. A topic that is deleted and recreated gets a new one."""
    replicas: int
    """The replication factor."""
    min_insync: int
    """The minimum number of in-sync replicas that a partition needs to accept writes."""
    config: Mapping[str, str]
    """The effective value of every setting, as a string."""
    partitions: tuple[PartitionDescription, ...]
    """The partitions, ordered by number."""
    priority_partitions: Mapping[str, tuple[PartitionDescription, ...]] = field(default_factory=dict)
    """The partitions of each priority topic, such as `emails.low`. Only `Admin.describe_topic` fills this."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        found = dict_of(self, without=("replicas", "min_insync", "priority_partitions")) | {
            "id": str(self.id)
        }
        priorities = {name: [it.as_dict() for it in its] for name, its in self.priority_partitions.items()}
        return found | {"priority_partitions": priorities} if priorities else found


@dataclass(frozen=True, kw_only=True)
class TopicSetting:
    """A setting that can appear in a topic's `config`."""

    name: str
    default: str
    description: str
    choices: tuple[str, ...]
    """The allowed values. If empty, the setting is a number, and -1 means no limit."""


@dataclass(frozen=True, kw_only=True)
class BrokerDescription:
    """The address, state and roles of one broker."""

    id: int
    address: str
    """The `host:port` that clients connect to."""
    rack: str
    state: str
    """`"running"`, `"fenced"` or `"stopping"`. In a `ClusterStatus`, also `"unreachable"` or
    `"not_ready"`.
    """
    controller: bool
    """Whether this broker is the controller."""
    epoch: int
    """The broker epoch, which identifies the broker's current incarnation."""
    version: str
    voter: bool = False
    """Whether the broker votes on the cluster's metadata."""
    leaving: bool = False
    """Whether the broker gets no new replicas because the last `rebalance` listed it in `without`."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return dict_of(self, without=("voter",) if self.leaving else ("voter", "leaving"))


@dataclass(frozen=True, kw_only=True)
class ClusterStatus:
    """The state of a cluster, as seen from this client.

    If the status is not `current`, it shows the last known topics and broker states, and no broker is marked
    as the controller. Brokers that do not respond then have the state `"unreachable"`, and those that respond
    but are not ready have the state `"not_ready"`.
    """

    brokers: tuple[BrokerDescription, ...]
    """All brokers, sorted by ID."""
    topics: tuple[TopicDescription, ...]
    """All topics, including internal ones, sorted by name."""
    current: bool
    """Whether the status is up to date. False if no reachable broker has heard from a controller within the
    session timeout, or if all of them are `behind`.
    """
    told_by: int
    """The ID of the broker that reported this status."""
    unheard_seconds: float
    """Seconds since that broker last heard from the controller."""
    silent: Mapping[int, str]
    """The brokers that did not respond to this client, with the reason, regardless of their state in the
    cluster.
    """
    not_ready: Mapping[int, str] = field(default_factory=dict)
    """The brokers that responded but serve no clients because they are starting or stopping, with
    the reason.
    """
    behind: bool = False
    """Whether this client has already seen newer metadata, from brokers that no longer respond."""
    troubles: Mapping[int, tuple[Trouble, ...]] = field(default_factory=dict)
    """The health problems that each broker reports, such as a full disk or a damaged log, by broker ID."""
    feature_level: int = 0
    """The cluster's feature level, which rises after an upgrade."""
    feature_level_held_by: tuple[int, ...] = ()
    """The IDs of the responding brokers that have `MILLPOND_HOLD_FEATURE_LEVEL` set."""
    tolerance: FaultTolerance | None = None
    """How many more brokers can fail without stopping `writes`, and without losing `records`. It also has
    `spare_voters`, the `fragile_topics` that one failure would stop, and `weaknesses`, each with a `kind`,
    `topics`, `message` and `advice`. None if the status is not current, or was requested without topics.
    """


class Admin(
    AccessAdmin,
    IssuerAdmin,
    RightsAdmin,
    MessageTraces,
    ActivityAdmin,
    DemandAdmin,
    ErasureAdmin,
    EventAdmin,
    LoadAdmin,
    GroupRepairs,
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
    """The admin client, which manages topics, brokers, offsets, consumer groups and work queues.

    It is available as `client.admin`. Calls take a `timeout` in seconds, where None means the client's
    timeout.
    """

    def __init__(
        self, connection: Connection, table: Callable[[str], LazyTable[bytes, bytes]] | None = None
    ) -> None:
        self._connection = connection
        self._open_table = table

    async def create_topic(
        self,
        name: str,
        *,
        partitions: int | None = None,
        replicas: int | None = None,
        min_insync: int | None = None,
        config: Mapping[str, Any] | None = None,
        exist_ok: bool | Literal["unchecked"] = False,
        timeout: Duration | None = None,
    ) -> TopicDescription:
        """Create a topic.

        This client can produce to the topic as soon as the call returns.

        Args:
            name: The topic name: 1 to 249 of the characters `a-z A-Z 0-9 . _ -`. The prefix `__` is reserved
                for internal topics.
            partitions: The number of partitions. None means 3. You can never remove partitions, and adding
                some later gives up the order of keys.
            replicas: The replication factor. None means the number of brokers, up to 3.
            min_insync: The minimum number of in-sync replicas that a partition needs to accept writes. None
                means a majority of the replicas.
            config: Topic settings by name, such as `retention_ms`. A value of None means no limit.
                `Admin.topic_settings` lists the available settings.
            exist_ok: Accept an existing topic that has at least `partitions`, and has or once had every other
                value that you pass. The topic is never changed. `"unchecked"` accepts any existing topic.
                Both work even for a client that has no permission to create it.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The description of the new or existing topic.

        Raises:
            TopicExists: The topic already exists, and `exist_ok` is false.
            InvalidTopicName: The name is invalid or reserved.
            NotEnoughBrokers: There are fewer brokers than replicas.
            InvalidConfig: A number or setting is invalid, or the existing topic has never had that value. The
                error names its key.

        Example:
            ```python
            topic = await client.admin.create_topic(
                "clicks", partitions=2, config={"retention_ms": 86_400_000}, exist_ok=True
            )
            print(topic.name, len(topic.partitions), topic.config["retention_ms"])
            ```

            ```text
            clicks 2 86400000
            ```
        """
        for key, number in (("partitions", partitions), ("replicas", replicas), ("min_insync", min_insync)):
            if number is not None and not 0 <= number < 1 << 31:
                raise InvalidConfig(key=key, reason=f"must be from 0 to {(1 << 31) - 1}, not {number}")
        deadline = self._connection.deadline(timeout)
        settings = _config_as_strings(config)
        check_retention(settings)
        declared: dict[str, Any] = {"replicas": replicas, "min_insync": min_insync, "config": settings}
        try:
            count = _PARTITIONS_DEFAULT if partitions is None else partitions
            created = await calls.create_topic(self._connection, name, deadline, partitions=count, **declared)
            topic = _topic_description(created)
        except (TopicExists, Forbidden) as error:
            if not exist_ok:
                raise
            try:
                await self._connection.topic(name, deadline)
            except (UnknownTopic, Forbidden):
                if isinstance(error, TopicExists):  # it was deleted meanwhile
                    raise
                raise error from None
            topic = await self._describe(name, deadline)
        # A topic that seems new is compared too: after a lost response, it may be another client's.
        if exist_ok and exist_ok != "unchecked" and (partitions or any(declared.values())):
            await calls.check_topic(self._connection, name, deadline, partitions=partitions, **declared)
        return topic

    async def delete_topic(self, name: str, *, timeout: Duration | None = None) -> None:
        """Delete a topic and all its records.

        Its priority and dead-letter topics are deleted too, except for a dead-letter topic that you created
        yourself.

        Args:
            name: The name of an existing topic.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            InvalidRequest: The topic is the state of an app with unfinished jobs. Use `TaskAdmin.delete`.
        """
        await calls.delete_topic(self._connection, name, self._connection.deadline(timeout))

    async def describe_topic(self, name: str, *, timeout: Duration | None = None) -> TopicDescription:
        """Describe a topic, including the log offsets of its partitions and those of its priorities.

        The offsets come from the partition leaders. They are None for a partition that has no leader, or
        whose leader does not respond within five seconds.

        Args:
            name: The name of an existing topic.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.

        Example:
            ```python
            topic = await client.admin.describe_topic("orders")
            for partition in topic.partitions:
                print(partition.partition, partition.log_start, partition.high_watermark)
            ```

            ```text
            0 0 3
            ```
        """
        deadline = self._connection.deadline(timeout)
        topic = await self._describe(name, deadline)
        priorities = {}
        for view in self._priorities_of(name):
            with suppress(UnknownTopic):  # it was deleted meanwhile
                priorities[view.name] = (await self._describe(view.name, deadline)).partitions
        return replace(topic, priority_partitions=priorities)

    async def list_topics(
        self, *, internal: bool = False, timeout: Duration | None = None
    ) -> list[TopicDescription]:
        """List all topics, sorted by name.

        The descriptions have no log offsets. `Admin.describe_topic` fetches those for one topic.

        Args:
            internal: Include internal topics.
            timeout: Seconds to wait. None uses the client's timeout.
        """
        topics = await calls.describe(self._connection, (), self._connection.deadline(timeout))
        return [_topic_description(topic) for topic in topics if internal or not is_reserved_name(topic.name)]

    async def topic_settings(self, *, timeout: Duration | None = None) -> list[TopicSetting]:
        """List the settings that a topic's `config` accepts, with their defaults."""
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
        reorder_keys: bool = False,
        timeout: Duration | None = None,
    ) -> TopicDescription:
        """Add partitions to a topic or change its settings.

        The change also applies to the topic's companion topics, such as its priority topics, and a task
        queue's retention to its rate topics. It is in effect on every running broker when the call returns.
        To change the replication factor, use `set_replicas`.

        Args:
            name: The name of an existing topic.
            partitions: The new total number of partitions. A multiple of the current number keeps the order
                of each key. None leaves it unchanged.
            config: The settings to change, by name. A value of None means no limit.
            unset: The names of the settings to reset to their defaults.
            min_insync: The minimum number of in-sync replicas that a partition needs to accept writes. None
                leaves it unchanged.
            reorder_keys: Add partitions or change `key_hash` even if the order of keyed records cannot be
                kept. A key's new records may then be read before its old ones.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The topic's description after the change.

        Raises:
            UnknownTopic: The topic does not exist.
            InvalidConfig: A setting is invalid, or is a retention that compaction would ignore.
            InvalidRequest: `partitions` is lower than the current number, or higher for a compacted topic. Or
                the change needs `reorder_keys`, or an ordered queue has unsettled messages.
            TypeError: `unset` is a string instead of a list of names.
        """
        if isinstance(unset, str):
            raise TypeError(f"unset must be a list of names, not a str: unset=[{unset!r}]")
        unset = tuple(unset)
        deadline = self._connection.deadline(timeout)
        settings = _config_as_strings(config)
        if (
            not settings.keys().isdisjoint(("retention_ms", "retention_bytes"))
            and "cleanup_policy" not in unset
        ):
            for current in await calls.describe(self._connection, (name,), deadline):
                check_retention({"cleanup_policy": current.config["cleanup_policy"], **settings})
        topic = await calls.alter_topic(
            self._connection,
            name,
            deadline,
            partitions=partitions,
            config=settings,
            unset=unset,
            min_insync=min_insync,
            reorder_keys=reorder_keys,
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
        """Delete a topic's oldest records, up to an offset, a time or the end.

        Trimming stops at the first open transaction, and is durable when the call returns. A partition that
        already starts after `before` is unchanged. Without `partition`, a trim to a time or the end covers
        the topic's priorities. Dead letters and scheduled messages are not trimmed.

        Args:
            name: The name of an existing topic.
            before: The offset or `datetime` before which records are deleted, or `"end"` to delete them all.
            partition: The partition to trim. None trims all partitions.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The new log start offset of each partition of normal priority, by partition number.

        Raises:
            OffsetOutOfRange: The offset is past the high watermark of any of the partitions. Nothing is
                deleted.
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
        """
        deadline = self._connection.deadline(timeout)
        return (await self._trim(await self._plan_trim(name, before, partition, deadline), deadline))[name]

    async def _trim(self, plan: _TrimPlan, deadline: Deadline) -> dict[str, dict[int, int]]:
        """Carry out a plan, and return the new log starts by topic and partition."""
        return {it.name: await calls.trim_topic(self._connection, it, ends, deadline) for it, ends in plan}

    async def _plan_trim(
        self,
        name: str,
        before: int | datetime | str,
        partition: int | None,
        deadline: Deadline,
        *,
        dry_run: bool = False,
    ) -> _TrimPlan:
        await catch_up(self._connection, deadline)
        topic = await self._connection.topic(name, deadline)
        numbers = _checked_partitions(topic, None if partition is None else [partition])
        if not isinstance(before, str | datetime | bool):
            before = checked_offset(before, "before")
            # Brokers check a partition only after they have trimmed the earlier ones.
            if dry_run or len(numbers) > 1:
                await self._check_all_reach(topic, numbers, before, deadline)
            return [(topic, dict.fromkeys(numbers, before))]
        plan = []
        for view in (topic, *(self._priorities_of(name) if partition is None else ())):
            chosen = numbers if view is topic else _checked_partitions(view, None)
            found = await self._offsets_at(view, chosen, before, deadline)
            plan.append((view, {key.partition: offset for key, offset in found.items()}))
        return plan

    async def give_up_damaged(
        self, name: str, *, partition: int, timeout: Duration | None = None
    ) -> list[range]:
        """Discard the batches that block a partition because they are corrupt on every replica.

        Later records keep their offsets. Consumers handle the lost records according to their `on_gap`
        setting.

        Args:
            name: The name of an existing topic.
            partition: The number of the blocked partition.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The ranges of lost offsets. The list is empty if no damage blocks the partition.

        Raises:
            InvalidRequest: A replica that may still have the batches is unavailable.
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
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
        """Compact a topic immediately.

        Topics whose `cleanup_policy` is `"compact"` or `"both"` are also compacted automatically, once enough
        has been written. When this call returns, every in-sync replica has been compacted. A warning is
        logged for each other replica that was not.

        Args:
            name: The name of a compacted topic.
            dry_run: Change nothing, and return what the leaders would remove.
            partition: The partition to compact. None compacts all partitions.
            timeout: Seconds to wait. Compaction reads whole partitions, so it can take a long time.

        Returns:
            For each partition number, the `size_bytes` before compaction, the `removed_bytes` and the
            `removed_records`.

        Raises:
            InvalidRequest: The topic's `cleanup_policy` does not include compaction.
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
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
        """Move partitions to other brokers, in all of the topic's priorities.

        New replicas are added first, and the old ones are removed once the new ones are in sync. Producers
        and consumers are not interrupted. To cancel a reassignment, reassign the partition to its original
        brokers: its `replicas` without those in `adding`.

        Args:
            name: The name of an existing topic.
            replicas: The new broker IDs for each partition number. The first broker is the preferred leader.
            wait: Return only when the reassignment is complete, instead of as soon as it has started.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The topic's description once the reassignment has started or, with `wait`, finished.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            InvalidRequest: A list of brokers is empty, has duplicates, or names a broker that is not in the
                cluster.
            NotEnoughBrokers: A broker that would get a new replica is not running.
            OperationTimeout: With `wait`, the reassignment did not finish in time. It continues in the
                background.
        """
        deadline = self._connection.deadline(timeout)
        topic = await calls.reassign(self._connection, name, replicas, deadline)
        await catch_up(self._connection, deadline)
        priorities = [
            await calls.reassign(self._connection, view.name, replicas, deadline)
            for view in self._priorities_of(name)
        ]
        if wait:
            for view in priorities:
                await calls.moved(self._connection, view, replicas, deadline)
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
        """Move partition leadership back to the preferred leaders.

        The cluster also does this automatically, some time after a broker has rejoined.

        Args:
            topic: The topic whose leaders to elect. None means all topics.
            partitions: The partition numbers within `topic`. None means all partitions, and unless the
                election is `unclean`, those of its priorities.
            unclean: Instead, elect leaders for the partitions of `topic` that have none. Any running replica
                can be elected, and acknowledged records that it does not have are lost.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The new leader's broker ID for each partition whose leader changed.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            TypeError: `partitions` or `unclean` is given without a `topic`.
        """
        if topic is None and (partitions is not None or unclean):
            raise TypeError("partitions= and unclean= require a topic")
        deadline = self._connection.deadline(timeout)
        names = [topic or ""]
        if topic is not None and not partitions and not unclean:
            names += [view.name for view in self._priorities_of(topic)]
        elected: dict[TopicPartition, int] = {}
        for name in names:
            elected |= await calls.elect_leaders(
                self._connection, name, partitions or (), deadline, unclean=unclean
            )
        return elected

    async def drain(
        self, broker: int, *, timeout: Duration | None = None
    ) -> tuple[dict[TopicPartition, int], dict[TopicPartition, int]]:
        """Move partition leadership off a broker, for example before maintenance.

        The broker remains a follower. The preferred leaders change too; use `Admin.reassign` to restore them.

        Args:
            broker: The ID of the broker to drain.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            Two mappings from partition to leader ID: the partitions that were moved, and those that the
            broker still leads because no other replica is in sync.

        Raises:
            InvalidRequest: The broker is not a member of the cluster.
        """
        return await calls.drain(self._connection, broker, self._connection.deadline(timeout))

    async def add_voter(self, broker: int, *, timeout: Duration | None = None) -> tuple[int, ...]:
        """Make a broker a voter on the cluster's metadata.

        Voters are added one at a time. Adding an existing voter has no effect.

        Args:
            broker: The ID of a broker that is a member of the cluster.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The IDs of all voters.

        Raises:
            InvalidRequest: The broker is unreachable or cannot vote.
        """
        return await calls.change_voters(
            self._connection, "AddVoter", broker, self._connection.deadline(timeout)
        )

    async def remove_voter(self, broker: int, *, timeout: Duration | None = None) -> tuple[int, ...]:
        """Remove a broker from the voters.

        The broker can remain in the cluster, but can never become a voter again with the same data directory.

        Args:
            broker: The ID of the voter, which does not have to be running.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The IDs of the remaining voters.

        Raises:
            InvalidRequest: Too few of the other voters are running to form a majority.
        """
        return await calls.change_voters(
            self._connection, "RemoveVoter", broker, self._connection.deadline(timeout)
        )

    async def forget_broker(
        self, broker: int, *, lose_records: bool = False, timeout: Duration | None = None
    ) -> None:
        """Remove a permanently stopped broker from the cluster, so that its ID can be reused.

        Args:
            broker: The ID of a stopped broker. Unless `lose_records` is set, it must hold no replicas and
                must not be a voter.
            lose_records: Abandon the data directory of any stopped broker. Records that no other broker has
                are lost. The broker can then rejoin with an empty directory.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidRequest: The broker does not meet these conditions.
        """
        await calls.forget_broker(
            self._connection, broker, self._connection.deadline(timeout), lose_records=lose_records
        )

    async def brokers(self, *, timeout: Duration | None = None) -> list[BrokerDescription]:
        """List all brokers, sorted by ID.

        The result is the view of the broker that responds; `Admin.status` also reports how old that view is.
        If all reachable brokers have older metadata than this client has already seen, the most recent of
        their views is used, and no broker is marked as the controller.
        """
        brokers, controller = await calls.brokers(self._connection, self._connection.deadline(timeout))
        return [_broker_description(broker, controller) for broker in brokers]

    async def status(
        self, *, brief: bool = False, topics: bool = True, timeout: Duration | None = None
    ) -> ClusterStatus:
        """Describe the cluster's brokers and topics, and check which brokers respond.

        Every broker is queried, and has two seconds to respond. The result also says how old the information
        is.

        Args:
            brief: Omit the topics, and skip the other brokers if the first one to respond is in contact with
                the controller.
            topics: Include the topics. With False, they are omitted, but every broker is still queried.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            ClusterUnavailable: No broker responded.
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
        """Return each partition's offset at its beginning, at its end, or at a given time.

        The end is the offset up to which records can be read: the high watermark, or the start of the first
        open transaction.

        Args:
            topic: The name of an existing topic.
            at: `"beginning"`, `"end"`, or a time, as a `datetime` or in milliseconds since 1970 (UTC). A time
                after the last record returns the end. A warning is logged if retention may have deleted
                records after that time.
            partitions: The partition numbers to query. None means all partitions, including those of the
                topic's priorities.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
        """
        deadline = self._connection.deadline(timeout)
        view = await self._connection.topic(topic, deadline)
        found = await self._offsets_at(view, _checked_partitions(view, partitions), at, deadline, warns=True)
        if partitions is None:
            await catch_up(self._connection, deadline)  # a priority's topic may be new
            for view in self._priorities_of(topic):
                found |= await self._offsets_at(view, range(len(view.partitions)), at, deadline, warns=True)
        return found

    def _priorities_of(self, topic: str) -> list[TopicView]:
        """Return the other topics that this name includes."""
        known = self._connection.view.topics
        return [known[name] for name in with_priorities(topic, known) if name != topic]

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
                raise out_of_range(key, offset, log.log_start, log.high_watermark)

    async def _offsets_at(
        self,
        topic: TopicView,
        partitions: Iterable[int],
        at: int | datetime | str,
        deadline: Deadline,
        *,
        warns: bool = False,
    ) -> dict[TopicPartition, int]:
        if isinstance(at, str) and at not in ("beginning", "end"):
            raise ValueError(f"the position must be 'beginning', 'end' or a time, not {at!r}")
        timestamp = None if isinstance(at, str) else milliseconds(at, "at")
        questions = [OffsetQuestion(topic, number, timestamp) for number in partitions]
        answers = await list_offsets(self._connection, questions, deadline)
        if warns and timestamp is not None:
            warn_if_expired(answers)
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
    return {key: without_unit(key, _setting_as_string(value)) for key, value in (config or {}).items()}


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
            _partition_description(each, ends.get(each.partition), has_gaps=topic.has_gaps)
            for each in topic.partitions
        ),
    )


def _partition_description(
    partition: PartitionView, ends: OffsetAnswer | None, *, has_gaps: bool
) -> PartitionDescription:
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
        throttle=partition.throttle,
        size_bytes=None if ends is None else ends.size_bytes,
        messages=None if ends is None else ends.records,
        is_estimate=ends is not None and (ends.is_estimate or has_gaps),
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
