"""What a transaction tells those who take part in it."""

from __future__ import annotations

from typing import NamedTuple

from millpond._core.producer.draft import Draft
from millpond._core.producer.transaction import TransactionWrites
from millpond._core.retry import Deadline
from millpond._transactions.parts import ProducerPart
from millpond._transport.producer.transactional import Transactional
from millpond.wire.errors import MillpondError


class Commit(NamedTuple):
    """A commit that is being prepared."""

    producer: ProducerPart
    writes: TransactionWrites
    draft: Draft
    deadline: Deadline


class Participant:
    """Something that changes together with a transaction. It overrides the steps that concern it.

    It is also told of its client's transactions that have nothing of it, and may be opened or closed between
    two steps.
    """

    async def begin(self, writes: TransactionWrites, timeout: float | None) -> None:
        """Get ready for a transaction that has begun. An error aborts that."""

    async def stage(self, commit: Commit) -> None:
        """Add to the transaction what is to be committed. An error aborts it."""

    def committed(self, writes: TransactionWrites) -> None:
        """The transaction was committed."""

    def in_doubt(self, writes: TransactionWrites, error: MillpondError) -> None:
        """The transaction may have been committed. `aborted` follows."""

    def aborted(self, producer: Transactional, writes: TransactionWrites | None) -> None:
        """The transaction was aborted. Without `writes`, it could not begin."""
