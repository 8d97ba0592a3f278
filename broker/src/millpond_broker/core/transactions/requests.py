"""The requests that a transaction coordinator serves, and their replies.

`name` is always the transactional id. `core.transactions.machine` decides the requests.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple

from millpond_broker.core.transactions.log import Transaction
from millpond_broker.core.transactions.state import Contents, Part


class Told(NamedTuple):
    """Store that all participants have received these outcomes. `End` may carry this, to save an append."""

    transactions: tuple[Transaction, ...] = ()


class Take(NamedTuple):
    """A producer claims a transactional id. The reply is its first `Transaction`."""

    name: str
    instance: str
    """A random value that the producer has chosen, by which it is recognized."""
    timeout_ms: int
    new_producer_id: int
    """An unused producer id, in case a new one is needed."""
    is_again: bool = False
    """Whether the producer has held the id before. If so, it must not take the id from another producer."""
    principal: str = ""
    client_id: str = ""
    address: str = ""


class End(NamedTuple):
    """A producer commits or aborts its transaction.

    The reply is the next `Transaction`, or None if another producer has claimed the id since.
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
    """The outcomes that have reached all their participants, to be stored in the same append."""
    refusal: str = ""
    """If set, why the transaction must not be committed. Ignored if it is already committed."""


class Delegate(NamedTuple):
    """A gateway claims a transactional id for a client (rule 26). The reply is the client's identity."""

    name: str
    timeout_ms: int
    new_producer_id: int
    before: Transaction | None = None
    """The client's identity so far, if it has one. Such a client must not take the id from another
    producer.
    """
    principal: str = ""
    client_id: str = ""
    address: str = ""


class Add(NamedTuple):
    """Add partitions and groups to a delegated producer's transaction. The reply is a `Current`."""

    name: str
    identity: Transaction
    principal: str
    parts: tuple[Part, ...] = ()
    groups: tuple[str, ...] = ()
    metadata_version: int = 0
    is_check: bool = False
    """If True, nothing is added, and the request is refused unless the transaction has all the parts and
    groups.
    """
    new_producer_id: int = 0
    """An unused producer id, in case a transaction begins after a possible loss (rule H9)."""


class Current(NamedTuple):
    """A delegated producer's open transaction, and the epoch since which its sequence numbers run."""

    transaction: Transaction
    first_epoch: int


class Finish(NamedTuple):
    """Commit or abort a delegated producer's transaction. The reply is the `Transaction` that has ended."""

    name: str
    identity: Transaction
    principal: str
    is_committed: bool
    new_producer_id: int
    told: Told = Told()


class Outcome(enum.StrEnum):
    """The outcome of a transaction that a participant has open."""

    OPEN = "open"
    """The transaction is open, or has ended and its marker is on the way."""
    ABORTED = "aborted"


class Inquiry(NamedTuple):
    """A question about a transaction that is still open in a partition, a consumer group, or a work queue."""

    transaction: Transaction
    open_ms: int
    """A lower bound on how long the transaction has been open."""
    topic_id: str = ""
    partition: int = 0
    group: str = ""
    is_abandoned: bool = False
    """Whether the producer is known to be gone."""


class Inquire(NamedTuple):
    """Ask about transactions that have been open for long. The reply has an `Outcome` for each."""

    inquiries: Sequence[Inquiry]
    new_producer_ids: Sequence[int]
    """One unused producer id for each inquiry."""
    abort_reason: str = ""
    """If given, the transactions that are still open are aborted for this reason, however young they are."""


class Abort(NamedTuple):
    """An administrator aborts the open transaction of a transactional id, without fencing its producer."""

    name: str
    new_producer_id: int
    transaction: Transaction | None = None
    """Abort only this transaction; None: whichever is open."""


class ForgetIdleIds(NamedTuple):
    """Drop transactional ids that have been unused for `idle_ms` and are not in `used`."""

    idle_ms: int
    used: frozenset[str]


class List(NamedTuple):
    """List all transactional ids. The reply has a `Listed` for each."""


class ListUnannounced(NamedTuple):
    """List ended transactions that a participant may still think open. The reply has their `Decision`s."""


class Listed(NamedTuple):
    """A transactional id, as administrators see it."""

    name: str
    transaction: Transaction
    timeout_ms: int
    principal: str
    client_id: str
    address: str
    at_ms: int
    """When the id was last used."""
    last: str
    """The outcome of the last transaction: `committed`, `aborted`, or empty if there was none."""
    reason: str
    """Why the last transaction was aborted, if its producer did not ask for that."""
    untold: int
    """The number of ended transactions whose outcome some participant does not know yet."""
    identity: Transaction | None = None
    """The identity of a delegated producer."""
    contents: Contents = Contents()
