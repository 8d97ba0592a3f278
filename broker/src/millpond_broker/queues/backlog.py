"""Tracks the progress of queues in the partitions that this broker leads, for retention and depth limits.

Retention keeps what a queue still needs (rule Q12), and a full queue refuses more messages (rule Q13). Both
checks are synchronous, so they cannot wait for a coordinator. A running dispatcher knows the progress.
Without a dispatcher no worker is active, so the state that the coordinator has stored stays true. That state
is cached here, and read again in the background when a check finds it missing or old.

A state that is not known yet keeps all its messages from retention, and counts as empty for a depth.

This module also records on which day each queue was last used, and warns before retention gives up an
unattended queue or old dead letters. `metrics.py` and `early_trims.py` read the states too.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import starmap
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import BrokerNotReady, MillpondError, QueueFull
from millpond.wire.filters import parse_filter
from millpond.wire.positions import positions_text
from millpond.wire.ranges import OffsetSet
from millpond.wire.records.batch import Batch, parse_batch
from millpond.wire.records.header import parse_header
from millpond.wire.uptime import DAY_MS
from millpond_broker.core.cluster.health_problems import HealthProblemKind, first_names
from millpond_broker.core.metadata.commands import SetQueue
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.queues.dead_letter_retention import retention_extension
from millpond_broker.core.queues.key_depths import KeyDepths
from millpond_broker.core.queues.lease_table import AWAY_SECONDS, LEADER_LEASE_SECONDS, LeaseTable
from millpond_broker.core.queues.pending_dead_letters import RETENTION_MS
from millpond_broker.core.queues.settings import (
    QueueSettings,
    day_of,
    is_dead_letter_topic,
    queue_topic,
    settings_of,
)
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.observe.logs import event
from millpond_broker.queues.counters import QueueCounters
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.queues.filter_reader import count_accepted
from millpond_broker.replication.lag import hidden_offset_counter, preload_for_lag, timestamp_at
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import ClusterClock
from millpond_broker.ticks import event_or_tick

_log: Final = logging.getLogger(__name__)

READ_SECONDS: Final = 10.0
"""The time for which a state that was read counts as current."""
POLL_SECONDS: Final = 1.0
"""The time between two attempts to read the requested states."""
SEEN_SECONDS: Final = 60.0
"""The time between two checks of which groups have workers."""
UNATTENDED_DAYS: Final = 45
"""After this many days of uptime without a worker, a group no longer blocks retention for other queues."""
IN_USE_DAYS: Final = 10
"""A queue is in use if it has had a worker within this many days of uptime."""
WARNING_DAYS: Final = 10
"""For how many days of uptime brokers warn before that. A monthly worker comes before the warnings begin."""

Place = tuple[str, bytes, int]
"""Group, topic id and partition."""


class _CachedState(NamedTuple):
    """A queue's state as it was read from the coordinator, valid while `leader` leads the partition."""

    leader: object
    table: LeaseTable
    read_at: float
    first_read_at: float
    """When this leader first read the state."""
    is_of_standby: bool = False
    """Whether it was read on a standby, whose promotion installs another state."""


POSITIONS_CHARACTERS_MAX: Final = 2000
"""The longest list of rejected records in an error."""


class _DepthLimit(NamedTuple):
    """The depth limit of one queue."""

    group: str
    depth: int | None
    parts: tuple[Partition, ...]
    """The queue's partitions on this broker, in all priorities, whether they are led here or not."""
    partitions: int
    """The number of partitions of the whole queue."""
    filter: str
    per_key: int | None


class Backlogs:
    """Tracks the progress of queues, and answers retention and depth checks. `run` is its task."""

    def __init__(
        self, metadata: Proposing, partitions: ReplicaManager, dispatchers: Dispatchers, clock: ClusterClock
    ) -> None:
        self._metadata = metadata
        self._partitions = partitions
        self._dispatchers = dispatchers
        self._clock = clock
        self._read: dict[Place, _CachedState] = {}
        """The states that were read from coordinators, for queues without a dispatcher."""
        self._wanted: dict[Place, None] = {}
        """The states that `run` is to read next."""
        self._deleted_to: dict[Place, int] = {}
        """For each queue, the offset up to which messages that were deleted unsettled have been counted."""
        self._to_abandon: set[tuple[str, bytes]] = set()
        """The groups, with their topic ids, that `run` is to mark as abandoned."""
        self._is_missing = asyncio.Event()
        """Set when a state is requested that has never been read."""
        self._key_depths = WeakKeyDictionary[object, dict[tuple[str, int], KeyDepths]]()
        """By leadership, and by each queue's group and `since`."""
        self._limits: dict[bytes, list[_DepthLimit]] = {}
        """The depth limits, by topic id."""
        self._limits_in: object = None
        """The `topics` of the image from which `_limits` was computed."""

    async def run(self) -> None:
        """Read states that were requested, and note which groups have workers, until cancelled."""
        seen_at = self._clock.monotonic()
        while True:
            await event_or_tick(self._is_missing, POLL_SECONDS)
            self._is_missing.clear()
            wanted = self._wanted
            self._wanted = {}
            for place in wanted:
                with suppress(MillpondError, TimeoutError):  # the next use requests the state again
                    await self._refresh_state(place)
            with suppress(MillpondError, TimeoutError):  # the next round of retention asks again
                await self._mark_abandoned()
            now = self._clock.monotonic()
            if now - seen_at >= SEEN_SECONDS:
                seen_at = now
                self._forget_deleted_topics()
                if (
                    self._metadata.image.role.is_read_only
                ):  # no worker can come, and retention deletes nothing
                    self._partitions.health_monitor.clear(HealthProblemKind.QUEUE_UNATTENDED)
                    self._partitions.health_monitor.announce(HealthProblemKind.DEAD_LETTERS_EXPIRE, "")
                    continue
                with suppress(MillpondError, TimeoutError):  # the next check tries again
                    await self._record_worker_activity()
                with suppress(MillpondError, TimeoutError):  # likewise
                    await self._extend_dead_letter_retention()
                self._warn_of_unattended()
                await self._warn_of_old_letters()

    def _forget_deleted_topics(self) -> None:
        """Drop the cached states and the counters of deleted topics."""
        topics = self._metadata.image.topics
        tables: tuple[dict[Place, Any], ...] = (self._read, self._deleted_to, self._dispatchers.counters)
        for by_place in tables:
            for place in list(by_place):
                _, topic_id, _ = place
                if topic_id not in topics:
                    del by_place[place]

    async def _refresh_state(self, place: Place) -> None:
        _, topic_id, number = place
        leader = self._partitions.find(topic_id, number).leader
        is_standby = self._metadata.image.role.is_standby
        table = await self._dispatchers.view(*place)
        now = self._clock.monotonic()
        earlier = self._read.get(place)
        first_read_at = earlier.first_read_at if earlier is not None and earlier.leader is leader else now
        self._read[place] = _CachedState(leader, table, now, first_read_at, is_standby)

    async def _record_worker_activity(self) -> None:
        """Record in the metadata, once a day, that a group has workers, or had one since the last check.

        This also registers the groups that began before the metadata had queues.
        """
        for group, topic_id in self._dispatchers.with_workers():
            await self._record_seen(group, topic_id, may_register=True)
        for (group, topic_id, _), counters in list(self._dispatchers.counters.items()):
            if counters.was_visited:
                await self._record_seen(group, topic_id, may_register=False)
                counters.was_visited = False

    async def _record_seen(self, group: str, topic_id: bytes, *, may_register: bool) -> None:
        """Record that a queue was used today, unless the metadata say so already."""
        image = self._metadata.image
        today = day_of(self._clock.now_ms())
        topic = queue_topic(image, topic_id, group)
        if topic is None:
            return
        settings = topic.queues.get(group)
        if settings is None and not may_register:
            return
        if settings is None or settings.seen_day != today:
            await self._metadata.propose(SetQueue(topic.topic_id, group, (("seen", str(today)),)))

    async def _mark_abandoned(self) -> None:
        while self._to_abandon:
            group, topic_id = self._to_abandon.pop()
            image = self._metadata.image
            topic = queue_topic(image, topic_id, group)
            if topic is not None and group in topic.queues:
                await self._metadata.propose(SetQueue(topic.topic_id, group, (("abandoned", "true"),)))

    def unattended_days(self, settings: QueueSettings) -> int:
        """Return the days of this broker's uptime since the day on which a queue was last used."""
        return self._clock.uptime.since_ms((settings.seen_day + 1) * DAY_MS) // DAY_MS

    def _warn_of_unattended(self) -> None:
        """Report the queues that have long had no worker. They fill the disk, or retention stops waiting.

        A broker also reports them for partitions that it only follows, since it may be the leader by then.
        """
        with_expiring_records = {
            partition.topic_id for partition in self._partitions if _has_expiring_records(partition)
        }
        names: set[str] = set()
        for topic_id in with_expiring_records:
            for group, settings in self.groups_of(topic_id):
                if self.unattended_days(settings) < UNATTENDED_DAYS - WARNING_DAYS:
                    continue
                topic = queue_topic(self._metadata.image, topic_id, group)
                if topic is not None:
                    names.add(f"group {group} on {topic.name}")
        if not names:
            self._partitions.health_monitor.clear(HealthProblemKind.QUEUE_UNATTENDED)
            return
        named = first_names(names)
        reason = f"{named}; after {UNATTENDED_DAYS} days, only the topic's queues in use hold up retention"
        self._partitions.health_monitor.report(HealthProblemKind.QUEUE_UNATTENDED, reason=reason)

    async def _extend_dead_letter_retention(self) -> None:
        """Give the dead-letter topics led here a longer retention of `TOPIC.dlq` that they lack (rule Q8)."""
        for partition in list(self._partitions):
            if partition.leader is None:
                continue
            if (change := retention_extension(self._metadata.image, partition.topic_id)) is not None:
                await self._metadata.propose(change)

    async def _warn_of_old_letters(self) -> None:
        """Report the dead letters that the default retention is going to delete."""
        names: set[str] = set()
        for partition in list(self._partitions):
            with suppress(MillpondError, TimeoutError):  # the next check tries again
                if await self._has_old_letters(partition):
                    names.add(partition.name.topic)
        reason = ""  # which ends an earlier warning
        if names:
            reason = f"in {first_names(names)}; they are kept for {RETENTION_MS // DAY_MS} days"
        self._partitions.health_monitor.announce(HealthProblemKind.DEAD_LETTERS_EXPIRE, reason)

    async def _has_old_letters(self, partition: Partition) -> bool:
        """Whether a partition led here has an unfinished letter in the last WARNING_DAYS of its retention."""
        image = self._metadata.image
        if partition.leader is None or not is_dead_letter_topic(image, partition.topic_id):
            return False
        if not _has_default_retention(partition):
            return False
        age_ms = RETENTION_MS - WARNING_DAYS * DAY_MS
        old_ms = self._clock.uptime.time_before(age_ms)
        bounds = partition.stable_bounds()
        if not old_ms or not await _is_older(partition, bounds.log_start, old_ms):
            return False
        async with asyncio.timeout(READ_SECONDS):
            states = [
                await self._dispatchers.view(group, *partition.key) for group in self._senders_to(partition)
            ]
        first = _first_unfinished(partition, states)
        return first < bounds.high_watermark and await _is_older(partition, first, old_ms)

    def _senders_to(self, letters: Partition) -> list[str]:
        """Return the queue groups that share a topic of dead letters."""
        source_id = self._metadata.image.topic_ids[letters.name.topic.removesuffix(DEAD_LETTERS)]
        return [group for group, _ in self.groups_of(source_id)]

    def state(self, group: str, partition: Partition, *, age_s: float = READ_SECONDS) -> LeaseTable | None:
        """Return a group's state in a partition, or None if it is not known yet. Never waits.

        A state that is missing, or older than `age_s` seconds, is read in the background for later calls.
        """
        place = (group, partition.topic_id, partition.name.partition)
        running = self._dispatchers.running(*place)
        if running is not None:
            self._read.pop(place, None)
            return running
        cached = self._read.get(place)
        if cached is not None and cached.leader is not partition.leader:
            cached = None
        if cached is not None and cached.is_of_standby and not partition.options.is_mirrored:
            cached = None
        if cached is not None and not _is_same_queue(cached.table.settings, self._metadata.image, place):
            cached = None
        if cached is None or self._clock.monotonic() - cached.read_at >= age_s:
            self._wanted[place] = None
        if cached is None:
            self._is_missing.set()
            return None
        bounds = partition.stable_bounds()
        cached.table.advance(bounds.log_start, bounds.high_watermark)
        return cached.table

    # --- retention ------------------------------------------------------------------------------------

    def is_needed(self, partition: Partition, end: int, is_cut: bool) -> bool:
        """Return whether a queue has, or may have, an unsettled message before offset `end` (rule Q12).

        `is_cut` says that the messages are deleted whatever the answer, because the topic exceeds its size
        limit. If they are deleted, for either reason, the unsettled ones among them are counted and logged.
        """
        is_needed = self._has_unseen_letters(partition, end)
        behind: list[tuple[str, LeaseTable, bool]] = []
        for group, settings in self.groups_of(partition.topic_id):
            state = self.state(group, partition)
            if state is None:
                is_needed = True
            elif state.first_accepted(state.progress.head) < end:
                are_expired = self._are_expired(group, settings, state, partition, end)
                if not are_expired:
                    is_needed = is_needed or not self._is_given_up(group, settings, partition, end)
                behind.append((group, state, are_expired))
        if is_cut or not is_needed:
            for group, state, are_expired in behind:
                self._count_deleted_unsettled(group, partition, state, end, are_expired=are_expired)
        return is_needed

    def _are_expired(
        self, group: str, settings: QueueSettings, state: LeaseTable, partition: Partition, end: int
    ) -> bool:
        """Whether the messages before `end` are past a queue's TTL, and none of them can be in use."""
        is_in_use = len(state.receipts) or len(state.letters) or any(it.held for it in state.workers.values())
        if settings.ttl_ms is None or is_in_use or self._may_be_reclaimed(group, state, partition):
            return False
        if any(state.progress.count_unsettled(*it) for it in state.progress.finished.within(0, end)):
            return False  # redriven messages do not expire (rule Q10)
        return self._has_waited(partition, end, settings.ttl_ms)

    def _may_be_reclaimed(self, group: str, state: LeaseTable, partition: Partition) -> bool:
        """Whether workers of an earlier leader still have time to reclaim their messages (rule Q3)."""
        if not state.awaits_earlier_workers:
            return False
        cached = self._read.get((group, partition.topic_id, partition.name.partition))
        if cached is None:  # a dispatcher is running, and ends the wait itself
            return True
        return self._clock.monotonic() < cached.first_read_at + LEADER_LEASE_SECONDS + AWAY_SECONDS

    def _is_given_up(self, group: str, settings: QueueSettings, partition: Partition, end: int) -> bool:
        """Whether a queue is unused while another of its topic is in use, and its messages before `end` have
        been warned of for long enough. The queue is marked first, so that its workers learn of the loss.
        """
        counters = self._dispatchers.counters.get((group, partition.topic_id, partition.name.partition))
        if counters is not None and counters.was_visited:
            return False
        if self.unattended_days(settings) < UNATTENDED_DAYS:
            return False
        queues = self.groups_of(partition.topic_id)
        if all(self.unattended_days(other) >= IN_USE_DAYS for _, other in queues):
            return False
        if not self._has_waited(partition, end, WARNING_DAYS * DAY_MS):
            return False
        if not settings.is_abandoned:
            self._to_abandon.add((group, partition.topic_id))
        return settings.is_abandoned

    def _has_unseen_letters(self, partition: Partition, end: int) -> bool:
        """Whether the dead letters before `end` must stay, since they have not had their time in uptime.

        Only the default retention counts days of uptime. Any other retention is a deadline that a user has
        set.
        """
        if not is_dead_letter_topic(self._metadata.image, partition.topic_id):
            return False
        if not _has_default_retention(partition):
            return False
        return not self._has_waited(partition, end, RETENTION_MS)

    def _has_waited(self, partition: Partition, end: int, uptime_ms: int) -> bool:
        """Whether the records before `end` are known to have been there for so much uptime."""
        sent_ms = self._clock.uptime.time_before(uptime_ms)
        if not sent_ms or not partition.preloader.is_cached_for_times((sent_ms,), _at_next_round):
            return False
        try:
            log, _ = partition.leading()
            return log.find_time(sent_ms, end) is None
        except MillpondError:  # an unreadable batch must not stop `retention_bytes`
            return False

    def _count_deleted_unsettled(
        self, group: str, partition: Partition, state: LeaseTable, end: int, *, are_expired: bool
    ) -> None:
        """Count and log the unsettled messages that a deletion up to `end` takes, each only once."""
        place = (group, partition.topic_id, partition.name.partition)
        progress = state.progress
        start = max(progress.head, self._deleted_to.get(place, 0))
        self._deleted_to[place] = max(start, end)
        hidden = state.hidden_counter(hidden_offset_counter(partition))
        unsettled = progress.count_unsettled(start, end)
        lost = unsettled - sum(starmap(hidden, progress.passed.missing(start, end)))
        if lost:
            counters = self._dispatchers.counters.setdefault(place, QueueCounters())
            counters.cut += lost
            if are_expired:
                counters.expired_to_store += lost
                with suppress(MillpondError):  # the next dispatcher stores the count
                    self._dispatchers.of(*place).wake()
            event(_log, logging.WARNING, "messages_cut", group=group, log=str(partition.name), messages=lost)

    def settled_end(self, partition: Partition) -> int | None:
        """Return the offset before which all queues have settled everything.

        Returns None if there is no queue, or the state of one is not known yet. A dead letter counts as
        settled once it is purged, or redriven and handled.
        """
        image = self._metadata.image
        ends = list[int]()
        groups = [group for group, _ in self.groups_of(partition.topic_id)]
        if is_dead_letter_topic(image, partition.topic_id):
            known = (self.state(group, partition) for group in self._senders_to(partition))
            ends.append(_first_unfinished(partition, [state for state in known if state is not None]))
            # Other groups may have queues on the dead-letter topic itself, and read it like any topic.
            groups = list(image.topics[partition.topic_id].queues)
        for group in groups:
            state = self.state(group, partition)
            if state is None:
                return None
            ends.append(state.progress.head)
        return min(ends, default=None)

    def groups_of(self, topic_id: bytes) -> Iterator[tuple[str, QueueSettings]]:
        """Yield the queue groups of a topic with their settings; none for a dead-letter topic."""
        image = self._metadata.image
        if is_dead_letter_topic(image, topic_id):
            return
        main = queue_topic(image, topic_id, "")
        if main is not None:
            yield from main.queues.items()

    # --- depth ----------------------------------------------------------------------------------------

    def check_room(self, partition: Partition, batch: bytes, first_epoch: int | None) -> None:
        """Raise QueueFull if a queue of the topic has no room for a batch (rule Q13).

        Each leader has the share of the depth that its partitions have of the queue. `first_epoch` is that of
        a delegated transaction (rule 26).
        """
        for limit in self._limits_of(partition.topic_id):
            if limit.per_key is not None:
                self._check_keys(partition, batch, first_epoch, limit.group, limit.per_key)
            if limit.depth is None:
                continue
            led = [part for part in limit.parts if part.leader is not None and part.log is not None]
            share = -(-limit.depth * len(led) // limit.partitions)  # rounded up
            room = share - sum(self._count_unsettled(limit.group, part) for part in led)
            header = parse_header(batch)
            if header.record_count <= room:
                continue
            log, _ = partition.leading()
            if log.producers.check(header, first_epoch) is not None:
                continue  # a retry of a batch that is in the log already
            if limit.filter and _do_matches_fit(Batch(header, batch), limit.filter, room):
                continue
            self._require_recent(limit.group, led)
            topic = partition.name.topic
            raise QueueFull(topic=topic, group=limit.group, depth=limit.depth, room=max(0, room))

    def _check_keys(
        self, partition: Partition, batch: bytes, first_epoch: int | None, group: str, depth: int
    ) -> None:
        log, leader = partition.leading()
        table = self.state(group, partition)
        if table is None:
            raise BrokerNotReady(reason="the backlog of the queue's keys is being loaded")
        parsed = parse_batch(batch)
        if log.producers.check(parsed.header, first_epoch) is not None:
            return  # a retry of a batch that is in the log already
        depths = self._key_depths.setdefault(leader, {}).setdefault(
            (group, table.settings.since), KeyDepths()
        )
        if excess := depths.excess(table, parsed, log.log_end, depth, log.producers.transactions.aborted):
            self._require_recent(group, [partition])
            positions = positions_text(excess, POSITIONS_CHARACTERS_MAX)
            topic = partition.name.topic
            raise QueueFull(topic=topic, group=group, depth=depth, room=excess[0], positions=positions)

    def _require_recent(self, group: str, partitions: Sequence[Partition]) -> None:
        """Raise BrokerNotReady if a state is old. Workers may have come, emptied the queue and gone since."""
        for partition in partitions:
            cached = self._read.get((group, partition.topic_id, partition.name.partition))
            if cached is not None and self._clock.monotonic() - cached.read_at >= READ_SECONDS:
                self._is_missing.set()
                raise BrokerNotReady(reason="the queue's backlog is being loaded")

    def has_depth(self, topic_id: bytes) -> bool:
        """Whether a queue of the topic limits its backlog."""
        return bool(self._limits_of(topic_id))

    def _limits_of(self, topic_id: bytes) -> Sequence[_DepthLimit]:
        image = self._metadata.image
        if self._limits_in is not image.topics:
            self._limits = self._find_limits(image)
            self._limits_in = image.topics
        return self._limits.get(topic_id, ())

    def _find_limits(self, image: MetadataImage) -> dict[bytes, list[_DepthLimit]]:
        """Return the depth limits by topic id. The priority topics of a queue share its limits."""
        limits_by_topic: dict[bytes, list[_DepthLimit]] = {}
        limited = {
            topic_id
            for topic_id, topic in image.topics.items()
            if any(settings.depth or settings.depth_per_key for settings in topic.queues.values())
        }
        if not limited:
            return limits_by_topic
        topic_ids_by_main: dict[bytes, list[bytes]] = {}
        for topic_id in image.topics:
            if is_dead_letter_topic(image, topic_id):
                continue
            main = queue_topic(image, topic_id, "")
            if main is not None and main.topic_id in limited:
                topic_ids_by_main.setdefault(main.topic_id, []).append(topic_id)
        for main_id, topic_ids in topic_ids_by_main.items():
            parts = tuple(part for part in self._partitions if part.topic_id in topic_ids)
            partitions = sum(len(image.topics[topic_id].partitions) for topic_id in topic_ids)
            limits = [
                _DepthLimit(group, settings.depth, parts, partitions, settings.filter, settings.depth_per_key)
                for group, settings in image.topics[main_id].queues.items()
                if settings.depth or settings.depth_per_key
            ]
            limits_by_topic |= dict.fromkeys(topic_ids, limits)
        return limits_by_topic

    def _count_unsettled(self, group: str, partition: Partition) -> int:
        """Count the records of a partition that take up room in a queue; 0 if its state is not known yet."""
        state = self.state(group, partition)
        if state is None:
            return 0
        progress = state.progress
        bounds = partition.bounds()
        settled = progress.passed.count - progress.deferred.count
        end = bounds.log_end
        verdicts = state.filter_verdicts
        if verdicts is not None:
            # Records that the filter has not judged yet do not count, since they may be for other queues.
            end = verdicts.end
            settled += sum(starmap(verdicts.count, progress.passed.missing(verdicts.start, end)))
        start = max(progress.head, bounds.log_start)
        for gap in state.gaps().within(start, end):
            settled += sum(part.end - part.start for part in progress.passed.missing(*gap))
        return max(0, end - start - settled)


def _has_expiring_records(partition: Partition) -> bool:
    """Whether a partition has records, and a retention time that will delete them."""
    log = partition.log
    if log is None or log.options.retention_ms is None:
        return False
    return log.log_start < log.log_end


def _has_default_retention(letters: Partition) -> bool:
    """Whether a dead-letter partition, which this broker must lead, has the default retention."""
    log, _ = letters.leading()
    return log.options.retention_ms == RETENTION_MS


def _first_unfinished(letters: Partition, states: list[LeaseTable]) -> int:
    """Return the offset of the first dead letter that no queue has finished.

    Each queue finishes only its own letters, so `states` has those of all queues that share the topic.
    """
    finished = OffsetSet(part for state in states for part in state.progress.finished)
    bounds = letters.stable_bounds()
    unfinished = finished.missing(bounds.log_start, bounds.high_watermark)
    return next((part.start for part in unfinished), bounds.high_watermark)


async def _is_older(partition: Partition, offset: int, time_ms: int) -> bool:
    """Whether the first record from an offset on is from before a time. Raises as `lag_at`."""
    await preload_for_lag(partition, offset)
    timestamp = timestamp_at(partition, offset)
    return timestamp is not None and timestamp < time_ms


def _at_next_round() -> None:
    """Wake nobody: the next round of retention asks again."""


def _is_same_queue(read: QueueSettings, image: MetadataImage, place: Place) -> bool:
    """Whether a state that was read with these settings still tells the backlog.

    It does not if the queue was deleted and created again, or has another filter.
    """
    group, topic_id, _ = place
    current = settings_of(image, topic_id, group)
    return (read.since, read.filter) == (current.since, current.filter)


def _do_matches_fit(batch: Batch, text: str, room: int) -> bool:
    """Whether a queue has room for the records of a batch that its filter accepts.

    Of a large batch, only the first records are judged. The others count only once the queue is over its
    depth, so that an empty queue does not refuse a batch that is meant for other queues.
    """
    accepted, unjudged = count_accepted(batch, parse_filter(text))
    if room >= 0:
        return accepted <= room
    return not (accepted or unjudged)
