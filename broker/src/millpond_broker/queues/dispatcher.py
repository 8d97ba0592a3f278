"""Dispatchers of work queues: one for each group and partition that this broker leads (rules Q1 to Q3).

`core/queues/lease_table.py` decides which worker gets which message. A `Dispatcher` loads its state from the
coordinator, stores its changes there one after the other, and wakes workers that can take something. New
messages are offered by a plain call from the partition; the dispatcher's task does everything else.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

from millpond.wire.companions import WEIGHTS
from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError, NotLeader, Outcome
from millpond.wire.jobs import is_queue_of_app
from millpond.wire.ranges import Range
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.commands import (
    DEFERRED_LEVEL,
    HOLDERS_LEVEL,
    LETTERS_LEVEL,
    RECEIPTS_LEVEL,
    SINGLE_MESSAGES_LEVEL,
)
from millpond_broker.core.queues.administration import offsets_with_needed_keys
from millpond_broker.core.queues.cancelling import to_be_stopped
from millpond_broker.core.queues.holders import HoldersChange
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Settlement
from millpond_broker.core.queues.machine import (
    Granted,
    Key,
    Loaded,
    LoadProgress,
    ReadProgress,
    StoreProgress,
)
from millpond_broker.core.queues.messages import Answer, Request
from millpond_broker.core.queues.pending_changes import Death
from millpond_broker.core.queues.progress import Change
from millpond_broker.core.queues.rate import SharedBucket
from millpond_broker.core.queues.settings import QueueSettings
from millpond_broker.observe.logs import event
from millpond_broker.queues.counters import QueueCounters
from millpond_broker.queues.dead_letters import DeadLetters, DeadLetterWriter
from millpond_broker.queues.filter_reader import FilterReader, FilterTurns
from millpond_broker.queues.flush_timer import (
    AWAITED_MS,
    BUSY_MESSAGES,
    BUSY_MS,
    NEEDED_MS,
    TRICKLE_MESSAGES,
    UNHURRIED_MS,
    FlushTimer,
)
from millpond_broker.queues.key_reader import KeyReader
from millpond_broker.queues.message_keys import MessageKeys
from millpond_broker.queues.ordering import OFFER_SECONDS, PartitionOwnership, WorkerSubscription
from millpond_broker.queues.rates import Rates
from millpond_broker.queues.unpacked import UnpackedBatches
from millpond_broker.replication.gaps import gaps_of
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

LOAD_BACKOFF: Final = Backoff.between(0.01, 0.1)
"""The pause after the coordinator did not return the queue's state. It grows by a tenth of the time waited,
because a coordinator that is loading is soon ready."""
STORE_BACKOFF: Final = Backoff.fixed(0.1)
"""The pause after the coordinator did not store a change."""
COMMIT_POLL_SECONDS: Final = 0.1
"""The longest time between two checks of whether the records of earlier leaders are committed."""
LEASE_POLL_SECONDS: Final = 0.05
"""The time between two checks of whether this broker has its leader lease again."""
LATE_SECONDS: Final = 0.2
"""If a wait overruns by this much, the process or the machine was stalled."""
IDLE_SECONDS: Final = 60.0
"""A dispatcher ends after this long without a worker, unless it has deferred messages or a filter, which
are costly to load. The next worker starts a new one.
"""
VIEW_SECONDS: Final = 3.0
"""How long a reader of a queue waits for its dispatcher to load."""
VERDICTS_SECONDS: Final = 0.5
"""How long it then waits for the filter. What is still not judged counts as `ready`, and as `unjudged`."""
AWAITED_RECORDS_MAX: Final = 200_000
"""About what a filter judges in that time. A partition with more than its share of these, or than
AWAITED_RECORDS_MIN if that is more, is not waited for: a reader of many would wait for each in turn.
"""
AWAITED_RECORDS_MIN: Final = 2000
UNPARKED_SECONDS: Final = 1.0
"""The delay of a message that cannot be parked, because its worker has not heard of the queue's order yet,
or this broker not of the feature level.
"""

T = TypeVar("T")
Ask = Callable[[Request], Awaitable[Answer]]
Died = Callable[[Partition, str, Sequence[Death]], None]
"""Called with the messages of a group that have failed permanently."""


class Dispatcher:
    """Delivers one partition's messages to one group's workers. `run` is its task, and ends with the
    leadership or after IDLE_SECONDS without workers.
    """

    def __init__(
        self,
        partition: Partition,
        group: str,
        ask: Ask,
        letters: DeadLetters,
        clock: Clock,
        *,
        has_lease: Callable[[], bool],
        settings: Callable[[], QueueSettings],
        level: Callable[[], int],
        bucket: Callable[[float, float], tuple[SharedBucket, float]],
        count: Callable[[], int],
        unleased_from: int | None,
        is_quiet: bool,
        has_letters: bool,
        counters: QueueCounters,
        died: Died,
        filter_turns: FilterTurns,
    ) -> None:
        """Create the dispatcher; `run` loads its state.

        `has_lease`: whether this broker may act as a leader.
        `settings`: returns the queue's current settings.
        `level`: returns the cluster's feature level.
        `bucket`: given a rate and the time, returns the queue's token bucket and this broker's share.
        `count`: returns the topic's number of partitions.
        `unleased_from`: where an earlier dispatcher of this leadership ended; None if there was none.
        `has_letters`: False for a dead-letter topic.
        `died`: called with messages that have failed permanently.
        """
        self.partition: Final = partition
        self.leader: Final = partition.leading()[1]
        self.table: LeaseTable | None = None
        self.key: Final[Key] = (group, partition.topic_id.hex(), partition.name.partition)
        self._ask = ask
        self._letter_writer = DeadLetterWriter(
            partition, group, letters, wake_dispatcher=self.look, may_join=lambda: level() >= LETTERS_LEVEL
        )
        self._clock = clock
        self._key_reader = KeyReader(partition, self.look, self.note_lost)
        self.keys: Final = MessageKeys(partition)
        self._filter_reader = FilterReader(partition, self.look, filter_turns)
        self._began = clock.monotonic()
        self._load = self._step = 0
        self._granted = Granted(())
        """The slots that the last stored step has got."""
        self._priority = name if (name := partition.name.topic.rpartition(".")[2]) in WEIGHTS else "normal"
        self._weight = WEIGHTS[self._priority]
        self._subscriptions: dict[str, WorkerSubscription] = {}
        """By worker id, in round-robin order."""
        self._wake = asyncio.Event()
        self._offer_timer: asyncio.TimerHandle | None = None
        """Makes the task offer again what `wake` has offered, in case nobody has taken it."""
        self._has_changes = asyncio.Event()
        self._is_superseded = False
        self.flush_timer: Final = FlushTimer(clock, has_stored_jobs=is_queue_of_app(partition.name.topic))
        self._has_lease = has_lease
        self._level = level
        self._settings = settings
        self._find_bucket = bucket
        self._since = settings().since
        self._bucket: SharedBucket | None = None
        """The queue's token bucket, if it has a rate limit."""
        self._has_room_at = 0.0
        """When the bucket has tokens again; 0 if nobody waits for that."""
        self._count = count
        self._ownership: Final = PartitionOwnership(partition.name.partition, self._subscriptions, count)
        self.counters: Final = counters
        self._died = died
        self._has_letters = has_letters
        self.unleased_from = self.leader.epoch_start if unleased_from is None else unleased_from
        """Once this dispatcher has ended: the offset from which no leader has leased anything."""
        self.is_quiet = is_quiet
        """Whether no worker held a message when the last dispatcher of this leadership ended."""

    # --- workers --------------------------------------------------------------------------------------

    def join(self, subscription: WorkerSubscription) -> None:
        """Add a worker that has connected. Its `ready` is called as soon as the state is loaded."""
        older = self._subscriptions.pop(subscription.worker, None)
        if older is not None:
            older.end(BrokerNotReady(reason="a newer stream of this worker has replaced this one"))
        self._subscriptions[subscription.worker] = subscription
        self.counters.was_visited = True
        self._has_room_at = 0.0  # the worker may specify another rate
        if self.table is not None:
            subscription.ready()
        self._wake.set()

    def leave(self, subscription: WorkerSubscription, *, is_done: bool = False) -> None:
        """Remove a worker whose stream has ended. `is_done`: the worker has announced an orderly end."""
        if self._subscriptions.get(subscription.worker) is subscription:
            del self._subscriptions[subscription.worker]
            self._has_room_at = 0.0
            if self.table is not None and is_done:
                self.table.leave(subscription.worker, self._clock.now_ms())
            elif self.table is not None:
                self.table.disconnect(subscription.worker, self._clock.monotonic())
            self._wake.set()

    def interrupt(self) -> None:
        """Disconnect workers that have lost messages to an administrator or to retention. They must reconnect
        and report what they hold, because other messages may wait behind the lost ones (rule Q7).
        """
        if self.table is None:
            return
        for worker in self.table.take_interrupted():
            if (subscription := self._subscriptions.get(worker)) is not None:
                subscription.end(
                    BrokerNotReady(reason="the queue has changed, or takes back messages that cannot begin")
                )
                self.leave(subscription)

    @property
    def has_workers(self) -> bool:
        """Whether a worker is connected."""
        return bool(self._subscriptions)

    def wake(self) -> None:
        """Implement `Watcher`: offer new messages at once, and leave any other change to the task."""
        table = self.table
        partition = self.partition
        if (
            table is None
            or table.is_in_order
            or table.records.key_source
            or table.filter_verdicts is not None
            or self._has_room_at
            or partition.leader is not self.leader
            or partition.log is None
            or partition.log.log_start != table.log_start
        ):
            self._wake.set()
            return
        partition.watch(self)
        table.advance(table.log_start, partition.stable_end)
        now = self._clock.monotonic()
        self._offer(table, table.records.available(now), now)
        if self._offer_timer is None:
            self._offer_timer = asyncio.get_running_loop().call_later(OFFER_SECONDS, self._offer_again)

    def _offer_again(self) -> None:
        self._offer_timer = None
        self._wake.set()

    def look(self) -> None:
        """Wake the dispatcher's task, after a change to the lease table or the broker's lease."""
        self._wake.set()

    def follow_settings(self) -> None:
        """Apply the queue's settings, in the step in which this broker's metadata have changed (rule Q0)."""
        table = self.table
        settings = self._settings()
        if self._is_deleted():
            self._stop()
            self._wake.set()
        elif table is not None and settings is not table.settings:
            table.follow(settings)
            self._has_room_at = 0.0
            self._wake.set()

    def catch_up(self, table: LeaseTable, now: float) -> None:
        """Bring the table up to date with the log and the time, without waiting for the task."""
        bounds = self.partition.stable_bounds()
        table.advance(bounds.log_start, bounds.high_watermark)
        self._tick(table, now)
        table.records.look_ahead(now)
        self._wake.set()

    def changed(self) -> None:
        """Note that there may be changes to store. They free no message for a worker until they are
        stored.
        """
        table = self.table
        if table is None or table.records.needs_tick:
            self._wake.set()
        elif table.changes.has_changes:
            self._store_soon(table)

    def _store_soon(self, table: LeaseTable) -> None:
        self._has_changes.set()
        if table.is_urgent or table.does_step_free_records:
            self.flush_timer.hurry(AWAITED_MS)
        elif table.may_step_hold_up_others:
            self.flush_timer.hurry(NEEDED_MS)
        elif table.settings.depth is not None:  # a stored outcome makes room for a send (rule Q13)
            self.flush_timer.hurry(UNHURRIED_MS)

    # --- life -----------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Deliver until the leadership ends, or nobody works for IDLE_SECONDS."""
        error: MillpondError = NotLeader(
            topic=self.partition.name.topic, partition=self.partition.name.partition, outcome=Outcome.UNKNOWN
        )
        try:
            if await self._load_state():
                await self._deliver()
            if self._is_leading and not self._has_lease():
                error = BrokerNotReady(reason="no controller answers this broker")
        except MillpondError as failed:
            error = failed
        finally:
            self.partition.unwatch(self)
            if self._offer_timer is not None:
                self._offer_timer.cancel()
            self._stop()
            for subscription in list(self._subscriptions.values()):
                subscription.end(error)

    def _stop(self) -> None:
        """Stop leasing messages."""
        if self.table is not None:
            self.unleased_from = self.table.next_offset
            self.table = None

    @property
    def _is_leading(self) -> bool:
        return self.partition.leader is self.leader and not self._is_superseded

    def _is_deleted(self) -> bool:
        """Whether the queue was deleted since this began. Its next worker starts from scratch."""
        self._since = self._since or self._settings().since
        return self._since != self._settings().since

    @property
    def may_lease(self) -> bool:
        """Whether messages may be leased, because no other broker can be the leader yet (rule Q3)."""
        return self._is_leading and self._has_lease()

    async def _load_state(self) -> bool:
        """Load the state. Return False if the leadership or the queue has ended."""
        while self._is_leading and self.partition.bounds().high_watermark < self.leader.epoch_start:
            # This leader does not know yet that the earlier records are committed, so it could not read
            # messages that were leased before.
            self.partition.watch(self)
            await self._sleep(COMMIT_POLL_SECONDS)
        while self._is_leading and not self._is_deleted():
            request = LoadProgress(self.key, *self.partition.history(), wants_truncations=True)
            try:
                loaded = await self._ask(request)
            except (MillpondError, TimeoutError) as error:
                if isinstance(error, MillpondError) and not error.retriable:
                    raise
                log_name = str(self.partition.name)
                event(_log, logging.DEBUG, "delivery_not_loaded", log=log_name, error=str(error))
                waited_s = self._clock.monotonic() - self._began
                await asyncio.sleep(LOAD_BACKOFF.clamp_s((LOAD_BACKOFF.longest_s + waited_s) / 10))
                continue
            assert isinstance(loaded, Loaded), "it was a request to load"
            for _ in loaded.progress.deferred.build_index():
                await asyncio.sleep(0)
            if self._is_deleted():
                break
            self._load = loaded.load
            self.table = self.build_table(loaded)
            self.is_quiet = False
            for subscription in self._subscriptions.values():
                subscription.ready()
            return True
        return False

    def build_table(self, loaded: Loaded) -> LeaseTable:
        """Build the lease table from the coordinator's state."""
        table = LeaseTable(
            loaded.progress,
            load=loaded.load,
            epoch_start=self.unleased_from,
            epoch_began=self._began,
            now=self._clock.monotonic(),
            now_ms=self._clock.now_ms(),
            # The id of the topic is random, and a simulated run can be replayed.
            jitter=random.Random(f"{self.key}/{loaded.load}").random,  # noqa: S311 - it guards nothing
            has_letters=self._has_letters,
            is_quiet=self.is_quiet,
            holders=loaded.holders,
            truncations=loaded.truncations,
            key_of=self.keys.find,
            gaps=lambda: gaps_of(self.partition),
        )
        table.follow(self._settings())
        if self._level() >= DEFERRED_LEVEL:
            table.allow_deferring()
        return table

    async def _keep_keys(self, table: LeaseTable) -> None:
        await self.keys.keep(lambda: offsets_with_needed_keys(table, self._clock.now_ms()))

    async def _deliver(self) -> None:
        table = self.table
        assert table is not None, "it was loaded"
        async with asyncio.TaskGroup() as tasks:
            working = [
                tasks.create_task(self._store_changes(table), name="store"),
                tasks.create_task(self._letter_writer.run(table.letters), name="dead letters"),
            ]
            idle_since = self._clock.monotonic()
            keeps_keys = False
            while self._is_leading and self.partition.log is not None:
                if not self._has_lease():
                    await self._wait_for_lease(table)
                    continue
                now, bounds = self._clock.monotonic(), self.partition.stable_bounds()
                if self._is_deleted():
                    break
                if table.is_in_order and not keeps_keys:
                    keeps_keys = True
                    working.append(tasks.create_task(self._keep_keys(table), name="keys"))
                table.advance(bounds.log_start, bounds.high_watermark)
                self._tick(table, now)
                table.plan_holders(may_store=self._level() >= HOLDERS_LEVEL)
                has_letters = table.letters.has_next
                if self._subscriptions or table.changes.has_changes or has_letters or len(table.receipts):
                    idle_since = now
                elif now - idle_since >= IDLE_SECONDS and not (
                    table.progress.deferred.count or table.filter_verdicts
                ):
                    self.is_quiet = not table.workers and not table.doubtful
                    break
                if table.changes.has_changes:
                    self._store_soon(table)
                if has_letters:
                    self._letter_writer.wake()
                if self._has_room_at <= now:
                    self._has_room_at = 0.0
                    self._offer(table, table.records.available(now), now)
                self.partition.watch(self)
                has_offered = self._subscriptions and table.records.available(now)
                latest = now + (OFFER_SECONDS if has_offered else IDLE_SECONDS)
                if self._subscriptions and table.is_full:
                    latest = now + OFFER_SECONDS  # to notice that it may defer messages
                retry_at = self._key_reader.retry_at, self._filter_reader.retry_at
                latest = min(at for at in (latest, self._has_room_at, *retry_at) if at > now)
                wait_s = max(0.001, min(table.wake_at(now) or latest, latest) - now)
                await self._sleep(wait_s)
                if (late_s := self._clock.monotonic() - now - wait_s) >= LATE_SECONDS:
                    table.extend_deadlines(late_s)
            self._stop()  # a worker that connects while the tasks end gets no messages
            for task in working:
                task.cancel()

    def _tick(self, table: LeaseTable, now: float) -> None:
        if self._level() >= DEFERRED_LEVEL:
            table.allow_deferring()
        partitions = self._count()
        now_ms = self._clock.now_ms()
        table.tick(now, now_ms, partitions)
        self.interrupt()
        self._tell_cancelled(table)
        try:
            if table.filter_verdicts is not None:
                self._filter_reader.feed(table.records, now)
            self._key_reader.feed(table.records, now, now_ms)
            if (
                table.filter_verdicts is not None
                and table.records.wanted_key is None
                and table.records.may_settle_rejected
            ):
                # The keys were taken up to where the filter had freed them.
                asyncio.get_running_loop().call_soon(self.look)
        except MillpondError as error:
            if not table.records.available(now):  # what lies before the damage is done first
                self._end_subscriptions(
                    [it for it in self._subscriptions.values() if it.worker in table.workers], error
                )

    def _end_subscriptions(self, subscriptions: Sequence[WorkerSubscription], error: MillpondError) -> None:
        for subscription in subscriptions:
            subscription.end(error)
            self.leave(subscription)

    def _tell_cancelled(self, table: LeaseTable) -> None:
        for worker, ticket, offset in to_be_stopped(table):
            if (subscription := self._subscriptions.get(worker)) is not None:
                subscription.cancelled(ticket, offset)

    async def _wait_for_lease(self, table: LeaseTable) -> None:
        """Lease nothing until a controller answers this broker again. If the leadership lasts, no other
        broker has led meanwhile, and the state here is still true (rule Q3). Workers reconnect and report
        what they hold.
        """
        began = self._clock.monotonic()
        self._end_subscriptions(
            [*self._subscriptions.values()], BrokerNotReady(reason="no controller answers this broker")
        )
        while self._is_leading and not self._has_lease():
            await self._sleep(LEASE_POLL_SECONDS)
        table.extend_deadlines(self._clock.monotonic() - began)

    async def _sleep(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the task is woken."""
        timer = asyncio.get_running_loop().call_later(seconds, self._wake.set)
        try:
            await self._wake.wait()
        finally:
            timer.cancel()
        self._wake.clear()

    def _offer(self, table: LeaseTable, messages: int, now: float) -> None:
        """Wake workers round-robin until their credit covers the messages. In an ordered queue, one gets
        all.
        """
        in_order = table.is_in_order
        if messages > 0 and in_order and self._ownership.offer(table, now):
            return
        served = []
        for worker, subscription in self._subscriptions.items():
            if messages <= 0:
                break
            if taken := subscription.ready():
                messages -= messages if in_order else taken
                served.append(worker)
        for worker in served:
            self._subscriptions[worker] = self._subscriptions.pop(worker)

    def room(self, subscription: WorkerSubscription, rate: float, now: float, weight: float = 0.0) -> int:
        """Return how many messages a worker may take now. `rate`: the group's messages per second, as the
        worker specifies it, as it does the `weight` of this priority.
        """
        table = self.table
        if table is None or table.is_unlisted(subscription.worker):
            return 0
        if table.is_in_order and not self._ownership.may_take(table, subscription, now):
            return 0
        rate = rate or table.settings.rate or 0.0
        if rate <= 0:
            self._bucket = None
            return subscription.credit
        if now < self._has_room_at:
            return 0
        self._bucket, share = self._find_bucket(rate, now)
        backlog = table.records.available(now)
        weight = weight or self._weight
        if not (wanted := min(subscription.credit, backlog)):
            return 0
        if not (room := self._bucket.room(share, now, self._priority, weight, wanted, backlog=backlog)):
            self._has_room_at = now + self._bucket.wait_s(share)
            self._wake.set()
        return min(room, subscription.credit)

    def note_lost(self, records: Range) -> None:
        """Log and count, once, offsets that the group passes because their records are lost (rule 52)."""
        group = self.key[0]
        log = str(self.partition.name)
        for first, end in self.counters.lost.missing(*records):
            event(
                _log,
                logging.WARNING,
                "messages_lost",
                group=group,
                log=log,
                first_offset=first,
                next_offset=end,
            )
        self.counters.lost.add(*records)
        self._wake.set()

    def charge_rate_limit(self, messages: int) -> None:
        """Charge messages that a worker has taken to the rate limit."""
        if self._bucket is not None:
            self._bucket.take(self._priority, messages)

    def parking(self, table: LeaseTable, settlement: Settlement) -> Settlement:
        """Return the outcome to apply for messages that ask for a slot. They have not used the rate."""
        level = DEFERRED_LEVEL if settlement.limit and settlement.limit.rate else SINGLE_MESSAGES_LEVEL
        if table.is_in_order or self._level() < level:
            return settlement._replace(limit=None, delay_s=UNPARKED_SECONDS)
        if self._bucket is not None:
            self._bucket.refund(settlement.records.end - settlement.records.start)
            self._has_room_at = 0.0
            self._wake.set()
        return settlement

    async def _store_changes(self, table: LeaseTable) -> None:
        """Store the changes in steps, one at a time. Each step is retried until its outcome is known (rule
        Q1).
        """
        settled = self.counters.settled
        while self._is_leading:
            await self._has_changes.wait()
            self._has_changes.clear()
            last = self.counters.settled - settled
            settled = self.counters.settled
            if last >= BUSY_MESSAGES:
                self.flush_timer.hurry(BUSY_MS)
            if not table.is_urgent:
                # Other partitions may wait for a slot that this step frees.
                await self.flush_timer.wait(is_small=0 < last < TRICKLE_MESSAGES and not table.progress.slots)
            change = table.next_change()
            if change is not None and self._level() < RECEIPTS_LEVEL:
                change = change._replace(expired=0, dead=())  # older brokers have no field for them
            if change is None or not await self._store_step(change, table.next_holders_change()):
                continue
            self.counters.count(change, table.changes.rejected_in_flight)
            if deaths := table.stored(self._clock.monotonic(), self._clock.now_ms(), *self._granted):
                self.counters.count_deaths(deaths)
                self._died(self.partition, self.key[0], deaths)
            answer: Any
            for answer in table.changes.pop_answers():
                subscription, number = answer.caller
                subscription.settled(type(answer)(number, *answer[1:]))
            self._wake.set()

    async def _store_step(self, change: Change, holders: HoldersChange | None) -> bool:
        """Store one step. Return False if the coordinator's state is no longer the one that was loaded, or
        the leadership has ended.
        """
        self._step += 1
        while self._is_leading:
            try:
                reply = await self._ask(
                    StoreProgress(self.key, self._load, self._step, change, self._weight, holders)
                )
            except NotLeader as error:
                if error.topic == self.key[1]:  # about this partition, not about the coordinator's
                    self._give_way()
                    return False
            except InvalidRequest as error:  # the coordinator's log has lost earlier steps (rule Q1)
                group, log_name = self.key[0], str(self.partition.name)
                event(_log, logging.WARNING, "queue_state_lost", group=group, log=log_name, error=str(error))
                self._give_way()
                return False
            except (MillpondError, TimeoutError) as error:
                log_name = str(self.partition.name)
                event(_log, logging.DEBUG, "delivery_not_stored", log=log_name, error=repr(error))
            else:
                self._granted = reply if isinstance(reply, Granted) else Granted(())
                return True
            await asyncio.sleep(STORE_BACKOFF.fixed_s)
        return False

    def _give_way(self) -> None:
        """End this dispatcher. If this broker still leads, the next worker starts one that loads anew."""
        self._is_superseded = True
        self._wake.set()


class Dispatchers:
    """All dispatchers of this broker."""

    def __init__(
        self,
        partitions: ReplicaManager,
        ask: Ask,
        letters: DeadLetters,
        clock: Clock,
        *,
        settings: Callable[[bytes, str], QueueSettings],
        level: Callable[[], int],
        rates: Rates,
        count: Callable[[bytes], int],
        has_letters: Callable[[bytes], bool],
        died: Died,
    ) -> None:
        """`settings`: returns the current settings of a topic's group. `level`: returns the cluster's feature
        level. `count`: returns a topic's number of partitions.
        `has_letters`, `died`: as in `Dispatcher`.
        """
        self._has_letters = has_letters
        self._count = count
        self._rates = rates
        self.unpacked: Final = UnpackedBatches()
        self._filter_turns = FilterTurns()
        self._partitions = partitions
        self._settings = settings
        self._level = level
        self._died = died
        self._ask = ask
        self._letters = letters
        self._clock = clock
        self._running: dict[Key, Dispatcher] = {}
        self.counters: Final[dict[tuple[str, bytes, int], QueueCounters]] = {}
        """The counters, by group, topic id and partition."""
        self.unleased_from: WeakKeyDictionary[object, dict[str, tuple[int, bool]]] = WeakKeyDictionary()
        """By leadership and group: where a dispatcher has ended, and whether no worker held a message then.
        """
        self._tasks: asyncio.TaskGroup | None = None

    async def run(self) -> None:
        """Own the tasks of dispatchers until cancelled."""
        async with asyncio.TaskGroup() as self._tasks:
            await asyncio.Event().wait()

    def follow_settings(self) -> None:
        """Have every dispatcher apply its queue's settings. To be called with each new image."""
        for dispatcher in self._running.values():
            dispatcher.follow_settings()

    def of(self, group: str, topic_id: bytes, number: int) -> Dispatcher:
        """Return a group's dispatcher for a partition, starting it if necessary. Raises unless this broker
        leads the partition.
        """
        found = self._find(group, topic_id, number)
        if self._running.get(found.key) is not found:
            assert self._tasks is not None, "the broker runs"
            self._running[found.key] = found
            self.counters.setdefault((group, topic_id, number), found.counters)
            self._tasks.create_task(self._run(found), name=f"deliver {found.partition.name} to {group}")
        return found

    async def view(self, group: str, topic_id: bytes, number: int, end: int = 0) -> LeaseTable:
        """Return the lease table, for reading only. No dispatcher is started, unless there are dead letters
        that the previous leader could not produce, deferred messages, or a filter. Raises as `of`.

        `end`: an offset that the caller knows to be committed. The table has all records before it.
        """
        found = self._find(group, topic_id, number)
        if found.partition.bounds().high_watermark < min(end, found.leader.epoch_start):
            raise BrokerNotReady(reason="the partition's new leader does not know yet what is committed")
        if self._settings(topic_id, group).filter and self._has_letters(topic_id):
            return await self._wait_for_verdicts(group, topic_id, number)
        table = found.table or await self._read_table(found, group, topic_id, number)
        # A dispatcher does not follow its log while it waits for the broker's lease.
        table.advance(table.log_start, found.partition.stable_bounds().high_watermark)
        return table

    async def with_keys(self, group: str, topic_id: bytes, number: int, question: Callable[[], T]) -> T:
        """Answer a question about a table from `view`, as `MessageKeys.answer`. Without a running dispatcher,
        no worker holds a message, and keys make no difference.
        """
        found = self._running.get((group, topic_id.hex(), number))
        return question() if found is None else await found.keys.answer(question)

    async def _read_table(self, found: Dispatcher, group: str, topic_id: bytes, number: int) -> LeaseTable:
        only_if_small = self._level() >= DEFERRED_LEVEL
        loaded = await self._ask(ReadProgress(found.key, only_if_small, found.partition.history()))
        if loaded is None:
            return await self._wait_for_table(self.of(group, topic_id, number))
        assert isinstance(loaded, Loaded), "it was a request to read"
        table = found.build_table(loaded)
        bounds = found.partition.stable_bounds()
        table.advance(bounds.log_start, bounds.high_watermark)
        if len(table.letters):
            self.of(group, topic_id, number)
        return table

    async def _wait_for_table(self, dispatcher: Dispatcher) -> LeaseTable:
        until = self._clock.monotonic() + VIEW_SECONDS
        while dispatcher.table is None:
            if self._clock.monotonic() >= until:
                raise BrokerNotReady(reason="the queue's waiting messages are being loaded")
            await asyncio.sleep(LEASE_POLL_SECONDS)
        return dispatcher.table

    async def _wait_for_verdicts(self, group: str, topic_id: bytes, number: int) -> LeaseTable:
        """Return the table once its filter has judged the log as it is now, or after a moment."""
        end = self._partitions.find(topic_id, number).stable_end
        began = self._clock.monotonic()
        left_max = max(AWAITED_RECORDS_MIN, AWAITED_RECORDS_MAX // self._count(topic_id))
        while self._settings(topic_id, group).filter:
            dispatcher = self.of(group, topic_id, number)  # that of a deleted queue ends meanwhile
            table = dispatcher.table
            waited_s = self._clock.monotonic() - began
            if table is not None:
                left = 0 if table.filter_verdicts is None else end - table.filter_verdicts.end
                if not 0 < left <= left_max or waited_s >= VERDICTS_SECONDS:
                    table.advance(table.log_start, dispatcher.partition.stable_bounds().high_watermark)
                    return table
            elif waited_s >= VIEW_SECONDS:
                raise BrokerNotReady(reason="the queue's waiting messages are being loaded")
            dispatcher.look()
            await asyncio.sleep(LEASE_POLL_SECONDS / 10)
        return await self.view(group, topic_id, number)

    def _find(self, group: str, topic_id: bytes, number: int) -> Dispatcher:
        """Return the running dispatcher, or a new one that is not started."""
        partition = self._partitions.find(topic_id, number)
        _, leader = partition.leading()
        partition.check_restored()
        if not self._partitions.has_lease():
            raise BrokerNotReady(reason="no controller answers this broker")
        found = self._running.get((group, topic_id.hex(), number))
        if found is not None and found.leader is leader:
            return found
        unleased_from, is_quiet = self.unleased_from.get(leader, {}).get(group, (None, False))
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
            level=self._level,
            died=self._died,
            filter_turns=self._filter_turns,
            unleased_from=unleased_from,
            is_quiet=is_quiet,
            has_letters=self._has_letters(topic_id),
            counters=self.counters.get((group, topic_id, number)) or QueueCounters(),
        )

    def __iter__(self) -> Iterator[Dispatcher]:
        return iter([*self._running.values()])

    def running(self, group: str, topic_id: bytes, number: int) -> LeaseTable | None:
        """Return the lease table, if a dispatcher is running and has loaded it."""
        found = self._running.get((group, topic_id.hex(), number))
        return None if found is None else found.table

    def with_workers(self) -> list[tuple[str, bytes]]:
        """Return the groups that have workers on this broker, with their topic ids."""
        found = {key[:2]: None for key, dispatcher in self._running.items() if dispatcher.has_workers}
        return [(group, bytes.fromhex(topic_id)) for group, topic_id in found]

    async def _run(self, dispatcher: Dispatcher) -> None:
        try:
            await dispatcher.run()
        except Exception as error:  # a fault in one dispatcher must not end the broker, which has others
            log = str(dispatcher.partition.name)
            event(_log, logging.ERROR, "delivery_failed", log=log, error=repr(error), trace=error)
        finally:
            dispatcher.counters.runs += 1
            groups = self.unleased_from.setdefault(dispatcher.leader, {})
            groups[dispatcher.key[0]] = dispatcher.unleased_from, dispatcher.is_quiet
            if self._running.get(dispatcher.key) is dispatcher:
                del self._running[dispatcher.key]
