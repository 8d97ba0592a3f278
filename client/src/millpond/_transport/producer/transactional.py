"""The transactions of one producer: takes its transactional id, and begins, commits and aborts each.

The coordinator gives each transaction an identity (a producer id and epoch; the protocol calls it the
transaction's *name*) in its answer to the previous end. So beginning usually needs no request. The
invariants:

- One transaction is open at a time. Every `begin` that succeeds is followed by one `commit` or `abort` that
  passes the turn on.
- An identity that a broker may have seen is never used for another transaction (rule 22).

`Producer` owns the `Transactional`. `_transactions` runs its steps, and `_transport.consumer.binding` adds
the offsets of groups.
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Mapping
from contextlib import suppress
from itertools import chain
from typing import Any, Final

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView
from millpond._core.consumer.member import Member, Partition, Position
from millpond._core.producer.batch import UnawaitedFailures, copy_of
from millpond._core.producer.draft import Draft, current_draft
from millpond._core.producer.partition_queue import Identity
from millpond._core.producer.transaction import TransactionWrites
from millpond._core.receipts import Receipt
from millpond._transport.admin.groups import ask_coordinator
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import Retry, coordinator_epoch, find_coordinator
from millpond._transport.consumer.binding import Binding
from millpond._transport.consumer.membership import GROUPS_TOPIC, group_offsets
from millpond._transport.producer.end_stream import TRANSACTIONS, EndStream
from millpond._transport.producer.pipeline import Pipeline
from millpond._transport.producer.staging import Staging
from millpond._transport.producer.turns import Turns
from millpond._transport.worker.receiving import acknowledge_in_transaction
from millpond.v1 import groups_pb2
from millpond.v1 import transactions_pb2 as pb
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import (
    BrokerNotReady,
    ClientClosed,
    CommitFenced,
    DeliveryFailed,
    InvalidRequest,
    MillpondError,
    OperationTimeout,
    Outcome,
    ProducerFenced,
    TransactionAborted,
    Unauthenticated,
    UnknownMember,
)
from millpond.wire.records.record import TopicPartition

TRANSACTIONS_TOPIC: Final = "__transactions"

ATTEMPT_SECONDS: Final = 6.0
"""How long a coordinator may take to answer. It waits up to three seconds for the partitions' markers."""
ABORT_SECONDS: Final = 5.0
"""The time limit for reporting an abort. An unreported transaction is aborted after its timeout."""
IDLE_SECONDS: Final = 3600.0
"""After this long without a transaction, a producer takes its id again: the cluster may have forgotten it."""

_log: Final = logging.getLogger("millpond")


def coordinator_of(view: ClusterView, transactional_id: str) -> int:
    """Return the broker that coordinates a transactional id. Raises BrokerNotReady if there is none now."""
    if (broker := find_coordinator(view, TRANSACTIONS_TOPIC, transactional_id)) is None:
        raise BrokerNotReady(reason="transactions have no coordinator now")
    return broker


class Transactional:
    """Holds a transactional id, and begins, commits and aborts its transactions, one at a time."""

    def __init__(
        self, connection: Connection, pipeline: Pipeline, transactional_id: str, timeout_ms: int
    ) -> None:
        self.id: Final = transactional_id
        self._connection = connection
        self._pipeline = pipeline
        pipeline.transactional_id = transactional_id
        pipeline.sender.acked_in = {}  # a table shows what a transaction has written to it
        self._timeout_ms = timeout_ms
        self._instance = uuid.uuid4().hex
        """Tells this producer from other holders of the same transactional id."""
        self._next_identity: Identity | None = None
        """The identity of the open transaction, or else of the next one. None if the id has to be taken
        first, as after an end without an answer.
        """
        self._has_taken = False
        self._identity_given_at = 0.0
        self._turns = Turns()
        """Serializes transactions: held from before one gets its identity until the coordinator knows its
        end.
        """
        self._fenced: MillpondError | None = None
        """Set once another producer has taken the id. Every later `begin` raises it."""
        self._end_stream = EndStream(connection)
        self._staging: Staging | None = None
        """The scheduled messages of the open transaction, once it has any."""
        self.consumers: dict[Binding, None] = {}
        """The consumers that are bound to this producer."""

    @property
    def is_open(self) -> bool:
        """Whether a transaction has begun, and not ended."""
        return self._pipeline.sender.transaction is not None

    def has_open(self, writes: TransactionWrites) -> bool:
        """Whether this transaction has not ended yet."""
        return self._pipeline.sender.transaction is writes

    def staging(self) -> Staging | None:
        """Return the scheduled messages of the caller's transaction, if it is in one. Raises as `current`."""
        if (writes := self.current()) is None:
            return None
        if self._staging is None:
            assert self._next_identity is not None, "an open transaction has an identity"
            self._staging = Staging(self._connection, writes, self._next_identity, self.id)
        return self._staging

    def current(self) -> TransactionWrites | None:
        """Return the open transaction that the caller is inside, if any. Raises InvalidRequest if the
        caller's transaction no longer accepts writes.
        """
        return None if current_draft(self) is None else self._pipeline.check_writable()

    def deadline(self, timeout: float | None) -> Deadline:
        """Return the deadline of a call that begins now. `timeout` defaults to the client's own."""
        return self._connection.deadline(timeout)

    async def take(self, deadline: Deadline) -> None:
        """Take the id from its previous holder. Raises ProducerFenced if this producer held it before and
        another one has taken it since.
        """
        request = pb.TakeTransactionalIdRequest(
            transactional_id=self.id,
            instance=self._instance,
            timeout_ms=self._timeout_ms,
            is_again=self._has_taken,
        )
        answer = await self._call_coordinator("Take", request, deadline)
        self._has_taken = True
        self._adopt_next_identity(answer)

    async def begin(self, draft: Draft, timeout: float | None) -> TransactionWrites:
        """Begin a transaction, once those of other tasks have ended. Raises OperationTimeout, and as `take`.

        Without a `timeout`, the wait for each earlier transaction may last as long as a transaction may.
        """
        self._pipeline.check()
        deadline = self.deadline(timeout)
        if timeout is None:
            seconds = max(deadline.timeout, self._timeout_ms / 1000)
        else:
            seconds = timeout
        if not await self._turns.take(seconds, for_each=timeout is None):
            what = f"waiting until another transaction of {self.id!r} has ended"
            raise OperationTimeout(what=what, timeout=seconds, outcome=Outcome.NOT_WRITTEN)
        try:
            self._pipeline.check()
            if self._fenced is not None:
                raise self._fenced
            if self._next_identity is None or self._has_been_idle():
                self._next_identity = None  # `take` voids it, even if the answer is lost
                if timeout is None:
                    deadline = self.deadline(None)  # the wait for the turn does not count
                await self.take(deadline)
                self._pipeline.check()
            assert self._next_identity is not None, "it was taken"
            sender = self._pipeline.sender
            with self._pipeline.lock:
                # A new object, since queues tell identities apart with `is`.
                sender.begin_transaction(Identity(*self._next_identity))
                assert sender.transaction is not None, "it has begun"
                sender.transaction.scope = draft
                return sender.transaction
        except BaseException:  # no transaction has begun, so the next task gets its turn
            self._turns.pass_on()
            raise

    def _has_been_idle(self) -> bool:
        return self._connection.loop.time() - self._identity_given_at >= IDLE_SECONDS

    async def commit_offsets(
        self,
        writes: TransactionWrites,
        group: str,
        member: Member,
        offsets: Mapping[Partition, Position],
        deadline: Deadline,
    ) -> None:
        """Make offsets of a group part of the transaction. Raises CommitFenced if the member does not read
        all of these partitions any more, after which the transaction cannot be committed.
        """
        self._check_accepts_writes(writes)
        assert self._next_identity is not None, "an open transaction has an identity"
        request = groups_pb2.CommitInTransactionRequest(
            group=group,
            member_id=member.id,
            commit=groups_pb2.CommitOffsets(epoch=member.epoch, offsets=group_offsets(offsets)),
            producer_id=self._next_identity.producer_id,
            producer_epoch=self._next_identity.epoch,
        )
        # Before the request: the end must name the group even if the answer is lost.
        writes.groups.setdefault(group, coordinator_epoch(self._connection.view, GROUPS_TOPIC, group))
        error: MillpondError | None = None
        try:
            answer = await ask_coordinator(self._connection, "CommitInTransaction", group, request, deadline)
            if answer.fenced:
                error = CommitFenced(group=group)
        except UnknownMember:
            error = CommitFenced(group=group)
        except MillpondError as failed:
            writes.failed(failed)
            raise
        if error is not None:
            writes.failed(error)
            raise error

    async def commit(self, writes: TransactionWrites, deadline: Deadline) -> None:
        """Flush all records and commit. Raises TransactionAborted, ProducerFenced, and OperationTimeout,
        whose `outcome` says whether the transaction may have been committed nevertheless.
        """
        self._check_accepts_writes(writes)
        writes.is_ending = True
        is_sent = False
        try:
            if self._staging is not None:
                await self._staging.settled(deadline)
            outdated = self._pipeline.accumulator.outdated
            splits = outdated.splits
            is_sent = await self._request_commit_early(writes, deadline)
            await self._pipeline.flush(self._connection.left_s(deadline))
            if is_sent and outdated.splits != splits:
                # The early request waits for records that a growth has moved to other partitions.
                self._end_stream.close()
                is_sent = False
        except OperationTimeout as late:
            await self.abort(writes)
            late.outcome = Outcome.UNKNOWN if writes.is_in_doubt else Outcome.NOT_WRITTEN
            raise
        except DeliveryFailed as failed:  # also for records of an earlier block that nobody awaited
            writes.failed(failed)
        except BaseException:  # such as a cancellation; `is_in_doubt` says if an early commit may win
            await self.abort(writes)
            raise
        if writes.error is not None:
            await self.abort(writes)
            raise self.why_aborted(writes, writes.error, deadline) from writes.error
        try:
            self._check_open(writes)  # another task may abort at any time
            await self._acknowledge_messages(writes, deadline)
            self._check_open(writes)
        except BaseException:  # such as a lost lease or a cancellation: nothing may be committed
            await self.abort(writes)
            raise
        identity = self._close(writes)
        try:
            # No broker knows of an empty transaction, so the next one can use its identity.
            if not writes:
                self._next_identity = identity
                return
            writes.is_in_doubt = True
            await self._send_end_request(
                self._build_end_request(identity, writes, commit=True), deadline, is_sent=is_sent
            )
            writes.is_in_doubt = False
        except MillpondError as error:
            # These errors end the retries, and say nothing about the attempts before them.
            is_cut_off = isinstance(error, ClientClosed | Unauthenticated)
            writes.is_in_doubt = is_cut_off or error.outcome is Outcome.UNKNOWN
            raise
        finally:
            self._turns.pass_on()

    def why_aborted(
        self, writes: TransactionWrites, error: MillpondError, deadline: Deadline
    ) -> MillpondError:
        """Return the error to raise for a transaction that was aborted because part of it failed with
        `error`.
        """
        reason = writes.reason or f"part of it has failed: {error}"
        if isinstance(error, ProducerFenced):
            # A partition answers ProducerFenced for every transaction that has ended. Only the coordinator
            # knows whether another producer has the id.
            if self._fenced is not None:
                return self._fenced
            reason = writes.reason or "the cluster had already ended it, for instance after its timeout"
        if writes.is_in_doubt:
            return OperationTimeout(
                what=self._describe_operation(commit=True), timeout=deadline.timeout, reason=reason
            )
        return TransactionAborted(transactional_id=self.id, reason=reason)

    async def _request_commit_early(self, writes: TransactionWrites, deadline: Deadline) -> bool:
        """Send the last batches, and ask for the commit without waiting for their acknowledgements (rule 20).

        This needs a coordinator whose broker leads all partitions with unacknowledged batches. The request
        says how many records to wait for in each. Returns whether the request may have arrived.
        """
        unsettled = self._pipeline.send_without_linger()
        if not unsettled or writes.error is not None:
            return False
        if writes.messages:  # their leases have to move to the transaction before it commits
            return False
        view = self._connection.view
        try:
            broker = coordinator_of(view, self.id)
        except BrokerNotReady:
            return False
        awaited = writes.expected_record_counts(unsettled)
        leaders = {view.leader(batch.queue.topic, batch.queue.partition) for batch in unsettled}
        if not all(leader is not None and leader.id == broker for leader in leaders):
            return False
        assert self._next_identity is not None, "an open transaction has an identity"
        writes.partitions |= dict.fromkeys(awaited)
        request = self._build_end_request(self._next_identity, writes, commit=True)
        for topic in request.written:
            topic.records.extend(awaited.get((topic.topic_id, number), 0) for number in topic.partitions)
        writes.is_in_doubt = True
        return await self._end_stream.tell(broker, request, self._attempt_s(deadline))

    async def _acknowledge_messages(self, writes: TransactionWrites, deadline: Deadline) -> None:
        """Move the leases of acknowledged messages from their workers to the transaction, until it ends.

        Raises TransactionAborted if a lease was lost.
        """
        queues = writes.queues()
        if not queues:
            return
        writes.has_joined = True
        assert self._next_identity is not None, "an open transaction has an identity"
        lost_by_queue = await asyncio.gather(
            *(
                acknowledge_in_transaction(
                    self._connection,
                    _partition_storing(self._connection, receipts[0], writes.messages[receipts[0]]),
                    receipts,
                    self._next_identity,
                    deadline,
                )
                for receipts in queues.values()
            )
        )
        for receipt in chain.from_iterable(lost_by_queue):
            name = f"{writes.messages[receipt]}-{receipt.partition}-{receipt.offset}"
            reason = f"message {name} is no longer leased to the caller, and may be delivered again"
            raise TransactionAborted(transactional_id=self.id, reason=reason)

    async def abort(self, writes: TransactionWrites) -> None:
        """Discard the transaction. Raises nothing, since an uncommitted transaction is aborted eventually."""
        if self._pipeline.sender.transaction is not writes:
            return
        error = TransactionAborted(transactional_id=self.id, reason="the program has aborted it")
        with self._pipeline.lock:
            self._pipeline.sender.drop(lambda _: error)
            self._pipeline.accumulator.tally = UnawaitedFailures()  # aborted records are no lost sends
        identity = self._close(writes)
        try:
            if not writes:
                self._next_identity = identity
                return
            if writes.is_in_doubt:
                # An early commit on the stream may wait for records that were just dropped.
                self._end_stream.close()
            await self._send_end_request(
                self._build_end_request(identity, writes, commit=False),
                self._connection.deadline(ABORT_SECONDS),
            )
            writes.is_in_doubt = False
        except TransactionAborted as aborted_earlier:
            writes.reason = aborted_earlier.reason
            writes.is_in_doubt = False
        except MillpondError as failed:
            _log.debug("%r could not report that its transaction is aborted: %s", self.id, failed)
        finally:
            self._turns.pass_on()

    async def abandon(self) -> None:
        """Abort the open transaction, because the producer is closing. A commit in progress continues."""
        try:
            if (writes := self._pipeline.sender.transaction) is not None and not writes.is_ending:
                writes.reason = "its producer was closed"
                await self.abort(writes)
        finally:
            self._end_stream.close()

    def _check_accepts_writes(self, writes: TransactionWrites) -> None:
        self._connection.check_place()
        self._check_open(writes)
        if writes.is_ending:
            raise InvalidRequest(reason=f"this transaction of {self.id!r} is being committed")

    def _check_open(self, writes: TransactionWrites) -> None:
        if not self.has_open(writes):
            reason = writes.reason or "the program has aborted it"
            raise TransactionAborted(transactional_id=self.id, reason=reason)

    def _close(self, writes: TransactionWrites) -> Identity:
        """Close the transaction to new records, and return its identity.

        The caller keeps its turn, so the next transaction waits until the coordinator knows this one's end.
        """
        sender = self._pipeline.sender
        assert sender.transaction is writes, "it was open"
        identity = self._next_identity
        assert identity is not None, "an open transaction has an identity"
        self._next_identity = None
        sender.transaction = None
        if self._staging is not None:
            self._staging.end()
            self._staging = None
        return identity

    async def _send_end_request(self, request: Any, deadline: Deadline, *, is_sent: bool = False) -> None:
        """Send the commit or abort to the coordinator, and take the next identity from its answer.

        `is_sent`: the request is on the stream already, as an early commit. If the stream gives no answer,
        the unary `End` repeats the request.
        """
        if not is_sent:
            with suppress(BrokerNotReady):
                broker = coordinator_of(self._connection.view, self.id)
                is_sent = await self._end_stream.tell(broker, request, self._attempt_s(deadline))
        answer = await self._end_stream.answer(self._attempt_s(deadline)) if is_sent else None
        if answer is None:
            answer = await self._call_coordinator("End", request, deadline, may_have_arrived=is_sent)
        self._adopt_next_identity(answer)

    def _build_end_request(self, identity: Identity, writes: TransactionWrites, *, commit: bool) -> Any:
        joined_queues = writes.queues() if writes.has_joined else {}
        return pb.EndTransactionRequest(
            transactional_id=self.id,
            instance=self._instance,
            transaction=pb.TransactionName(producer_id=identity.producer_id, producer_epoch=identity.epoch),
            commit=commit,
            written=[
                pb.WrittenPartitions(
                    topic_id=topic_id,
                    partitions=numbers,
                    leader_epochs=[writes.leader_epochs.get((topic_id, number), -1) for number in numbers],
                )
                for topic_id, numbers in writes.by_topic().items()
            ],
            metadata_version=max(0, self._connection.view.version),
            groups=writes.groups,
            group_epochs=writes.groups.values(),
            acknowledged=[
                pb.AcknowledgedMessages(group=group, topic_id=topic_id, partitions=[partition])
                for group, topic_id, partition in joined_queues
            ],
        )

    def _attempt_s(self, deadline: Deadline) -> float:
        return min(ATTEMPT_SECONDS, self._connection.left_s(deadline))

    def _adopt_next_identity(self, answer: Any) -> None:
        """Keep the identity in the coordinator's answer. An answer without one means that the id
        was taken.
        """
        if answer.HasField("next"):
            self._next_identity = Identity(answer.next.producer_id, answer.next.producer_epoch)
            self._identity_given_at = self._connection.loop.time()
        else:
            producer_id, epoch = self._pipeline.sender.identity or (0, 0)
            self._fence(ProducerFenced(producer_id=producer_id, epoch=epoch))

    def _fence(self, error: ProducerFenced) -> ProducerFenced:
        """Remember that another producer has the transactional id. Returns the error, with that id added."""
        error.transactional_id = self.id
        self._fenced = copy_of(error)
        self._fenced.outcome = Outcome.NOT_WRITTEN  # later transactions cannot even begin
        return error

    def _describe_operation(self, *, commit: bool) -> str:
        action = "committing" if commit else "asking for"
        return f"{action} a transaction of {self.id!r}"

    async def _call_coordinator(
        self, method: str, request: Any, deadline: Deadline, *, may_have_arrived: bool = False
    ) -> Any:
        """Return the coordinator's answer, waiting for its failover until the deadline."""
        what = self._describe_operation(commit=getattr(request, "commit", False))
        retry = Retry(
            self._connection,
            deadline,
            attempt_s=ATTEMPT_SECONDS,
            timeout_of=what,
            is_in_doubt=may_have_arrived,
        )
        try:
            return await retry.call_routed(
                lambda view: coordinator_of(view, self.id), TRANSACTIONS, method, request
            )
        except ProducerFenced as error:
            raise self._fence(error) from None


def _partition_storing(connection: Connection, receipt: Receipt, topic: str) -> TopicPartition:
    """Return the partition that stores a receipt's message: a dead-letter topic's, if it was redriven."""
    letters = connection.view.topics.get(topic + DEAD_LETTERS)
    is_letter = letters is not None and letters.topic_id == receipt.topic_id
    if is_letter:
        return TopicPartition(topic + DEAD_LETTERS, receipt.partition)
    return TopicPartition(topic, receipt.partition)
