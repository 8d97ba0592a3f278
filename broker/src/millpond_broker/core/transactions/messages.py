"""Messages between brokers about transactions.

Partitions and groups are notified of a transaction's outcome, and ask for it if no notification comes. The
encoding is that of events: fields are only added at the end, with defaults.

`transactions.coordinator` and `transactions.markers` send and answer them.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond_broker.core.coordination import EventCodec


class WriteMarkers(NamedTuple):
    """Asks the leader of partitions to write markers for ended transactions. The tuples are parallel."""

    topic_ids: tuple[str, ...]
    partitions: tuple[int, ...]
    producer_ids: tuple[int, ...]
    epochs: tuple[int, ...]
    committed: tuple[bool, ...]
    groups: tuple[str, ...] = ()
    """Where a group is given, the transaction settled messages of its queue instead of writing records."""


class MarkersWritten(NamedTuple):
    """Answers `WriteMarkers`: for each marker, whether all in-sync replicas have it. The others are sent
    again.
    """

    done: tuple[bool, ...]


class AskOutcomes(NamedTuple):
    """Asks the coordinator for the outcomes of transactions open at the sender. The tuples are parallel."""

    producer_ids: tuple[int, ...]
    epochs: tuple[int, ...]
    open_ms: tuple[int, ...]
    topic_ids: tuple[str, ...]
    partitions: tuple[int, ...]
    groups: tuple[str, ...]
    abandoned: tuple[bool, ...]


class Outcomes(NamedTuple):
    """Answers `AskOutcomes` with an `Outcome` for each transaction."""

    outcomes: tuple[str, ...]


class GroupTransactionEnded(NamedTuple):
    """Notifies a group's coordinator that a transaction with offsets of the group has ended."""

    group: str
    producer_id: int
    epoch: int
    is_committed: bool


class CheckOpenTransactions(NamedTuple):
    """Tells every broker that a transaction of these producers has ended. A broker that has it open should
    ask for the outcome now.
    """

    producer_ids: tuple[int, ...]


class Done(NamedTuple):
    """Answers `CheckOpenTransactions` and `GroupTransactionEnded`."""


CODEC: Final = EventCodec(
    {
        "mark": WriteMarkers,
        "marked": MarkersWritten,
        "ask": AskOutcomes,
        "outcomes": Outcomes,
        "tell-group": GroupTransactionEnded,
        "look": CheckOpenTransactions,
        "done": Done,
    }
)
"""These names are part of the protocol between brokers."""
