"""The offsets of group consumers in transactions: they count if, and only if, it commits (rule 23).

`steps.py` calls an `Offsets` for each consumer. The state is in `_transport/consumer/binding.py`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.producer.transaction import TransactionWrites
from millpond._transactions.participant import Commit, Participant
from millpond._transport.consumer.binding import Binding
from millpond._transport.consumer.group_reader import GroupReader
from millpond._transport.producer.transactional import Transactional
from millpond.wire.errors import (
    InvalidRequest,
    MillpondError,
)


class ConsumerPart(NamedTuple):
    """What transactions need of a group's consumer."""

    binding: Binding
    transactional: Transactional | None
    """The transactional producer that the consumer was given as `producer=`, if any."""
    open: Callable[[], Awaitable[object]]
    is_over: Callable[[], bool]
    assignments: Callable[[], int]
    """Returns how often the consumer has got new partitions."""
    consumer: GroupReader


@dataclass(frozen=True)
class Offsets(Participant):
    """The offsets of one consumer."""

    binding: Binding

    async def add_to(self, producer: Transactional, writes: TransactionWrites, deadline: Deadline) -> None:
        """Stage the consumer's offsets in the transaction. If that fails, the transaction cannot commit."""
        try:
            await self.binding.stage(producer, writes, deadline)
        except BaseException as error:  # also on cancellation: records must not be committed without offsets
            if not writes.is_ending:
                cancelled = InvalidRequest(reason="commit_offsets was cancelled")
                writes.failed(error if isinstance(error, MillpondError) else cancelled)
            raise

    async def stage(self, commit: Commit) -> None:
        """Stage the offsets by themselves, if the consumer has this `producer=` and the caller is
        its reader.
        """
        producer = commit.producer.transactions()
        if self.binding.is_declared and self.binding.belongs_to(producer):
            await self.add_to(producer, commit.writes, commit.deadline)

    def committed(self, writes: TransactionWrites) -> None:
        self.binding.on_committed(writes)

    def in_doubt(self, writes: TransactionWrites, error: MillpondError) -> None:
        self.binding.on_in_doubt(writes, error)

    def aborted(self, producer: Transactional, writes: TransactionWrites | None) -> None:
        self.binding.on_aborted(producer, writes)
