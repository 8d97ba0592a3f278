"""The messages of replication streams, which carry all partitions between a follower broker and a leader
broker.

The follower opens the stream, identifies itself, and then reports the position of each of its replicas that
follow this leader. The bytes of batches are passed on from the leader's disk to the follower's without being
copied into messages. `replication/follower_stream.py` and `replication/leader_stream.py` are the two ends.
"""

from __future__ import annotations

from dataclasses import dataclass

from millpond_broker.core.replication.messages import Acknowledgement, Answer, PositionReport, Push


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
class PositionReported:
    """A follower's position report for one partition. It opens a session if the leader accepts it."""

    topic_id: bytes
    partition: int
    report: PositionReport


@dataclass(slots=True)  # not frozen: each send makes four of these, and a frozen one takes five times as long
class Acknowledged:
    """A follower's acknowledgement of how far it has replicated one partition."""

    topic_id: bytes
    partition: int
    acknowledgement: Acknowledgement


@dataclass(frozen=True, slots=True)
class CreditReturned:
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


@dataclass(slots=True)  # not frozen: each send makes four of these, and a frozen one takes five times as long
class Pushed:
    """More of the leader's log. `data` has whole batches in order as they are stored, each with the leader's
    frame; it is empty if only offsets are sent.
    """

    topic_id: bytes
    partition: int
    push: Push
    data: bytes


FromFollower = Hello | PositionReported | Acknowledged | CreditReturned
FromLeader = Answered | Pushed
