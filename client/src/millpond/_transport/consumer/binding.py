"""Commits a group consumer's offsets in the transactions of a producer (rule 23).

A consumer is *bound* once only transactions commit its offsets. `producer=` binds it from the start, which is
called *declared*. With manual commits, the first `commit_offsets` binds it, and has to account for earlier
aborts and lost partitions. The invariants of a bound consumer:

- It gives up no partition with pending records (see `assignment`) while a transaction is open.
- After an abort, it hands out the pending records again.
- Output that derives from records which the group will read again is not committed. Such records are
  *stranded*.

`_transactions.offsets` reports each transaction's steps. `millpond.group_consumer` and `giving_up` ask
whether to commit, and when to release.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from millpond._core.backoff import Deadline
from millpond._core.consumer.assignment import Assignment
from millpond._core.consumer.member import Member, Partition, Position
from millpond._core.producer.draft import current_draft
from millpond._core.producer.transaction import TransactionWrites
from millpond._transport.consumer.membership import Membership
from millpond._transport.consumer.reading_task import ReaderScope, ReadingTask, Stranded, stranded_scopes
from millpond.wire.errors import CommitFenced, InvalidConfig, MillpondError, TransactionAborted

if TYPE_CHECKING:
    from millpond._transport.producer.transactional import Transactional

HOLD_SECONDS: Final = 10.0
"""How long a revoked partition with pending records waits for a transaction to begin. An open transaction is
waited for until it ends, or until the group drops the member after a minute.
"""
HOLD_CHECK_SECONDS: Final = 0.05

_log: Final = logging.getLogger("millpond")


def check_not_stranded(producer: Transactional, writes: TransactionWrites) -> None:
    """Raise CommitFenced if the caller processes records that a bound consumer has given up uncommitted. The
    group reads them again, so output derived from them must not be committed.
    """
    for _, group in stranded_scopes(producer):
        writes.reason = f"its consumer was closed or gives up partitions, and group {group!r} reads again"
        raise CommitFenced(group=group)


def forget_stranded(producer: Transactional) -> None:
    """Clear the caller's stranded records, because its transaction has ended or it uses another consumer."""
    for scope, _ in stranded_scopes(producer):
        scope.is_open = False


class Binding:
    """Ties a group consumer's offsets to the transactions of a producer.

    `changed` is called when partitions have moved, or can be given up.
    """

    def __init__(
        self,
        member: Member,
        membership: Membership,
        assignment: Assignment,
        reading_task: ReadingTask,
        *,
        is_auto: bool,
        changed: Callable[[], None],
    ) -> None:
        self.is_auto = is_auto
        """Whether the consumer commits automatically."""
        self.producer: Transactional | None = None
        self.is_declared = False
        """Whether the consumer has `producer=`. Transactions then commit its offsets without
        `commit_offsets`.
        """
        self._member = member
        self._membership = membership
        self._assignment = assignment
        self._reading_task = reading_task
        self._changed = changed
        self._was_auto = is_auto
        self._is_overtaken = False
        """Whether automatic commits may have passed pending records."""
        self._staged: dict[Partition, Position] = {}
        """The offsets that were added to the transaction `_staged_in`."""
        self._staged_in: TransactionWrites | None = None
        self._must_poll = False
        """Whether the consumer has rewound while the program still holds the earlier records."""
        self._aborted: dict[str, bool] = {}
        """For a consumer without `producer=`: the transactional ids with an abort since the program last
        asked for records. The value says whether to rewind when it next asks. Until then, the program may
        redo its records in another transaction.
        """
        self._passed_over: set[str] = set()
        """Transactional ids with an abort after which the program has read on without a rewind. Their
        transactions cannot add offsets, which would skip the aborted records.
        """
        self.is_closed = False
        self._revoking: ReaderScope | None = None
        """The scope in which `on_revoke` runs, if it has stranded records; see `revoking`."""

    def bind(self, producer: Transactional, *, is_declared: bool = False) -> None:
        """Let only transactions commit the offsets from now on."""
        self.unbind()
        self._is_overtaken |= self.is_auto
        self.producer = producer
        self.is_auto = False
        self.is_declared |= is_declared
        if is_declared and current_draft(producer) is None:
            forget_stranded(producer)
        if not self.is_closed:
            producer.consumers[self] = None

    def unbind(self) -> None:
        """Remove the consumer from its producer."""
        if self.producer is not None:
            self.producer.consumers.pop(self, None)

    def belongs_to(self, producer: Transactional) -> bool:
        """Whether this consumer is bound to the producer, and the caller processes its records."""
        return producer is self.producer and self._reading_task.is_caller

    # --- the program ------------------------------------------------------------------------------------

    def asked(self) -> None:
        """Note that the program asks for more records."""
        self._must_poll = False
        if self._aborted:
            aborted = self._aborted
            self._aborted = {}
            self._passed_over |= aborted.keys()
            if any(aborted.values()):
                self._rewind_pending()

    def committed_by_program(self, offsets: dict[Partition, Position]) -> None:
        """Record offsets that the program has committed itself. Earlier aborts then cause no rewind."""
        self._assignment.keep(offsets)
        self._assignment.has_forfeited = False
        self._aborted.clear()
        self._passed_over.clear()

    # --- transactions -----------------------------------------------------------------------------------

    async def stage(self, producer: Transactional, writes: TransactionWrites, deadline: Deadline) -> None:
        """Add the offsets of all delivered records to a transaction. Raises InvalidConfig, CommitFenced,
        TransactionAborted, and the errors of a commit.
        """
        if self._was_auto and not self.is_declared:
            # The program may have read on, and automatic commits passed records that this transaction has.
            self._is_overtaken |= self.is_auto
            self.is_auto = False
            await self._flush_earlier_commits(deadline)
            reason = "commit_offsets cannot be combined with automatic commits; open the consumer with"
            raise InvalidConfig(key="commit", reason=f"{reason} producer= or commit='manual'")
        self.bind(producer)
        self._reading_task.check_ended()
        if self._staged_in is not writes:
            self._staged_in = writes
            self._staged = {}
        self._aborted.pop(producer.id, None)
        group = self._member.group
        if self._must_poll or producer.id in self._passed_over:
            reason = f"group {group!r} reads the records of an aborted transaction again; poll for them first"
            raise TransactionAborted(transactional_id=producer.id, reason=reason)
        # A partition was lost with pending records, which another member reads again.
        if self._assignment.has_forfeited:
            raise CommitFenced(group=group)
        offsets = {
            partition: position
            for partition, position in self._assignment.stage().items()
            if self._staged.get(partition) != position
        }
        self._staged |= offsets
        await self._flush_earlier_commits(deadline)
        if offsets:
            await producer.commit_offsets(writes, group, self._member, offsets, deadline)
        # `on_revoke` has added the offsets itself, so its records are no longer stranded.
        if self._revoking is not None and self._revoking.has_caller:
            self._revoking.is_open = False

    async def _flush_earlier_commits(self, deadline: Deadline) -> None:
        """Wait for commits in flight, which must not follow the transaction's. Undo automatic commits that
        are past the offsets to which an abort would rewind.
        """
        rewound = self._assignment.rewind_offsets() if self._is_overtaken else {}
        if rewound or not self._member.is_committed:
            await self._membership.commit(rewound, deadline)
        self._is_overtaken = False

    def on_committed(self, writes: TransactionWrites) -> None:
        """Note that a transaction was committed."""
        if self._staged_in is writes:
            self._assignment.keep(self._staged)
            self._staged_in = None
            self._staged = {}
            self._changed()

    def on_aborted(self, producer: Transactional, writes: TransactionWrites | None) -> None:
        """Note that a transaction of any producer was aborted, or could not begin.

        If it had this consumer's offsets, or would have got them, the pending records are handed out again.
        Otherwise the abort is remembered in `_aborted`.
        """
        is_staged = writes is not None and self._staged_in is writes
        if is_staged or (self.is_declared and self.belongs_to(producer)):
            self._staged_in = None
            self._staged = {}
            self._must_poll |= self._assignment.has_pending
            self._rewind_pending()
        elif self._assignment.has_pending and not self.is_declared:
            self._aborted[producer.id] = self._aborted.get(producer.id, False) or self.belongs_to(producer)
            self._assignment.interrupt()

    def on_in_doubt(self, writes: TransactionWrites, error: MillpondError) -> None:
        """Note that a commit's outcome is unknown. If it had this consumer's offsets, fail the consumer: only
        a new one can find out where the group continues.
        """
        if self._staged_in is writes:
            self._member.failure = error
            self._member.alive_until = 0.0
            self._assignment.interrupt()
            self._changed()

    def _rewind_pending(self) -> None:
        self._assignment.rewind_pending()
        self._passed_over.clear()
        self._changed()

    # --- rebalances -------------------------------------------------------------------------------------

    def holds(self, partitions: Sequence[Partition]) -> bool:
        """Whether a transaction has to end before these partitions are given up."""
        return self.producer is not None and any(map(self._awaits_transaction, partitions))

    def _awaits_transaction(self, partition: Partition) -> bool:
        is_staged = partition in self._staged and partition in self._assignment.reading
        return self._assignment.is_pending(partition) or is_staged

    async def wait_for_transaction(self, partitions: Sequence[Partition]) -> None:
        """Wait until no transaction holds these partitions, or HOLD_SECONDS have passed and none is open."""
        loop = asyncio.get_running_loop()
        until = loop.time() + HOLD_SECONDS
        while self.holds(partitions):
            assert self.producer is not None, "it is bound"
            if loop.time() >= until and not self.producer.is_open:
                return
            await asyncio.sleep(HOLD_CHECK_SECONDS)

    def revoking(self, partitions: Sequence[Partition], *, is_closing: bool = False) -> None:
        """Prepare the calling task for `on_revoke`, which runs outside the reading task.

        A transaction in the callback does not get the offsets by itself. So the pending records count as
        stranded there, and that transaction is refused unless it calls `commit_offsets`.
        """
        if not (self.is_declared and self.holds(partitions)):
            return
        if is_closing and self._reading_task.is_caller:
            return  # the callback runs in the reading task, whose transactions have the offsets anyway
        self._revoking = ReaderScope()
        self._revoking.stranded = Stranded(self.producer, self._member.group)
        self._revoking.enter()

    async def closing(self, timeout: float | None) -> None:
        """Prepare to leave the group. If the caller is inside a transaction, add the offsets to it now."""
        producer = self.producer
        if producer is None or not self.is_declared:
            return
        if not self.belongs_to(producer):
            return
        with suppress(MillpondError):  # `closed` then marks the records as stranded
            if (writes := producer.current()) is not None:
                self._assignment.interrupt()
                await self.stage(producer, writes, producer.deadline(timeout))
                self._assignment.keep(self._staged)

    def closed(self) -> None:
        """Note that the consumer is closed. Transactions based on its uncommitted records are refused."""
        if self.is_closed:
            return
        self.is_closed = True
        if self._revoking is not None:
            self._revoking.is_open = False  # the task that closes goes on to other work
        self.unbind()
        self._assignment.interrupt()
        is_stranded = self.is_declared and self._assignment.has_pending
        stranded = Stranded(self.producer, self._member.group) if is_stranded else None
        self._reading_task.leave(stranded)
        if is_stranded:
            _log.warning(
                "no transaction has committed the last records of group %r; they will be read again",
                self._member.group,
            )
