"""What brokers ask each other about transactions, as bytes: partitions and groups are told how a transaction
has ended, and ask if they are not.

The same encoding as that of events: fields are only added at the end, with defaults.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond_broker.core.coordination import EventCodec


class Mark(NamedTuple):
    """To the leader of partitions: these transactions have ended. In columns."""

    topic_ids: tuple[str, ...]
    partitions: tuple[int, ...]
    producer_ids: tuple[int, ...]
    epochs: tuple[int, ...]
    committed: tuple[bool, ...]
    groups: tuple[str, ...] = ()
    """With a group: messages of its queue are concerned, and no records."""


class Marked(NamedTuple):
    """Answers `Mark`: where every replica in sync has the marker. The others have to be told again."""

    done: tuple[bool, ...]


class Ask(NamedTuple):
    """To the coordinator of transactions: what became of those that are open here? In columns."""

    producer_ids: tuple[int, ...]
    epochs: tuple[int, ...]
    open_ms: tuple[int, ...]
    topic_ids: tuple[str, ...]
    partitions: tuple[int, ...]
    groups: tuple[str, ...]
    abandoned: tuple[bool, ...]


class Outcomes(NamedTuple):
    """Answers `Ask`: an `Outcome` for each."""

    outcomes: tuple[str, ...]


class TellGroup(NamedTuple):
    """To the coordinator of a consumer group: a transaction with offsets of the group has ended."""

    group: str
    producer_id: int
    epoch: int
    is_committed: bool


class Look(NamedTuple):
    """Tells every broker that a transaction of these producers has ended. A broker that has it open should
    ask for the outcome now.
    """

    producer_ids: tuple[int, ...]


class Done(NamedTuple):
    """Answers `Look` and `TellGroup`."""


CODEC: Final = EventCodec(
    {
        "mark": Mark,
        "marked": Marked,
        "ask": Ask,
        "outcomes": Outcomes,
        "tell-group": TellGroup,
        "look": Look,
        "done": Done,
    }
)
"""These names are part of the protocol between brokers."""
