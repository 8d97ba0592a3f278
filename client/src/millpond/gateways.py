"""What gateways need beyond the API of programs.

That is the cluster's metadata, encoded batches, and groups and transactions of clients that are not this
package's. Programs do not need it, and it may change with any version.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from millpond._core.cluster_view import ClusterView, PartitionView, TopicView
from millpond._core.durations import Duration, in_seconds
from millpond._transport.admin.offsets import OffsetAnswer, OffsetQuestion, ask_leaders
from millpond._transport.gateways.consumer import GroupDelegate, GroupOffset
from millpond._transport.gateways.consumer import committed_offsets as _committed_offsets
from millpond._transport.gateways.consumer import set_offsets as _set_offsets
from millpond._transport.gateways.epochs import EpochQuestion
from millpond._transport.gateways.epochs import epoch_ends as _epoch_ends
from millpond._transport.gateways.producer import TransactionDelegate, TransactionName
from millpond._transport.gateways.reading import BatchReader, Read
from millpond._transport.gateways.writing import Acks, BatchWriter, Written
from millpond._transport.sign_in import ScramExchange
from millpond._transport.tls import ClientTls, tls_files
from millpond.client import BOOTSTRAP_VARIABLE, Client
from millpond.table import Table
from millpond.wire.batch import Batch, DecodedBatch, decode_batch, decode_times, encode_batch
from millpond.wire.batch import Producer as BatchProducer
from millpond.wire.compression import Codec
from millpond.wire.errors import MillpondError, NotLeader
from millpond.wire.header import Attributes
from millpond.wire.record import Headers, TopicPartition

__all__ = [
    "Acks",
    "Attributes",
    "Batch",
    "BatchProducer",
    "BatchReader",
    "BatchWriter",
    "ClusterView",
    "Codec",
    "DecodedBatch",
    "EpochQuestion",
    "GroupDelegate",
    "GroupOffset",
    "Headers",
    "OffsetAnswer",
    "PartitionView",
    "Question",
    "Read",
    "ScramExchange",
    "TopicView",
    "TransactionDelegate",
    "TransactionName",
    "Written",
    "ask_offsets",
    "batch_reader",
    "batch_writer",
    "committed_offsets",
    "decode_batch",
    "decode_times",
    "encode_batch",
    "epoch_ends",
    "find_topic",
    "group_delegate",
    "read_to_end",
    "scram",
    "set_offsets",
    "transaction_delegate",
    "view_of",
]


class Question(NamedTuple):
    """About the offsets of one partition. `timestamp`, in ms: also ask for the first record from then on."""

    topic: TopicView
    partition: int
    timestamp: int | None = None
    is_uncommitted: bool = False


def view_of(client: Client) -> ClusterView:
    """The metadata as the client knows them now. They follow the cluster by themselves."""
    return client.connection.view


async def find_topic(client: Client, name: str, timeout: Duration | None = None) -> TopicView:
    """Return a topic, asking the cluster if the client does not know it yet. Raises UnknownTopic."""
    connection = client.connection
    return await connection.topic(name, connection.deadline(timeout))


async def ask_offsets(
    client: Client, questions: Sequence[Question], timeout: Duration
) -> dict[TopicPartition, OffsetAnswer | MillpondError]:
    """Ask the leaders of partitions once where their logs begin and end. What is not known has its error."""
    timeout = in_seconds(timeout)
    connection = client.connection
    by_topic: dict[str, dict[TopicPartition, OffsetQuestion]] = {}
    for each in questions:
        key = TopicPartition(each.topic.name, each.partition)
        by_topic.setdefault(key.topic, {})[key] = OffsetQuestion(
            each.topic, each.partition, each.timestamp, uncommitted=each.is_uncommitted
        )
    answers: dict[TopicPartition, OffsetAnswer | MillpondError] = {}
    # Topic by topic, because only one of the errors is known of those that are asked about together.
    results = await asyncio.gather(*(ask_leaders(connection, asked, timeout) for asked in by_topic.values()))
    for asked, (found, error) in zip(by_topic.values(), results, strict=True):
        for key in asked:
            reason = error if connection.view.leader(*key) is not None else None
            answers[key] = found.get(key) or reason or NotLeader(topic=key.topic, partition=key.partition)
    return answers


async def epoch_ends(
    client: Client, questions: Sequence[EpochQuestion], timeout: Duration
) -> dict[TopicPartition, int | MillpondError]:
    """For each partition where the records of a leader epoch end in its log, or why that is not known. A
    reader that has read further than that has read records that are lost.
    """
    timeout = in_seconds(timeout)
    return await _epoch_ends(client.connection, questions, timeout)


def batch_writer(client: Client) -> BatchWriter:
    """Write encoded batches, with producer ids of others. It closes with the client."""
    return BatchWriter(client.connection)


def batch_reader(client: Client, *, buffer_bytes: int, is_uncommitted: bool) -> BatchReader:
    """Read encoded batches for one client of a gateway. `is_uncommitted`: also those of transactions that are
    open or were aborted.
    """
    return BatchReader(client.connection, buffer_bytes=buffer_bytes, is_uncommitted=is_uncommitted)


def group_delegate(
    client: Client,
    group: str,
    *,
    session_timeout: Duration = 10.0,
    on_change: Callable[[], None],
    member_id: str = "",
    is_returning: bool = False,
    topics: Iterable[str] = (),
    assignor: str = "balanced",
) -> GroupDelegate:
    """Return a member of a group on behalf of others. Await it or enter it with `async with` to join.

    on_change: called whenever its partitions may have changed. member_id: a random id by which others know
    it. If the group drops it, it fails with UnknownMember and does not rejoin. is_returning: continue as the
    delegate that had this id, possibly in another process. Joining raises UnknownMember if the group has no
    such member. topics: its initial subscription. assignor: the assignor that it asks for.

    Raises InvalidGroupName.
    """
    session_timeout = in_seconds(session_timeout)
    return GroupDelegate(
        client.connection,
        group,
        session_timeout=session_timeout,
        on_change=on_change,
        member_id=member_id,
        is_returning=is_returning,
        topics=topics,
        assignor=assignor,
    )


async def committed_offsets(
    client: Client, group: str, *, timeout: Duration | None = None
) -> dict[TopicPartition, GroupOffset] | None:
    """Where a group goes on, in all partitions in which it has committed something. None if there is no such
    group.
    """
    timeout = in_seconds(timeout)
    return await _committed_offsets(client.connection, group, timeout=timeout)


async def set_offsets(
    client: Client,
    group: str,
    offsets: Mapping[TopicPartition, GroupOffset],
    *,
    timeout: Duration | None = None,
) -> None:
    """Set offsets of a group that nobody is a member of. The group is made if there is none.

    Raises GroupNotEmpty, UnknownTopic and UnknownPartition. It takes the right to administer the group.
    """
    timeout = in_seconds(timeout)
    await _set_offsets(client.connection, group, offsets, timeout=timeout)


def transaction_delegate(
    client: Client, transactional_id: str, timeout_ms: int, before: TransactionName | None = None
) -> TransactionDelegate:
    """Return what begins and ends the transactions of a producer that is not a client of this package.

    before: the first name that an earlier delegate of the same producer was given, in whose place it goes on.
    """
    return TransactionDelegate(client.connection, transactional_id, timeout_ms, before)


def scram(bootstrap: str | None = None) -> ScramExchange:
    """Return a SCRAM-SHA-256 sign-in attempt for a user whose password this process never sees. Enter it with
    `async with`, or close it. It connects as `millpond.connect` does. Raises InvalidConfig.
    """
    files = tls_files(os.environ)
    bootstrap = bootstrap or os.environ.get(BOOTSTRAP_VARIABLE) or None
    return ScramExchange(bootstrap, "millpond-gateway", None if files is None else ClientTls(files))


async def read_to_end(table: Table[Any, Any], *, timeout: Duration | None = None) -> None:
    """Wait until a table has everything that was written to its topic before this call."""
    await table.catch_up(timeout=timeout)
