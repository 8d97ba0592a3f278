"""Repairs damaged logs with batches from other replicas, and serves batches to replicas that ask (rule 48).

A damaged replica neither leads nor follows while it is repaired. If that fails and the partition has a
leader, the replica copies the leader's log instead, and keeps its own segments until the copy has passed them
(rule 15). Without a leader, the attempts go on until a replica with the missing batches is back, or an
administrator gives them up (rule 52).

`roles` hands over damaged logs, and `serving/admin_damage.py` an administrator's request. The new segment is
written by `storage/segment_repair.py`, and put in place by `log_tasks`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from millpond.wire.erasures import Erasing
from millpond.wire.errors import InvalidRequest, MillpondError, StorageFailed, UnsupportedFormat
from millpond.wire.ranges import OffsetSet
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.results import Refused
from millpond_broker.core.storage.segment_repair import NO_BATCHES, FetchedBatches
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import Coordinated, ReplicaFetch
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.replication.cleaner import Cleaner
from millpond_broker.replication.log_tasks import LogWork, ReplaceSegment
from millpond_broker.replication.partition import Key, Partition, State
from millpond_broker.storage.files import Files
from millpond_broker.storage.log import Log
from millpond_broker.storage.salvage import read_after_damage, read_intact
from millpond_broker.storage.segment_repair import SegmentRepair, Unrepairable
from millpond_broker.system import Blocking, Clock

_log: Final = logging.getLogger(__name__)

ATTEMPTS_BEFORE_COPY: Final = 2
"""After so many failed attempts, a replica that has a leader copies the whole log."""
REPAIR_BACKOFF: Final = Backoff.doubling(0.5, 15.0)
"""The pause after a failed attempt, which may have copied a segment."""


@dataclass(slots=True)
class _RepairAttempts:
    """The attempts to repair one damaged log."""

    log: Log
    due_at: float
    """The monotonic time of the next attempt."""
    attempts: int = 0


@dataclass(frozen=True, slots=True)
class _Consent:
    """An administrator's request to give up the batches that none of the `others` has. `others` are the ids
    of all other replicas, and `done` gets the offsets that were given up.
    """

    others: Sequence[int]
    done: asyncio.Future[OffsetSet]


class SegmentRepairer:
    """Repairs damaged logs, one segment at a time. `run` is its task."""

    def __init__(
        self,
        files: Files,
        others: OtherBrokers,
        *,
        work: LogWork,
        cleaner: Cleaner,
        disk: Blocking,
        clock: Clock,
        name: str,
        sources: Callable[[Key], Sequence[int]],
        assign_role_again: Callable[[Key], None],
        erasing: Callable[[Key], Erasing | None],
    ) -> None:
        """`name` is unique to this start of the broker. `sources` returns the brokers to ask for batches of a
        partition, and `assign_role_again` gives a replica its role again. `erasing` returns what the
        unfinished erasures cover in a partition.
        """
        self._files = files
        self._others = others
        self._work = work
        self._cleaner = cleaner
        self._disk = disk
        self._clock = clock
        self._name = name
        self._sources = sources
        self._assign_role_again = assign_role_again
        self._erasing = erasing
        self._cases: dict[Partition, _RepairAttempts] = {}  # at most the partitions of this broker
        self._consents: dict[Partition, _Consent] = {}  # likewise
        self._repairs = 0  # counts the attempts, so that the files of each have their own names
        self._wake = asyncio.Event()

    def takes(self, partition: Partition, log: Log, *, can_copy: bool) -> bool:
        """Start to repair a damaged log if that has not begun, and return whether the replica should wait for
        the repair. `can_copy` says that another replica leads, whose log could be copied instead.
        """
        case = self._cases.get(partition)
        if case is None or case.log is not log:
            assert log.corruption is not None, "only a damaged log is repaired"
            # If the log was opened with damage where it was repaired last, another repair will hardly help.
            was_repaired_here = partition.damage.repaired_at == log.corruption.offset
            is_in_vain = was_repaired_here and log.recovery.corruption is not None
            case = _RepairAttempts(log, self._clock.monotonic())
            if is_in_vain:
                case.attempts = ATTEMPTS_BEFORE_COPY
                case.due_at += REPAIR_BACKOFF.longest_s
            self._cases[partition] = case
            self._wake.set()
        if not can_copy:
            return True
        return case.attempts < ATTEMPTS_BEFORE_COPY and bool(self._sources(partition.key))

    def may_give_up(self, partition: Partition) -> bool:
        """Whether a call of `give_up` waits for this partition."""
        return partition in self._consents

    async def give_up(self, partition: Partition, others: Sequence[int]) -> OffsetSet:
        """Repair the first damaged segment, without the records that none of the `others` has. Return their
        offsets. The caller sets the time-out. Raises InvalidRequest if nothing could be changed.
        """
        if partition in self._consents:
            raise InvalidRequest(reason="another request is giving up the damaged records")
        consent = _Consent(others, asyncio.get_running_loop().create_future())
        self._consents[partition] = consent
        try:
            self._assign_role_again(partition.key)  # with the consent, even an only replica is repaired
            self._wake.set()
            return await consent.done
        finally:
            del self._consents[partition]
            self._assign_role_again(partition.key)

    async def run(self) -> None:
        """Repair logs until cancelled."""
        try:
            while True:
                timeout = REPAIR_BACKOFF.first_s if self._cases else None
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout):
                        await self._wake.wait()
                self._wake.clear()
                for partition, case in list(self._cases.items()):
                    await self._repair_if_due(partition, case)
        finally:
            await self._others.close()

    async def _repair_if_due(self, partition: Partition, case: _RepairAttempts) -> None:
        if self._work.is_due(partition) or self._cases[partition] is not case:
            return
        log = case.log
        consent = self._consents.get(partition)
        is_still_damaged = partition.log is log and log.corruption is not None
        if not is_still_damaged or partition.state is State.CLOSED:
            del self._cases[partition]
            _answer(consent, OffsetSet())
            return
        if not self._can_repair_now(partition, log):
            return
        if consent is None and self._clock.monotonic() < case.due_at:  # an administrator need not wait
            return
        try:
            given_up = await self._repair(partition, log, consent)
        except (Unrepairable, UnsupportedFormat, OSError) as error:
            event(_log, logging.WARNING, "not_mended", log=str(partition.name), reason=str(error))
            _answer(consent, InvalidRequest(reason=f"nothing was given up: {error}"))
        else:
            _answer(consent, given_up)
        case.due_at = self._clock.monotonic() + REPAIR_BACKOFF.pause_s(case.attempts)
        case.attempts += 1
        self._assign_role_again(partition.key)

    def _can_repair_now(self, partition: Partition, log: Log) -> bool:
        """Whether the log is still the damaged one, and nothing else is about to change it."""
        if partition.log is not log or log.corruption is None:
            return False
        are_files_changing = log.is_replacing or log.is_sealing
        if log.failure is not None or are_files_changing:
            return False
        has_no_role = partition.state in (State.OPENING, State.OFFLINE)
        return has_no_role and not self._work.is_due(partition)

    async def _repair(self, partition: Partition, log: Log, consent: _Consent | None) -> OffsetSet:
        """Make one attempt. Return the offsets that it gives up."""
        if consent is None and not self._sources(partition.key):
            raise Unrepairable("no other replica is running")
        await self._cleaner.forget(partition)
        if not self._can_repair_now(partition, log):
            return OffsetSet()
        self._repairs += 1
        corruption = log.corruption
        generation = log.generation
        repair = SegmentRepair(self._files, log, f"{self._name}-mended-{self._repairs}")
        try:
            try:
                await self._disk.run(repair.begin)
                while (offset := await self._disk.run(repair.wanted)) is not None:
                    await self._fetch(partition, repair, offset, consent)
            finally:
                repair.close()
        except (Unrepairable, UnsupportedFormat, OSError):
            await self._disk.run(repair.discard)
            raise
        has_log_changed = log.generation != generation or not self._can_repair_now(partition, log)
        if corruption is None or has_log_changed:
            await self._disk.run(repair.discard)
            return OffsetSet()
        partition.damage.repaired_at = corruption.offset
        self._work.ask(partition, ReplaceSegment(repair))
        return repair.given_up

    async def _fetch(
        self, partition: Partition, repair: SegmentRepair, offset: int, consent: _Consent | None
    ) -> None:
        """Fill the hole at this offset with batches from the first source that has fitting ones.

        With a `consent`, the hole is given up instead if all other replicas have answered, and none has such
        batches. Raises Unrepairable otherwise.
        """
        reasons = []
        # With a consent: the next intact batches of each source, which show how far the hole goes.
        later: list[FetchedBatches] = []
        sources = self._sources(partition.key) if consent is None else consent.others
        for source in sources:
            # An erasure that finishes during the request may still be in the response (rule E2).
            erasing = self._erasing(partition.key)
            try:
                fetched = await self._ask(source, ReplicaFetch(*partition.key, offset))
                if consent is not None:
                    next_intact = fetched
                    if not fetched.framed:
                        after_damage = ReplicaFetch(*partition.key, offset, skips_damage=True)
                        next_intact = await self._ask(source, after_damage)
                    later.append(next_intact)
            except MillpondError as error:
                reasons.append(str(error))
                continue
            if await self._disk.run(partial(repair.fill, fetched, erasing)):
                return
            if fetched.framed:
                reasons.append(f"broker {source} has nothing that fits")
            else:
                reasons.append(f"broker {source} has no intact copy")
        if consent is not None and not consent.done.done():  # the administrator still waits
            have_all_answered = len(later) >= len(consent.others)
            if have_all_answered:
                await self._disk.run(lambda: repair.give_up(later))
                return
        raise Unrepairable(f"offset {offset}: {'; '.join(reasons) or 'no other replica runs'}")

    async def _ask(self, source: int, asked: ReplicaFetch) -> FetchedBatches:
        return FetchedBatches.decode(await self._others.ask(source, asked))

    async def serve_fetch(self, partition: Partition | None, asked: ReplicaFetch) -> Coordinated:
        """Answer a `ReplicaFetch`, whatever the role of this replica and the state of its log."""
        fetched = NO_BATCHES
        offset = asked.offset
        if partition is not None:
            directory = self._work.directory_of(partition)
            near = None if partition.log is None else partition.log.index_entry_before(offset)
            try:
                if asked.skips_damage:
                    fetched = await self._disk.run(lambda: read_after_damage(self._files, directory, offset))
                else:
                    fetched = await self._disk.run(lambda: read_intact(self._files, directory, offset, near))
            except (OSError, UnsupportedFormat) as error:
                event(_log, logging.WARNING, "not_lent", log=str(partition.name), error=str(error))
                return Coordinated(b"", Refused.of(StorageFailed(path=str(directory), reason=str(error))))
        return Coordinated(fetched.encode())


def _answer(consent: _Consent | None, outcome: OffsetSet | MillpondError) -> None:
    """Tell the administrator the outcome, if one waits."""
    if consent is None or consent.done.done():
        return
    if isinstance(outcome, MillpondError):
        consent.done.set_exception(outcome)
    else:
        consent.done.set_result(outcome)
