"""The transaction coordinators, and the broker's entry point to them (rules 20 and 22).

The coordinator of a transactional id leads partition `murmur3(id) % 16` of `__transactions`. The producer ids
that it assigns have the same remainder, so a broker that finds a transaction knows which coordinator to ask.

`features` runs `Transactions`, and `rpc.transactions` passes clients' requests to it. The decisions are in
`core.transactions.machine`. After each, the coordinator *announces* the outcome to the transaction's
participants: its partitions, groups and queues.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final

from millpond.wire.errors import BrokerNotReady, MillpondError, UnknownPartition
from millpond.wire.partitioner import partition_for
from millpond_broker.coordinators.host import MachineHost
from millpond_broker.coordinators.topic import Coordinators
from millpond_broker.coordinators.transaction_inquiry import TransactionInquiry
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.cluster.internal_topics import GROUPS, SCHEDULED, TRANSACTIONS
from millpond_broker.core.groups.requests import EndStaged
from millpond_broker.core.leadership import Leadership, latest_leadership, leadership_of
from millpond_broker.core.metadata.image import PRIMARY, ClusterRole
from millpond_broker.core.metadata.replicas import running
from millpond_broker.core.metadata.results import Refused
from millpond_broker.core.storage.producer_state import ActiveProducer
from millpond_broker.core.transactions import messages as m
from millpond_broker.core.transactions import requests as r
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.core.transactions.machine import LeadershipOf, TransactionMachine
from millpond_broker.core.transactions.state import Decision, Part
from millpond_broker.groups.coordinator import Groups
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.peers.control_messages import Coordinated, Reply, Transact
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.peers.port import PeerStreams
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import ClusterClock
from millpond_broker.ticks import next_tick
from millpond_broker.transactions.commit_gate import CommitGate
from millpond_broker.transactions.markers import EndMessages, Marker, Markers, decode_markers
from millpond_broker.transactions.open_transactions import OpenTransactions

TELL_SECONDS_MAX: Final = 3.0
"""How long a commit waits, after the decision, for all partitions to get their markers. A partition without a
leader delays it no longer than this, and gets its marker later.
"""
POLL_SECONDS_MAX: Final = 1.0
"""How long a producer that takes over an id waits until the previous holder's transaction no longer blocks
consumers.
"""
MARKER_BACKOFF: Final = Backoff((0.02, 0.05, 0.1, 0.2, 0.5, 1.0))
"""The pauses before markers are sent again. While a caller waits for the markers, the pause does not grow."""
LIST_BACKOFF: Final = Backoff.fixed(0.02)
"""The pause after a failure to list the outcomes that have not been announced."""
ANNOUNCED_POLL_SECONDS: Final = 0.02
"""The time between two checks of whether a commit that a caller waits for has been announced."""
STORE_SECONDS: Final = 1.0
"""How often the coordinator stores which outcomes all participants have received. Usually the next
transaction that ends stores that with its own events.
"""
TOLD_MAX: Final = 500
"""The most transactions in one `Told` event."""
FORGET_SECONDS: Final = 600.0
"""The time between two checks for unused transactional ids."""
EXPIRE_SECONDS: Final = 2.0
"""The time between two checks for delegated transactions that have timed out."""
IDLE_MS_MAX: Final = 7 * 24 * 3_600_000
"""How long an unused transactional id is kept."""
ASK_SECONDS_MAX: Final = 3.0
INQUIRE_SECONDS_MAX: Final = 2.0
"""How long an inquiry waits for markers to be written: less than its sender waits for the answer."""
NotifyGroup = Callable[[str, Decision], Awaitable[bool]]
"""Sends an outcome to a consumer group, and returns whether the group has it."""
PRODUCER_ID_BITS: Final = 58
"""How many bits of a producer id are random. The rest selects the id's partition of `__transactions`."""


class TransactionCoordinator:
    """Serves the transactional ids of one partition of `__transactions`. `run` ends with the leadership."""

    def __init__(
        self,
        partition: Partition,
        markers: Markers,
        clock: ClusterClock,
        *,
        has_lease: Callable[[], bool],
        feature_level: Callable[[], int],
        has_ended: Callable[[int], asyncio.Task[None]],
        tell_group: NotifyGroup,
        leadership: Callable[[], Leadership] = Leadership,
        leadership_of: LeadershipOf = lambda _topic_id, _number: None,
        role: Callable[[], ClusterRole] = lambda: PRIMARY,
    ) -> None:
        """`has_ended`: called with a producer that may have left a transaction open in unknown partitions;
        its task is done when all brokers have checked. `tell_group`: sends an outcome to a consumer group,
        and returns whether the group has it.
        """
        batch_bytes_max = partition.options.limits.batch_bytes_max
        self._machine = TransactionMachine(batch_bytes_max, leadership, leadership_of)
        self.host: Final = MachineHost(
            partition,
            self._machine,
            clock=clock,
            has_lease=has_lease,
            feature_level=feature_level,
            on_effects=self._apply_effects,
        )
        self._clock = clock
        self._markers = markers
        self._role = role
        self._gate = CommitGate()
        self._has_ended = has_ended
        self._tell_group = tell_group
        self._tasks: asyncio.TaskGroup | None = None
        self._announcing: dict[Transaction, asyncio.Future[None]] = {}
        """Ended transactions whose partitions or groups still have to be told the outcome."""
        self._lacking: dict[Transaction, set[bytes]] = {}
        """For the transactions in `_announcing` whose groups all know the outcome: the ids of the topics that
        still lack a marker.
        """
        self._told: dict[Transaction, None] = {}
        """Transactions whose outcome all participants know. This is stored when the next transaction ends."""
        self._checks: dict[int, asyncio.Task[None]] = {}
        """By producer id: the task in which brokers check what the producer has left open."""
        self._used: dict[str, None] = {}
        """The transactional ids that were used since the last check for idle ids. They are kept, even if a
        jump of the clock makes them seem old.
        """
        self._asked: dict[Transaction, None] = {}
        """Open transactions that a partition has asked about, such as its new leader. When one of them ends,
        the answer to its producer waits until all in-sync replicas have the markers (rule 20).
        """

    async def run(self) -> None:
        """Serve until the leadership ends."""
        await self.host.run(self._serve)

    async def _serve(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            try:
                for decision in await self._unannounced_decisions():
                    self._tell(decision)
                tasks.create_task(self._forget_idle_ids(), name="retention")
                while True:
                    await asyncio.sleep(STORE_SECONDS)
                    untold = self._machine.state.untold
                    self._asked = {one: None for one in self._asked if one in untold or self._is_open(one)}
                    with suppress(MillpondError):  # tried again later
                        while (told := self._next_announced()).transactions:
                            await self._ask(told)
                            await asyncio.sleep(0)
            finally:
                self._tasks = None  # the group accepts no more tasks
                self._gate.open()

    async def _unannounced_decisions(self) -> tuple[Decision, ...]:
        """Return the transactions that an earlier coordinator ended, but whose outcome a participant may
        lack.
        """
        while True:
            try:
                found: tuple[Decision, ...] = await self._ask(r.ListUnannounced())
            except MillpondError:  # such as no lease; if another broker leads, the host cancels this
                await asyncio.sleep(LIST_BACKOFF.fixed_s)
            else:
                return found

    async def _forget_idle_ids(self) -> None:
        while True:
            await asyncio.sleep(FORGET_SECONDS)
            used = frozenset(self._used)
            self._used = {}
            with suppress(MillpondError):  # the next check finds the ids again
                await self._ask(r.ForgetIdleIds(self._clock.calendar_ms(IDLE_MS_MAX), used))

    async def _ask(self, request: object) -> Any:
        return await self.host.ask(request)

    # --- requests -------------------------------------------------------------------------------------

    async def take(self, request: r.Take) -> Transaction:
        """Claim a transactional id, fencing its previous producer, and return the first transaction."""
        self._used[request.name] = None
        return await self._ask_and_await_check(request)

    async def abort(self, request: r.Abort) -> None:
        """Abort the open transaction of a transactional id for an administrator, without fencing its
        producer.
        """
        await self._ask_and_await_check(request)

    async def _ask_and_await_check(self, request: r.Take | r.Delegate | r.Abort) -> Transaction:
        """Serve a request that aborts an id's open transaction. Then wait up to POLL_SECONDS_MAX until that
        transaction no longer blocks consumers.
        """
        holder = self._machine.state.holders.get(request.name)
        left_open = None if holder is None else holder.transaction
        following: Transaction = await self._ask(request)
        if left_open is None:
            return following
        if (check := self._checks.get(left_open.producer_id)) is not None:
            await asyncio.wait([check], timeout=POLL_SECONDS_MAX)
        return following

    async def end(self, request: r.End) -> Transaction | None:
        """Commit or abort a transaction, and return the next one (None if another producer has claimed the
        id). Waits up to TELL_SECONDS_MAX for markers that are not written directly on this broker.
        """
        self._used[request.name] = None
        if request.is_committed:
            if _has_scheduled(request.written):
                await self._wait_for_earlier_schedules(request)
            await self._gate.enter(request.name)
            if self._is_open(request.transaction):  # otherwise it asks again for an outcome that is decided
                self._role().check_writable()
        following: Transaction | None = await self._ask(request._replace(told=self._next_announced()))
        await self._wait_for_markers(request.transaction)
        return following

    async def _wait_for_earlier_schedules(self, request: r.End) -> None:
        """Wait until `__scheduled` has the markers of what this transactional id has committed under other
        producer ids. Raises BrokerNotReady.

        `__scheduled` keeps the order of transactions only within one producer id (rule S4).
        """
        self.host.check_serving()
        earlier = [
            decision.transaction
            for decision in self._machine.state.untold.values()
            if decision.name == request.name and decision.is_committed
            if decision.transaction.producer_id != request.transaction.producer_id
            if _has_scheduled(decision.written)
        ]
        try:
            async with asyncio.timeout(TELL_SECONDS_MAX):
                while not all(self._is_announced(each, {SCHEDULED.topic_id}) for each in earlier):  # noqa: ASYNC110 - commits pay for no event
                    await asyncio.sleep(ANNOUNCED_POLL_SECONDS)
        except TimeoutError:
            raise BrokerNotReady(reason="an earlier commit has not reached its scheduled messages") from None

    async def _wait_for_markers(self, transaction: Transaction) -> None:
        """Wait up to TELL_SECONDS_MAX until an outcome is announced. Markers that were written locally need
        no wait.
        """
        if (telling := self._announcing.get(transaction)) is not None:
            await asyncio.wait([telling], timeout=TELL_SECONDS_MAX)

    async def delegate(self, request: r.Delegate) -> Transaction:
        """Claim a transactional id for a gateway's client, and return the client's identity."""
        self._used[request.name] = None
        holder = self._machine.state.holders.get(request.name)
        left_open = None if holder is None else holder.transaction
        identity = await self._ask_and_await_check(request)
        if left_open is not None:
            await self._wait_for_markers(left_open)
        return identity

    async def add(self, request: r.Add) -> r.Current:
        """Add partitions and groups to a delegated producer's transaction, or check that it has them. Return
        the transaction.
        """
        self._used[request.name] = None
        current: r.Current = await self._ask(request)
        return current

    async def finish(self, request: r.Finish) -> None:
        """Commit or abort a delegated producer's transaction. Waits for markers as `end` does."""
        self._used[request.name] = None
        if request.is_committed:
            await self._gate.enter(request.name)
            holder = self._machine.state.holders.get(request.name)
            if holder is not None and holder.contents.is_open:
                self._role().check_writable()
        await self._wait_for_markers(await self._ask(request._replace(told=self._next_announced())))

    async def hold_commits(self, holder: int, seconds: float, topic_ids: set[bytes]) -> tuple[int, int]:
        """Delay commits for `seconds`, and wait until all participants have the earlier ones (rule 60).
        Raises BrokerNotReady, and as `CommitGate.hold`.

        Return the leader epoch, and the number of commits in it. If there are `topic_ids`, the partitions and
        queues of other topics are not waited for.
        """
        passed = self._gate.passed
        partition = self.host.partition
        self._gate.hold(holder, seconds)
        try:
            async with asyncio.timeout(TELL_SECONDS_MAX):
                for decision in await self._ask(r.ListUnannounced()):
                    while decision.is_committed and not self._is_announced(decision.transaction, topic_ids):  # noqa: ASYNC110 - commits pay for no event
                        await asyncio.sleep(ANNOUNCED_POLL_SECONDS)
                await partition.confirm_leadership()  # a successor would know of no hold
        except TimeoutError:
            raise BrokerNotReady(reason="a commit has not reached all its partitions and groups") from None
        self.host.check_serving()
        return self.host.leader.config.leader_epoch, passed

    def _is_announced(self, transaction: Transaction, topic_ids: set[bytes]) -> bool:
        """Whether all participants know a transaction's outcome. With `topic_ids`, only its groups, those
        topics and `__scheduled` count.
        """
        if topic_ids and (lacking := self._lacking.get(transaction)):
            return lacking.isdisjoint(topic_ids) and SCHEDULED.topic_id not in lacking
        return transaction in self._told or transaction not in self._machine.state.untold

    def open_delegated(self) -> Sequence[Transaction]:
        """Return the open transactions of delegated producers."""
        return [
            holder.transaction for holder in self._machine.state.holders.values() if holder.contents.is_open
        ]

    async def list(self) -> Sequence[r.Listed]:
        """Return the transactional ids of this coordinator."""
        found: Sequence[r.Listed] = await self._ask(r.List())
        return found

    async def inquire(self, request: r.Inquire) -> Sequence[r.Outcome]:
        """Return the outcome of each transaction that a participant still has open. For committed ones, first
        wait up to INQUIRE_SECONDS_MAX until the asking partitions have their markers.
        """
        # Read the decisions at the instant the request is decided. By the time of the reply, the state may
        # have later decisions, which are not stored yet, or are aborts.
        decisions = [self._machine.state.untold.get(each.transaction) for each in request.inquiries]
        for inquiry in request.inquiries:
            if not inquiry.group and self._is_open(inquiry.transaction):
                self._asked[inquiry.transaction] = None
        inquiries = [*map(self._excuse_if_delayed, request.inquiries)]
        request = request._replace(inquiries=inquiries)
        if self._role().is_read_only:  # no commit can follow (rule M1)
            request = request._replace(abort_reason="the cluster has stopped taking writes")
        outcomes: Sequence[r.Outcome] = await self._ask(request)
        left: list[Marker] = []
        metadata_version = 0
        for inquiry, outcome, decision in zip(request.inquiries, outcomes, decisions, strict=True):
            if outcome is r.Outcome.OPEN and decision is not None and not inquiry.group:
                assert decision.is_committed, "what has ended otherwise is not called open"
                place = bytes.fromhex(inquiry.topic_id), inquiry.partition
                left.append(Marker(*place, inquiry.transaction, is_committed=True))
                metadata_version = max(metadata_version, decision.metadata_version)
        with suppress(TimeoutError):
            async with asyncio.timeout(INQUIRE_SECONDS_MAX):
                while True:
                    left = await self._markers.write(left, metadata_version)
                    if not left:
                        break
                    await asyncio.sleep(MARKER_BACKOFF.first_s)
        return outcomes

    def _excuse_if_delayed(self, inquiry: r.Inquiry) -> r.Inquiry:
        """Keep an inquiry from aborting a transaction whose commit waits for a backup."""
        name = self._machine.state.names.get(inquiry.transaction.producer_id, "")
        return inquiry._replace(open_ms=0, is_abandoned=False) if self._gate.delays(name) else inquiry

    def _is_open(self, transaction: Transaction) -> bool:
        name = self._machine.state.names.get(transaction.producer_id)
        return name is not None and self._machine.state.holders[name].transaction == transaction

    # --- announcing outcomes --------------------------------------------------------------------------

    def _apply_effects(self, effects: Sequence[object]) -> None:
        """Act on the effects of a committed request: a `Transaction` that a fenced producer may have left
        open, or a `Decision` to announce.
        """
        for effect in effects:
            if isinstance(effect, Transaction):
                self._start_check_on_brokers(effect.producer_id)
            elif isinstance(effect, Decision) and self._tasks is not None:  # else `_serve` finds the decision
                self._tell(effect)

    def _start_check_on_brokers(self, producer_id: int) -> None:
        self._checks[producer_id] = check = self._has_ended(producer_id)

        def forget_check(_done: object) -> None:
            if self._checks.get(producer_id) is check:
                del self._checks[producer_id]

        check.add_done_callback(forget_check)

    def _tell(self, decision: Decision) -> None:
        """Announce an outcome: at once if this broker can write all markers itself, and otherwise in a
        task.
        """
        if decision.transaction in self._announcing:
            return
        # The cluster has aborted the transaction, and only the producer knew its partitions. So every broker
        # checks its own.
        if decision.reason:
            self._start_check_on_brokers(decision.transaction.producer_id)
        markers = self._markers.of(decision)
        if not decision.groups and decision.transaction not in self._asked:
            told = _MarkerCountdown(len(markers), partial(self._on_markers_written, decision))
            if self._markers.try_write_locally(markers, told):
                return
        self._announce_later(decision)

    def _on_markers_written(self, decision: Decision, has_failed: bool) -> None:
        """Note that a transaction's markers are replicated in all partitions, or retry if `has_failed`."""
        if not has_failed:
            self._told[decision.transaction] = None
        elif self._tasks is not None:  # else the next coordinator finds the decision
            self._announce_later(decision)

    def _announce_later(self, decision: Decision) -> None:
        assert self._tasks is not None, "it serves"
        self._announcing[decision.transaction] = asyncio.get_running_loop().create_future()
        self._tasks.create_task(self._announce_to_all(decision), name="markers")

    async def _announce_to_all(self, decision: Decision) -> None:
        """Send an outcome to its partitions, queues and groups, again and again until all have it."""
        left = self._markers.of(decision)
        groups = decision.groups
        failures = 0
        while True:
            left, told = await asyncio.gather(
                self._markers.write(left, decision.metadata_version),
                asyncio.gather(*(self._tell_group(group, decision) for group in groups)),
            )
            groups = tuple(group for group, knows in zip(groups, told, strict=True) if not knows)
            if not (left or groups):
                break
            if not groups:
                self._lacking[decision.transaction] = {marker.topic_id for marker in left}
            await asyncio.sleep(MARKER_BACKOFF.pause_s(failures))
            failures += 1
        self._told[decision.transaction] = None
        self._lacking.pop(decision.transaction, None)
        self._announcing.pop(decision.transaction).set_result(None)

    def _next_announced(self) -> r.Told:
        """Return up to TOLD_MAX transactions whose participants all know the outcome, so that this can be
        stored.
        """
        untold = self._machine.state.untold
        self._told = {transaction: None for transaction in self._told if transaction in untold}
        return r.Told(tuple(islice(self._told, TOLD_MAX)))


class _MarkerCountdown:
    """Counts the acknowledgements of one transaction's markers, and calls back after the last."""

    def __init__(self, markers: int, over: Callable[[bool], None]) -> None:
        """`over`: called after the last marker, with whether any of them has failed."""
        self._left = markers
        self._over = over
        self._has_failed = False

    def settle(self, error: MillpondError | None) -> None:
        self._has_failed |= error is not None
        self._left -= 1
        if not self._left:
            self._over(self._has_failed)


class Transactions:
    """The broker's entry point for transactions: runs coordinators, writes markers, and answers peers."""

    def __init__(
        self,
        partitions: ReplicaManager,
        metadata: Proposing,
        clock: ClusterClock,
        *,
        broker_id: int,
        new_id: Callable[[], bytes],
        streams: PeerStreams | None,
        address_of: Callable[[int], str | None],
        groups: Groups,
        end_messages: EndMessages,
    ) -> None:
        """`streams` is None if there are no other brokers."""
        self._groups = groups
        groups.ask_about = self.ask_coordinators
        self._partitions = partitions
        self._metadata = metadata
        self._broker_id = broker_id
        self._new_id = new_id
        self._others = OtherBrokers(streams, address_of)
        self._markers = Markers(
            metadata, partitions, self._others, broker_id=broker_id, end_messages=end_messages
        )
        self.open = OpenTransactions(partitions, clock, self.ask_coordinators)
        """The transactions that are open in partitions that this broker leads."""
        self._delegated = TransactionInquiry(clock, self.ask_coordinators)
        self._tasks: asyncio.TaskGroup | None = None

        def start(partition: Partition) -> TransactionCoordinator:
            leader_epoch = partition.leading()[1].config.leader_epoch
            return TransactionCoordinator(
                partition,
                self._markers,
                clock,
                has_lease=partitions.has_lease,
                feature_level=lambda: metadata.image.feature_level,
                has_ended=self._has_ended,
                tell_group=self._tell_group,
                leadership=lambda: leadership_of(metadata.image, *partition.key, leader_epoch),
                leadership_of=lambda topic_id, number: latest_leadership(metadata.image, topic_id, number),
                role=lambda: metadata.image.role,
            )

        self._coordinators = Coordinators(TRANSACTIONS, partitions, metadata, start, broker_id)

    async def run(self) -> None:
        """Run the coordinators, the marker writer and the scan for open transactions, until cancelled."""
        try:
            async with asyncio.TaskGroup() as self._tasks:
                self._tasks.create_task(self._markers.run(), name="markers")
                self._tasks.create_task(self._coordinators.run(), name="coordinators of transactions")
                self._tasks.create_task(self.open.run(), name="open transactions")
                self._tasks.create_task(self._expire_delegated(), name="time-outs of delegated transactions")
        finally:
            await self._others.close()

    async def _expire_delegated(self) -> None:
        """Ask about delegated transactions as a partition does, so that empty ones time out too."""
        while True:
            await next_tick(EXPIRE_SECONDS)
            with suppress(MillpondError):  # a coordinator is loading
                found = [
                    each for coordinator in self._coordinators.here() for each in coordinator.open_delegated()
                ]
                await self._delegated.find_aborted(r.Inquiry(each, 0) for each in found)

    # --- producers and administrators -----------------------------------------------------------------

    def new_producer_id(self, name: str) -> int:
        """Return a new, unique producer id for a transactional id."""
        return self._new_producer_id(partition_for(name.encode(), TRANSACTIONS.partitions))

    def _new_producer_id(self, number: int) -> int:
        """Return a random producer id whose remainder is `number`, the partition of its coordinator."""
        drawn = int.from_bytes(self._new_id(), "big") % (1 << PRODUCER_ID_BITS)
        return drawn * TRANSACTIONS.partitions + number

    def of(self, name: str) -> TransactionCoordinator:
        """Return the coordinator of a transactional id. Raises as `Coordinators.of`, and BrokerNotReady."""
        return self._coordinators.of(name)

    async def hold_commits(
        self, number: int, holder: int, seconds: float, topic_ids: set[bytes]
    ) -> tuple[int, int]:
        """Call `hold_commits` of a partition's coordinator. Also raises as `Coordinators.at`."""
        if number >= TRANSACTIONS.partitions:
            raise UnknownPartition(
                topic=TRANSACTIONS.name, partition=number, partitions=TRANSACTIONS.partitions
            )
        return await self._coordinators.at(number).hold_commits(holder, seconds, topic_ids)

    async def list(self, partitions: Collection[int] = ()) -> list[r.Listed]:
        """List the transactional ids of the coordinators that `Coordinators.here` finds. Raises as that
        does.
        """
        coordinators = self._coordinators.here(partitions)
        return [listed for coordinator in coordinators for listed in await coordinator.list()]

    async def acknowledged(
        self, topic_id: bytes, number: int, transaction: Transaction, records: int
    ) -> None:
        """Wait until a partition has acknowledged this many records of a transaction, or the transaction has
        ended there. Raises NotLeader if another broker leads the partition.
        """
        await self.open.acknowledged(self._partitions.find(topic_id, number), transaction, records)

    def has_topics(self, topic_ids: Sequence[bytes]) -> bool:
        """Whether all of these topics exist, as far as this broker knows."""
        return all(topic_id in self._metadata.image.topics for topic_id in topic_ids)

    def may_have_lost(self, topic_id: bytes, number: int, leader_epoch: int) -> bool:
        """Whether a partition may lack records that it has acknowledged in this leader epoch."""
        image = self._metadata.image
        leadership = latest_leadership(image, topic_id, number)
        return leadership is not None and leader_epoch < leadership.loss_epoch

    def producers(self, topic_id: bytes, number: int) -> Sequence[ActiveProducer]:
        """Return the producers that a partition remembers. Raises NotLeader if another broker leads it."""
        return self._partitions.find(topic_id, number).leading()[0].producers.describe()

    def check_sure(self, topic_id: bytes, number: int) -> None:
        """Raise BrokerNotReady while a new leader does not know the partition's last stable offset."""
        self.open.check_sure(self._partitions.find(topic_id, number))

    # --- other brokers --------------------------------------------------------------------------------

    async def answer(self, question: Transact) -> Reply:
        """Answer another broker's request about transactions. Errors are returned in the reply."""
        try:
            async with asyncio.timeout(ASK_SECONDS_MAX):
                return Coordinated(m.CODEC.encode(await self._answer(m.CODEC.decode(question.request))))
        except MillpondError as error:
            return Coordinated(b"", Refused.of(error))
        except TimeoutError:  # the other broker asks again
            return Coordinated(b"", Refused.of(BrokerNotReady(reason="the replicas did not answer in time")))

    async def _answer(self, message: Any) -> Any:
        match message:
            case m.WriteMarkers():
                return m.MarkersWritten(tuple(await self._markers.mark(decode_markers(message))))
            case m.CheckOpenTransactions():
                await self.open.has_ended(message.producer_ids)
                return m.Done()
            case m.GroupTransactionEnded(group, producer_id, epoch, is_committed):
                await self._groups.ask(group, EndStaged(group, Transaction(producer_id, epoch), is_committed))
                return m.Done()
        assert isinstance(message, m.AskOutcomes), "there are four kinds of questions"
        inquiries = [
            r.Inquiry(Transaction(producer_id, epoch), *others)
            for producer_id, epoch, *others in zip(*message, strict=True)
        ]
        return m.Outcomes(tuple(await self._inquire(inquiries)))

    async def _inquire(self, inquiries: Sequence[r.Inquiry]) -> Sequence[r.Outcome]:
        """Ask a coordinator on this broker. All inquiries concern the same partition of `__transactions`."""
        number = inquiries[0].transaction.producer_id % TRANSACTIONS.partitions
        new_ids = [self._new_producer_id(number) for _ in inquiries]
        return await self._coordinators.at(number).inquire(r.Inquire(inquiries, new_ids))

    async def ask_coordinators(self, inquiries: Sequence[r.Inquiry]) -> Sequence[r.Outcome | None]:
        """Ask the coordinator of each transaction for its outcome, on whichever broker it is. The result is
        None where the coordinator did not answer.
        """
        by_number: dict[int, list[int]] = {}
        for position, inquiry in enumerate(inquiries):
            number = inquiry.transaction.producer_id % TRANSACTIONS.partitions
            by_number.setdefault(number, []).append(position)
        found: list[r.Outcome | None] = [None] * len(inquiries)

        async def ask(number: int, positions: Sequence[int]) -> None:
            asked = [inquiries[position] for position in positions]
            with suppress(MillpondError, TimeoutError):  # the inquiries are repeated later
                async with asyncio.timeout(ASK_SECONDS_MAX):
                    outcomes = await self._ask_coordinator(number, asked)
                for position, outcome in zip(positions, outcomes, strict=True):
                    found[position] = outcome

        await asyncio.gather(*(ask(number, positions) for number, positions in by_number.items()))
        return found

    async def _ask_coordinator(self, number: int, inquiries: Sequence[r.Inquiry]) -> Sequence[r.Outcome]:
        topic = self._metadata.image.topics.get(TRANSACTIONS.topic_id)
        leader = self._broker_id if topic is None else topic.partitions[number].leader
        if leader is None:
            raise BrokerNotReady(reason="the coordinator of transactions has no leader now")
        if leader == self._broker_id:
            return await self._inquire(inquiries)
        transactions, open_ms, *others = zip(*inquiries, strict=True)
        producer_ids, epochs = zip(*transactions, strict=True)
        request = m.CODEC.encode(m.AskOutcomes(producer_ids, epochs, open_ms, *others))
        reply = m.CODEC.decode(await self._others.ask(leader, Transact(request)))
        assert isinstance(reply, m.Outcomes), "the answer to an inquiry"
        return [r.Outcome(outcome) for outcome in reply.outcomes]

    async def _tell_group(self, group: str, decision: Decision) -> bool:
        """Send an outcome to a consumer group's coordinator, and return whether the group has it."""
        topic = self._metadata.image.topics.get(GROUPS.topic_id)
        if topic is None:
            return True  # there are no groups
        leader = topic.partitions[partition_for(group.encode(), GROUPS.partitions)].leader
        message = m.GroupTransactionEnded(group, *decision.transaction, decision.is_committed)
        try:
            async with asyncio.timeout(ASK_SECONDS_MAX):
                if leader == self._broker_id:
                    await self._answer(message)
                elif leader is not None:
                    await self._others.ask(leader, Transact(m.CODEC.encode(message)))
        except (MillpondError, TimeoutError):
            return False  # the caller retries
        return leader is not None

    def _has_ended(self, producer_id: int) -> asyncio.Task[None]:
        """Make all brokers ask about this producer's open transactions. A broker that misses the request asks
        later by itself.
        """
        assert self._tasks is not None, "it runs"
        return self._tasks.create_task(self._check_on_all_brokers(producer_id), name=f"look at {producer_id}")

    async def _check_on_all_brokers(self, producer_id: int) -> None:
        request = Transact(m.CODEC.encode(m.CheckOpenTransactions((producer_id,))))
        others = sorted(running(self._metadata.image) - {self._broker_id})
        await asyncio.gather(
            self.open.has_ended([producer_id]), *(self._tell(broker_id, request) for broker_id in others)
        )

    async def _tell(self, broker_id: int, request: Transact) -> None:
        with suppress(MillpondError, TimeoutError):
            await self._others.ask(broker_id, request)


def _has_scheduled(written: Sequence[Part]) -> bool:
    return any(part.topic_id == SCHEDULED.topic_id.hex() for part in written)
