"""What the coordinator of transactions can be asked, and what it answers."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple

from millpond_broker.core.transactions.log import Transaction
from millpond_broker.core.transactions.state import Part


class Told(NamedTuple):
    """Everybody knows how these have ended. Comes with any other request, which saves an append."""

    transactions: tuple[Transaction, ...] = ()


class Take(NamedTuple):
    """A producer wants a transactional id. The answer is the name of its first transaction."""

    name: str
    instance: str
    timeout_ms: int
    new_producer_id: int
    """One that was never used, if another is needed."""
    is_again: bool = False
    """It has had the id before, and must not take it from another producer."""
    principal: str = ""
    client_id: str = ""
    address: str = ""


class End(NamedTuple):
    """A producer commits or aborts its transaction. The answer is the name of the next one, or None if
    another producer has the id by now.
    """

    name: str
    instance: str
    transaction: Transaction
    is_committed: bool
    new_producer_id: int
    written: tuple[Part, ...] = ()
    groups: tuple[str, ...] = ()
    metadata_version: int = 0
    told: Told = Told()
    refusal: str = ""
    """Why it cannot be committed, unless it has been already."""


class Outcome(enum.StrEnum):
    """The outcome of a transaction that a participant has open."""

    OPEN = "open"
    """Or it has ended, and a marker is on its way."""
    ABORTED = "aborted"


class Inquiry(NamedTuple):
    """A partition or a group has a transaction open, or the queue of a group in a partition."""

    transaction: Transaction
    open_ms: int
    """For how long, at least."""
    topic_id: str = ""
    partition: int = 0
    group: str = ""
    is_abandoned: bool = False
    """Its producer is certainly gone."""


class Inquire(NamedTuple):
    """Ask about transactions that are open for long. The answer has an `Outcome` for each."""

    inquiries: Sequence[Inquiry]
    new_producer_ids: Sequence[int]
    """As many as there are inquiries."""


class Abort(NamedTuple):
    """An administrator aborts whatever is open under this id, and fences nobody."""

    name: str
    new_producer_id: int
    transaction: Transaction | None = None
    """Only this one; None: whichever is open."""


class Forget(NamedTuple):
    """Drop ids that have been unused for `idle_ms` and are not in `used`."""

    idle_ms: int
    used: frozenset[str]


class List(NamedTuple):
    """All transactional ids. The answer has a `Listed` for each."""


class Untold(NamedTuple):
    """List ended transactions that a participant may still think open. The answer has their `Decision`s."""


class Listed(NamedTuple):
    """A transactional id, as administrators see it."""

    name: str
    transaction: Transaction
    timeout_ms: int
    principal: str
    client_id: str
    address: str
    at_ms: int
    last: str
    """How its last transaction has ended: `committed`, `aborted`, or nothing."""
    reason: str
    untold: int
    """Transactions that have ended, and of which some partition or group does not know yet."""
