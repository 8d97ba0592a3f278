"""The events that a transaction coordinator stores in its log (rule H2)."""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond_broker.core.coordination import Event, EventCodec
from millpond_broker.core.metadata.commands import DELEGATION_LEVEL, LEADERSHIP_LEVEL, POWER_LOSS_LEVEL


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
    """The epoch of the coordinator that has granted the claim (rule H9). Needs `LEADERSHIP_LEVEL`."""


class Delegated(NamedTuple):
    """The producer that has just claimed the id keeps one identity for all its transactions (rule 26)."""

    name: str
    producer_id: int
    epoch: int
    first_epoch: int
    """The epoch of its first transaction."""
    replaced: str = ""
    """The instance that has asked for this identity in place of its own, and may ask again."""


class Added(NamedTuple):
    """Partitions of one topic, or groups, have become part of a delegated producer's open transaction."""

    name: str
    topic_id: str
    partitions: tuple[int, ...]
    groups: tuple[str, ...]
    metadata_version: int
    at_ms: int


class Relies(NamedTuple):
    """A delegated producer's open transaction relies on what these partitions of one topic store from these
    leader epochs on. It has added them, or they belong to its groups' coordinators. The tuples are parallel.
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
    """If set, the transaction settles messages of this group's queue in the partitions, instead of
    writing.
    """


class Ended(NamedTuple):
    """A transaction was irrevocably committed or aborted (rule 20). The next has a new epoch or id."""

    name: str
    producer_id: int
    epoch: int
    is_committed: bool
    next_producer_id: int
    next_epoch: int
    at_ms: int
    metadata_version: int = 0
    """The metadata version in which its topics were seen. Older metadata prove nothing about them."""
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


def _level_of_fields(event: Event) -> int:
    has_leader_epoch = isinstance(event, Taken) and event.leader_epoch > 0
    return LEADERSHIP_LEVEL if has_leader_epoch else 0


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
    {"delegated": DELEGATION_LEVEL, "added": DELEGATION_LEVEL, "relies": POWER_LOSS_LEVEL},
    _level_of_fields,
)
"""The names of the events are stored in the log, and must not change."""
