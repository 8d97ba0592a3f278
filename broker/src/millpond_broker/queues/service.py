"""The work queues of a broker: builds their parts, and serves the unary calls of clients.

A call is about one queue in one partition, which this broker must lead. A query reads the queue's lease
table. A change goes into the table's next step through a `ReceiptCall`, and returns only once that step is
stored (rule Q4). The caller sets the deadline.

`features.py` builds `WorkQueues`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from operator import is_not
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import BrokerNotReady, InvalidRequest
from millpond.wire.feature_levels import CANCELLED_LEVEL
from millpond.wire.jobs import celery_group_of
from millpond.wire.ranges import OffsetSet, Range
from millpond.wire.selections import Selection
from millpond_broker.coordinators.host import MachineHost
from millpond_broker.coordinators.internal_producer import InternalProducer
from millpond_broker.coordinators.transaction_inquiry import Ask
from millpond_broker.core.metadata.commands import SetQueue
from millpond_broker.core.queues import receiving
from millpond_broker.core.queues.administration import (
    LISTED_MAX,
    Description,
    Listed,
    State,
    begin,
    change,
    count_reopenable,
    describe,
    list_records,
    listing_ends,
    lists_backlog,
    retry_now,
    without_redriven,
)
from millpond_broker.core.queues.deferred.page import OTHER_REASONS
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Changed, Settled, Settlement, Verdict
from millpond_broker.core.queues.machine import ReadProgress
from millpond_broker.core.queues.selection import Action, Selected
from millpond_broker.core.queues.settings import (
    effective_settings_of,
    is_dead_letter_topic,
    is_task_queue,
    lacks_order,
)
from millpond_broker.core.queues.webhook import Network
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.groups.coordinator import Groups
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.observe.metrics import Gauge
from millpond_broker.peers.control_messages import Coordinate, Reply
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.queues.backlog import Backlogs
from millpond_broker.queues.backup import Restoring, Saving
from millpond_broker.queues.batches import LeasePayload, next_read
from millpond_broker.queues.borrowed_keys import BorrowedKeys
from millpond_broker.queues.coordinator import Queues
from millpond_broker.queues.dead_letters import DeadLetters
from millpond_broker.queues.dispatcher import Dispatcher
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.queues.figures import QueueCensus
from millpond_broker.queues.growth import FOR_LEADER, Growth
from millpond_broker.queues.metrics import QueueGauges
from millpond_broker.queues.priority_guard import PriorityGuard
from millpond_broker.queues.rates import Rates
from millpond_broker.queues.receipt_calls import ReceiptCall
from millpond_broker.queues.registry import QueueRegistry
from millpond_broker.queues.selections import ListPage, Selections
from millpond_broker.queues.single_messages import Cancelled, Found, SingleMessages
from millpond_broker.queues.transactions import TransactionalMessages
from millpond_broker.queues.webhooks import Webhooks
from millpond_broker.queues.worker_leases import Leased
from millpond_broker.queues.worker_stream import WorkSession
from millpond_broker.replication.lag import hidden_offset_counter
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import ClusterClock, chore
from millpond_broker.transactions.markers import Marker

RANGES_MAX: Final = 10_000
"""The maximum number of ranges in one change, which is one record of the coordinator's log."""
RETRIED_MAX: Final = 500
"""The maximum number of messages that one request retries, which bounds its time on the event loop."""
PREPARE_SECONDS: Final = 2.0
"""How long a receive call waits for ready messages that cannot be leased yet. Clients give it 5 s."""
PREPARE_POLL_SECONDS: Final = 0.005
"""How often the call checks meanwhile. It is not woken if those records turn out to be no messages for it."""
ANNOUNCE_SECONDS: Final = 0.2
"""The least time between two checks of all workers for redrives, however often the metadata changes."""


class Queue(NamedTuple):
    """Identifies a queue group in one partition."""

    group: str
    topic_id: bytes
    number: int


class Wanted(NamedTuple):
    """The options of a receive call, which leases messages without a stream."""

    messages_max: int
    """With 0, no message is leased; the caller only learns when there are some."""
    lease_s: float = 0.0
    """With 0, the queue's setting applies."""
    wait_s: float = 0.0
    redriven_only: bool = False
    """From a dead-letter topic, take only the messages that were redriven."""
    may_dead_letter: bool = True
    """Whether the caller has the right to dead-letter messages."""


class WorkQueues:
    """Builds the parts of work queues, and serves the calls of workers and administrators.

    `run` is its task.
    """

    def __init__(
        self,
        metadata: Metadata,
        partitions: ReplicaManager,
        others: OtherBrokers,
        clock: ClusterClock,
        *,
        broker_id: int,
        new_id: Callable[[], bytes],
        new_producer_id: Callable[[], Awaitable[int]],
        groups: Groups,
        internal_producer: InternalProducer,
        ask_transactions: Ask,
        webhook_networks: Sequence[Network] = (),
    ) -> None:
        """`groups` owns the names of queue groups. `webhook_networks`: the networks that webhooks may be in,
        besides public addresses.
        """
        self._metadata = metadata
        self._partitions = partitions
        self._clock = clock
        self._coordinators = Queues(
            partitions, metadata, clock, broker_id=broker_id, others=others, groups=groups
        )
        self.registry = QueueRegistry(metadata, self._coordinators, clock)
        """The queue groups of all topics, and their settings."""
        letters = DeadLetters(
            metadata, internal_producer, clock, new_id=new_id, new_producer_id=new_producer_id
        )
        self._webhooks = Webhooks(metadata, clock, new_id=new_id, networks=webhook_networks)
        self._rates = Rates(lambda: metadata.image, broker_id, self._coordinators.ask, clock)
        self._dispatchers = Dispatchers(
            partitions,
            self.registry.ask,
            letters,
            clock,
            settings=lambda topic_id, group: effective_settings_of(metadata.image, topic_id, group),
            rates=self._rates,
            count=self._count_partitions,
            has_letters=lambda topic_id: not is_dead_letter_topic(metadata.image, topic_id),
            died=self._webhooks.died,
            ancestor_wait=lambda *queue: self.growth.ancestor_wait(*queue),  # noqa: PLW0108 - `growth` is set later
        )
        self._joined = TransactionalMessages(self._dispatchers, clock, ask_transactions)
        self._sessions: WeakKeyDictionary[WorkSession, None] = WeakKeyDictionary()
        self._single = SingleMessages(self._dispatchers, clock)
        self._selections = Selections(self._dispatchers, clock)
        self.restoring: Final = Restoring(partitions, self.registry.ask, self._dispatchers, clock.now_ms)
        """Restores records and queues from backups."""
        self.saving: Final = Saving(partitions, self._read_part_for_backup, self._dispatchers, clock.now_ms)
        self.backlogs = Backlogs(metadata, partitions, self._dispatchers, clock)
        """The progress of the queues in this broker's partitions."""
        self.growth: Final[Growth] = Growth(
            metadata, partitions, self._dispatchers, others, broker_id, groups=groups, clock=clock
        )
        self.priorities: Final = PriorityGuard(metadata, self.registry, self.growth)
        self.keys: Final = BorrowedKeys(metadata, self._dispatchers, self.growth, clock)
        self.census: Final = QueueCensus(partitions, self._dispatchers, clock)
        self._gauges = QueueGauges(self.backlogs, partitions, self._dispatchers)

    async def _read_part_for_backup(self, request: ReadProgress, rest: bytes) -> bytes:
        group, topic_id, number = request.key
        self._dispatchers.check_stored(group, bytes.fromhex(topic_id), number)
        return await self._coordinators.read_part(request, rest)

    def _count_partitions(self, topic_id: bytes) -> int:
        topic = self._metadata.image.topics.get(topic_id)
        return 1 if topic is None else len(topic.partitions)

    async def run(self) -> None:
        """Coordinate and deliver until cancelled."""
        end_following = self._metadata.subscribe(lambda _image: self._dispatchers.follow_settings())
        try:
            await self._run_parts()
        finally:
            end_following()

    async def _run_parts(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._coordinators.run(), name="coordinators of queues")
            tasks.create_task(self._dispatchers.run(), name="deliveries")
            tasks.create_task(self.growth.run(), name="growths of topics")
            tasks.create_task(self.keys.run(), name="keys of dead letters")
            tasks.create_task(self._rates.run(), name="shares of rates")
            tasks.create_task(self._joined.run(), name="messages of transactions")
            tasks.create_task(self.backlogs.run(), name="backlogs of queues")
            tasks.create_task(chore(self._clock, self._webhooks.run), name="webhooks")
            tasks.create_task(self._announce_redrives(), name="announcements of redrives")

    def gauges(self) -> Iterator[Gauge]:
        """Yield the metrics that are computed at each scrape."""
        if self._metadata.image.role.is_standby:
            return  # it has no progress of queues yet, so all its records would seem to wait
        yield from self._gauges.gauges(self._metadata.image, self._clock.now_ms())

    # --- administrators -------------------------------------------------------------------------------

    async def describe(self, queue: Queue, end: int | None = None) -> Description:
        """Return a group's progress in a partition that this broker leads."""
        is_behind_waiting = await self._dispatchers.is_behind_waiting(*queue)
        table = await self._dispatchers.view(*queue, end or 0)
        count_hidden = hidden_offset_counter(self._partitions.find(queue.topic_id, queue.number))
        counts = describe(table, self._clock.now_ms(), end, count_hidden=count_hidden)
        if table.is_in_order and is_behind_waiting:
            return counts._replace(ready=0, waiting=counts.waiting + counts.ready)
        return counts

    async def count_reopenable(self, queue: Queue, ranges: Sequence[Range]) -> int | None:
        """Return how many of these messages `change` would reopen; None in a dead-letter topic."""
        if len(ranges) > RANGES_MAX:
            raise InvalidRequest(reason=f"more than {RANGES_MAX} ranges in one request")
        table = await self._dispatchers.view(*queue)
        count_hidden = hidden_offset_counter(self._partitions.find(queue.topic_id, queue.number))
        return count_reopenable(table, ranges, count_hidden)

    def leader_epoch(self, queue: Queue) -> int:
        """Return the current leader epoch, which a caller keeps beside the offsets that it is told.

        With it, a later change can skip the offsets whose records the log has lost since (rule 3).
        """
        _, leader = self._partitions.find(queue.topic_id, queue.number).leading()
        return leader.config.leader_epoch

    async def list_records(
        self, queue: Queue, state: State, start: int, limit: int, *, reason: str, at_ms: int | None = None
    ) -> list[Listed]:
        """Return the messages in this state from offset `start` on, whose latest failure has `reason` in it.
        `at_ms`: judge their delays at this time, and not now.

        Raises BrokerNotReady if the page would be short only because the filter is behind, or while a new
        leader does not know what its predecessor has committed (rule 7).
        """
        partition = self._partitions.find(queue.topic_id, queue.number)
        _, leader = partition.leading()
        log_end = partition.stable_end
        table = await self._dispatchers.view(*queue, leader.epoch_start)
        unjudged = table.records.unjudged
        is_filter_behind = unjudged is not None and unjudged < log_end
        listed = list[Listed]()
        limit = min(limit, LISTED_MAX)
        # Messages in these states are listed from ranges of offsets, so gaps in the log must be left out.
        gaps = table.gaps() if state in (State.READY, State.DEAD) else OffsetSet()
        parts = pairwise([start, *listing_ends(table, state, start)])
        for first, end in [between for part in parts for between in gaps.missing(*part)]:
            now_ms = at_ms or self._clock.now_ms()
            listed += list_records(table, state, now_ms, first, limit - len(listed), reason=reason, end=end)
            if len(listed) >= limit:
                return listed
            await asyncio.sleep(0)
        # With a reason, only messages that have failed are listed, and the filter has judged all of those.
        may_be_incomplete = is_filter_behind and not reason
        if may_be_incomplete and lists_backlog(table, state, self._clock.now_ms()):
            raise BrokerNotReady(reason="the queue's filter is still reading its backlog")
        return listed

    def select(self, queue: Queue, selection: Selection) -> AsyncGenerator[Selected]:
        """Yield the selected messages. The caller stops at the selection's `limit`."""
        partition = self._partitions.find(queue.topic_id, queue.number)
        page_size = 0 if selection.dead_letters_of else selection.limit or 0
        return self._selections.find(queue.group, partition, selection, self._lister(queue, page_size))

    async def change_selected(self, queue: Queue, selection: Selection, action: Action) -> int:
        """Change the selected messages, and return how many."""
        partition = self._partitions.find(queue.topic_id, queue.number)
        selection = selection._replace(end=partition.resumed_at(selection.end, selection.leader_epoch))
        return await self._selections.change(queue.group, partition, selection, self._lister(queue), action)

    async def forget_reasons(self, queue: Queue, kept: Collection[str]) -> None:
        """Store a queue without the reasons of erased messages. See `PendingChanges.forget_reasons`."""
        stored = (await self._dispatchers.view(*queue)).changes
        if stored.has_changes or stored.cancelled or stored.progress.dead.keys() - {*kept, OTHER_REASONS}:
            async with ReceiptCall(self._dispatchers.of(*queue)) as call:
                table = await call.wait_for_table()
                table.changes.forget_reasons(kept)
                await call.wait_until_stored(table)

    def hosts(self) -> Iterator[MachineHost]:
        """Yield the hosts of the coordinators that serve on this broker."""
        return self._coordinators.hosts()

    def _lister(self, queue: Queue, limit: int = 0) -> ListPage:
        return lambda state, start, reason, at_ms: self.list_records(
            queue, state, start, limit or LISTED_MAX, reason=reason, at_ms=at_ms
        )

    async def find(self, queue: Queue, key: bytes) -> Found | None:
        """Return the newest message with this key, and its state; None if the partition has none."""
        return await self._single.find(queue.group, self._partitions.find(queue.topic_id, queue.number), key)

    async def cancel(self, queue: Queue, offset: int, wait_s: float, leader_epoch: int | None) -> Cancelled:
        """Cancel a message, and wait up to `wait_s` for its holder to stop. Durable when this returns."""
        partition = self._partitions.find(queue.topic_id, queue.number)
        topic = partition.name.topic
        has_jobs = (
            is_task_queue(topic, queue.group) or celery_group_of(topic) == queue.group
        )  # never replayed
        is_marked = self._metadata.image.feature_level >= CANCELLED_LEVEL and not has_jobs
        return await self._single.cancel(
            queue.group, partition, offset, wait_s, leader_epoch, is_marked=is_marked
        )

    async def cancel_unheld(
        self, queue: Queue, offsets: Sequence[int], keys: Sequence[bytes]
    ) -> dict[int, bool]:
        """Cancel the messages that nobody holds, durably. Return for each of those whether it never ran."""
        if len(keys) != len(offsets):
            raise InvalidRequest(reason=f"{len(offsets)} offsets need as many keys, not {len(keys)}")
        if len(offsets) > RANGES_MAX:
            raise InvalidRequest(reason=f"{len(offsets)} offsets in one request exceed {RANGES_MAX}")
        partition = self._partitions.find(queue.topic_id, queue.number)
        return await self._single.cancel_unheld(queue.group, partition, dict(zip(offsets, keys, strict=True)))

    def has_letters(self, topic_id: bytes) -> bool:
        """Whether a topic's dead-letter topic exists."""
        image = self._metadata.image
        return topic_id in image.topics and image.topics[topic_id].name + DEAD_LETTERS in image.topic_ids

    async def change(
        self,
        queue: Queue,
        settle: Sequence[Range],
        reopen: Sequence[Range],
        *,
        spares_redriven: bool = False,
        replaces_letters: bool = False,
        leader_epoch: int | None = None,
    ) -> Changed:
        """Settle messages, and reopen settled ones. The change is durable when this returns.

        `spares_redriven`: do not settle dead letters that are being redriven. `leader_epoch`: the epoch in
        which the caller has seen the messages. Messages that the log has lost since are skipped.
        `replaces_letters`: the caller will discard the dead letters of `reopen`, so none may be missed, and
        none may be reopened twice.
        """
        if len(settle) + len(reopen) > RANGES_MAX:
            raise InvalidRequest(reason=f"more than {RANGES_MAX} ranges in one request")
        dispatcher = self._dispatchers.of(*queue)
        async with ReceiptCall(dispatcher) as call:
            await call.wait_for_table()  # loading claims the name for the group
            if reopen and is_dead_letter_topic(self._metadata.image, queue.topic_id):
                await self._register_on_dead_letter_topic(queue.group, queue.topic_id)
            table = await call.wait_for_table()  # only now, since it may have been loaded again meanwhile
            settle = _without_lost(dispatcher.partition, settle, leader_epoch)
            reopen = _without_lost(dispatcher.partition, reopen, leader_epoch)
            if replaces_letters:
                _check_reopenable(table, OffsetSet(reopen))
            if spares_redriven:
                settle = without_redriven(table, settle)
            count_hidden = hidden_offset_counter(dispatcher.partition)
            now = self._clock.monotonic()
            change(
                table,
                call.caller,
                settle,
                reopen,
                now,
                count_hidden=count_hidden,
                is_redrive=replaces_letters,
            )
            dispatcher.interrupt()
            (answer,) = await call.answers()
            assert isinstance(answer, Changed), "it was a change"
            return answer

    async def retry_now(self, queue: Queue, offsets: Sequence[int]) -> int:
        """End the retry delays of failed messages, and return how many. Durable when this returns."""
        if len(offsets) > RETRIED_MAX:
            raise InvalidRequest(reason=f"{len(offsets)} offsets in one request exceed {RETRIED_MAX}")
        total = 0
        async with ReceiptCall(self._dispatchers.of(*queue)) as call:
            while offsets:
                table = await call.wait_for_table()
                retried, offsets = retry_now(table, offsets, self._clock.now_ms())
                total += retried
                await call.wait_until_stored(table)
        return total

    async def _register_on_dead_letter_topic(self, group: str, topic_id: bytes) -> None:
        """Register the group with a dead-letter topic, so that its workers read that too (rule Q10)."""
        topic = self._metadata.image.topics.get(topic_id)
        if topic is not None and group not in topic.queues:
            await self._metadata.propose(SetQueue(topic_id, group))

    # --- receipts -------------------------------------------------------------------------------------

    async def receive(self, queue: Queue, wanted: Wanted) -> tuple[list[Leased], bool]:
        """Lease messages to a caller without a stream. Return them, and whether there may be more.

        A caller that wants messages gets none only if none was ready when it began, or a pause or a limit
        holds them back (rule Q22). Raises BrokerNotReady if that is still not known after PREPARE_SECONDS.
        """
        dispatcher = self._dispatchers.of(*queue)
        dispatcher.check_not_abandoned()
        partition = dispatcher.partition
        async with ReceiptCall(dispatcher, max(1, wanted.messages_max)) as call:
            until = self._clock.monotonic() + wanted.wait_s
            table = await call.wait_for_table()
            if table.is_in_order:  # the caller may just have settled an ancestor's last message
                await dispatcher.ancestor_wait.refresh()
                table = await call.wait_for_table()
            table.records.look_ahead(self._clock.monotonic())
            dispatcher.wake()
            end = partition.stable_end
            prepared_by = max(until, self._clock.monotonic()) + PREPARE_SECONDS
            preloaded: int | None = None
            while True:
                table = await call.wait_for_table()
                now = self._clock.monotonic()
                is_admitted = table.admit(redriven_only=wanted.redriven_only)
                call.credit = max(1, wanted.messages_max) if is_admitted else 0
                room = 0
                if is_admitted and _receivable(table, now):
                    room = dispatcher.room(call, 0.0, now)
                if room:
                    if not wanted.messages_max:
                        return [], True
                    offset, read_bytes = next_read(table.records, now)
                    if offset != preloaded and await partition.preloader.wait(offset, read_bytes):
                        # Other tasks have run, so another message may be next by now.
                        preloaded = offset
                        continue
                    preloaded = None
                    leased = await self._hand_out(dispatcher, table, call, room, wanted)
                    if leased:
                        return leased, _receivable(table, self._clock.monotonic())
                if now >= until:
                    may_take = is_admitted and wanted.messages_max > 0
                    if not (may_take and self._expects_messages(dispatcher, table, call, end)):
                        return [], False
                    if now >= prepared_by:
                        raise BrokerNotReady(reason="the queue's next messages are being prepared")
                timeout_s = until - now if now < until else PREPARE_POLL_SECONDS
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await call.wait_for_notification()

    def _expects_messages(
        self, dispatcher: Dispatcher, table: LeaseTable, call: ReceiptCall, end: int
    ) -> bool:
        """Whether a call that has got nothing may yet get a message that is ready, from before `end`."""
        now = self._clock.monotonic()
        dispatcher.catch_up(table, now)
        if _receivable(table, now):
            return dispatcher.room(call, 0.0, now) > 0
        return table.records.is_preparing(end, self._clock.now_ms())

    async def _hand_out(
        self, dispatcher: Dispatcher, table: LeaseTable, call: ReceiptCall, room: int, wanted: Wanted
    ) -> list[Leased]:
        """Lease up to `room` messages with receipts, and return them once that is stored (rule Q2)."""
        now = self._clock.monotonic()
        now_ms = self._clock.now_ms()
        payload = LeasePayload(dispatcher.partition, self._dispatchers.unpacked, dispatcher.note_lost, now)
        lease_s = wanted.lease_s or table.lease_s
        leased = list[Leased]()
        answers = 0
        try:
            while room > 0 and not payload.is_full and _receivable(table, now):
                offset, _ = next_read(table.records, now)
                wake = dispatcher.wake if leased else None
                end = payload.reach(table.records, offset, wake)
                if end is None:
                    break
                count = room
                if table.records.has_due(now):  # a redelivery goes alone, without new records
                    count = 1
                    end = table.next_offset
                leases = receiving.receive(
                    table,
                    call.caller,
                    count,
                    lease_s,
                    now=now,
                    now_ms=now_ms,
                    end=end,
                    may_dead_letter=wanted.may_dead_letter,
                )
                if not leases:
                    break
                answers += 1
                leased += [Leased(0, lease, b"") for lease in leases]  # to be released if a read fails
                for at, lease in enumerate(leases, len(leased) - len(leases)):
                    messages = lease.records.end - lease.records.start
                    room -= messages
                    dispatcher.charge_rate_limit(messages)
                    dispatcher.counters.count_delivery(lease, now_ms - payload.add(lease.records))
                    # Each lease has its own batches. A client may fail all messages that come with an
                    # unreadable batch.
                    leased[at] = Leased(0, lease, payload.pack(), table.ttl_ms)
            if leased:
                await call.answers(answers)
        except BaseException:  # the caller gets nothing: release the leases for other workers
            releases = [
                Settlement((call, 0), unsent.lease.ticket, unsent.lease.records, Verdict.RELEASE)
                for unsent in leased
            ]
            receiving.settle(table, releases, now_ms)
            raise
        return leased

    async def settle(self, queue: Queue, settlements: Sequence[Settlement]) -> list[Settled]:
        """Apply the outcomes of received messages. They are durable when this returns."""
        async with ReceiptCall(self._dispatchers.of(*queue)) as call:
            with_callers = [
                settlement._replace(caller=(call, settlement.caller)) for settlement in settlements
            ]
            receiving.settle(await call.wait_for_table(), with_callers, self._clock.now_ms())
            answers = await call.answers(len(with_callers))
            return [answer for answer in answers if isinstance(answer, Settled)]

    async def begin(self, queue: Queue, offset: int) -> None:
        """Make a group that is new to the partition begin at this offset. Durable when this returns."""
        async with ReceiptCall(self._dispatchers.of(*queue)) as call:
            table = await call.wait_for_table()
            bounds = self._partitions.find(queue.topic_id, queue.number).stable_bounds()
            table.advance(bounds.log_start, bounds.high_watermark)
            begin(table, call.caller, offset)
            await call.answers()

    async def extend(
        self, queue: Queue, held: Sequence[tuple[int, Range]], lease_s: float
    ) -> Sequence[Range]:
        """Extend the leases of received messages. Return the ranges that the caller no longer held."""
        async with ReceiptCall(self._dispatchers.of(*queue)) as call:
            table = await call.wait_for_table()
            now = self._clock.monotonic()
            now_ms = self._clock.now_ms()
            receiving.extend(table, call.caller, held, lease_s or table.lease_s, now=now, now_ms=now_ms)
            (answer,) = await call.answers()
            assert isinstance(answer, Settled), "it names what was lost"
            return answer.lost

    async def join(
        self, queue: Queue, transaction: Transaction, held: Sequence[tuple[int, Range]]
    ) -> Sequence[Range]:
        """Make messages part of a transaction. Return the ranges that the caller no longer held."""
        return await self._joined.join(self._dispatchers.of(*queue), transaction, held)

    async def end_transaction(self, marker: Marker) -> None:
        """Settle the messages that are part of a transaction, or release them. Durable when this returns."""
        await self._joined.end(marker)

    # --- workers --------------------------------------------------------------------------------------

    def session(self) -> WorkSession:
        """Return the session for a worker's new stream."""
        session = WorkSession(
            self._dispatchers,
            self._clock,
            self._is_redriven,
            lambda *asked: lacks_order(self._metadata.image, *asked),
            self.priorities.store_order,
        )
        self._sessions[session] = None
        return session

    async def _announce_redrives(self) -> None:
        """Tell workers of a group's first redrive at once, and not only at their next ping."""
        while True:
            seen = self._metadata.image
            for session in list(self._sessions):
                session.announce_redrives()
            await asyncio.sleep(ANNOUNCE_SECONDS)
            await self._metadata.wait(partial(is_not, seen))  # until the image is another one

    def _is_redriven(self, group: str, topic_id: bytes) -> bool:
        """Whether dead letters of a topic were redriven for the group."""
        image = self._metadata.image
        topic = image.topics.get(topic_id)
        if topic is None:
            return False
        letters_id = image.topic_ids.get(topic.name + DEAD_LETTERS)
        return letters_id is not None and group in image.topics[letters_id].queues

    def answer(self, question: Coordinate) -> Awaitable[Reply]:
        """Serve another broker's request to a queue coordinator, or a queue's leader, on this broker."""
        if question.group == FOR_LEADER:
            return self.growth.answer(question)
        return self._coordinators.answer(question)


def _without_lost(partition: Partition, ranges: Sequence[Range], leader_epoch: int | None) -> list[Range]:
    """Return the offsets that still have the records which they had in a leader epoch (rule 3)."""
    kept_end = partition.resumed_at(max((part.end for part in ranges), default=0), leader_epoch)
    return [Range(part.start, min(part.end, kept_end)) for part in ranges if part.start < kept_end]


def _check_reopenable(table: LeaseTable, records: OffsetSet) -> None:
    """Raise unless each of these records is stored as settled, or is going to run (rule Q10)."""
    if records.count_before(table.log_start):
        raise InvalidRequest(reason="retention has just deleted a message; repeat the redrive")
    settling = (part for step in table.changes.unstored_steps() for part in step.settled)
    if any(at in records for at in table.letters.offsets()) or any(
        any(records.within(*it)) for it in settling
    ):
        raise BrokerNotReady(reason="a message is still being settled")


def _receivable(table: LeaseTable, now: float) -> bool:
    """Whether a caller without a stream can get a message now. It gets only the first one of each key."""
    table.records.turn_to(None)
    return table.records.available(now) > 0
