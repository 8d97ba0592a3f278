"""Carries out the erasures in the metadata on this broker's disk, and confirms them (rules E3 to E5).

Its progress is only in memory. After a restart, the logs are searched again.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from millpond.wire.erasures import DIGEST_BYTES, KEYS_MAX, SALT_BYTES
from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError
from millpond.wire.jobs import is_state_of_app
from millpond_broker.coordinators.host import MachineHost
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.commands import (
    Barrier,
    BeginErasure,
    ConfirmErasure,
    ErasedLog,
    RecordErasureTrims,
)
from millpond_broker.core.metadata.erasures import SET_ASIDE_MAX, WEIGHT_MAX, weight_of
from millpond_broker.core.metadata.image import BrokerState, Erasure, MetadataImage
from millpond_broker.erasures.counts import Counts
from millpond_broker.metadata.mapper import escaped
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.observe.logs import event
from millpond_broker.replication import deletion
from millpond_broker.replication.partition import Key, Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.schedules.erasing import cancel_all
from millpond_broker.schedules.log import ScheduledLog
from millpond_broker.storage.cleaning import CleanedSegment
from millpond_broker.storage.log import Log

_log: Final = logging.getLogger(__name__)

ROUND_BACKOFF: Final = Backoff.doubling(0.05, 5.0)
"""The pause after a round that has left work. Any change of the metadata ends it."""
TRIM_SECONDS_MAX: Final = 2.0
"""How long one round waits for the followers of a coordinator to trim their logs."""
BARRIERS_MAX: Final = 8
"""How many empty commands one round proposes, so that the voter here takes snapshots."""


@dataclass(slots=True)
class _Progress:
    """What this broker has done for one erasure."""

    cleaned: set[Key] = field(default_factory=set)
    rewritten_bytes: int = 0
    trim_ends: dict[MachineHost, int] = field(default_factory=dict)
    """The log starts that the coordinators here were asked to reach."""


class Eraser:
    """Erases from the replicas on this broker. `run` is its task."""

    def __init__(
        self,
        metadata: Metadata,
        partitions: ReplicaManager,
        hosts: Callable[[], Iterable[MachineHost]],
        broker_id: int,
    ) -> None:
        """`hosts` returns the coordinators on this broker whose logs hold user data."""
        self.counts: Final = Counts()
        self._metadata = metadata
        self._partitions = partitions
        self._hosts = hosts
        self._broker_id = broker_id
        self._progress: dict[int, _Progress] = {}
        self._obstacles: dict[Key, str] = {}
        """For each log, why the latest attempt to erase from it failed."""

    async def run(self) -> None:
        """Erase until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            # Trims have their own task: other brokers wait for them, and a cleaner pass can take long.
            tasks.create_task(self._repeat(self._trim), name="trims for erasures")
            tasks.create_task(self._repeat(self._erase), name="erasures")

    async def begin(self, command: BeginErasure) -> int:
        """Store an erasure, and return its number. Raises InvalidRequest, BrokerNotReady while too many are
        unfinished, and as `Metadata.propose`.
        """
        _check_beginning(self._metadata.image, command)
        number = await self._metadata.propose(command)
        assert isinstance(number, int), "the result is the command's index"
        return number

    def remaining(self, erasure: Erasure) -> list[str]:
        """Describe what this broker still has to do for an erasure."""
        if self._broker_id not in erasure.waiting:
            return []
        found = [
            f"{it.partition.name.topic}-{it.partition.name.partition} waits for an open transaction"
            for it in self._hosts()
            if it.partition.key in erasure.untrimmed and it.partition.stable_end < it.partition.high_watermark
        ]
        for partition in self._uncleaned(erasure):
            name = f"{partition.name.topic}-{partition.name.partition}"
            found.append(
                f"{name}: {self._obstacles.get(partition.key, 'it is being searched and rewritten')}"
            )
        return found

    async def _repeat(self, one_round: Callable[[list[Erasure]], Awaitable[None]]) -> None:
        """Run rounds for as long as there are erasures that this broker has not confirmed."""
        changed = asyncio.Event()
        unsubscribe = self._metadata.subscribe(lambda _image: changed.set())
        rounds = 0
        try:
            while True:
                changed.clear()
                image = self._metadata.image
                erasures = [it for it in image.erasures if self._broker_id in it.waiting]
                self._progress = {it.number: self._progress.get(it.number, _Progress()) for it in erasures}
                if erasures and self._metadata.has_caught_up:
                    try:
                        await one_round(erasures)
                    except (MillpondError, OSError) as error:  # the next round tries again
                        event(_log, logging.INFO, "erasure_delayed", error=str(error))
                with suppress(TimeoutError):
                    async with asyncio.timeout(ROUND_BACKOFF.pause_s(rounds) if erasures else None):
                        await changed.wait()
                rounds = 0 if changed.is_set() else rounds + 1
        finally:
            unsubscribe()

    def _progress_of(self, erasure: Erasure) -> _Progress:
        return self._progress.setdefault(erasure.number, _Progress())

    # --- coordinators (rule E5) -------------------------------------------------------------------------

    async def _trim(self, erasures: list[Erasure]) -> None:
        """Have the coordinators here trim their logs, and record the trims that all in-sync replicas have."""
        for erasure in erasures:
            ends = self._progress_of(erasure).trim_ends
            topic_ids = {log.topic_id for log in erasure.logs}
            for host in self._hosts():
                # After an election that may have lost records, a recorded trim may have to be repeated.
                lacks_trim = not _is_trimmed(host.partition.leading()[0], erasure, host.partition.key)
                if host not in ends and (host.partition.key in erasure.untrimmed or lacks_trim):
                    # A standby's scheduled messages are from its time as a primary, with other topic ids.
                    if isinstance(host, ScheduledLog) and self._metadata.image.role.name == "standby":
                        topic_ids |= await cancel_all(host)
                    ends[host] = host.trim_obsolete(topic_ids)
        for erasure in erasures:
            ends = self._progress_of(erasure).trim_ends
            due = [host for host in ends if host.partition.key in erasure.untrimmed]
            trims = await asyncio.gather(*(_finished_trim(host, ends[host]) for host in due))
            if any(trims):
                await self._metadata.propose(RecordErasureTrims(erasure.number, tuple(filter(None, trims))))

    # --- logs (rules E3 and E4) -------------------------------------------------------------------------

    def _uncleaned(self, erasure: Erasure) -> list[Partition]:
        keys = {(log.topic_id, log.partition) for log in (*erasure.logs, *erasure.trims)}
        keys -= self._progress_of(erasure).cleaned
        return [partition for partition in self._partitions if partition.key in keys]

    async def _erase(self, erasures: list[Erasure]) -> None:
        """Make one pass over each log, for all its erasures together. Then confirm the finished ones."""
        self._obstacles = {
            it.key: self._obstacles[it.key] for it in self._partitions if it.key in self._obstacles
        }
        uncleaned: dict[Partition, list[Erasure]] = {}
        for erasure in erasures:
            for partition in self._uncleaned(erasure):
                uncleaned.setdefault(partition, []).append(erasure)
        for partition, waiting in uncleaned.items():
            self._obstacles.pop(partition.key, None)
            try:
                await self._clean(partition, waiting)
            except MillpondError as error:
                self._obstacles[partition.key] = (
                    error.reason if isinstance(error, BrokerNotReady) else str(error)
                )
        # A voter needs new commands for the two snapshots after which its files lack the paused keys.
        log = self._metadata.log
        for attempt in range(BARRIERS_MAX):
            if log.stored_from < erasures[-1].number:
                await self._metadata.propose(Barrier())
                await asyncio.sleep(ROUND_BACKOFF.pause_s(attempt))
        for erasure in erasures:
            if not erasure.untrimmed and log.stored_from >= erasure.number:
                await self._confirm_if_finished(erasure)

    async def _clean(self, partition: Partition, erasures: list[Erasure]) -> None:
        """Remove what these erasures cover from a log. Raises BrokerNotReady if it has to change first."""
        log, following, erasing = partition.log, partition.following, partition.erasing
        # A log that is not known to match its leader's may have records after an erasure's end.
        is_following = following is not None and following.serves(following.leader_epoch)
        if log is None or erasing is None or not (partition.leader or is_following):
            raise BrokerNotReady(reason="this replica is waiting for its leader")
        if log.has_asides:
            raise BrokerNotReady(reason="this replica is being copied again after damage")
        if not all(_is_trimmed(log, erasure, partition.key) for erasure in erasures):
            if partition.leader and partition.topic_id == self._metadata.image.role.staging_id:
                deletion.trim_mirrored(partition, erasing.trimmed_to)  # it has no coordinator (rule E6)
            raise BrokerNotReady(reason="this replica has not been trimmed yet")
        # The client has searched only what compaction has left of the leader's log (rule J29).
        compacts = is_state_of_app(partition.name.topic) and log.options.compaction is not None
        if compacts and partition.stable_end < erasing.end and not self._partitions.is_in_sync(partition):
            raise BrokerNotReady(reason="this replica is catching up")
        # The pass also serves the erasures that have begun during this round.
        known = {it.number: it for it in self._metadata.image.erasures}

        def count(segment: CleanedSegment) -> None:
            for (number, digest), records in segment.erased:
                if number in known:
                    self.counts.of(known[number])[partition.key, digest] += records
            self._progress_of(erasures[0]).rewritten_bytes += segment.size_bytes

        await self._partitions.cleaner.erase(partition, erasing, count)
        if compacts:
            await self._partitions.cleaner.clean(partition, is_forced=True)
        for erasure in erasures:
            self._progress_of(erasure).cleaned.add(partition.key)

    async def _confirm_if_finished(self, erasure: Erasure) -> None:
        if self._uncleaned(erasure):
            return
        progress = self._progress_of(erasure)
        copies = await self._partitions.other_copies(
            {log.topic_id for log in (*erasure.logs, *erasure.trims)}
        )
        by_log = Counter[Key]()
        for (key, _), count in self.counts.of(erasure).items():
            by_log[key] += count
        records = tuple(by_log[log.topic_id, log.partition] for log in erasure.logs)
        set_aside = tuple(
            f"{escaped(str(path))} on broker {self._broker_id}" for path in copies[:SET_ASIDE_MAX]
        )
        await self._metadata.propose(
            ConfirmErasure(erasure.number, self._broker_id, records, progress.rewritten_bytes, set_aside)
        )
        self.counts.forget_up_to(erasure.number)


def _check_beginning(image: MetadataImage, command: BeginErasure) -> None:
    key_count, rest = divmod(len(command.digests), DIGEST_BYTES)
    if rest or not 1 <= key_count <= KEYS_MAX or len(command.salt) != SALT_BYTES:
        raise InvalidRequest(reason=f"an erasure needs a salt, and the digests of 1 to {KEYS_MAX} keys")
    if not command.topics or len({it.topic_id for it in command.topics}) < len(command.topics):
        raise InvalidRequest(reason="an erasure needs topics, and each of them once")
    if not all(it.ends for it in command.topics):
        raise InvalidRequest(reason="an erasure needs an end for each partition")
    if key_count + sum(weight_of(it) for it in image.erasures if it.waiting) > WEIGHT_MAX:
        waited_for = {broker for it in image.erasures for broker in it.waiting}
        if all(image.brokers[it].state is BrokerState.RUNNING for it in waited_for & image.brokers.keys()):
            raise BrokerNotReady(reason="too many erasures are unfinished")
        raise InvalidRequest(reason="too many erasures are unfinished; start or forget the stopped brokers")


def _is_trimmed(log: Log, erasure: Erasure, key: Key) -> bool:
    """Whether a log begins after the events that its coordinator has trimmed for an erasure, if any."""
    for trim in erasure.trims:
        if (trim.topic_id, trim.partition) == key and log.log_start < min(trim.end, log.log_end):
            return (log.epochs.at(log.log_start) or 0) > trim.leader_epoch  # the offsets were used again
    return True


async def _finished_trim(host: MachineHost, end: int) -> ErasedLog | None:
    """Return a coordinator's trim, if all in-sync replicas have trimmed to `end` within the timeout."""
    with suppress(MillpondError, TimeoutError):
        async with asyncio.timeout(TRIM_SECONDS_MAX):
            if host.is_leading and host.partition.bounds().log_start >= end:
                await host.partition.wait_until_isr_trimmed(end)
                return ErasedLog(*host.partition.key, end, host.leader.config.leader_epoch)
    return None
