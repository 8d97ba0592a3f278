"""One stream of a worker: its subscriptions to partitions, the outcomes that it sends, and its responses.

The worker grants credit in messages and in bytes. A partition's dispatcher says when the partition has
messages, and such partitions are served round-robin. Messages are leased (`worker_leases`) only when the
stream asks for its next response, so none waits in the broker for a slow worker.

`rpc/queues.py` passes the requests to a `WorkSession`, and sends what `take` returns.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, NamedTuple

from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError, NotLeader
from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.access.quotas import Hold
from millpond_broker.core.queues.leases import Answer, Settled, Settlement, Terms, Verdict
from millpond_broker.observe.logs import event
from millpond_broker.queues.dispatcher import Dispatcher
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.queues.worker_leases import CHUNK_BYTES, Credit, Leased, Leaser
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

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
    """The leader epoch that the worker knew; None if it does not say."""


class WorkMessage(NamedTuple):
    """One response on a worker's stream: leases, confirmed outcomes, and ended subscriptions."""

    leased: Sequence[Leased] = ()
    settled: Sequence[Settled] = ()
    ended: Sequence[tuple[int, MillpondError]] = ()
    """The handles of subscriptions that have ended, with the reasons."""
    pong: int = 0
    """The number of the last ping; 0: none has come since the last response."""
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
        leaser: Leaser,
        start: Start,
        *,
        may_dead_letter: bool,
    ) -> None:
        self.session = session
        self.handle = handle
        self.dispatcher = dispatcher
        self.partition = dispatcher.partition
        self.leaser = leaser
        self.worker = session.options.worker
        self.rate = session.options.terms.rate
        self._start = start
        self._may_dead_letter = may_dead_letter
        """Whether the worker could dead-letter messages when it subscribed. This applies if the worker is
        lost.
        """
        self.is_connected = False
        """Whether the lease table knows the worker, which has to wait until the table is loaded."""
        self.is_ready = False
        """Whether the partition is among those that the session serves next."""
        self.knows_redriven = False
        """Whether the worker has been notified that dead letters were redriven."""
        self._told_cancelled = OffsetSet()
        """The cancelled messages that the worker has been notified of."""

    @property
    def credit(self) -> int:
        return self.session.credit.messages

    def ready(self) -> int:
        if self._lacks_order:
            self.dispatcher.order_wanted.set()
            return 0
        if not self.is_connected:
            self._connect()
        return self.session.ready(self)

    def on_preloaded(self) -> None:
        """Go on after a wait for the disk. If this worker has no credit left, another may."""
        self.session.ready(self)
        self.dispatcher.wake()

    @property
    def _lacks_order(self) -> bool:
        order = self.session.options.terms.order
        return order != "none" and self.session.lacks_order(
            self.partition.topic_id, self.dispatcher.group, order
        )

    async def store_order(self) -> None:
        if self._lacks_order:
            order = self.session.options.terms.order
            await self.session.store_order(self.partition.topic_id, self.dispatcher.group, order)

    def _connect(self) -> None:
        """Add the worker to the lease table, which lets it reclaim what it holds."""
        table = self.dispatcher.table
        assert table is not None, "it has loaded its state"
        now = self.session.clock.monotonic()
        start = self._start
        begin = start.begin
        log = self.partition.log
        if log is not None:
            if begin is not None:
                begin = min(begin, log.log_end)
            elif table.is_new and table.has_letters:
                self._report_missed_messages(log.log_start - table.progress.head)
        terms = self.session.options.terms._replace(may_dead_letter=self._may_dead_letter)
        table.connect(self.worker, start.held, now, terms, begin=begin, redriven_only=start.redriven_only)
        self.is_connected = True
        self._start = Start()  # frees the list of what the worker held
        self.session.connected(self)

    def _report_missed_messages(self, messages: int) -> None:
        """Report messages that were deleted before the queue existed: retention cannot wait for a queue that
        it does not know (rule Q12).
        """
        if messages > 0:
            group = self.session.options.group
            name = str(self.partition.name)
            event(_log, logging.WARNING, "messages_missed", group=group, log=name, messages=messages)
            self.session.missed(self, messages)

    def settled(self, answer: Answer) -> None:
        assert isinstance(answer, Settled), "it settles, and nothing else"
        self.session.settled(answer)

    def cancelled(self, ticket: int, offset: int) -> None:
        table = self.dispatcher.table
        if table is None or offset in self._told_cancelled:
            return
        # Forget the messages that have been settled since, so that the set stays small.
        unsettled = (part for told in self._told_cancelled for part in table.changes.cancelled_in(told))
        self._told_cancelled = OffsetSet(unsettled)
        self._told_cancelled.add(offset, offset + 1)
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
        lacks_order: Callable[[bytes, str, str], bool],
        store_order: Callable[[bytes, str, str], Awaitable[None]],
    ) -> None:
        """`is_redriven`: whether dead letters of a topic were redriven for a group."""
        self.clock = clock
        self.admit: Callable[[bytes, str], None] = lambda _topic_id, _group: None
        """Raises Forbidden unless the caller may work on the topic for the group."""
        self.may_dead_letter: MayDeadLetter = lambda _topic_id, _is_needed: True
        self.lacks_order: Final = lacks_order
        self.store_order: Final = store_order
        self._dispatchers = dispatchers
        self._options: WorkerOptions | None = None
        self._is_redriven = is_redriven
        self._works: dict[int, PartitionWork] = {}
        """The subscriptions, by the handles that the worker has given them."""
        self._ready: deque[PartitionWork] = deque()
        """The subscriptions whose partitions may have messages, in the order in which they are served."""
        self._early: dict[int, list[Settlement]] = {}
        """Outcomes for partitions whose state is not loaded yet, by handle."""
        self.credit: Final = Credit()
        # These six are gathered for the next response; see `WorkMessage`.
        self._settled: list[Settled] = []
        self._ended: list[tuple[int, MillpondError]] = []
        self._pong = 0
        self._redriven: list[int] = []
        self._missed: list[tuple[int, int]] = []
        self._cancelled: list[tuple[int, int, int]] = []
        self._error: MillpondError | None = None
        self._input_ended = False
        self._is_done = False
        self.wake: Callable[[], None] = lambda: None
        """Called whenever `take` may have something new. Whoever serves the stream sets it."""
        self.hold: Final = Hold(lambda: self.wake())  # noqa: PLW0108 - `wake` is set later
        """While it is on, nothing is leased, because the caller has used up its quota for reading."""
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
        """Subscribe to a partition. If that fails, the next response has the subscription as ended."""
        if handle in self._works:
            raise InvalidRequest(reason=f"handle {handle} is in use")
        try:
            self.admit(topic_id, self.options.group)
            may_dead_letter = self.may_dead_letter(topic_id, False)
            dispatcher = self._dispatchers.of(self.options.group, topic_id, number)
            dispatcher.check_not_abandoned()
            if start.leader_epoch is not None and start.leader_epoch + 1 < dispatcher.leader_epoch:
                # This request may have been delayed while the worker took messages from another leader. It
                # would then report too little of what the worker holds (rule Q3).
                raise NotLeader(topic=dispatcher.partition.name.topic, partition=number)
        except MillpondError as error:
            self._ended.append((handle, error))
            self.wake()
            return
        leaser = Leaser(
            handle,
            self.options.worker,
            dispatcher,
            self.credit,
            unpacked=self._dispatchers.unpacked,
            clock=self.clock,
            # Other workers may fail on a lease without a record, if they have the batches of other leases.
            may_share_batches=self.options.terms.follows_order,
        )
        work = PartitionWork(self, handle, dispatcher, leaser, start, may_dead_letter=may_dead_letter)
        self._works[handle] = work
        dispatcher.join(work)

    def revoke(self) -> None:
        """Revoke all credit. The worker gets only what it grants from now on."""
        self.credit.messages = 0

    def grant(self, credit: int, credit_bytes: int = 0) -> None:
        """Add credit for this many messages. All credit ends after `credit_bytes`, unless that is 0."""
        self.credit.grant(credit, credit_bytes)
        now = self.clock.monotonic()
        for work in self._works.values():
            table = work.dispatcher.table
            if table is None or not work.is_connected:
                continue
            if table.records.available(now):
                self.ready(work)
        if self._ready:
            self.wake()

    def settle(self, handle: int, settlements: Iterable[Settlement]) -> None:
        """Apply outcomes in one partition. The `caller` of each is the worker's number for it."""
        work = self._works.get(handle)
        if work is None:
            return  # the worker is notified, or has been, that the partition is led elsewhere
        topic_id = work.partition.topic_id
        settlements = [
            with_dead_letter_right(outcome, topic_id, self.may_dead_letter) for outcome in settlements
        ]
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
        for numbered in settlements:
            # The caller becomes (subscription, number), by which the answer finds its way back. The tuple is
            # built directly because `_replace` is slow.
            settlement = Settlement((work, numbered.caller), *numbered[1:])
            if settlement.limit is not None:
                work.dispatcher.refund(settlement)
            table.settle(work.worker, settlement, now_ms)

    def hurry(self, interval_ms: int) -> None:
        """Store pending outcomes sooner, because the worker may be waiting for them; see
        `FlushTimer.hurry`.
        """
        for work in self._works.values():
            table = work.dispatcher.table
            if table is not None and table.changes.has_pending:
                work.dispatcher.hurry(interval_ms)

    def announce_redrives(self) -> None:
        """Tell the worker, once for each partition, that dead letters of its topic were redriven."""
        for work in list(self._works.values()):
            self._announce_redrive(work)

    def _announce_redrive(self, work: PartitionWork) -> None:
        if not work.knows_redriven and self._is_redriven(self.options.group, work.partition.topic_id):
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
                work.dispatcher.wake()  # so that the dispatcher disconnects its workers
                self._pong = 0  # a pong would confirm leases that another leader may have ended (rule Q2)
            elif not table.renew(work.worker, now):
                self._leave(work, BrokerNotReady(reason="the worker was silent for too long"))
        self.wake()

    def has_room(self) -> bool:
        """Whether the next request may be read."""
        unread = len(self._settled) + len(self._ended)
        if self._early:
            unread += sum(map(len, self._early.values()))
        return unread < UNREAD_MAX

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
        self.credit.messages = 0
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
        """Schedule a partition that may have messages.

        Return the credit that is left for it if each other scheduled partition takes one message.
        """
        if self.credit.messages <= 0:
            return 0
        if not work.is_ready:
            work.is_ready = True
            self._ready.append(work)
            self.wake()
        return max(0, self.credit.messages + 1 - len(self._ready))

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
        leased: list[Leased] = []
        if self._ready:
            leased = self._lease_from_ready_partitions()
        has_answers = self._settled or self._pong
        has_notices = self._ended or self._redriven or self._cancelled
        if not (leased or has_answers or has_notices):
            return None if self._input_ended else NOTHING
        message = WorkMessage(leased, self._settled, self._ended, self._pong, self._redriven, self._missed)
        credit = self.credit
        if credit.messages > 0 and credit.room_bytes <= 0:  # the worker has to grant anew (rule Q13)
            message = message._replace(returned=credit.messages)
            credit.messages = 0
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

    def _lease_from_ready_partitions(self) -> list[Leased]:
        """Serve each scheduled partition at most once, while there is credit and the response has room."""
        leased: list[Leased] = []
        if self.hold.is_on():
            return leased
        response_bytes = 0
        for _ in range(len(self._ready)):
            has_credit = self.credit.messages > 0 and self.credit.room_bytes > 0
            if not has_credit or response_bytes >= CHUNK_BYTES:
                break
            work = self._ready.popleft()
            work.is_ready = False
            if self._works.get(work.handle) is work:  # otherwise the subscription has ended meanwhile
                for of_partition in self._lease_from_partition(work):
                    leased.append(of_partition)
                    response_bytes += len(of_partition.batches)
        return leased

    def _lease_from_partition(self, work: PartitionWork) -> list[Leased]:
        """Lease messages of one partition, and schedule it again if it has more."""
        dispatcher = work.dispatcher
        table = dispatcher.table
        if table is None or not dispatcher.may_lease:
            dispatcher.wake()  # so that it disconnects its workers
            return []
        now = self.clock.monotonic()
        credit_before = self.credit.messages
        room = dispatcher.room(work, work.rate, now, self.options.weight)
        if room <= 0:
            return []
        if not table.records.available(now):
            table.records.look_ahead(now)
            return []
        if table.records.is_fair:  # the keys of other partitions must not wait for a whole credit
            room = min(room, max(1, credit_before // (len(self._ready) + 1)))
        try:
            leased = work.leaser.lease(
                table, room, now, partitions=len(self._works), on_preloaded=work.on_preloaded
            )
        except MillpondError as error:
            self.credit.messages = credit_before  # none of this partition's leases is sent
            self._leave(work, error)
            return []
        if leased:
            dispatcher.changed()
            if table.records.available(now):
                self.ready(work)
                dispatcher.wake()  # other workers may take the rest
        return leased


def with_dead_letter_right(
    settlement: Settlement, topic_id: bytes, may_dead_letter: MayDeadLetter
) -> Settlement:
    """Note in the settlement of a failure whether its caller may dead-letter messages."""
    if settlement.verdict not in (Verdict.NACK, Verdict.REJECT):
        return settlement
    return settlement._replace(may_dead_letter=may_dead_letter(topic_id, True))
