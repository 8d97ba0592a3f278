"""Gets the idempotency keys of records that a replica has never seen, and lends them to others (rule 71)."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

from millpond.wire.errors import BrokerNotReady, MillpondError
from millpond_broker.core.metadata.results import Refused
from millpond_broker.core.replication.follower import FollowerState
from millpond_broker.core.storage.idempotency_keys import IdempotencyKeys
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import Borrow, Coordinated
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.replication.partition import Key, Partition, State
from millpond_broker.storage.log import Log
from millpond_broker.system import Blocking, ClusterClock

_log: Final = logging.getLogger(__name__)

AT_ONCE: Final = 2
"""How many blocks a broker asks of each other one at a time. Each has up to 1.2 MB."""
AGAIN_SECONDS_MIN: Final = 0.05
AGAIN_SECONDS_MAX: Final = 2.0
"""The pause while a replica waits for a lender or for its disk. It doubles each time."""


class KeyLoans:
    """`run` is its task. `lenders` returns the other replicas of a partition, in the order to ask them."""

    def __init__(
        self,
        others: OtherBrokers,
        disk: Blocking,
        clock: ClusterClock,
        lenders: Callable[[Key], Sequence[int]],
    ) -> None:
        self._others = others
        self._disk = disk
        self._clock = clock
        self._lenders = lenders
        # A truncation gives a log another table. Each table is due or under way at most once.
        self._tables: set[IdempotencyKeys] = set()
        self._due: list[tuple[Partition, Log, IdempotencyKeys]] = []
        self._wake = asyncio.Event()
        self._turns: dict[int, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(AT_ONCE))

    def served(self, partition: Partition, log: Log, *, has_keys: bool) -> None:
        """Take the leader's word on whether there are keys where this replica lacks them."""
        keys = log.producers.keys
        if has_keys:
            if keys.lacks_below and not keys.is_owed:
                keys.is_owed, keys.begins_ms = True, self._clock.now_ms()
            self.request(partition)
        elif log.options.postpones_files and not keys.is_owed:  # an older leader does not say
            keys.lack_nothing()

    def request(self, partition: Partition) -> None:
        """Begin to borrow what a replica lacks, unless that is under way or the feature level is below 11."""
        log = partition.log
        if log is not None and log.options.postpones_files and log.producers.keys not in self._tables:
            self._tables.add(log.producers.keys)
            self._due.append((partition, log, log.producers.keys))
            self._wake.set()

    async def run(self) -> None:
        """Borrow until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                await self._wake.wait()
                self._wake.clear()
                while self._due:
                    tasks.create_task(self._complete(*self._due.pop()), name="key loan")

    async def _complete(self, partition: Partition, log: Log, keys: IdempotencyKeys) -> None:
        """Borrow and store, until that is done or the replica stops using this table."""
        pause, saved_below = AGAIN_SECONDS_MIN, None
        while _is_in_use(partition, keys):
            if keys.lacks_below and await self._borrow_block(partition, keys):
                pause = AGAIN_SECONDS_MIN
                continue
            if not _is_in_use(partition, keys):
                break
            if saved_below != keys.lacks_below:
                saved_below = keys.lacks_below
                log.snapshot_producers()
            log.note_high_watermark(partition.high_watermark)
            if log.store_snapshot() and not log.postponed.is_due and not keys.lacks_below:
                if partition.following is not None:
                    partition.following.keys_stored()
                break
            await asyncio.sleep(pause)
            pause = min(2 * pause, AGAIN_SECONDS_MAX)
        self._tables.remove(keys)

    async def _borrow_block(self, partition: Partition, keys: IdempotencyKeys) -> bool:
        """Ask one replica after the other. Return False if one that may have keys has not answered."""
        below, have_all_answered = keys.lacks_below, True
        for lender in self._lenders(partition.key):
            try:
                async with self._turns[lender]:
                    loan = await self._others.ask(lender, Borrow(*partition.key, below, wants_keys=True))
                if partition.log is None or not _is_in_use(partition, keys) or keys.lacks_below != below:
                    return True
                if keys.borrow(loan):
                    keys.keep_latest(partition.log.options.idempotency_keys_max)
                    return True
            except (MillpondError, ValueError) as error:
                event(_log, logging.DEBUG, "keys_not_lent", log=str(partition.name), error=str(error))
                have_all_answered = False
        if have_all_answered:
            if keys.is_incomplete:
                keys.note_lost(keys.begins_ms or self._clock.now_ms())
            keys.lack_nothing()
        return have_all_answered

    async def lend(self, partition: Partition | None, asked: Borrow) -> Coordinated:
        """Answer a `Borrow` that wants keys."""
        if partition is not None and partition.log is not None and asked.offset <= partition.high_watermark:
            following = partition.following
            if partition.leader is not None or (following and following.state is FollowerState.FOLLOWING):
                keys = partition.log.producers.keys.frozen()
                return Coordinated(await self._disk.run(lambda: keys.lend(asked.offset)))
        return Coordinated(b"", Refused.of(BrokerNotReady(reason="its replica has not caught up")))


def _is_in_use(partition: Partition, keys: IdempotencyKeys) -> bool:
    log = partition.log
    is_sound = log is not None and log.producers.keys is keys and not (log.failure or log.corruption)
    return is_sound and partition.state in (State.LEADING, State.FOLLOWING)
