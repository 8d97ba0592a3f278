"""Gets the producer state of records that a replica has never seen, and serves it to others (rule 16).

A replica whose log begins after a trim or after retention would otherwise take a retry for a new batch. The
state has two parts, which are fetched one after the other: the producers' last batches, and the idempotency
keys (rule 71). Each is fetched in blocks, the latest first. The leader keeps the replica out of the ISR
meanwhile, until the replica reports its position again.

A fetch begins when a leader's answer says that there is such state (`served`), or in log maintenance
(`idempotency`). `replica_manager` passes on the requests of other replicas.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Final

from millpond.wire.errors import BrokerNotReady, MillpondError
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.results import Refused
from millpond_broker.core.replication.follower import FollowerState
from millpond_broker.core.replication.messages import Serving
from millpond_broker.core.storage.idempotency_keys import IdempotencyKeys
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import Coordinated, ReplicaFetch
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.replication.partition import Key, Partition, State
from millpond_broker.storage.log import Log
from millpond_broker.system import Blocking, ClusterClock

_log: Final = logging.getLogger(__name__)

AT_ONCE: Final = 2
"""How many fetches a broker sends to each other one at a time. Each brings up to 1.2 MB."""
FETCH_BACKOFF: Final = Backoff.doubling(0.05, 2.0)
"""The pause while a replica waits for a source replica or for its disk."""


class _Outcome(Enum):
    """What came of asking the other replicas for one part of the state."""

    LACKS_LESS = auto()
    """This replica has got a block, or no longer lacks what it asked for."""
    NOBODY_HAS_MORE = auto()
    """All other replicas have answered, and lack the same."""
    UNANSWERED = auto()
    """A replica that may have more has not answered."""


class ProducerStateFetcher:
    """Fetches and serves producer state. `run` is its task. `sources` returns the other replicas of a
    partition, in the order to ask them.
    """

    def __init__(
        self,
        others: OtherBrokers,
        disk: Blocking,
        clock: ClusterClock,
        sources: Callable[[Key], Sequence[int]],
    ) -> None:
        self._others = others
        self._disk = disk
        self._clock = clock
        self._sources = sources
        # The producer tables whose fetch is due or under way. A fetch is for one table, and not for a log,
        # since a truncation gives the log a new table.
        self._tables: set[Producers] = set()
        self._due: list[tuple[Partition, Log, Producers]] = []
        self._wake = asyncio.Event()
        # By the source's broker id.
        self._turns: dict[int, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(AT_ONCE))

    def served(self, partition: Partition, log: Log, answer: Serving) -> None:
        """Take the leader's word on whether there are producers and keys where this replica lacks them."""
        keys = log.producers.keys
        if answer.has_keys:
            if keys.lacks_below and not keys.is_owed:
                keys.is_owed = True
                keys.begins_ms = self._clock.now_ms()
        elif not keys.is_owed:
            keys.lack_nothing()
        if not answer.has_producers:
            log.producers.lacks_below = 0
        if answer.has_keys or answer.has_producers:
            self.request(partition)

    def request(self, partition: Partition) -> None:
        """Begin to fetch what a replica lacks, unless that is under way."""
        log = partition.log
        if log is None:
            return
        if log.producers not in self._tables:
            self._tables.add(log.producers)
            self._due.append((partition, log, log.producers))
            self._wake.set()

    async def run(self) -> None:
        """Fetch until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                await self._wake.wait()
                self._wake.clear()
                while self._due:
                    tasks.create_task(self._complete(*self._due.pop()), name="producer state fetch")

    async def _complete(self, partition: Partition, log: Log, producers: Producers) -> None:
        """Fetch and store, until that is done or the replica stops using this table."""
        retries = 0
        lacking_when_saved = None
        # The leader waits for the producers' batches without a time limit. So it is told as soon as they are
        # here, if the keys or the snapshot take longer.
        is_awaited = producers.lacks_below > 0
        while _is_in_use(partition, producers):
            got_batches = producers.lacks_below > 0 and await self._fetch_batches(partition, producers)
            lacks_only_keys = not producers.lacks_below and producers.keys.lacks_below > 0
            if is_awaited and lacks_only_keys:
                is_awaited = False
                _tell_leader(partition)
            got_keys = producers.keys.lacks_below > 0 and await self._fetch_keys(partition, log, producers)
            if got_batches or got_keys:
                retries = 0
                continue
            if not _is_in_use(partition, producers):
                break

            # Nothing is left to fetch, or a source has not answered. Store what has come so far.
            lacking = (producers.lacks_below, producers.keys.lacks_below)
            if lacking != lacking_when_saved:
                lacking_when_saved = lacking
                log.snapshot_producers()
            log.note_high_watermark(partition.high_watermark)
            is_stored = log.store_snapshot() and not log.postponed.is_due
            if is_stored and not producers.lacks_any_below:
                _tell_leader(partition)
                break
            pause_s = FETCH_BACKOFF.pause_s(retries)
            # The snapshot waits for a commit. With too few replicas in sync, that commit waits for this
            # replica. So after a while, the leader is told without the snapshot.
            has_waited_long = pause_s == FETCH_BACKOFF.longest_s
            may_block_commit = is_awaited and not producers.lacks_below
            if may_block_commit and has_waited_long:
                is_awaited = False
                _tell_leader(partition)
            await asyncio.sleep(pause_s)
            retries += 1
        self._tables.remove(producers)

    async def _fetch_batches(self, partition: Partition, producers: Producers) -> bool:
        """Get one block of the producers' last batches. Return False if a source has yet to answer."""
        asked = ReplicaFetch(*partition.key, producers.lacks_below, wants_keys=True, wants_producers=True)
        outcome = await self._ask_in_turn(partition, producers, producers, asked)
        if outcome is _Outcome.NOBODY_HAS_MORE:
            producers.lacks_below = 0
        return outcome is not _Outcome.UNANSWERED

    async def _fetch_keys(self, partition: Partition, log: Log, producers: Producers) -> bool:
        """Get one block of idempotency keys. Return False if a source has yet to answer."""
        keys = producers.keys
        asked = ReplicaFetch(*partition.key, keys.lacks_below, wants_keys=True)
        outcome = await self._ask_in_turn(partition, producers, keys, asked)
        if outcome is _Outcome.LACKS_LESS:
            keys.keep_latest(log.options.idempotency_keys_max)
        elif outcome is _Outcome.NOBODY_HAS_MORE:
            if keys.is_incomplete:
                keys.note_lost(keys.begins_ms or self._clock.now_ms())
            keys.lack_nothing()
        return outcome is not _Outcome.UNANSWERED

    async def _ask_in_turn(
        self,
        partition: Partition,
        producers: Producers,
        part: Producers | IdempotencyKeys,
        asked: ReplicaFetch,
    ) -> _Outcome:
        """Ask one replica after the other, until one has something for this part of `producers`."""
        outcome = _Outcome.NOBODY_HAS_MORE
        for source in self._sources(partition.key):
            try:
                async with self._turns[source]:
                    exported = await self._others.ask(source, asked)
                if not _is_in_use(partition, producers):
                    return _Outcome.UNANSWERED
                has_changed_meanwhile = part.lacks_below != asked.offset
                if has_changed_meanwhile or part.merge_fetched(exported):
                    return _Outcome.LACKS_LESS
            except (MillpondError, ValueError) as error:
                event(_log, logging.DEBUG, "keys_not_lent", log=str(partition.name), error=str(error))
                outcome = _Outcome.UNANSWERED
        return outcome

    async def serve_fetch(self, partition: Partition | None, asked: ReplicaFetch) -> Coordinated:
        """Answer a `ReplicaFetch` that wants keys or producers."""
        log = None if partition is None else _log_to_serve(partition, asked.offset)
        if log is None:
            return Coordinated(b"", Refused.of(BrokerNotReady(reason="its replica has not caught up")))
        producers = log.producers.frozen()  # a copy, which another thread can read
        part = producers if asked.wants_producers else producers.keys
        return Coordinated(await self._disk.run(lambda: part.export_below(asked.offset)))


def _log_to_serve(partition: Partition, offset: int) -> Log | None:
    """Return the log if its producer state below this offset may be served. For that, the offset must be
    committed, and the replica must lead, or have a log that matches the leader's (rule 16).
    """
    if offset > partition.high_watermark:
        return None
    following = partition.following
    matches_leader = following is not None and following.state is FollowerState.FOLLOWING
    if partition.leader is not None or matches_leader:
        return partition.log
    return None


def _tell_leader(partition: Partition) -> None:
    if partition.following is not None:
        partition.following.producer_state_fetched()


def _is_in_use(partition: Partition, producers: Producers) -> bool:
    """Whether the replica leads or follows with an intact log, which still has this table of producers."""
    log = partition.log
    if log is None or log.producers is not producers:
        return False
    is_intact = log.failure is None and log.corruption is None
    return is_intact and partition.state in (State.LEADING, State.FOLLOWING)
