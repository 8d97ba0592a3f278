"""Delivers the messages of one partition that this broker leads to the workers of one group (rules Q1 to Q3).

`core/queues/lease_table.py` decides which worker gets which message. A `Dispatcher` loads that table from the
coordinator, keeps it up to date with the log and the time, and wakes the workers that can take something.
They then lease from the table themselves. The dispatcher also applies the queue's rate.

Its task does all of this, except on the fast path: new messages of a plain queue are offered within the call
that commits them. Two further tasks store the table's changes (`step_writer`) and produce its dead letters
(`dead_letters`).

Nothing is leased unless this broker still leads and has its lease, since another leader might lease the same
messages. `dispatchers` starts dispatchers. `worker_stream` and `receipt_calls` subscribe to them.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

from millpond.wire.companions import WEIGHTS
from millpond.wire.errors import BrokerNotReady, MillpondError, NotLeader, OffsetOutOfRange, Outcome
from millpond.wire.ranges import Range
from millpond.wire.rate_topics import main_topic_of
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.queues.cancelling import to_be_stopped
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Answer, Settlement
from millpond_broker.core.queues.machine import Key, Loaded, LoadProgress
from millpond_broker.core.queues.pending_changes import Death
from millpond_broker.core.queues.rate import SharedBucket
from millpond_broker.core.queues.settings import QueueSettings
from millpond_broker.observe.logs import event
from millpond_broker.queues.ancestor_wait import AncestorWait
from millpond_broker.queues.batches import expiry_of
from millpond_broker.queues.counters import QueueCounters
from millpond_broker.queues.dead_letters import DeadLetters, DeadLetterWriter
from millpond_broker.queues.filter_reader import FilterReader, FilterTurns
from millpond_broker.queues.flush_timer import AT_ONCE_MS, AwaitingCalls
from millpond_broker.queues.key_reader import KeyReader
from millpond_broker.queues.step_writer import Ask, StepWriter
from millpond_broker.queues.unpacked import UnpackedBatches
from millpond_broker.replication.gaps import gaps_of
from millpond_broker.replication.partition import Partition
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

LOAD_BACKOFF: Final = Backoff.between(0.01, 0.1)
"""The pause after the coordinator did not return the queue's state. It grows by a tenth of the time waited,
because a coordinator that is loading is soon ready."""
COMMIT_POLL_SECONDS: Final = 0.1
"""The longest time between two checks of whether the records of earlier leaders are committed."""
LEASE_POLL_SECONDS: Final = 0.05
"""The time between two checks of whether this broker has its leader lease again."""
CLOSED_POLL_SECONDS: Final = 1.0
"""The time between two checks of whether the leadership lasts, while the cluster takes no writes."""
LATE_SECONDS: Final = 0.2
"""If a wait overruns by this much, the process or the machine was stalled."""
IDLE_SECONDS: Final = 60.0
"""A dispatcher ends after this long without a worker, unless it has deferred messages or a filter, which
are costly to load. The next worker starts a new one.
"""
OFFER_SECONDS: Final = 1.0
"""The time after which messages that no worker has taken are offered again, to other workers."""

Died = Callable[[Partition, str, Sequence[Death]], None]
"""Called with the messages of a group that have failed permanently."""


class WorkerSubscription(Protocol):
    """A worker's subscription to one partition, as its dispatcher sees it.

    `PartitionWork` implements this for a stream, and `ReceiptCall` for a single call.
    """

    worker: str
    """The worker's id."""

    @property
    def credit(self) -> int:
        """How many messages the worker can take now."""

    def ready(self) -> int:
        """Notify the worker that there may be messages, and return how many it can take now."""

    async def store_order(self) -> None:
        """Store the worker's order, if the queue lacks it."""

    def settled(self, answer: Answer) -> None:
        """Notify the worker that an outcome, or another change that it requested, is stored."""

    def cancelled(self, ticket: int, offset: int) -> None:
        """Notify the worker that a message which it holds was cancelled. This may be repeated."""

    def end(self, error: MillpondError) -> None:
        """End the subscription with this error."""


class Handover(NamedTuple):
    """What a dispatcher leaves to the next one of the same group and leadership."""

    unleased_from: int
    """The offset from which no leader has leased anything."""
    is_quiet: bool
    """Whether it is certain that no worker holds a message."""


class _LogWatcher:
    """The dispatcher's `Watcher`. New records have a fast path, so they do not come through
    `Dispatcher.wake`.
    """

    def __init__(self, on_change: Callable[[], None]) -> None:
        self.wake = on_change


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
        bucket: Callable[[float, float], tuple[SharedBucket, float]],
        count: Callable[[], int],
        handover: Handover | None,
        has_letters: bool,
        counters: QueueCounters,
        died: Died,
        filter_turns: FilterTurns,
        unpacked: UnpackedBatches,
        awaiting_calls: AwaitingCalls,
        ancestor_wait: AncestorWait,
    ) -> None:
        """Create the dispatcher; `run` loads its state.

        `has_lease`: returns whether this broker may act as a leader.
        `settings`: returns the queue's current settings.
        `bucket`: given a rate and the time, returns the queue's token bucket and this broker's share.
        `count`: returns the topic's number of partitions.
        `handover`: from the last dispatcher of this leadership; None if there was none.
        `has_letters`: False for a dead-letter topic.
        `died`: called with messages that have failed permanently.
        """
        _, leader = partition.leading()
        self.partition: Final = partition
        self.leader: Final = leader
        """The leadership that this dispatcher belongs to."""
        self.group: Final = group
        self.key: Final[Key] = (group, partition.topic_id.hex(), partition.name.partition)
        self.table: LeaseTable | None = None
        """None until the state is loaded, and again once the dispatcher is ending."""
        self.counters: Final = counters
        self.awaiting_calls: Final = awaiting_calls
        self.ancestor_wait: Final = ancestor_wait
        self._ask = ask
        self._unpacked = unpacked
        self._clock = clock
        self._has_lease = has_lease
        self._settings = settings
        self._count = count
        self._has_letters = has_letters

        self._began = clock.monotonic()
        self._since = settings().since
        """Identifies the queue. A queue that is deleted and made again has another value; 0: not
        known yet.
        """
        self._is_superseded = False
        """Whether the coordinator has refused a step, so that the table is of no more use."""
        self._unleased_from = leader.epoch_start if handover is None else handover.unleased_from
        self._is_quiet = handover is not None and handover.is_quiet

        self._subscriptions: dict[str, WorkerSubscription] = {}
        """By worker id, in round-robin order."""
        self.order_wanted: Final = asyncio.Event()
        """Set by a subscription that waits until its order is stored (rule Q7)."""
        self._wake = asyncio.Event()
        self._watcher: Final = _LogWatcher(self._on_log_change)
        self._offer_timer: asyncio.TimerHandle | None = None
        """Makes the task offer again what the fast path has offered, in case nobody has taken it."""

        suffix = partition.name.topic.rpartition(".")[2]
        self._priority = suffix if suffix in WEIGHTS else "normal"
        self._weight = WEIGHTS[self._priority]
        self._find_bucket = bucket
        self._bucket: SharedBucket | None = None
        """The queue's token bucket, if it has a rate limit."""
        self._has_room_at = 0.0
        """When the bucket has tokens again; 0 if nobody waits for that."""

        self._key_reader = KeyReader(partition, self.wake, self.note_lost)
        self._filter_reader = FilterReader(partition, self.wake, filter_turns)
        self._letter_writer = DeadLetterWriter(partition, group, letters, wake_dispatcher=self.wake)
        self._step_writer = StepWriter(
            self.key,
            partition,
            ask,
            clock,
            weight=self._weight,
            counters=counters,
            is_leading=lambda: self._is_leading,
            on_stored=self.wake,
            on_deaths=partial(died, partition, group),
            on_refused=self._give_way,
        )

    # --- workers --------------------------------------------------------------------------------------

    def check_not_abandoned(self) -> None:
        """Raise OffsetOutOfRange if retention has stopped waiting for the queue (rule Q12)."""
        if self._settings().is_abandoned and (bounds := self.partition.bounds()).log_start:
            name = self.partition.name
            raise OffsetOutOfRange(
                topic=name.topic,
                partition=name.partition,
                offset=bounds.log_start - 1,
                log_start=bounds.log_start,
                log_end=bounds.log_end,
                remedy="The queue was unused for weeks, so retention has deleted unfinished messages. To go"
                " on without them: millpond queue resume TOPIC --group GROUP",
            )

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
        if self._subscriptions.get(subscription.worker) is not subscription:
            return  # it has left already, or a newer stream has replaced it
        del self._subscriptions[subscription.worker]
        self._has_room_at = 0.0
        if self.table is not None:
            if is_done:
                self.table.leave(subscription.worker, self._clock.now_ms())
            else:
                self.table.disconnect(subscription.worker, self._clock.monotonic())
        self._wake.set()

    def interrupt(self) -> None:
        """Disconnect the workers that hold successors which cannot start. They reconnect (rule Q7)."""
        if self.table is None:
            return
        for worker in self.table.take_interrupted():
            subscription = self._subscriptions.get(worker)
            if subscription is not None:
                error = BrokerNotReady(
                    reason="the queue has changed, or takes back messages that cannot begin"
                )
                self._end_subscriptions([subscription], error)

    async def _store_orders(self) -> None:
        """Store the workers' orders, after which `follow_settings` lets those workers continue."""
        while await self.order_wanted.wait():
            self.order_wanted.clear()
            for subscription in list(self._subscriptions.values()):
                try:
                    await subscription.store_order()
                except MillpondError as error:
                    if self._subscriptions.get(subscription.worker) is subscription:
                        self._end_subscriptions([subscription], error)

    def _end_subscriptions(self, subscriptions: Sequence[WorkerSubscription], error: MillpondError) -> None:
        for subscription in subscriptions:
            subscription.end(error)
            self.leave(subscription)

    @property
    def has_workers(self) -> bool:
        """Whether a worker is connected."""
        return bool(self._subscriptions)

    @property
    def leader_epoch(self) -> int:
        """The epoch of this dispatcher's leadership."""
        return self.leader.config.leader_epoch

    @property
    def may_lease(self) -> bool:
        """Whether messages may be leased, because no other broker can be the leader yet (rule Q3)."""
        return self._is_leading and self._has_lease()

    # --- news -----------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Wake the dispatcher's task, after a change to the lease table or the broker's lease."""
        self._wake.set()

    def changed(self) -> None:
        """Note that messages were leased or settled. This is cheaper than `wake`: in a plain queue, such
        changes free no message until they are stored, so only the step writer needs to know.
        """
        table = self.table
        if table is None or table.records.needs_tick:
            self._wake.set()
        elif table.changes.has_changes:
            self._step_writer.store_soon(table)

    def hurry(self, interval_ms: int) -> None:
        """Store the next step sooner, because somebody waits for it; see `FlushTimer.hurry`."""
        self._step_writer.hurry(interval_ms)

    def follow_settings(self) -> None:
        """Apply the queue's settings, in the step in which this broker's metadata have changed (rule Q0)."""
        table = self.table
        settings = self._settings()
        if self._is_deleted():
            self._stop()
            self._wake.set()
        elif table is not None and settings is not table.settings:
            table.follow(settings)
            for subscription in self._subscriptions.values():  # the queue may have got or lost its order
                subscription.ready()
            self._has_room_at = 0.0
            self._wake.set()  # outside of a primary cluster, each image comes here, also that of a new role

    def catch_up(self, table: LeaseTable, now: float) -> None:
        """Bring the table up to date with the log and the time, without waiting for the task."""
        bounds = self.partition.stable_bounds()
        table.advance(bounds.log_start, bounds.high_watermark)
        self._tick(table, now)
        table.records.look_ahead(now)
        self._wake.set()

    def note_lost(self, records: Range) -> None:
        """Log and count, once, offsets that the group passes because their records are lost (rule 52)."""
        lost = self.counters.lost
        for first, end in lost.missing(*records):
            event(
                _log,
                logging.WARNING,
                "messages_lost",
                group=self.group,
                log=str(self.partition.name),
                first_offset=first,
                next_offset=end,
            )
        lost.add(*records)
        self._wake.set()

    # --- offering messages ----------------------------------------------------------------------------

    def _on_log_change(self) -> None:
        """The partition has new records, or the leadership has ended.

        This is the fast path: it offers new messages at once, which saves them a turn of the event loop.
        """
        table = self.table
        if table is None or not self._may_offer_at_once(table):
            self._wake.set()
            return
        self.partition.watch(self._watcher)
        table.advance(table.log_start, self.partition.stable_end)
        now = self._clock.monotonic()
        self._offer(table, table.records.available(now), now)
        if self._offer_timer is None:
            self._offer_timer = asyncio.get_running_loop().call_later(OFFER_SECONDS, self._offer_again)

    def _may_offer_at_once(self, table: LeaseTable) -> bool:
        """Whether the only news is that there are more records, and any worker can lease them as they are."""
        partition = self.partition
        # The task has to end the dispatcher.
        has_leadership_ended = partition.leader is not self.leader
        if has_leadership_ended or partition.log is None:
            return False
        # The task has to settle what retention has removed, and to store that.
        was_trimmed = partition.log.log_start != table.log_start
        # The task has to read the keys of new records, or judge them, before they can be leased.
        must_read_first = (
            bool(table.records.key_source) or table.is_in_order or table.records.filter_verdicts is not None
        )
        if was_trimmed or must_read_first:
            return False
        # If the rate is used up, the task offers again once the bucket has tokens.
        return not self._has_room_at

    def _offer_again(self) -> None:
        self._offer_timer = None
        self._wake.set()

    def _offer(self, table: LeaseTable, messages: int, now: float) -> None:
        """Wake workers round-robin until their credit covers the messages."""
        served = []
        for worker, subscription in self._subscriptions.items():
            if messages <= 0:
                break
            credit = subscription.ready()
            if credit:
                served.append(worker)
                messages -= credit
        for worker in served:  # they go behind the others
            self._subscriptions[worker] = self._subscriptions.pop(worker)

    # --- how much a worker may take -------------------------------------------------------------------

    def room(self, subscription: WorkerSubscription, rate: float, now: float, weight: float = 0.0) -> int:
        """Return how many messages a worker may take now, by its credit and the rate.

        `rate`, `weight`: the group's messages a second, and the weight of this partition's priority, as the
        worker specifies them. 0: the queue's rate, and the default weight.
        """
        table = self.table
        if table is None or table.is_unlisted(subscription.worker):
            return 0
        if table.is_in_order and self.ancestor_wait.holds():
            return 0
        rate = rate or table.settings.rate or 0.0
        if table.settings.rate and main_topic_of(self.group):  # a task's rate never lifts its queue's
            rate = min(rate, table.settings.rate)
        if rate <= 0:
            self._bucket = None
            return subscription.credit
        if now < self._has_room_at:
            return 0
        self._bucket, share = self._find_bucket(rate, now)
        backlog = table.records.available(now)
        wanted = min(subscription.credit, backlog)
        if not wanted:
            return 0
        weight = weight or self._weight
        tokens = self._bucket.room(share, now, self._priority, weight, wanted, backlog=backlog)
        if not tokens:
            self._has_room_at = now + self._bucket.wait_s(share)
            self._wake.set()  # so that the task sleeps only until then
        return min(tokens, subscription.credit)

    def charge_rate_limit(self, messages: int) -> None:
        """Charge messages that a worker has taken to the rate limit."""
        if self._bucket is not None:
            self._bucket.take(self._priority, messages)

    def refund(self, settlement: Settlement) -> None:
        """Refund messages that ask for a slot to the queue's rate, since they have not run (rule Q16)."""
        if self._bucket is not None:
            self._bucket.refund(settlement.records.end - settlement.records.start)
            self._has_room_at = 0.0
            self._wake.set()

    # --- life -----------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Deliver until the leadership ends, or nobody works for IDLE_SECONDS. Then end all subscriptions."""
        name = self.partition.name
        error: MillpondError = NotLeader(topic=name.topic, partition=name.partition, outcome=Outcome.UNKNOWN)
        try:
            if await self._load_state():
                await self._deliver()
            if self._is_leading and not self._has_lease():
                error = BrokerNotReady(reason="no controller answers this broker")
        except MillpondError as failed:
            error = failed
        finally:
            self.partition.unwatch(self._watcher)
            if self._offer_timer is not None:
                self._offer_timer.cancel()
            self._stop()
            for subscription in list(self._subscriptions.values()):
                subscription.end(error)

    @property
    def handover(self) -> Handover:
        """What the next dispatcher needs to know, once `run` has ended."""
        return Handover(self._unleased_from, self._is_quiet)

    def _stop(self) -> None:
        """Stop leasing messages."""
        if self.table is not None:
            self._unleased_from = self.table.next_offset
            self.table = None

    def _give_way(self) -> None:
        """End this dispatcher. If this broker still leads, the next worker starts one that loads anew."""
        self._is_superseded = True
        self._wake.set()

    @property
    def _is_leading(self) -> bool:
        return self.partition.leader is self.leader and not self._is_superseded

    def _is_deleted(self) -> bool:
        """Whether the queue was deleted since this dispatcher began. Its next worker starts from scratch."""
        self._since = (
            self._since or self._settings().since
        )  # a new queue is registered only by its first load
        return self._since != self._settings().since

    async def _load_state(self) -> bool:
        """Load the state. Return False if the leadership or the queue has ended."""
        while self._is_leading and self.partition.bounds().high_watermark < self.leader.epoch_start:
            # This leader does not know yet that the earlier records are committed, so it could not read
            # messages that were leased before.
            self.partition.watch(self._watcher)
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
            for _ in loaded.progress.deferred.build_index():  # in slices, since it may have millions of keys
                await asyncio.sleep(0)
            if self._is_deleted():
                break
            self._step_writer.begin(loaded.load)
            self.table = self.build_table(loaded)
            self._is_quiet = False
            for subscription in self._subscriptions.values():
                subscription.ready()
            return True
        return False

    def build_table(self, loaded: Loaded) -> LeaseTable:
        """Build a lease table from the coordinator's state. Readers of a queue do this without
        starting `run`.
        """
        table = LeaseTable(
            loaded.progress,
            load=loaded.load,
            epoch_start=self._unleased_from,
            epoch_began=self._began,
            now=self._clock.monotonic(),
            now_ms=self._clock.now_ms(),
            # This seed differs between queues, since a topic's id is random, and lets a simulation be
            # replayed.
            jitter=random.Random(f"{self.key}/{loaded.load}").random,  # noqa: S311 - it guards nothing
            has_letters=self._has_letters,
            is_quiet=self._is_quiet,
            holders=loaded.holders,
            truncations=loaded.truncations,
            expiry_of=lambda offset, ttl_ms: expiry_of(
                self.partition, self._unpacked, offset, ttl_ms, self._clock.monotonic()
            ),
            gaps=lambda: gaps_of(self.partition),
        )
        table.follow(self._settings())
        table.allow_deferring()
        return table

    async def _deliver(self) -> None:
        """Tick the table and offer its messages, again after each wake-up, until the dispatcher is to end."""
        table = self.table
        assert table is not None, "it was loaded"
        async with asyncio.TaskGroup() as tasks:
            helpers = [
                tasks.create_task(self._step_writer.run(table), name="store"),
                tasks.create_task(self._letter_writer.run(table.letters), name="dead letters"),
                tasks.create_task(self.ancestor_wait.run(self.wake), name="ancestors"),
                tasks.create_task(self._store_orders(), name="orders"),
            ]
            idle_since = self._clock.monotonic()
            while self._is_leading and self.partition.log is not None:
                if not self._has_lease():
                    await self._wait_for_lease(table)
                    continue
                if self.partition.options.read_only is not None:
                    if await self._stand_still(table):
                        continue
                    break
                now = self._clock.monotonic()
                bounds = self.partition.stable_bounds()
                if self._is_deleted():
                    break
                table.advance(bounds.log_start, bounds.high_watermark)
                table.changes.add_expired(self.counters.expired_to_store)
                self.counters.expired_to_store = 0
                self._tick(table, now)
                table.plan_holders()
                if self._has_work(table):
                    idle_since = now
                elif now - idle_since >= IDLE_SECONDS and not _is_costly_to_load(table):
                    self._is_quiet = not table.workers and not table.doubtful
                    break
                self._hand_out_work(table, now)
                self.partition.watch(self._watcher)
                wait_s = self._seconds_to_sleep(table, now)
                await self._sleep(wait_s)
                late_s = self._clock.monotonic() - now - wait_s
                if late_s >= LATE_SECONDS:  # the stall must not count against workers (rule Q3)
                    table.extend_deadlines(late_s)
            self._stop()  # a worker that connects while the tasks end gets no messages
            for task in helpers:
                task.cancel()

    def _tick(self, table: LeaseTable, now: float) -> None:
        """Tick the table, tell workers what it has taken from them, and pass it the verdicts and keys
        it wants.
        """
        partitions = self._count()
        now_ms = self._clock.now_ms()
        table.tick(now, now_ms, partitions)
        self.interrupt()
        for worker, ticket, offset in to_be_stopped(table):
            subscription = self._subscriptions.get(worker)
            if subscription is not None:
                subscription.cancelled(ticket, offset)
        records = table.records
        try:
            if records.filter_verdicts is not None:
                self._filter_reader.feed(records, now)
            self._key_reader.feed(records, now, now_ms)
            if records.may_settle_rejected and records.wanted_key is None:
                # The placement has taken all that the filter had freed, and the next tick frees more.
                asyncio.get_running_loop().call_soon(self.wake)
        except MillpondError as error:
            # The log cannot be read. Workers get the error once they have taken what lies before the damage.
            if not records.available(now):
                of_workers = [
                    subscription
                    for worker, subscription in self._subscriptions.items()
                    if worker in table.workers
                ]
                self._end_subscriptions(of_workers, error)

    def _has_work(self, table: LeaseTable) -> bool:
        """Whether anything needs this dispatcher: a worker, a step, a dead letter, or the deadline of
        a receipt.
        """
        if self._subscriptions or table.changes.has_changes:
            return True
        return table.letters.has_next or len(table.receipts) > 0

    def _hand_out_work(self, table: LeaseTable, now: float) -> None:
        """Wake the step writer, the writer of dead letters and the workers, as far as they have
        something to do.
        """
        if table.changes.has_changes:
            self._step_writer.store_soon(table)
        if table.letters.has_next:
            self._letter_writer.wake()
        if self._has_room_at <= now:
            self._has_room_at = 0.0
            self._offer(table, table.records.available(now), now)

    def _seconds_to_sleep(self, table: LeaseTable, now: float) -> float:
        """Return how long the task may sleep if nothing wakes it."""
        latest = now + IDLE_SECONDS
        # What was offered is offered again, since a worker may not take it. And a full queue has to notice
        # when it may defer messages.
        if self._subscriptions and (table.records.available(now) or table.is_full):
            latest = now + OFFER_SECONDS
        times = latest, self._has_room_at, self._key_reader.retry_at, self._filter_reader.retry_at
        latest = min(at for at in times if at > now)
        wake_at = min(table.wake_at(now) or latest, latest)
        return max(0.001, wake_at - now)

    async def _wait_for_lease(self, table: LeaseTable) -> None:
        """Lease nothing until a controller answers this broker again.

        If the leadership lasts, no other broker has led meanwhile, and the table is still true (rule Q3).
        Workers reconnect and report what they hold.
        """
        began = self._clock.monotonic()
        self._end_subscriptions(
            [*self._subscriptions.values()], BrokerNotReady(reason="no controller answers this broker")
        )
        while self._is_leading and not self._has_lease():
            await self._sleep(LEASE_POLL_SECONDS)
        table.extend_deadlines(self._clock.monotonic() - began)

    async def _stand_still(self, table: LeaseTable) -> bool:
        """Take no outcomes and let nothing expire while the cluster takes no writes (rule M1). Return whether
        to go on, because it takes them again or the leadership has ended.

        What the table has already is stored at once. So is the arrival of dead letters on their way.
        """
        began = self._clock.monotonic()
        while self._is_leading and (role := self.partition.options.read_only) is not None:
            self._end_subscriptions([*self._subscriptions.values()], role.refusal())
            if table.changes.has_changes:
                self._step_writer.store_soon(table)
                self._step_writer.hurry(AT_ONCE_MS)
            elif not role.may_open_again:
                return False
            if table.letters.has_next:
                self._letter_writer.wake()
            await self._sleep(CLOSED_POLL_SECONDS)
        table.extend_deadlines(self._clock.monotonic() - began)
        return True

    async def _sleep(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the task is woken."""
        timer = asyncio.get_running_loop().call_later(seconds, self._wake.set)
        try:
            await self._wake.wait()
        finally:
            timer.cancel()
        self._wake.clear()


def _is_costly_to_load(table: LeaseTable) -> bool:
    """Whether a new dispatcher would have to load deferred messages, or judge the backlog again."""
    return table.progress.deferred.count > 0 or table.filter_verdicts is not None
