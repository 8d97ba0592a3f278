"""Requests of this broker to the controller: to change ISRs, and to give up leaderships and ISR memberships.

Requests are collected while another one is in progress, so load makes requests larger, not more frequent.
Each change names the partition epoch on which it is based and is refused in any other (rule 12); if it is
still wanted then, it is requested again. Only the leadership or membership that existed at the time of the
call is given up: a later one is kept.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Final, NamedTuple

from millpond.wire.errors import (
    FencedEpoch,
    IneligibleReplica,
    InternalError,
    InvalidRequest,
    InvalidUpdateVersion,
    MillpondError,
)
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.apply import PartitionImage, RefusedItem
from millpond_broker.core.metadata.commands import (
    AlterPartitions,
    Election,
    ElectionKind,
    ElectLeaders,
    GiveUp,
    GiveUpPartitions,
    InSyncChange,
)
from millpond_broker.core.replication.isr import AlterOutcome, Member, WantedIsr
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.observe.logs import event
from millpond_broker.replication.metadata_view import MetadataView, state_in
from millpond_broker.replication.partition import Partition, State

_log: Final = logging.getLogger(__name__)

ALTER_SECONDS_MAX: Final = 2.0
"""The time-out of one request to change ISRs. A leader without an answer asks again."""
GIVE_UP_SECONDS_MAX: Final = 5.0
"""The time-out of one request to give something up. It is repeated until the metadata show the result."""
REQUEST_BACKOFF: Final = Backoff.fixed(0.3)
"""The pause before a failed request is repeated."""
CHANGES_MAX: Final = 2000
"""The number of partitions in one request, which must fit into one entry of the metadata log."""

_REFUSED: Final = (FencedEpoch, InvalidRequest, InvalidUpdateVersion)


class _Resignation(NamedTuple):
    """What a replica gives up: the leadership of that leader epoch, or, if it `leaves`, also the membership
    in the ISR and the ELR that it had in that partition epoch.
    """

    leaves: bool
    leader_epoch: int
    partition_epoch: int

    def is_applied(self, state: PartitionImage, me: Member, floor: int) -> bool:
        """Whether the metadata show that the resignation was applied, or that nothing is left to give up
        (rule 12). `floor` is the greatest one that the metadata have had for this replica.
        """
        if self.leaves:
            return max(floor, dict(state.floors).get(me.broker_id, 0)) > self.partition_epoch
        return (state.leader, state.leader_epoch) != (me.broker_id, self.leader_epoch)


class Requests:
    """Collects requests to the controller, and sends and retries them in batches. `run` is its task."""

    def __init__(self, metadata: Proposing, view: MetadataView) -> None:
        """A request is based on the image of `view`, by which the replica has acted. Whether it is still
        needed is decided by `metadata.image`, which may be newer.
        """
        self._metadata = metadata
        self._view = view
        # The requested changes, one for each partition; at most the partitions of this broker.
        self._wanted: dict[Partition, WantedIsr] = {}
        self._given_up: dict[Partition, _Resignation] = {}
        self._returning: dict[Partition, int] = {}
        self._wake = asyncio.Event()

    def alter(self, partition: Partition, wanted: WantedIsr) -> None:
        """Request an ISR. It replaces an earlier one for the partition that was not sent yet."""
        self._wanted[partition] = wanted
        self._wake.set()

    def give_up(self, partition: Partition, *, leaves: bool) -> None:
        """Request the end of the current leadership; with `leaves`, also of the ISR and ELR membership. The
        request is repeated until the metadata show the result.
        """
        state = self._view.state_of(partition.key)
        if state is not None:
            resignation = _Resignation(leaves, partition.last_epoch, state.partition_epoch)
            self._queue_resignation(partition, resignation)
            self._wake.set()

    def lead_again(self, partition: Partition, partition_epoch: int) -> None:
        """Request the leadership of a partition that is offline in this partition epoch because of this
        replica, whose log is whole again (rule 48). The request is repeated until that epoch has ended.
        """
        self._returning[partition] = partition_epoch
        self._wake.set()

    def _queue_resignation(self, partition: Partition, resignation: _Resignation) -> None:
        before = self._given_up.get(partition)
        if partition.state is not State.CLOSED and (
            before is None or resignation.leaves or not before.leaves
        ):
            self._given_up[partition] = resignation

    def forget(self, partition: Partition) -> None:
        """Drop the requests of a partition that was removed from this broker."""
        self._wanted.pop(partition, None)
        self._given_up.pop(partition, None)
        self._returning.pop(partition, None)

    async def run(self) -> None:
        """Send requests until cancelled."""
        while True:
            has_requests = bool(self._given_up or self._returning)
            with suppress(TimeoutError):
                async with asyncio.timeout(REQUEST_BACKOFF.fixed_s if has_requests else None):
                    await self._wake.wait()
            self._wake.clear()
            me = self._view.me()
            if me is None:
                continue  # not registered yet, so this broker leads nothing
            # First, because it may make requested ISR changes obsolete.
            await self._send_resignations(me)
            await self._send_isr_changes(me)
            await self._request_leadership_back(me)

    async def _request_leadership_back(self, me: Member) -> None:
        for partition, seen in list(self._returning.items()):
            state = state_in(self._metadata.image, partition.key)
            log = partition.log
            if state is None or state.partition_epoch != seen or log is None or log.corruption is not None:
                del self._returning[partition]
        # Only an unclean election ends the offline state. Nothing is lost here: this replica is the last
        # eligible one.
        elections = tuple(
            Election(*partition.key, me.broker_id, seen, ElectionKind.UNCLEAN)
            for partition, seen in list(self._returning.items())[:CHANGES_MAX]
        )
        if elections:
            try:
                await self._metadata.propose(ElectLeaders(elections), GIVE_UP_SECONDS_MAX)
            except MillpondError as error:
                event(_log, logging.WARNING, "not_elected", partitions=len(elections), error=str(error))

    async def _send_isr_changes(self, me: Member) -> None:
        wanted = list(self._wanted.items())[:CHANGES_MAX]
        for partition, _ in wanted:
            del self._wanted[partition]
        if self._wanted:
            self._wake.set()
        changes = tuple(
            InSyncChange(
                topic_id=partition.topic_id,
                partition=partition.name.partition,
                leader_epoch=isr.leader_epoch,
                partition_epoch_seen=isr.partition_epoch,
                isr=isr.isr,
                unseated=isr.unseated,
            )
            for partition, isr in wanted
        )
        if not changes:
            return
        try:
            refused = await self._metadata.propose(AlterPartitions(*me, changes), ALTER_SECONDS_MAX)
        except MillpondError as error:
            outcome = AlterOutcome.REFUSED if isinstance(error, _REFUSED) else AlterOutcome.UNKNOWN
            event(_log, logging.INFO, "isr_not_altered", partitions=len(changes), error=str(error))
            for partition, isr in wanted:
                partition.altered(isr, outcome)
            return
        assert isinstance(refused, tuple), "the result lists the refused items"
        outcomes = dict(map(_position_and_outcome, refused))
        for position, (partition, isr) in enumerate(wanted):
            partition.altered(isr, outcomes.get(position, AlterOutcome.ACCEPTED))

    async def _send_resignations(self, me: Member) -> None:
        image = self._metadata.image
        items = []
        asked = []
        for partition, resignation in list(self._given_up.items())[:CHANGES_MAX]:
            del self._given_up[partition]  # first, so that a new request in the meantime is kept
            state = state_in(image, partition.key)
            if state is not None and not resignation.is_applied(state, me, partition.floor):
                seen = state.partition_epoch
                items.append(GiveUp(partition.topic_id, partition.name.partition, seen, resignation.leaves))
                asked.append((partition, resignation))
        if not items:
            return
        try:
            refused = await self._metadata.propose(GiveUpPartitions(*me, tuple(items)), GIVE_UP_SECONDS_MAX)
        except MillpondError as error:
            event(_log, logging.WARNING, "not_given_up", partitions=len(items), error=str(error))
            failed = list(range(len(items)))
        else:
            assert isinstance(refused, tuple), "the result lists the refused items"
            failed = [item.position for item in refused]
        for position in failed:
            self._queue_resignation(*asked[position])


def _position_and_outcome(item: RefusedItem) -> tuple[int, AlterOutcome]:
    match item.refused.error:
        case IneligibleReplica():
            return item.position, AlterOutcome.INELIGIBLE
        case InternalError():
            return item.position, AlterOutcome.UNKNOWN
        case _:
            return item.position, AlterOutcome.REFUSED
