"""Confirms that this broker still leads partitions, before it reports their end offsets (rule 24).

A leadership confirmation is the cheap way (rule 49). It needs an acknowledgement from every member of an ISR
that is large enough. But end offsets are needed even while a follower is unresponsive, or too few are in
sync. The broker then commits a *barrier*, an empty metadata command, after which its image is current and
shows who leads.

`broker.py` is the caller.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from millpond.wire.errors import BrokerNotReady, MillpondError, NotLeader
from millpond_broker.core.metadata.commands import Barrier
from millpond_broker.core.replication.isr import IsrTracker
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.replication.partition import Key, Partition
from millpond_broker.replication.replica_manager import ReplicaManager

CONFIRMATION_SECONDS_MAX: Final = 0.25
"""How long followers may take before the voters are asked instead."""
BARRIER_SECONDS_MAX: Final = 3.0
CONFIRM_SECONDS_MAX: Final = 4.0
"""How long followers may take in total if the barrier fails. Those with full disks respond only every three
seconds. After this time the client is told to retry, and so finds a new leader if there is one.
"""


class _Confirmation:
    """An `AckReceiver` for one of the leadership confirmations in `waiting`. The last result sets `done`."""

    def __init__(self, leader_epoch: int, waiting: set[_Confirmation], done: asyncio.Event) -> None:
        self.leader_epoch = leader_epoch
        self.is_confirmed = False
        self._waiting = waiting
        self._done = done

    def settle(self, error: MillpondError | None) -> None:
        self.is_confirmed = error is None
        self._waiting.discard(self)
        if not self._waiting:
            self._done.set()


async def _wait_for_answers(waiting: set[_Confirmation], done: asyncio.Event, seconds: float) -> None:
    """Wait until no leadership confirmation is left in `waiting`, or for at most `seconds`."""
    if waiting:
        done.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await done.wait()


class Confirmations:
    """Confirms leaderships. Callers that need a barrier at the same time share one."""

    def __init__(self, partitions: ReplicaManager, metadata: Proposing) -> None:
        self._partitions = partitions
        self._metadata = metadata
        self._barrier = asyncio.Lock()
        # How many barriers were started, and the number of the latest that was applied.
        self._begun = 0
        self._applied = 0

    async def confirm(self, keys: Iterable[Key]) -> dict[Key, MillpondError]:
        """Confirm that these partitions had no later leader when this was called. Return an error for each
        partition of which that is not certain.
        """
        begun = self._begun
        done = asyncio.Event()
        loop = asyncio.get_running_loop()
        until = loop.time() + CONFIRM_SECONDS_MAX
        errors: dict[Key, MillpondError] = {}
        calls: dict[Partition, _Confirmation] = {}
        waiting: set[_Confirmation] = set()
        for key in keys:
            try:
                partition = self._partitions.find(*key)
                partition.offsets(None)  # raises immediately if no offset could be reported anyway
                _, leader = partition.leading()
                call = _Confirmation(leader.config.leader_epoch, waiting, done)
                calls[partition] = call
                if self._can_confirm(leader.isr_tracker):
                    waiting.add(call)
                    partition.confirm(call)
            except MillpondError as error:
                errors[key] = error
        await _wait_for_answers(waiting, done, CONFIRMATION_SECONDS_MAX)
        if all(call.is_confirmed for call in calls.values()):
            return errors
        is_image_current = await self._pass_barrier(begun)
        if not is_image_current:
            await _wait_for_answers(waiting, done, until - loop.time())
        for partition, call in calls.items():
            if call.is_confirmed:
                continue
            refusal = self._refusal(partition, call, is_image_current=is_image_current)
            if refusal is not None:
                errors[partition.key] = refusal
        return errors

    def _can_confirm(self, isr_tracker: IsrTracker) -> bool:
        """Whether a leadership confirmation can complete."""
        return isr_tracker.has_enough and not isr_tracker.committed.has_elr

    def _refusal(
        self, partition: Partition, call: _Confirmation, *, is_image_current: bool
    ) -> MillpondError | None:
        """Check a leadership against the metadata when its followers have not confirmed it."""
        name, number = partition.name
        topic = self._metadata.image.topics.get(partition.topic_id)
        if topic is None or topic.partitions[number].leader_epoch != call.leader_epoch:
            return NotLeader(topic=name, partition=number)
        if is_image_current:
            return None
        reason = f"neither followers nor voters confirm that this broker still leads {name}-{number}"
        return BrokerNotReady(reason=reason)

    async def _pass_barrier(self, begun: int) -> bool:
        """Return whether a barrier was applied in time. The first `begun` barriers do not count: they were
        started before the caller's request, so they may miss an election from before that request.
        """
        with suppress(TimeoutError, MillpondError):
            async with asyncio.timeout(BARRIER_SECONDS_MAX), self._barrier:
                if self._applied <= begun:
                    self._begun += 1
                    await self._metadata.propose(Barrier(), BARRIER_SECONDS_MAX)
                    self._applied = self._begun
        return self._applied > begun
