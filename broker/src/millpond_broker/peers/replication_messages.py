"""The messages of replication streams, which carry all partitions between a follower broker and a leader
broker.

The follower opens the stream, identifies itself, and then reports the position of each of its replicas that
follow this leader. Pushes, acknowledgements and credits travel as the rows of one message for many
partitions. `replication/follower_stream.py` and `replication/leader_stream.py` are the two ends.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from millpond.wire.feature_levels import ROWS_LEVEL
from millpond_broker.core.replication.messages import Acknowledgement, Answer, FetchPosition, Push


@dataclass(frozen=True, slots=True)
class Hello:
    """The first message of a stream. Of one follower's streams, a leader keeps only that with the greatest
    (broker_epoch, number) (rule 37).
    """

    broker_id: int
    broker_epoch: int
    number: int
    """Increases with each stream that this start of the follower opens to any leader."""


@dataclass(frozen=True, slots=True)
class FetchPositionMessage:
    """A follower's position report for one partition. It opens a session if the leader accepts it."""

    topic_id: bytes
    partition: int
    report: FetchPosition


class Acknowledged(NamedTuple):
    """A follower's acknowledgement of how far it has replicated one partition."""

    topic_id: bytes
    partition: int
    acknowledgement: Acknowledgement


class CreditReturned(NamedTuple):
    """Returns credit for received bytes of a partition (rule 38)."""

    topic_id: bytes
    partition: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Answered:
    """A leader's answer to a position report, or the end of a session."""

    topic_id: bytes
    partition: int
    answer: Answer


class Pushed(NamedTuple):
    """More of the leader's log. `data` has whole batches in order as they are stored, each with the leader's
    frame; it is empty if only offsets are sent.
    """

    topic_id: bytes
    partition: int
    push: Push
    data: bytes


@dataclass(slots=True)
class Pushes:
    """The pushes of many partitions. Each row has the fields of `Pushed`."""

    rows: list[tuple[bytes, int, Push, bytes]]
    single: ClassVar = Pushed


@dataclass(slots=True)
class Acknowledgements:
    """The acknowledgements of many partitions. Each row has the fields of `Acknowledged`."""

    rows: list[tuple[bytes, int, Acknowledgement]]
    single: ClassVar = Acknowledged


@dataclass(slots=True)
class Credits:
    """The returned credit of many partitions. Each row has the fields of `CreditReturned`."""

    rows: list[tuple[bytes, int, int]]
    single: ClassVar = CreditReturned


Rows = Pushes | Acknowledgements | Credits
FromFollower = Hello | FetchPositionMessage | Acknowledgements | Acknowledged | Credits | CreditReturned
FromLeader = Answered | Pushes | Pushed


def send_rows(send: Callable[[Any], None], message: Rows, feature_level: int) -> None:
    """Send the message, or one message for each of its rows while older brokers may be in the cluster."""
    if feature_level >= ROWS_LEVEL:
        send(message)
    else:
        for row in message.rows:
            send(message.single._make(row))
