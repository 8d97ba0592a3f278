"""The events that a transaction coordinator stores in its log (rule H2).

`name` is always the transactional id. `core.transactions.machine` decides the events, and
`core.transactions.state` applies them.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond_broker.core.coordination import EventCodec


class Taken(NamedTuple):
    """A producer has claimed a transactional id. The previous holder is fenced, and any transaction that it
    left open is aborted.
    """

    name: str
    instance: str
    """A random value that the producer chose, by which it is recognized."""
    producer_id: int
    epoch: int
    timeout_ms: int
    principal: str
    client_id: str
    address: str
    at_ms: int
    leader_epoch: int = 0
    """The epoch of the coordinator that has granted the claim (rule H9)."""


class Delegated(NamedTuple):
    """The producer that has just claimed the id keeps one identity for all its transactions (rule 26)."""

    name: str
    producer_id: int
    epoch: int
    first_epoch: int
    """The epoch of the first transaction under this identity."""
    replaced: str = ""
    """The instance of the identity that this one replaces at its producer's own request. A repetition of that
    request gets this identity again.
    """


class Added(NamedTuple):
    """Partitions of one topic, or groups, have become part of a delegated producer's open transaction."""

    name: str
    topic_id: str
    partitions: tuple[int, ...]
    groups: tuple[str, ...]
    metadata_version: int
    at_ms: int


class Relies(NamedTuple):
    """A delegated producer's open transaction relies on what these partitions of one topic have stored since
    these leader epochs (rule 26). The tuples are parallel.

    The producer has added the partitions, or they are those of its groups' coordinators. After a later
    election in doubt in one of them, the transaction cannot be committed.
    """

    name: str
    topic_id: str
    partitions: tuple[int, ...]
    leader_epochs: tuple[int, ...]


class Wrote(NamedTuple):
    """Lists a transaction's partitions in one topic. It precedes the `Ended` event of that transaction."""

    name: str
    topic_id: str
    partitions: tuple[int, ...]
    group: str = ""
    """If set, the transaction settles messages of this group's queue in the partitions, and writes no records
    there.
    """


class Ended(NamedTuple):
    """A transaction was irrevocably committed or aborted (rule 20). The next transaction of this
    transactional id has a new epoch, or a new producer id.
    """

    name: str
    producer_id: int
    epoch: int
    is_committed: bool
    next_producer_id: int
    next_epoch: int
    at_ms: int
    metadata_version: int = 0
    """A metadata version that has the transaction's topics. If older metadata lack one of them, that does not
    prove that it was deleted.
    """
    reason: str = ""
    """Why the transaction was aborted, if its producer did not ask for the abort."""
    groups: tuple[str, ...] = ()
    """The consumer groups whose offsets are part of the transaction."""


class Told(NamedTuple):
    """All partitions and groups of these transactions have received the outcome. The tuples are parallel."""

    producer_ids: tuple[int, ...]
    epochs: tuple[int, ...]


class Forgotten(NamedTuple):
    """These transactional ids are dropped, because they have long been unused."""

    names: tuple[str, ...]


class AskedInVain(NamedTuple):
    """A broker has asked about a transaction that is unknown here.

    The event changes no state. Committing it proves that this broker is still the coordinator, so that its
    answer ("aborted") is valid.
    """

    producer_id: int
    epoch: int


CODEC: Final = EventCodec(
    {
        "taken": Taken,
        "wrote": Wrote,
        "ended": Ended,
        "told": Told,
        "forgotten": Forgotten,
        "asked-in-vain": AskedInVain,
        "delegated": Delegated,
        "added": Added,
        "relies": Relies,
    },
)
"""The names of the events are stored in the log, and must not change."""
