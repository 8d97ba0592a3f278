"""The dispatchers of this broker: one for each group and partition that it leads, while the group needs one.

`Dispatchers.of` starts a dispatcher for whoever wants to change a queue. Whoever only counts or lists calls
`view`, which usually starts none. `service` owns this object, and hands it to the other modules of this
package.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from typing import Final
from weakref import WeakKeyDictionary

from millpond.wire.errors import BrokerNotReady
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.machine import Key, Loaded, ReadProgress
from millpond_broker.core.queues.settings import QueueSettings
from millpond_broker.observe.logs import event
from millpond_broker.queues.ancestor_wait import AncestorWait
from millpond_broker.queues.counters import QueueCounters
from millpond_broker.queues.dead_letters import DeadLetters
from millpond_broker.queues.dispatcher import Died, Dispatcher, Handover
from millpond_broker.queues.filter_reader import FilterTurns
from millpond_broker.queues.flush_timer import AwaitingCalls
from millpond_broker.queues.rates import Rates
from millpond_broker.queues.step_writer import Ask
from millpond_broker.queues.unpacked import UnpackedBatches
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import Clock

_log: Final = logging.getLogger("millpond_broker.queues.dispatcher")
"""Logs name their logger, and to operators these are events of the dispatcher."""

VIEW_SECONDS: Final = 3.0
"""How long a reader of a queue waits for its dispatcher to load."""
LOAD_POLL_SECONDS: Final = 0.05
"""The time between two checks of whether the dispatcher has loaded."""
VERDICTS_SECONDS: Final = 0.5
"""How long a reader waits for the queue's filter. What is then not judged counts as `ready`, and as
`unjudged`.
"""
VERDICTS_POLL_SECONDS: Final = LOAD_POLL_SECONDS / 10
"""The time between two checks of how far the filter has got."""
AWAITED_RECORDS_MAX: Final = 200_000
"""About how many records a filter judges in VERDICTS_SECONDS. The partitions of a topic share this number. A
partition with more unjudged records than its share is not waited for, or a reader of many partitions would
wait in vain for each in turn.
"""
AWAITED_RECORDS_MIN: Final = 2000
"""The least share of a partition."""


class Dispatchers:
    """Starts and owns the dispatchers of this broker. `run` is its task."""

    def __init__(
        self,
        partitions: ReplicaManager,
        ask: Ask,
        letters: DeadLetters,
        clock: Clock,
        *,
        settings: Callable[[bytes, str], QueueSettings],
        rates: Rates,
        count: Callable[[bytes], int],
        has_letters: Callable[[bytes], bool],
        died: Died,
        ancestor_wait: Callable[[str, bytes, int], AncestorWait],
    ) -> None:
        """Create the owner; no dispatcher can start before `run`.

        `settings`: returns the current settings of a topic's group.
        `level`: returns the cluster's feature level.
        `count`: returns a topic's number of partitions.
        `has_letters`: returns False for a dead-letter topic.
        """
        self._partitions = partitions
        self._ask = ask
        self._letters = letters
        self._clock = clock
        self._settings = settings
        self._rates = rates
        self._count = count
        self._has_letters = has_letters
        self._died = died
        self._ancestor_wait = ancestor_wait
        self.unpacked: Final = UnpackedBatches()
        """The large batches that were unpacked for leases lately, for all groups."""
        self.counters: Final[dict[tuple[str, bytes, int], QueueCounters]] = {}
        """The counters by group, topic id and partition. They outlast their dispatchers."""
        self.changed: Final = asyncio.Event()
        """Set when a dispatcher starts, or the metadata changes."""
        self._filter_turns = FilterTurns()
        self._awaiting_calls = AwaitingCalls(clock)
        self._running: dict[Key, Dispatcher] = {}
        self._handovers: WeakKeyDictionary[object, dict[str, Handover]] = WeakKeyDictionary()
        """What the dispatchers that have ended leave to the next ones, by leadership and group."""
        self._tasks: asyncio.TaskGroup | None = None

    # --- running dispatchers --------------------------------------------------------------------------

    async def run(self) -> None:
        """Own the tasks of dispatchers until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            try:
                await asyncio.Event().wait()
            finally:
                self._tasks = None  # the group accepts no more tasks

    def __iter__(self) -> Iterator[Dispatcher]:
        return iter([*self._running.values()])

    def of(self, group: str, topic_id: bytes, number: int) -> Dispatcher:
        """Return a group's dispatcher for a partition, starting it if necessary. Raises unless this broker
        leads the partition, and the cluster takes writes.
        """
        dispatcher = self._find(group, topic_id, number)
        read_only = dispatcher.partition.options.read_only
        if read_only is not None:
            raise read_only.refusal()
        if self._running.get(dispatcher.key) is not dispatcher:
            if self._tasks is None:  # peers' requests can precede or outlast `run`
                raise BrokerNotReady(reason="it is starting or stopping")
            self._running[dispatcher.key] = dispatcher
            self.changed.set()
            self.counters.setdefault((group, topic_id, number), dispatcher.counters)
            name = f"deliver {dispatcher.partition.name} to {group}"
            self._tasks.create_task(self._run(dispatcher), name=name)
        return dispatcher

    def _find(self, group: str, topic_id: bytes, number: int) -> Dispatcher:
        """Return the running dispatcher, or a new one that is not started. Raises as `of`."""
        partition = self._partitions.find(topic_id, number)
        _, leader = partition.leading()
        partition.check_restored()
        if not self._partitions.has_lease():
            raise BrokerNotReady(reason="no controller answers this broker")
        running = self._running.get((group, topic_id.hex(), number))
        if running is not None and running.leader is leader:
            return running
        return Dispatcher(
            partition,
            group,
            self._ask,
            self._letters,
            self._clock,
            bucket=lambda rate, now: self._rates.find(group, topic_id, rate, now),
            has_lease=self._partitions.has_lease,
            settings=lambda: self._settings(topic_id, group),
            count=lambda: self._count(topic_id),
            died=self._died,
            filter_turns=self._filter_turns,
            unpacked=self.unpacked,
            awaiting_calls=self._awaiting_calls,
            ancestor_wait=self._ancestor_wait(group, topic_id, number),
            handover=self._handovers.get(leader, {}).get(group),
            has_letters=self._has_letters(topic_id),
            counters=self.counters.get((group, topic_id, number)) or QueueCounters(),
        )

    async def _run(self, dispatcher: Dispatcher) -> None:
        try:
            await dispatcher.run()
        except Exception as error:  # a fault in one dispatcher must not end the broker, which has others
            log = str(dispatcher.partition.name)
            event(_log, logging.ERROR, "delivery_failed", log=log, error=repr(error), trace=error)
        finally:
            dispatcher.counters.runs += 1
            self.hand_over(dispatcher.leader, dispatcher.group, dispatcher.handover)
            if self._running.get(dispatcher.key) is dispatcher:  # a later leadership may have replaced it
                del self._running[dispatcher.key]

    def hand_over(self, leader: object, group: str, handover: Handover) -> None:
        """Keep what the group's next dispatcher in this leadership of a partition needs to know."""
        self._handovers.setdefault(leader, {})[group] = handover

    def follow_settings(self) -> None:
        """Have every dispatcher apply its queue's settings. To be called with each new image."""
        for dispatcher in self._running.values():
            dispatcher.follow_settings()
        self.changed.set()

    def with_workers(self) -> list[tuple[str, bytes]]:
        """Return the groups that have workers on this broker, with their topic ids."""
        queues: dict[tuple[str, bytes], None] = {}
        for (group, topic_id, _), dispatcher in self._running.items():
            if dispatcher.has_workers:
                queues[group, bytes.fromhex(topic_id)] = None
        return list(queues)

    # --- for readers ----------------------------------------------------------------------------------

    def running(self, group: str, topic_id: bytes, number: int) -> LeaseTable | None:
        """Return the lease table, if a dispatcher is running and has loaded it."""
        dispatcher = self._running.get((group, topic_id.hex(), number))
        return None if dispatcher is None else dispatcher.table

    async def is_behind_waiting(self, group: str, topic_id: bytes, number: int) -> bool:
        """Whether an ancestor's waiting messages hold all of this partition's back (rule 87)."""
        dispatcher = self._running.get((group, topic_id.hex(), number))
        return dispatcher is not None and await dispatcher.ancestor_wait.is_behind_waiting()

    def check_stored(self, group: str, topic_id: bytes, number: int) -> None:
        """Raise BrokerNotReady while a closed cluster's leader has outcomes that the coordinator lacks. The
        last moment of a drain must have them (rule M5).
        """
        dispatcher = self._running.get((group, topic_id.hex(), number))
        if dispatcher is None or dispatcher.table is None or dispatcher.partition.options.read_only is None:
            return
        if dispatcher.table.changes.has_changes:
            raise BrokerNotReady(reason=f"the last outcomes of queue {group!r} are being stored")

    async def view(self, group: str, topic_id: bytes, number: int, end: int = 0) -> LeaseTable:
        """Return the lease table, for reading only. Raises as `of`.

        A dispatcher is started only for a queue with a filter, with deferred messages, or with dead letters
        that the previous leader could not produce. In a cluster that takes no writes, none is.

        `end`: an offset that the caller knows to be committed. The table has all records before it.
        """
        dispatcher = self._find(group, topic_id, number)
        partition = dispatcher.partition
        if partition.bounds().high_watermark < min(end, dispatcher.leader.epoch_start):
            raise BrokerNotReady(reason="the partition's new leader does not know yet what is committed")
        has_filter = self._settings(topic_id, group).filter and self._has_letters(topic_id)
        if has_filter and partition.options.read_only is None:
            return await self._wait_for_verdicts(group, topic_id, number)
        table = dispatcher.table
        if table is None:
            table = await self._read_table(dispatcher, group, topic_id, number)
        _follow_log_end(table, partition)
        return table

    async def _read_table(
        self, dispatcher: Dispatcher, group: str, topic_id: bytes, number: int
    ) -> LeaseTable:
        """Build a table from the coordinator's state, with the help of a dispatcher that has none."""
        partition = dispatcher.partition
        may_start = partition.options.read_only is None
        loaded = await self._ask(ReadProgress(dispatcher.key, may_start, partition.history()))
        if loaded is None:  # the state is too large to fetch for each reader, so a dispatcher keeps it
            return await self._wait_for_table(self.of(group, topic_id, number))
        assert isinstance(loaded, Loaded), "it was a request to read"
        table = dispatcher.build_table(loaded)
        bounds = partition.stable_bounds()
        table.advance(bounds.log_start, bounds.high_watermark)
        if may_start and len(table.letters):  # they must not wait until a worker comes (rule Q9)
            self.of(group, topic_id, number)
        return table

    async def _wait_for_table(self, dispatcher: Dispatcher) -> LeaseTable:
        until = self._clock.monotonic() + VIEW_SECONDS
        while dispatcher.table is None:
            if self._clock.monotonic() >= until:
                raise BrokerNotReady(reason="the queue's waiting messages are being loaded")
            await asyncio.sleep(LOAD_POLL_SECONDS)
        return dispatcher.table

    async def _wait_for_verdicts(self, group: str, topic_id: bytes, number: int) -> LeaseTable:
        """Return the table once its filter has judged the log as it is now, or after VERDICTS_SECONDS."""
        end = self._partitions.find(topic_id, number).stable_end
        began = self._clock.monotonic()
        awaited_max = max(AWAITED_RECORDS_MIN, AWAITED_RECORDS_MAX // self._count(topic_id))
        while self._settings(topic_id, group).filter:
            # This is looked up each time, since a dispatcher ends if its queue is deleted.
            dispatcher = self.of(group, topic_id, number)
            table = dispatcher.table
            waited_s = self._clock.monotonic() - began
            if table is not None:
                unjudged = 0 if table.filter_verdicts is None else end - table.filter_verdicts.end
                is_worth_waiting = 0 < unjudged <= awaited_max and waited_s < VERDICTS_SECONDS
                if not is_worth_waiting:
                    _follow_log_end(table, dispatcher.partition)
                    return table
            elif waited_s >= VIEW_SECONDS:
                raise BrokerNotReady(reason="the queue's waiting messages are being loaded")
            dispatcher.wake()
            await asyncio.sleep(VERDICTS_POLL_SECONDS)
        return await self.view(group, topic_id, number)  # the filter was removed meanwhile


def _follow_log_end(table: LeaseTable, partition: Partition) -> None:
    """Let a table know the newest records. A dispatcher does not follow its log while it lacks the
    broker's lease.
    """
    table.advance(table.log_start, partition.stable_bounds().high_watermark)
