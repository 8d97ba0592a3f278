"""Confirms that this broker still leads partitions, before it tells their ends (rule 24).

A roll call is the cheap way (rule 49). It needs every member of a sufficient ISR, but ends are also wanted
while a follower is silent or too few are in sync. The metadata then decide, after a barrier.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from millpond.wire.errors import BrokerNotReady, MillpondError, NotLeader
from millpond_broker.core.metadata.commands import KEYS_LEVEL, Barrier
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.replication.partition import Key, Partition
from millpond_broker.replication.replica_manager import ReplicaManager

ROLL_CALL_SECONDS_MAX: Final = 0.25
"""How long followers may take before the voters are asked instead."""
BARRIER_SECONDS_MAX: Final = 3.0
CONFIRM_SECONDS_MAX: Final = 4.0
"""Without a barrier, followers may take so long in all: those with full disks answer every three seconds.
Then the client is told to ask again, and so finds a new leader."""


class _RollCall:
    """An `AckReceiver` for one of the roll calls in `waiting`. The last answer sets `done`."""

    def __init__(self, leader_epoch: int, waiting: set[_RollCall], done: asyncio.Event) -> None:
        self.leader_epoch = leader_epoch
        self.is_confirmed = False
        self._waiting = waiting
        self._done = done

    def settle(self, error: MillpondError | None) -> None:
        self.is_confirmed = error is None
        self._waiting.discard(self)
        if not self._waiting:
            self._done.set()


async def _answers(waiting: set[_RollCall], done: asyncio.Event, seconds: float) -> None:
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
        # How many barriers were begun, and the number of the latest that was applied.
        self._begun = self._applied = 0

    async def confirm(self, keys: Iterable[Key]) -> dict[Key, MillpondError]:
        """Return an error for each partition, except those that had no later leader when this was called."""
        begun = self._begun
        done = asyncio.Event()
        loop = asyncio.get_running_loop()
        until = loop.time() + CONFIRM_SECONDS_MAX
        errors: dict[Key, MillpondError] = {}
        calls: dict[Partition, _RollCall] = {}
        waiting: set[_RollCall] = set()
        for key in keys:
            try:
                partition = self._partitions.find(*key)
                partition.offsets(None)  # raises at once if no end could be told anyway
                leader = partition.leading()[1]
                call = calls[partition] = _RollCall(leader.term.leader_epoch, waiting, done)
                can_call = (
                    self._metadata.image.feature_level >= KEYS_LEVEL or len(leader.in_sync.maximal) == 1
                )
                if can_call and leader.in_sync.has_enough and not leader.in_sync.committed.has_elr:
                    waiting.add(call)
                    partition.confirm(call)
            except MillpondError as error:
                errors[key] = error
        await _answers(waiting, done, ROLL_CALL_SECONDS_MAX)
        is_current = all(call.is_confirmed for call in calls.values()) or await self._pass_barrier(begun)
        if not is_current:
            await _answers(waiting, done, until - loop.time())
        for partition, call in calls.items():
            if not call.is_confirmed and (refusal := self._refusal(partition, call, is_current=is_current)):
                errors[partition.key] = refusal
        return errors

    def _refusal(self, partition: Partition, call: _RollCall, *, is_current: bool) -> MillpondError | None:
        name, number = partition.name
        topic = self._metadata.image.topics.get(partition.topic_id)
        if topic is None or topic.partitions[number].leader_epoch != call.leader_epoch:
            return NotLeader(topic=name, partition=number)
        reason = f"neither followers nor voters confirm that this broker still leads {name}-{number}"
        return None if is_current else BrokerNotReady(reason=reason)

    async def _pass_barrier(self, begun: int) -> bool:
        """Wait for a barrier after the first `begun` ones. Return whether one was applied in time."""
        with suppress(TimeoutError, MillpondError):
            async with asyncio.timeout(BARRIER_SECONDS_MAX), self._barrier:
                if self._applied <= begun:
                    self._begun += 1
                    await self._metadata.propose(Barrier(), BARRIER_SECONDS_MAX)
                    self._applied = self._begun
        return self._applied > begun
