"""The interface by which a transaction informs its participants: tables, offsets and acknowledgements.

`steps.py` makes the calls: `begin`, then `stage` before a commit, and at the end `committed` or `aborted`.
"""

from __future__ import annotations

from typing import NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.producer.draft import Draft
from millpond._core.producer.transaction import TransactionWrites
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
    """Something that changes together with a transaction. A subclass overrides the steps that concern it.

    A participant is also called for transactions of its client that change nothing of it. And it may miss
    steps, because its table or consumer can be opened or closed between two of them.
    """

    async def begin(self, writes: TransactionWrites, timeout: float | None) -> None:
        """Get ready for a transaction that has begun. An error aborts the transaction."""

    async def stage(self, commit: Commit) -> None:
        """Add to the transaction what is to be committed. An error aborts the transaction."""

    def committed(self, writes: TransactionWrites) -> None:
        """The transaction was committed."""

    def in_doubt(self, writes: TransactionWrites, error: MillpondError) -> None:
        """The transaction may have been committed. `aborted` follows."""

    def aborted(self, producer: Transactional, writes: TransactionWrites | None) -> None:
        """The transaction was aborted. `writes` is None if it could not even begin."""
