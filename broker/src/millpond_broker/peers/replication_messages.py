"""The messages of replication streams, which carry all partitions between a follower broker and a leader
broker.

The follower opens the stream, identifies itself, and then reports the position of each of its replicas that
follow this leader. Pushes, acknowledgements and credits travel as the rows of one message for many
partitions. `replication/follower_stream.py` and `replication/leader_stream.py` are the two ends.
"""

from __future__ import annotations

from dataclasses import dataclass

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


@dataclass(frozen=True, slots=True)
class Answered:
    """A leader's answer to a position report, or the end of a session."""

    topic_id: bytes
    partition: int
    answer: Answer


@dataclass(slots=True)
class Pushes:
    """The pushes of many partitions. Each row has a topic id, a partition, the push, and whole batches as
    they are stored, each with the leader's frame. It has no batches if only offsets are sent.
    """

    rows: list[tuple[bytes, int, Push, bytes]]


@dataclass(slots=True)
class Acknowledgements:
    """The acknowledgements of many partitions. Each row begins with a topic id and a partition."""

    rows: list[tuple[bytes, int, Acknowledgement]]


@dataclass(slots=True)
class Credits:
    """The returned credit of many partitions. Each row has a topic id, a partition and bytes (rule 38)."""

    rows: list[tuple[bytes, int, int]]


Rows = Pushes | Acknowledgements | Credits
FromFollower = Hello | FetchPositionMessage | Acknowledgements | Credits
FromLeader = Answered | Pushes
