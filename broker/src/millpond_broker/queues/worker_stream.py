"""One stream of a worker: the messages that it leases, and their outcomes.

The worker grants credit in messages and in bytes. Partitions that have messages are served round-robin.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from millpond.wire.batch import Batch
from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError, NotLeader
from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.access.quotas import Hold
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Answer, Lease, Settled, Settlement, Terms, Verdict
from millpond_broker.observe.logs import event
from millpond_broker.queues.batches import LeasePayload, SentBatches
from millpond_broker.queues.dispatcher import Dispatcher, Dispatchers
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

CREDIT_MAX: Final = 10_000
"""The most credit, in messages. Credit beyond it is ignored."""
CHUNK_BYTES: Final = 1 << 20
"""How much is read from a partition at once."""
CREDIT_BYTES_MAX: Final = 16 << 20
"""The most credit in decoded bytes."""
KEPT_BYTES_MAX: Final = 4 << 20
"""The most decoded bytes of one partition's batches that a worker keeps for its next leases."""
SMALL_CREDIT: Final = 100
"""With less credit than this, one batch is read at a time."""
UNREAD_MAX: Final = 20_000
"""The limit for responses that the client has not read, plus outcomes that wait for a state to be loaded. At
the limit, reading of requests pauses.
"""


MayDeadLetter = Callable[[bytes, bool], bool]
"""Whether the caller may dead-letter messages of the topic with this id. The second argument says that a
message has failed, so that a refusal is logged.
"""


class WorkerOptions(NamedTuple):
    """A worker's group and id, and the options that it connects with."""

    group: str
    worker: str
    terms: Terms = Terms()
    weight: float = 0.0
    """The weight of the stream's priority; 0: the default."""


class Start(NamedTuple):
    """What a worker sends when it subscribes to a partition."""

    held: Sequence[tuple[int, Range]] = ()
    """The tickets and offsets of the messages that the worker already holds."""
    begin: int | None = None
    """The offset at which the group begins if it is new to the partition; None for the log start."""
    redriven_only: bool = False
    """From a dead-letter topic, take only the messages that were redriven."""
    leader_epoch: int | None = None
    """The one that the worker knew; None from older workers."""


class Leased(NamedTuple):
    """A lease to send to a worker, with the record batches that it needs for it."""

    handle: int
    lease: Lease
    batches: bytes
    ttl_ms: int = 0
    """The time after which messages of the queue have expired; 0: never."""
    is_fair: bool = False
    is_spent: bool = False
    """Whether the worker may drop its batches of the partition after this lease."""


class WorkMessage(NamedTuple):
    """One response on a worker's stream: leases, confirmed outcomes, and ended subscriptions."""

    leased: Sequence[Leased] = ()
    settled: Sequence[Settled] = ()
    ended: Sequence[tuple[int, MillpondError]] = ()
    pong: int = 0
    redriven: Sequence[int] = ()
    """Handles of partitions whose topic has dead letters that were redriven."""
    missed: Sequence[tuple[int, int]] = ()
    """Handles, with how many messages were removed before the first worker of the group came. This field is
    sent only together with other content.
    """
    cancelled: Sequence[tuple[int, int, int]] = ()
    """The handle, ticket and offset of each message that the worker is to stop."""
    returned: int = 0
    """Credit that is void, because the credit in bytes is used up."""


NOTHING: Final = WorkMessage()


class PartitionWork:
    """A worker's subscription to one partition. Implements `WorkerSubscription`."""

    def __init__(
        self,
        session: WorkSession,
        handle: int,
        dispatcher: Dispatcher,
        start: Start,
        *,
        may_dead_letter: bool,
    ) -> None:
        self.session = session
        self.may_dead_letter = may_dead_letter
        """Whether the worker could dead-letter messages when it subscribed. This applies if the worker is
        lost.
        """
        self.handle = handle
        self.dispatcher = dispatcher
        self.worker = session.options.worker
        self.rate = session.options.terms.rate
        self._start = start
        self.is_connected = False
        self.is_ready = False
        self.knows_redriven = False
        """Whether the worker has been notified that dead letters were redriven."""
        self._told = OffsetSet()
        """The cancelled messages that the worker has been notified of."""
        self.sent: Final = SentBatches(dispatcher.partition, dispatcher.note_lost)

    @property
    def credit(self) -> int:
        return self.session.credit

    def ready(self) -> int:
        if not self.is_connected:
            self._connect()
        return self.session.ready(self)

    def on_preloaded(self) -> None:
        """Go on after a wait for the disk. If this worker has no credit left, another may."""
        self.session.ready(self)
        self.dispatcher.look()

    def _connect(self) -> None:
        table = self.dispatcher.table
        options = self.session.options
        assert table is not None, "it has loaded its state"
        now, (held, begin, redriven_only, _) = self.session.clock.monotonic(), self._start
        log = self.dispatcher.partition.log
        if begin is not None and log is not None:
            begin = min(begin, log.log_end)
        elif log is not None and table.is_new and table.has_letters:
            self._report_missed_messages(log.log_start - table.progress.head)
        terms = options.terms._replace(may_dead_letter=self.may_dead_letter)
        table.connect(self.worker, held, now, terms, begin=begin, redriven_only=redriven_only)
        self.is_connected, self._start = True, Start()
        self.session.connected(self)

    def _report_missed_messages(self, messages: int) -> None:
        """Report messages that were deleted before the queue existed: retention cannot wait for a queue that
        it does not know (rule Q12).
        """
        if messages > 0:
            group = self.session.options.group
            name = str(self.dispatcher.partition.name)
            event(_log, logging.WARNING, "messages_missed", group=group, log=name, messages=messages)
            self.session.missed(self, messages)

    def settled(self, answer: Answer) -> None:
        assert isinstance(answer, Settled), "it settles, and nothing else"
        self.session.settled(answer)

    def cancelled(self, ticket: int, offset: int) -> None:
        if offset not in self._told and (table := self.dispatcher.table) is not None:
            self._told = OffsetSet(part for told in self._told for part in table.changes.cancelled_in(told))
            self._told.add(offset, offset + 1)
            self.session.cancelled(self, ticket, offset)

    def end(self, error: MillpondError) -> None:
        self.session.end(self, error)


class WorkSession:
    """The stream of one worker, as a session of `rpc.streams`."""

    def __init__(
        self,
        dispatchers: Dispatchers,
        clock: Clock,
        is_redriven: Callable[[str, bytes], bool],
    ) -> None:
        """`is_redriven`: whether dead letters of a topic were redriven for a group."""
        self.clock = clock
        self.admit: Callable[[bytes], None] | None = None
        """Raises Forbidden unless the caller may read the topic. None allows all topics."""
        self.may_dead_letter: MayDeadLetter = lambda _topic_id, _is_needed: True
        self._dispatchers = dispatchers
        self._options: WorkerOptions | None = None
        self._works: dict[int, PartitionWork] = {}
        self._ready: deque[PartitionWork] = deque()
        self._early: dict[int, list[Settlement]] = {}
        """Outcomes for partitions whose state is not loaded yet, by handle."""
        self.credit = 0
        """How many more messages the worker can take."""
        self._granted_bytes = 0
        """The bytes of the latest grant. 0: the worker counts none."""
        self._used_bytes = 0
        """The decoded bytes that were sent since."""
        self._settled: list[Settled] = []
        self._ended: list[tuple[int, MillpondError]] = []
        self._pong = 0
        self._is_redriven = is_redriven
        self._redriven: list[int] = []
        self._missed: list[tuple[int, int]] = []
        self._cancelled: list[tuple[int, int, int]] = []
        self._error: MillpondError | None = None
        self._input_ended = self._is_done = False
        self.wake: Callable[[], None] = lambda: None
        """Called whenever `take` may have something new. Whoever serves the stream sets it."""
        self.hold: Final = Hold(lambda: self.wake())  # noqa: PLW0108 - `wake` is set later
        self._has_room = asyncio.Event()

    @property
    def options(self) -> WorkerOptions:
        """The worker's identity and terms. Raises InvalidRequest before it has sent them."""
        if self._options is None:
            raise InvalidRequest(reason="the stream of a worker must begin with its name")
        return self._options

    # --- requests -------------------------------------------------------------------------------------

    def begin(self, options: WorkerOptions) -> None:
        """Accept the worker's identity and terms. Raises InvalidRequest."""
        if self._options is not None:
            raise InvalidRequest(reason="a worker may send its name only once")
        if not options.group or not options.worker:
            raise InvalidRequest(reason="a worker needs a group and an id")
        self._options = options

    def start(self, handle: int, topic_id: bytes, number: int, start: Start = Start()) -> None:  # noqa: B008 - it is immutable
        """Subscribe to a partition."""
        if handle in self._works:
            raise InvalidRequest(reason=f"handle {handle} is in use")
        try:
            if self.admit is not None:
                self.admit(topic_id)
            may_dead_letter = self.may_dead_letter(topic_id, False)
            dispatcher = self._dispatchers.of(self.options.group, topic_id, number)
            if (
                start.leader_epoch is not None
                and start.leader_epoch + 1 < dispatcher.leader.term.leader_epoch
            ):
                # It may have been delayed while the worker took messages from another leader (rule Q3).
                raise NotLeader(topic=dispatcher.partition.name.topic, partition=number)
        except MillpondError as error:
            self._ended.append((handle, error))
            self.wake()
            return
        work = self._works[handle] = PartitionWork(
            self, handle, dispatcher, start, may_dead_letter=may_dead_letter
        )
        dispatcher.join(work)

    def revoke(self) -> None:
        """Revoke all credit. The worker gets only what it grants from now on."""
        self.credit = 0

    def grant(self, credit: int, credit_bytes: int = 0) -> None:
        """Add credit for this many messages. All credit ends after `credit_bytes`, unless that is 0."""
        self._granted_bytes = min(credit_bytes, CREDIT_BYTES_MAX)
        self._used_bytes = 0
        self.credit = min(self.credit + credit, CREDIT_MAX)
        now = self.clock.monotonic()
        for work in self._works.values():
            table = work.dispatcher.table
            if work.is_connected and table is not None and table.records.available(now):
                self.ready(work)
        if self._ready:
            self.wake()

    def settle(self, handle: int, settlements: Iterable[Settlement]) -> None:
        """Apply outcomes in one partition. The `caller` of each is its number."""
        work = self._works.get(handle)
        if work is None:
            return  # the worker is notified, or has been, that the partition is led elsewhere
        topic_id = work.dispatcher.partition.topic_id
        settlements = [with_dead_letter_right(each, topic_id, self.may_dead_letter) for each in settlements]
        if not work.is_connected:
            self._early.setdefault(handle, []).extend(settlements)
            return
        self._settle(work, settlements)
        work.dispatcher.changed()

    def _settle(self, work: PartitionWork, settlements: Iterable[Settlement]) -> None:
        table = work.dispatcher.table
        now_ms = self.clock.now_ms()
        if table is None:
            return  # the dispatcher is ending: the worker is notified, and sends the outcomes again
        for each in settlements:
            named = Settlement((work, each.caller), *each[1:])
            table.settle(work.worker, work.dispatcher.parking(table, named) if each.limit else named, now_ms)

    def hurry(self, interval_ms: int) -> None:
        """Flush sooner, because the worker may be waiting for its outcomes to be stored; see
        `FlushTimer.hurry`.
        """
        for work in self._works.values():
            table = work.dispatcher.table
            if table is not None and table.changes.has_pending:
                work.dispatcher.flush_timer.hurry(interval_ms)

    def announce_redrives(self) -> None:
        """Tell the worker, once for each partition, that dead letters of its topic were redriven."""
        for work in list(self._works.values()):
            self._announce_redrive(work)

    def _announce_redrive(self, work: PartitionWork) -> None:
        if not work.knows_redriven and self._is_redriven(
            self.options.group, work.dispatcher.partition.topic_id
        ):
            work.knows_redriven = True
            self._redriven.append(work.handle)
            self.wake()

    def ping(self, number: int) -> None:
        """Answer a ping, which renews the leases of the messages that the worker holds."""
        self._pong = number
        now = self.clock.monotonic()
        self.announce_redrives()
        self._dispatchers.unpacked.trim(now)
        for work in list(self._works.values()):
            table = work.dispatcher.table
            if not work.is_connected or table is None:
                continue
            if not work.dispatcher.may_lease:
                work.dispatcher.look()  # so that the dispatcher disconnects its workers
            elif not table.renew(work.worker, now):
                self._leave(work, BrokerNotReady(reason="the worker was silent for too long"))
        self.wake()

    def has_room(self) -> bool:
        """Whether the next request may be read."""
        early = sum(map(len, self._early.values())) if self._early else 0
        return len(self._settled) + len(self._ended) + early < UNREAD_MAX

    async def room(self) -> None:
        """Wait until the next request may be read."""
        while not self.has_room():
            self._has_room.clear()
            await self._has_room.wait()

    def done(self) -> None:
        """Note that the worker is ending in an orderly way. The end of its input alone does not show that: a
        killed process closes its stream in the same way.
        """
        self._is_done = True

    def end_of_input(self) -> None:
        """Note that the worker has half-closed the stream, or that its connection is gone."""
        self.credit = 0
        self._input_ended = True
        self.wake()

    def fail(self, error: MillpondError) -> None:
        """End the stream with this error."""
        self._error = error
        self.wake()

    def close(self) -> None:
        """Leave all dispatchers after the stream has ended."""
        works = self._works
        self._works = {}
        for work in works.values():
            work.dispatcher.leave(work, is_done=self._is_done)
        self._dispatchers.unpacked.trim(self.clock.monotonic())

    # --- called by dispatchers ------------------------------------------------------------------------

    def connected(self, work: PartitionWork) -> None:
        """Apply the outcomes that arrived before the dispatcher had accepted the worker."""
        self._announce_redrive(work)
        self._settle(work, self._early.pop(work.handle, ()))
        self._has_room.set()

    def missed(self, work: PartitionWork, messages: int) -> None:
        """Note that this many messages were already deleted when the group first came to a partition."""
        self._missed.append((work.handle, messages))

    def ready(self, work: PartitionWork) -> int:
        """Schedule a partition that may have messages. Return the credit that other partitions leave for
        it.
        """
        if self.credit <= 0:
            return 0
        if not work.is_ready:
            work.is_ready = True
            self._ready.append(work)
            self.wake()
        return max(0, self.credit + 1 - len(self._ready))

    def settled(self, answer: Settled) -> None:
        """Queue the confirmation that outcomes are stored."""
        self._settled.append(answer)
        self.wake()

    def cancelled(self, work: PartitionWork, ticket: int, offset: int) -> None:
        """Queue the notice that a message was cancelled."""
        self._cancelled.append((work.handle, ticket, offset))
        self.wake()

    def end(self, work: PartitionWork, error: MillpondError) -> None:
        """End the subscription to a partition with this error."""
        if self._works.pop(work.handle, None) is not None:
            self._early.pop(work.handle, None)
            self._has_room.set()
            self._ended.append((work.handle, error))
            self.wake()

    def _leave(self, work: PartitionWork, error: MillpondError) -> None:
        """Drop a subscription. The worker has to subscribe again, and report what it holds."""
        self.end(work, error)
        work.dispatcher.leave(work)

    # --- answers --------------------------------------------------------------------------------------

    def take(self) -> WorkMessage | None:
        """Return the next message; NOTHING if there is none yet, and None at the end of the stream. Raises
        the error that ended it.
        """
        if self._error is not None:
            raise self._error
        leased = self._lease_from_ready_partitions() if self._ready else []
        if not (leased or self._settled or self._ended or self._pong or self._redriven or self._cancelled):
            return None if self._input_ended else NOTHING
        message = WorkMessage(leased, self._settled, self._ended, self._pong, self._redriven, self._missed)
        if self.credit > 0 and self._room_bytes <= 0:
            message = message._replace(returned=self.credit)
            self.credit = 0
        if self._cancelled:
            message = message._replace(cancelled=self._cancelled)
            self._cancelled = []
        if self._settled or self._ended:
            self._has_room.set()
        self._settled = []
        self._ended = []
        self._pong = 0
        self._redriven = []
        self._missed = []
        return message

    @property
    def _room_bytes(self) -> int:
        return self._granted_bytes - self._used_bytes if self._granted_bytes else CREDIT_BYTES_MAX

    def _lease_from_ready_partitions(self) -> list[Leased]:
        found: list[Leased] = []
        room_bytes = 0 if self.hold.is_on() else CHUNK_BYTES
        for _ in range(len(self._ready)):
            if self.credit <= 0 or room_bytes <= 0 or self._room_bytes <= 0:
                break
            work = self._ready.popleft()
            work.is_ready = False
            if self._works.get(work.handle) is work:
                taken = self._lease_from_partition(work)
                found += taken
                for each in taken:
                    room_bytes -= len(each.batches)
        return found

    def _lease_from_partition(self, work: PartitionWork) -> list[Leased]:
        """Lease messages of one partition, at most as many as one read returns."""
        table = work.dispatcher.table
        if table is None or not work.dispatcher.may_lease:
            work.dispatcher.look()
            return []
        now = self.clock.monotonic()
        credit = self.credit
        room = work.dispatcher.room(work, work.rate, now, self.options.weight)
        if room <= 0:
            return []
        if not table.records.available(now):
            table.records.look_ahead(now)
            return []
        if _is_fair(table):  # the keys of other partitions must not wait for a whole credit
            room = min(room, max(1, credit // (len(self._ready) + 1)))
        try:
            # Whole batches would bring the worker all that a filter rejects.
            found = (
                None
                if table.records.has_due(now) or table.filter_verdicts
                else self._lease_with_batches(work, table, room, now)
            )
            if found is None:
                found = self._lease_with_payload(work, table, room, now)
        except MillpondError as error:
            self.credit = credit  # none of these messages is sent
            self._leave(work, error)
            return []
        if found:
            work.dispatcher.changed()
            if table.records.available(now):
                self.ready(work)
                work.dispatcher.look()  # other workers may take the rest
        return found

    def _lease_with_batches(
        self, work: PartitionWork, table: LeaseTable, room: int, now: float
    ) -> list[Leased] | None:
        """Lease new messages in stored batches, which the worker keeps. None: they need a payload."""
        sent = work.sent
        first = table.next_offset
        batches = list[Batch]()
        size = 0
        end = sent.kept.end
        if not sent.kept.start <= first < end:
            if first < sent.whole_from:
                return None
            bytes_max = min(KEPT_BYTES_MAX, (self._granted_bytes or CREDIT_BYTES_MAX) // len(self._works))
            read_bytes = max(1, min(CHUNK_BYTES, bytes_max // 3)) if room >= SMALL_CREDIT else 1
            if not work.dispatcher.partition.is_cached(first, read_bytes, work.on_preloaded):
                return []
            batches, size = sent.read(table, read_bytes, bytes_max)
            if not batches or table.records.has_due(now):  # passing a loss may have left only redeliveries
                return None
            first = table.next_offset
            end = batches[-1].header.next_offset
        found: list[Leased] = []
        for lease in table.take(work.worker, room, now, end):
            data = b""
            if batches and not found:
                data = sent.send(first, batches)
                self._used_bytes += size
            assert sent.kept.start <= lease.records.start, "no redelivery is due"
            found.append(self._charge(work, table, lease, data, sent.sent_ms))
        return found

    def _lease_with_payload(
        self, work: PartitionWork, table: LeaseTable, room: int, now: float
    ) -> list[Leased]:
        """Lease messages from anywhere in the log. The first lease brings the records of all."""
        partition = work.dispatcher.partition
        unpacked = self._dispatchers.unpacked
        payload = LeasePayload(partition, unpacked, work.dispatcher.note_lost, now, self._room_bytes)
        found: list[Leased] = []
        # An older worker fails on a lease without a record, if it has the batches of other leases.
        may_share = self.options.terms.follows_order
        while room > 0 and not payload.is_full:
            if (due := table.records.first_due(now)) is None and not table.records.available(now):
                break
            if (
                end := payload.reach(table, table.next_offset if due is None else due, work.on_preloaded)
            ) is None:
                break
            if due is None:
                leases = table.take(work.worker, room, now, end)
            else:  # redriven dead letters go one by one
                due_lease = table.take_due(work.worker, 1 if table.is_closed else room, now, end)
                leases = [] if due_lease is None else [due_lease]
            if not leases:
                break
            for lease in leases:
                room -= lease.records.end - lease.records.start
                sent_ms = payload.add(lease.records)
                found.append(self._charge(work, table, lease, b"" if may_share else payload.pack(), sent_ms))
        table.records.look_ahead(now)
        if found:
            found[0] = found[0]._replace(batches=payload.pack()) if may_share else found[0]
            found[-1] = found[-1]._replace(is_spent=True)
            self._used_bytes += payload.size_bytes
            work.sent.forget()
        return found

    def _charge(
        self, work: PartitionWork, table: LeaseTable, lease: Lease, data: bytes, sent_ms: int
    ) -> Leased:
        messages = lease.records.end - lease.records.start
        self.credit -= messages
        work.dispatcher.charge_rate_limit(messages)
        work.dispatcher.counters.count_delivery(lease, self.clock.now_ms() - sent_ms)
        ttl_ms = table.settings.ttl_ms if table.has_letters else None  # dead letters do not expire
        return Leased(work.handle, lease, data, ttl_ms or 0, _is_fair(table))


def _is_fair(table: LeaseTable) -> bool:
    return bool(table.records.key_source) and not table.is_in_order


def with_dead_letter_right(
    settlement: Settlement, topic_id: bytes, may_dead_letter: MayDeadLetter
) -> Settlement:
    """Note in the settlement of a failure whether its caller may dead-letter messages."""
    if settlement.verdict not in (Verdict.NACK, Verdict.REJECT):
        return settlement
    return settlement._replace(may_dead_letter=may_dead_letter(topic_id, True))
