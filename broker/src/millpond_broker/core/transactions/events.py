"""What can happen to transactions: events that their coordinator stores, and loads again (rule H2)."""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond_broker.core.coordination import EventCodec


class Taken(NamedTuple):
    """A producer has taken a transactional id. The previous holder is fenced, and any transaction that it
    left open is aborted.
    """

    name: str
    instance: str
    """Drawn by the producer, so that it is recognised."""
    producer_id: int
    epoch: int
    timeout_ms: int
    principal: str
    client_id: str
    address: str
    at_ms: int


class Wrote(NamedTuple):
    """The transaction that ends with the next `Ended` has records in these partitions."""

    name: str
    topic_id: str
    partitions: tuple[int, ...]
    group: str = ""
    """It has none there, but settles messages of this group's queue."""


class Ended(NamedTuple):
    """The transaction is committed or aborted, and that is final (rule 20). The next one has another name."""

    name: str
    producer_id: int
    epoch: int
    is_committed: bool
    next_producer_id: int
    next_epoch: int
    at_ms: int
    metadata_version: int = 0
    """In which its topics were seen. Older metadata prove nothing about them."""
    reason: str = ""
    """Why it was aborted, if its producer did not ask for it."""
    groups: tuple[str, ...] = ()
    """Consumer groups whose offsets are part of it."""


class Told(NamedTuple):
    """Everybody concerned knows how these transactions have ended. Two columns."""

    producer_ids: tuple[int, ...]
    epochs: tuple[int, ...]


class Forgotten(NamedTuple):
    """These transactional ids have not been used for long."""

    names: tuple[str, ...]


class AskedInVain(NamedTuple):
    """A broker has asked about a transaction that is not known here. This changes nothing: a broker that can
    commit it is the coordinator, and its answer counts.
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
    }
)
"""These names are stored."""
