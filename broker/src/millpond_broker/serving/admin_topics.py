"""Administrative requests about topics: create, alter, delete, trim and compact.

A change of the metadata is validated here, proposed as a command, and answered once this broker has applied
it. Trimming and compacting act on the replicas of this broker.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from types import MappingProxyType
from typing import Final, TypeVar

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import (
    BrokerNotReady,
    InvalidConfig,
    InvalidRequest,
    MillpondError,
    NotEnoughBrokers,
    OperationTimeout,
    UnknownTopic,
)
from millpond.wire.ranges import OffsetSet
from millpond.wire.rebalance_throttle import decode_throttle
from millpond_broker.core.cluster.admin_requests import new_partitions, new_topic
from millpond_broker.core.cluster.companions import (
    check_no_priorities,
    companions_of,
    new_companion,
    passed_on,
)
from millpond_broker.core.cluster.declarations import check_declared
from millpond_broker.core.cluster.internal_topics import check_not_internal, is_internal, topic_id_of
from millpond_broker.core.metadata.apply import MetadataImage, TopicImage
from millpond_broker.core.metadata.commands import (
    AddPartitions,
    BeginGrowth,
    Command,
    CreateTopic,
    DeleteTopic,
    RecordTrim,
    SetTopicConfig,
)
from millpond_broker.core.metadata.queues import check_no_queue
from millpond_broker.core.metadata.topic_changes import tally
from millpond_broker.core.metadata.topic_config import TopicConfig, needs_level
from millpond_broker.core.queues.dead_letter_retention import retention_changes
from millpond_broker.core.queues.rate_topics import forwarded_retention, inherited_retention
from millpond_broker.metadata.feed import Feed
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.replication import deletion
from millpond_broker.replication.cleaner import PassResult
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.serving.admin_damage import give_up_damaged
from millpond_broker.serving.admin_replicas import Replicas

C = TypeVar("C", bound=Command)
Placed = TypeVar("Placed", CreateTopic, AddPartitions)

Admit = Callable[[MetadataImage, int, int], None]
"""Takes the image, and the numbers of new topics and of new partitions. Raises QuotaExceeded if the caller
may not have that many more.
"""

PLANS_MAX: Final = 3
"""How many times brokers are chosen for new partitions. Each further attempt means that the chosen brokers
had failed.
"""
TRIM_SECONDS_MAX: Final = 5.0
"""How long to wait, beyond flush_interval_ms, for the in-sync replicas to trim their logs: a replica trims
only what it has synced. A failed replica has left the ISR by then, because a session lasts 3 s."""
RECORD_TRIM_SECONDS_MAX: Final = 2.0
"""How long a trim waits for the controller."""
GROWTH_SECONDS_MAX: Final = 10.0
"""How long a request waits for a growth in order, which may include the election of a controller."""


class Topics:
    """Creates, alters, trims, compacts and deletes topics."""

    def __init__(
        self,
        metadata: Proposing,
        local: ReplicaManager,
        feed: Feed,
        *,
        new_id: Callable[[], bytes],
        record_bytes_max: int,
        partitions_max: int,
        replicas_max: int,
    ) -> None:
        self.replicas = Replicas(metadata)
        """Administers the replicas and leaders of the partitions."""
        self._metadata = metadata
        self._local = local
        self._feed = feed
        self._new_id = new_id
        # A larger record would not fit into the largest batch.
        self._record_bytes_max = record_bytes_max
        # The limit for all topics together: each partition costs this broker files, memory and startup time.
        self._partitions_max = partitions_max
        # The replica limit for each broker, derived from this broker's limit of open files.
        self._replicas_max = replicas_max
        # Held from counting the partitions until the new ones are in the image; otherwise, concurrent
        # requests could exceed the limit together.
        self._adding = asyncio.Lock()

    async def create(
        self,
        name: str,
        *,
        partitions: int,
        replicas: int | None,
        min_insync: int | None,
        config: Mapping[str, str],
        companion_of: str = "",
        admit: Admit | None = None,
    ) -> tuple[TopicImage, int]:
        """Create a topic. Return it once it accepts records, with the metadata version that contains it.

        With `companion_of`, the new topic is a priority topic or the dead-letter topic of that topic, and
        inherits its settings. A dead-letter topic still takes `partitions` and the `flush` of `config`. All
        other settings that are given are ignored.

        Raises InvalidTopicName, TopicExists, NotEnoughBrokers, InvalidConfig, InvalidRequest; UnknownTopic if
        the topic was deleted before the request was answered, or `companion_of` does not exist.
        """
        self._check_record_size(TopicConfig.parse(config), config)
        self._check_feature_level(config)
        topic_id = self._new_id()

        def plan_topic(image: MetadataImage) -> CreateTopic:
            if companion_of:
                owner = self._find_changeable_topic(companion_of)
                command = new_companion(
                    image, owner, name, topic_id, partitions, flush=config.get("flush", "")
                )
            else:
                command = new_topic(
                    image,
                    topic_id=topic_id,
                    name=name,
                    partitions=partitions,
                    replicas=replicas,
                    min_insync=min_insync,
                    config=config
                    if "restoring" in config
                    else {**inherited_retention(image, name), **config},
                )
            # Checked last: a repeated request must be told that the topic exists, even if there is no room.
            self._check_partition_limit(len(command.assignments))
            self._check_open_file_limit(command)
            if admit is not None:
                admit(image, 1, len(command.assignments))
            return command

        async with self._adding:
            created = await self._place_partitions(plan_topic)
        return await self._wait_for_leaders(created.topic_id, name)

    def check(self, name: str, numbers: Mapping[str, int], config: Mapping[str, str], version: int) -> None:
        """Compare a declaration with the topic, in this metadata version or a later one (rule 81). Raises
        InvalidConfig, UnknownTopic, BrokerNotReady.
        """
        if self._metadata.image.version < version:
            raise BrokerNotReady(reason="its metadata is behind the client's")
        check_declared(self._find_changeable_topic(name), numbers, config)

    async def delete(self, name: str) -> int:
        """Delete a topic, its companions and their files. Return the metadata version without them. Raises
        UnknownTopic.
        """
        topic = self._find_changeable_topic(name)
        await self._delete_companions(topic)
        with _report_unknown_topic_by_name(name):
            await self._metadata.propose(DeleteTopic(topic_id=topic.topic_id))
        await self._delete_companions(topic)  # a producer may have recreated a companion by sending to it
        version = self._metadata.image.version
        await self._local.reached(version)
        return version

    async def _delete_companions(self, topic: TopicImage) -> None:
        for companion in list(companions_of(self._metadata.image, topic)):
            with suppress(UnknownTopic):  # deleted meanwhile
                await self._metadata.propose(DeleteTopic(topic_id=companion.topic_id))

    async def alter(
        self,
        name: str,
        *,
        partitions: int | None,
        set_config: Mapping[str, str],
        unset: tuple[str, ...],
        admit: Admit | None = None,
        min_insync: int | None = None,
        replicas: int | None = None,
        in_order: Mapping[bytes, bool] = MappingProxyType({}),
    ) -> tuple[TopicImage, int]:
        """Change the settings of a topic, then add partitions. Each of the two steps succeeds or fails as a
        whole, and is applied to the topic's companions too. If that is interrupted, repeating the call does
        the rest. `in_order` says which topics grow by rule 85. A companion that it lacks, because it is
        newer, follows the topic.

        Raises UnknownTopic, InvalidConfig (also for `flush`, which cannot be changed), InvalidRequest, and
        BrokerNotReady if a growth in order was cancelled.
        """
        topic = self._find_changeable_topic(name)
        if partitions is not None and partitions < len(topic.partitions):
            raise InvalidRequest(
                reason=f"{name!r} has {len(topic.partitions)} partitions, which cannot be reduced to"
                f" {partitions}"
            )
        changes_replication = min_insync is not None or replicas is not None
        changes_config = bool(set_config or unset)
        if changes_config or changes_replication:
            config = TopicConfig.parse(set_config, topic.config)
            self._check_record_size(config, set_config)
            self._check_feature_level(set_config)
            check_no_queue(self._metadata.image, topic, config)
            check_no_priorities(self._metadata.image, topic, config)
            changed = SetTopicConfig(
                topic_id=topic.topic_id,
                set=tuple(sorted(set_config.items())),
                unset=tuple(sorted(unset)),
                min_insync=min_insync,
                replicas=replicas,
            )
            with _report_unknown_topic_by_name(name):
                await self._metadata.propose(changed)
            image = self._metadata.image
            inherited = [passed_on(companion, changed) for companion in companions_of(image, topic)]
            inherited += forwarded_retention(image, topic, changed)
            for change in (*inherited, *retention_changes(image, changed)):
                with suppress(UnknownTopic):  # deleted meanwhile
                    await self._metadata.propose(change)
        if partitions is not None:
            is_in_order = in_order.get(topic.topic_id, False)
            with _report_unknown_topic_by_name(name):
                await self._add_partitions(topic.topic_id, partitions, admit, is_in_order=is_in_order)
            for companion in list(companions_of(self._metadata.image, topic)):
                # Priority topics grow with their topic. A dead-letter topic has a number of its own.
                if len(companion.partitions) < partitions and not companion.name.endswith(DEAD_LETTERS):
                    with suppress(UnknownTopic):  # deleted meanwhile
                        its_order = in_order.get(companion.topic_id, is_in_order)
                        await self._add_partitions(
                            companion.topic_id, partitions, admit, is_in_order=its_order
                        )
        return await self._wait_for_leaders(topic.topic_id, name)

    async def _add_partitions(
        self, topic_id: bytes, partitions: int, admit: Admit | None, *, is_in_order: bool
    ) -> None:
        """Grow a topic to `partitions` in all, unless it has that many."""
        async with self._adding:
            image = self._metadata.image
            topic = image.topics.get(topic_id)
            existing = 0 if topic is None else len(topic.partitions)
            added = partitions - existing
            if added != 0:
                self._check_partition_limit(added)
                if admit is not None:
                    admit(image, 0, added)

                def plan(image: MetadataImage) -> AddPartitions | BeginGrowth:
                    command = self._check_open_file_limit(new_partitions(image, topic_id, partitions))
                    if not is_in_order:
                        return command
                    if partitions % command.first_partition:
                        raise BrokerNotReady(reason="another request has just added partitions")
                    return BeginGrowth(topic_id, command.first_partition, command.assignments)

                try:
                    command = await self._place_partitions(plan)
                except InvalidRequest:
                    # An earlier attempt of this request may just have added them.
                    topic = self._metadata.image.topics.get(topic_id)
                    if topic is None or len(topic.partitions) != partitions:
                        raise
                else:
                    if isinstance(command, BeginGrowth):
                        await self._wait_for_growth(topic_id, partitions)

    async def _wait_for_growth(self, topic_id: bytes, partitions: int) -> None:
        """Wait until the controller has ended a growth in order. Raises BrokerNotReady unless it has added
        the partitions.
        """
        image = self._metadata.image
        with suppress(TimeoutError):
            async with asyncio.timeout(GROWTH_SECONDS_MAX):
                while topic_id in image.topics and image.topics[topic_id].growing is not None:
                    image = await self._feed.newer_than(image)
        if topic_id in image.topics and len(image.topics[topic_id].partitions) < partitions:
            raise BrokerNotReady(reason="the topic has not grown, since a partition did not respond in time")

    async def _place_partitions(self, plan: Callable[[MetadataImage], C]) -> C:
        """Propose new partitions on running brokers. If the chosen brokers have all failed by the time the
        command is applied, choose others. Returns the command that was applied. Raises what `plan` raises,
        and the refusal of the command.
        """
        for plans_left in reversed(range(PLANS_MAX)):
            command = plan(self._metadata.image)
            try:
                await self._metadata.propose(command)
            except NotEnoughBrokers:
                if not plans_left:
                    raise
            else:
                return command
        raise AssertionError("the last plan either succeeds or raises")

    async def give_up_damaged(self, topic_id: bytes, number: int) -> OffsetSet:
        """Give up the batches of a partition that no replica has any more. See `admin_damage`."""
        return await give_up_damaged(self._metadata.image, self._local, topic_id, number)

    async def trim(self, topic_id: bytes, before: Mapping[int, int]) -> dict[int, int]:
        """Delete the records before the given offsets on all in-sync replicas (rule 7). Return the new log
        starts by partition. Partitions are trimmed one after another; after an error, the earlier ones stay
        trimmed.

        Raises UnknownTopic, UnknownPartition, OffsetOutOfRange, NotLeader, StorageFailed, StorageFull;
        OperationTimeout if this broker has trimmed its logs, but an in-sync replica has not confirmed in
        time.
        """
        if any(offset < 0 for offset in before.values()):
            raise InvalidRequest(reason="offsets must not be negative")
        partitions = {number: self._local.find(topic_id, number) for number in before}
        if is_internal(topic_id):
            return _accept_losses(topic_id, partitions, before)
        # Readers must not find the records gone before the trim is recorded.
        ends = {
            number: deletion.trim_end(partition, before[number]) for number, partition in partitions.items()
        }
        await self._record_trim(topic_id, ends)
        starts = {
            number: deletion.trim(partition, before[number]) for number, partition in partitions.items()
        }
        await self._record_trim(topic_id, {number: min(before[number], starts[number]) for number in starts})
        seconds = TRIM_SECONDS_MAX + max(
            [partition.options.unsynced_seconds_max for partition in partitions.values()], default=0
        )
        try:
            async with asyncio.timeout(seconds):
                for number, partition in partitions.items():
                    await partition.wait_until_isr_trimmed(starts[number])
        except TimeoutError:
            raise OperationTimeout(what="trimming on every replica", timeout=seconds) from None
        return starts

    async def _record_trim(self, topic_id: bytes, ends: Mapping[int, int]) -> None:
        """Store a trim in the metadata, so that groups continue after it (rule G11).

        A trim must also free a disk that is too full for that. Groups then raise, as for retention.
        """
        image = self._metadata.image
        if topic_id not in image.topics:
            return
        recorded = image.topics[topic_id].trimmed_to
        if raised := tuple((number, end) for number, end in ends.items() if end > recorded.get(number, 0)):
            with suppress(MillpondError, TimeoutError):
                async with asyncio.timeout(RECORD_TRIM_SECONDS_MAX):
                    await self._metadata.propose(RecordTrim(topic_id, raised))
                    await self._local.reached(self._metadata.image.version)

    def replica_ends(self, topic_id: bytes, number: int) -> dict[int, int]:
        """Return each replica's end offset by broker id, for a partition that this broker leads."""
        _, leader = self._local.find(topic_id, number).leading()
        return leader.replica_ends()

    def size_bytes(self, topic_id: bytes, number: int) -> int:
        """Return the size of the log of a partition that this broker leads."""
        log, _ = self._local.find(topic_id, number).leading()
        return log.size_bytes

    def epochs_at(self, topic_id: bytes, number: int, offsets: Sequence[int]) -> dict[int, int]:
        """Return the leader epoch at each offset of a partition that this broker leads."""
        log, leader = self._local.find(topic_id, number).leading()
        if log.epochs.latest is None:
            return dict.fromkeys(offsets, leader.config.leader_epoch)
        epochs = {}
        for offset in offsets:
            epoch = log.epochs.at(offset)
            if epoch is not None:
                epochs[offset] = epoch
        return epochs

    def resumed_at(self, topic_id: bytes, number: int, offset: int, leader_epoch: int) -> int:
        """Return where a reader with this position continues, in a partition that this broker leads."""
        return self._local.find(topic_id, number).resumed_at(offset, leader_epoch)

    async def compact(
        self, topic_id: bytes, numbers: Sequence[int], stable_ends: Mapping[int, int], *, is_dry: bool
    ) -> dict[int, tuple[PassResult, int]]:
        """Compact partitions one after the other, or with `is_dry` report what that would remove. Return each
        partition's result and its last stable offset.

        This broker must lead each partition, unless `stable_ends` has the last stable offset of its leader.
        The replica here must then have reached that offset.

        Raises the errors of `Partition.leading` and `Cleaner.clean`, and BrokerNotReady if the replica is
        behind.
        """
        results = {}
        for number in numbers:
            partition = self._local.find(topic_id, number)
            stable_end = partition.stable_end
            if number not in stable_ends:
                partition.leading()  # raises unless this broker leads
            else:
                has_role = bool(partition.leader or partition.following)
                if not has_role or stable_end < stable_ends[number]:
                    raise BrokerNotReady(reason=f"this replica of {partition.name.topic}-{number} is behind")
            result = await self._local.cleaner.clean(partition, is_forced=True, is_dry=is_dry)
            assert result is not None, "a forced pass has a result"
            results[number] = result, stable_end
        return results

    def _check_feature_level(self, config: Mapping[str, str]) -> None:
        """Reject settings that the cluster's feature level does not support yet, or no longer."""
        level = self._metadata.image.feature_level
        if (needed := needs_level(config)) > level:
            raise BrokerNotReady(
                reason=f"these settings need feature level {needed}, and the cluster has {level}: upgrade all"
                " brokers first"
            )
        if decode_throttle(TopicConfig.parse(config).catch_up_rate):
            raise InvalidConfig(key="catch_up_rate", reason="no longer holds a throttle; upgrade this client")

    def _check_record_size(self, config: TopicConfig, named: Mapping[str, str]) -> None:
        """Refuse a record_bytes_max that this broker cannot honour, if it is among the `named` settings of
        the request. A default above the broker's limit is accepted: the limit then applies, and clients see
        it.
        """
        if "record_bytes_max" in named and config.record_bytes_max > self._record_bytes_max:
            raise InvalidConfig(
                key="record_bytes_max",
                reason=f"{config.record_bytes_max} is more than the largest batch can hold"
                f" ({self._record_bytes_max}); first raise limits.batch_bytes_max on all brokers, for example"
                " with the environment variable MILLPOND_LIMITS__BATCH_BYTES_MAX",
            )

    def _check_partition_limit(self, added: int) -> None:
        held = tally(self._metadata.image).partitions
        if held + added > self._partitions_max:
            raise InvalidConfig(
                key="partitions",
                reason=f"{held} existing and {added} new partitions exceed limits.partitions_max,"
                f" {self._partitions_max}",
            )

    def _check_open_file_limit(self, command: Placed) -> Placed:
        """Return the command, unless a broker would run out of file descriptors with its new replicas once
        all of its logs are written to. Raises InvalidConfig.
        """
        image = self._metadata.image
        if tally(image).partitions + len(command.assignments) <= self._replicas_max:
            return command  # a broker has at most one replica of each partition
        added = Counter(member for replicas in command.assignments for member in replicas)
        held = Counter(tally(image).held)
        for broker_id, count in sorted(added.items()):
            if held[broker_id] + count > self._replicas_max:
                raise InvalidConfig(
                    key="partitions",
                    reason=f"broker {broker_id} would have {held[broker_id] + count} replicas, and the limit"
                    f" of open files allows {self._replicas_max}; raise it (ulimit -n) for all brokers",
                )
        return command

    async def _wait_for_leaders(self, topic_id: bytes, name: str) -> tuple[TopicImage, int]:
        """Wait until every partition of the topic has a leader, and those led by this broker accept records.

        Raises UnknownTopic if the topic was deleted in the meantime.
        """
        image = self._metadata.image
        while True:
            topic = image.topics.get(topic_id)
            if topic is None:
                raise UnknownTopic(topic=name)
            if all(partition.leader is not None for partition in topic.partitions):
                await self._local.reached(image.version)
                return topic, image.version
            image = await self._feed.newer_than(image)

    def _find_changeable_topic(self, name: str) -> TopicImage:
        """Return a topic that may be changed. Raises UnknownTopic, and InvalidRequest for an internal one."""
        image = self._metadata.image
        topic_id = topic_id_of(image, name)
        if topic_id is None:
            raise UnknownTopic(topic=name)
        check_not_internal(topic_id)
        return image.topics[topic_id]


def _accept_losses(
    topic_id: bytes, partitions: Mapping[int, Partition], before: Mapping[int, int]
) -> dict[int, int]:
    """Accept the record losses of an internal topic's partitions, so that their coordinators continue without
    those records. Raises InvalidRequest if the trim would delete a record.
    """
    starts = {number: partition.bounds().log_start for number, partition in partitions.items()}
    if any(before[number] > start for number, start in starts.items()):
        check_not_internal(topic_id)
    for partition in partitions.values():
        partition.damage.loss_accepted_by = partition.leading()[1]
        partition.damage.lost_records = ()
    return starts


@contextmanager
def _report_unknown_topic_by_name(name: str) -> Iterator[None]:
    """Report a topic that was deleted in the meantime by the name that the caller used, not by its id."""
    try:
        yield
    except UnknownTopic:
        raise UnknownTopic(topic=name) from None
