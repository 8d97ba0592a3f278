"""What gateways need beyond the API for applications.

This covers cluster metadata, encoded batches, and groups and transactions on behalf of third-party clients.
Applications do not need this module, and it may change with any version.

It is how `millpond_gateway` reaches the SDK's internals, since a gateway imports only public modules. Most of
the work is done in `millpond._transport.gateways`.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from millpond._core.admin.queue_settings import QUEUE_SETTINGS
from millpond._core.admin.tolerance import FaultTolerance, fault_tolerance
from millpond._core.cluster_view import ClusterView, PartitionView, TopicView
from millpond._core.exposition import family, sample
from millpond._core.gateways.partition_fetcher import is_hole
from millpond._core.producer.accumulator import HashedPartition
from millpond._core.queue_topics import with_priorities
from millpond._jobs.status import JobInfo, State, View
from millpond._platform.memory_budget import Borrower, MemoryBudget
from millpond._streams.listening import listening_socket, unmapped
from millpond._streams.trial_handshake import why_clients_refuse
from millpond._transport.admin.offsets import OffsetAnswer, OffsetQuestion, ask_leaders, list_offsets
from millpond._transport.connection.authorization import NoToken, SharedToken
from millpond._transport.connection.tls import ClientTls, tls_files
from millpond._transport.gateways.consumer import GroupDelegate, GroupOffset
from millpond._transport.gateways.consumer import committed_offsets as _committed_offsets
from millpond._transport.gateways.consumer import set_offsets as _set_offsets
from millpond._transport.gateways.epochs import EpochQuestion
from millpond._transport.gateways.epochs import epoch_end as _epoch_end
from millpond._transport.gateways.epochs import epoch_ends as _epoch_ends
from millpond._transport.gateways.latest_view import latest_view as _latest_view
from millpond._transport.gateways.logins import TICKETS_MAX, CheckedLogins, Login
from millpond._transport.gateways.logins import check_logins as _check_logins
from millpond._transport.gateways.producer import TransactionDelegate, TransactionName
from millpond._transport.gateways.reading import BatchReader, Read
from millpond._transport.gateways.sign_in import Provider, ProviderSignIn, ScramExchange
from millpond._transport.gateways.transactions import (
    ActiveProducer,
    DelegatedTransaction,
    DelegatedTransactions,
    TransactionStatus,
)
from millpond._transport.gateways.writing import Acks, BatchWriter, Written
from millpond._transport.producer.expiry import expiring
from millpond.client import BOOTSTRAP_VARIABLE, Client
from millpond.consumer import Consumer
from millpond.group_consumer import GroupConsumer
from millpond.table import Table
from millpond.tasks._rules.batches import find_batch, jobs_in
from millpond.tasks._rules.describing import described
from millpond.wire.amounts import seconds_in, setting_in_words, typed_setting
from millpond.wire.companions import BUILT_IN_TOPICS, PRIORITIES, companion
from millpond.wire.credentials import JWT_BYTES_MAX, issuer_of, without_secrets
from millpond.wire.demand import uncounted
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import MillpondError, NotLeader, UnknownJob
from millpond.wire.mqtt_rights import covers, is_ordinary
from millpond.wire.names import is_reserved_name
from millpond.wire.origins import MARK_MIN, ORIGIN_NOTE, is_managed_setting, lineage_of, topic_mark_of
from millpond.wire.positions import CUT, positions_in
from millpond.wire.records.batch import (
    Batch,
    DecodedBatch,
    declared_body_bytes,
    decode_batch,
    decode_batch_parts,
    decode_times,
    encode_batch,
)
from millpond.wire.records.batch import Producer as BatchProducer
from millpond.wire.records.compression import Codec, compress
from millpond.wire.records.header import Attributes
from millpond.wire.records.lz4_frames import measure_lz4
from millpond.wire.records.record import Headers, TopicPartition
from millpond.wire.replies import is_built_in
from millpond.wire.uptime import Span, Uptime

if TYPE_CHECKING:
    from millpond.producer import Producer
    from millpond.tasks import TaskAdmin

__all__ = [
    "BUILT_IN_TOPICS",
    "CUT",
    "JWT_BYTES_MAX",
    "MARK_MIN",
    "ORIGIN_NOTE",
    "PRIORITIES",
    "QUEUE_SETTINGS",
    "TICKETS_MAX",
    "Acks",
    "ActiveProducer",
    "Attributes",
    "Batch",
    "BatchProducer",
    "BatchReader",
    "BatchWriter",
    "Borrower",
    "CheckedLogins",
    "ClusterView",
    "Codec",
    "DecodedBatch",
    "DelegatedTransaction",
    "DelegatedTransactions",
    "EpochQuestion",
    "FaultTolerance",
    "GroupDelegate",
    "GroupOffset",
    "HashedPartition",
    "Headers",
    "Login",
    "MemoryBudget",
    "NoToken",
    "OffsetAnswer",
    "PartitionView",
    "Provider",
    "ProviderSignIn",
    "Question",
    "Read",
    "ScramExchange",
    "SharedToken",
    "Span",
    "TopicView",
    "TransactionDelegate",
    "TransactionName",
    "TransactionStatus",
    "Uptime",
    "Written",
    "ask_offsets",
    "batch_reader",
    "batch_writer",
    "check_logins",
    "committed_offsets",
    "companion",
    "compress",
    "count_deleted",
    "count_from",
    "covers",
    "declared_body_bytes",
    "decode_batch",
    "decode_batch_parts",
    "decode_times",
    "delegated_transactions",
    "encode_batch",
    "epoch_end",
    "epoch_ends",
    "expiring",
    "family",
    "fault_tolerance",
    "find_topic",
    "group_delegate",
    "is_built_in",
    "is_hole",
    "is_managed_setting",
    "is_ordinary",
    "is_reserved_name",
    "issuer_of",
    "jobs_of_batch",
    "known_end",
    "latest_view",
    "lineage_of",
    "listening_socket",
    "measure_lz4",
    "position_epoch",
    "positions_in",
    "provider_sign_in",
    "read_to_end",
    "retry_or_explain",
    "sample",
    "scram",
    "seconds_in",
    "seek_with_epoch",
    "set_offsets",
    "setting_in_words",
    "time_out_without_progress",
    "topic_mark_of",
    "transaction_delegate",
    "typed_setting",
    "uncounted",
    "unmapped",
    "view_of",
    "why_clients_refuse",
    "with_priorities",
    "without_secrets",
]


class Question(NamedTuple):
    """A query for the offsets of one partition.

    `timestamp`, in ms: also ask for the first record at or after that time.
    """

    topic: TopicView
    partition: int
    timestamp: int | None = None
    is_uncommitted: bool = False
    with_size: bool = False
    with_replicas: bool = False


def view_of(client: Client) -> ClusterView:
    """Return the client's current view of the cluster metadata, which the client keeps up to date."""
    return client.connection.view


async def latest_view(client: Client, timeout: Duration) -> tuple[ClusterView, bool]:
    """Return the cluster metadata, and whether a broker in contact with the controller has confirmed it.

    `timeout` applies to each request. A broker that does not respond delays the call by a quarter second.
    """
    return await _latest_view(client.connection, in_seconds(timeout))


async def find_topic(client: Client, name: str, timeout: Duration | None = None) -> TopicView:
    """Return a topic, asking the cluster if the client does not know it yet. Raises UnknownTopic."""
    connection = client.connection
    return await connection.topic(name, connection.deadline(timeout))


async def count_from(client: Client, offsets: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
    """Return how many records each partition has from an offset on. This is the lag of a reader there."""
    questions = [
        OffsetQuestion(await find_topic(client, key.topic), key.partition, next_offset=at, uncommitted=True)
        for key, at in offsets.items()
    ]
    logs = await list_offsets(client.connection, questions, client.connection.deadline(None))
    return {key: log.waiting_records or 0 for key, log in logs.items()}


async def count_deleted(client: Client, name: str, key: str, value: str) -> int | None:
    """Return an upper bound of the records that a topic keeps now, and would not keep with this value. None
    if that is unknown.
    """
    before = (await find_topic(client, name)).config
    if key == "cleanup_policy":
        is_stricter = value not in ("delete", before[key]) and before[key] != "both"
    else:
        is_limit = (
            key in ("retention_ms", "retention_bytes")
            and value != "-1"
            and before["cleanup_policy"] != "compact"
        )
        is_stricter = is_limit and not 0 <= int(before[key]) <= int(value)
    if not is_stricter:
        return 0
    topic = await client.admin.describe_topic(name)
    logs = [*chain(topic.partitions, *topic.priority_partitions.values())]
    if any(log.messages is None for log in logs):
        return None
    count = sum(
        log.messages or 0 for log in logs if key != "retention_bytes" or (log.size_bytes or 0) > int(value)
    )
    if key == "retention_ms":
        kept_from = await client.admin.list_offsets(name, at=max(0, round(1000 * time.time()) - int(value)))
        count -= sum((await count_from(client, kept_from)).values())
    return max(0, count)


async def ask_offsets(
    client: Client, questions: Sequence[Question], timeout: Duration
) -> dict[TopicPartition, OffsetAnswer | MillpondError]:
    """Ask the partitions' leaders once where their logs begin and end.

    A partition without a response maps to its error.
    """
    timeout = in_seconds(timeout)
    connection = client.connection
    by_topic: dict[str, dict[TopicPartition, OffsetQuestion]] = {}
    for each in questions:
        key = TopicPartition(each.topic.name, each.partition)
        by_topic.setdefault(key.topic, {})[key] = OffsetQuestion(
            each.topic,
            each.partition,
            each.timestamp,
            uncommitted=each.is_uncommitted,
            with_size=each.with_size,
            with_replicas=each.with_replicas,
        )
    answers: dict[TopicPartition, OffsetAnswer | MillpondError] = {}
    # One request per topic, because a request for several partitions reports only one error.
    results = await asyncio.gather(*(ask_leaders(connection, asked, timeout) for asked in by_topic.values()))
    for asked, (found, error) in zip(by_topic.values(), results, strict=True):
        for key in asked:
            reason = error if connection.view.leader(*key) is not None else None
            answers[key] = found.get(key) or reason or NotLeader(topic=key.topic, partition=key.partition)
    return answers


async def epoch_ends(
    client: Client, questions: Sequence[EpochQuestion], timeout: Duration
) -> dict[TopicPartition, int | MillpondError]:
    """Return, for each partition, the offset at which a leader epoch ends in its log, or an error.

    A reader that is past that offset has read records that were since lost.
    """
    timeout = in_seconds(timeout)
    return await _epoch_ends(client.connection, questions, timeout)


async def epoch_end(client: Client, key: TopicPartition, leader_epoch: int) -> int:
    """Return the offset at which a leader epoch ends in one partition. It waits for a leader, and raises the
    last error at the client's timeout.
    """
    return await _epoch_end(client.connection, key, leader_epoch)


def position_epoch(consumer: Consumer[Any, Any], key: TopicPartition) -> int | None:
    """Return the leader epoch that belongs beside a consumer's position, or None if it is unknown. Right
    after a batch was returned, it is the epoch of that batch.
    """
    return consumer._position_epoch(key)  # noqa: SLF001 - applications need no epochs


def reset_id_of(consumer: Consumer[Any, Any], key: TopicPartition) -> int:
    """Return the ID of the group's latest reset when a member began to read a partition, or 0 (rule G13)."""
    topic = consumer._connection.view.topics.get(key.topic)  # noqa: SLF001 - applications keep no commits elsewhere
    assert isinstance(consumer, GroupConsumer), "only groups are reset"
    return 0 if topic is None else consumer._member.reset_ids.get((topic.topic_id, key.partition), 0)  # noqa: SLF001 - likewise


def finish_records(consumer: Consumer[Any, Any]) -> None:
    """Mark a member's records as processed, so that it can give up partitions before its next poll."""
    assert isinstance(consumer, GroupConsumer), "only groups revoke partitions"
    consumer._assignment.asked()  # noqa: SLF001 - applications poll again
    consumer._apply_member_events()  # noqa: SLF001 - likewise


def known_end(consumer: Consumer[Any, Any], key: TopicPartition) -> int:
    """Return where a partition ended in the latest response to a consumer, or -1."""
    cursor = consumer._fetcher.cursors.get(key)  # noqa: SLF001 - applications ask the brokers for their lag
    return -1 if cursor is None else cursor.high_watermark


def time_out_without_progress(producer: Producer[Any, Any]) -> None:
    """Let a producer's `delivery_timeout` count only the time without progress, for up to ten minutes.

    A partition progresses when the broker acknowledges one of its batches, or holds one back for a quota.
    """
    producer._pipeline.sender.is_patient = True  # noqa: SLF001 - applications choose a long timeout instead


async def seek_with_epoch(
    consumer: Consumer[Any, Any], key: TopicPartition, offset: int, leader_epoch: int | None
) -> None:
    """Continue at a stored position. If records before it were lost, the consumer warns and goes back."""
    await consumer.seek(*key, offset=offset)
    consumer._fetcher.seek(key, offset, leader_epoch=leader_epoch)  # noqa: SLF001 - as above


async def retry_or_explain(tasks: TaskAdmin, job: str, from_step: str | None) -> tuple[State, str]:
    """Retry a job, and return its state and why it cannot start yet, if so. Raises InvalidRequest if the job
    is waiting for something that a retry does not end.
    """
    return await tasks._jobs.retry_or_explain(job, step=from_step)  # noqa: SLF001 - programs check the state


async def jobs_of_batch(tasks: TaskAdmin, batch: str, start: int, end: int) -> tuple[dict[int, JobInfo], int]:
    """Return the jobs of a batch of tasks by index, from `start` to before `end`, and the size of the batch.

    Jobs that are not enqueued yet, or are no longer kept, are left out. Raises UnknownJob for the batch.
    """
    jobs = tasks._jobs  # noqa: SLF001 - applications have `App.batch`
    record = await find_batch(jobs.port, batch)
    indexes = range(start, min(end, record.size))

    async def look(job: str) -> View | None:
        with suppress(UnknownJob):
            return await jobs.inspect(job, record.lane)
        return None

    found = await jobs.port.together([look(job) for job in await jobs_in(jobs.port, record, indexes)])
    views = {index: view for index, view in zip(indexes, found, strict=True) if view is not None}
    infos = await described(jobs.port, list(views.values()))
    return dict(zip(views, infos, strict=True)), record.size


def batch_writer(client: Client) -> BatchWriter:
    """Return a writer of encoded batches that carry other producers' ids. It closes with the client."""
    return BatchWriter(client.connection)


def batch_reader(
    client: Client, *, buffer_bytes: int, is_uncommitted: bool, is_as_stored: bool = False, rack: str = ""
) -> BatchReader:
    """Return a reader of encoded batches for one client of a gateway.

    `is_uncommitted`: also read the batches of open and aborted transactions. `is_as_stored`: aborted batches
    keep their records, and batches without records come together with what follows them. `rack`: read from
    the replicas in this rack, where there are any.
    """
    return BatchReader(
        client.connection,
        buffer_bytes=buffer_bytes,
        is_uncommitted=is_uncommitted,
        is_as_stored=is_as_stored,
        rack=rack,
    )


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
    """Return a group member that acts for other clients. Await it or enter it with `async with` to join.

    `on_change` is called whenever its partitions may have changed. `topics` is its initial subscription, and
    `assignor` the assignor that it asks for.

    `member_id` is a random id by which others know the delegate. If the group drops a delegate with such an
    id, it fails with UnknownMember and does not rejoin. With `is_returning`, it continues as the delegate
    that had this id, possibly in another process; joining then raises UnknownMember if the group has no such
    member.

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
    """Return a group's committed offsets by partition, or None if there is no such group."""
    timeout = in_seconds(timeout)
    return await _committed_offsets(client.connection, group, timeout=timeout)


async def set_offsets(
    client: Client,
    group: str,
    offsets: Mapping[TopicPartition, GroupOffset],
    *,
    timeout: Duration | None = None,
) -> None:
    """Set the offsets of a group that has no members. The group is created if it does not exist.

    Raises GroupNotEmpty, UnknownTopic and UnknownPartition. Requires the right to administer the group.
    """
    timeout = in_seconds(timeout)
    await _set_offsets(client.connection, group, offsets, timeout=timeout)


def delegated_transactions(client: Client) -> DelegatedTransactions:
    """Return the calls for transactions of third-party producers whose state is in the cluster."""
    return DelegatedTransactions(client.connection)


def transaction_delegate(
    client: Client, transactional_id: str, timeout_ms: int, before: TransactionName | None = None
) -> TransactionDelegate:
    """Return a delegate that begins and ends the transactions of a third-party producer.

    before: the first name given to an earlier delegate of the same producer, which this one replaces.
    """
    return TransactionDelegate(client.connection, transactional_id, timeout_ms, before)


async def check_logins(
    client: Client,
    *,
    token: str | None = None,
    user: tuple[str, str] | None = None,
    tickets: Sequence[str] = (),
) -> CheckedLogins:
    """Return the principals, with their rights for MQTT, of this client, of a `token` or `user`, and of up to
    TICKETS_MAX `tickets`.

    Raises InvalidConfig for a malformed credential, and Forbidden if this client asks about others and may
    not write to `mqtt.sessions`.
    """
    return await _check_logins(client.connection, token, user, tickets)


def scram(bootstrap: str | None = None) -> ScramExchange:
    """Return a SCRAM sign-in attempt for a user whose password this process never sees. Enter it with
    `async with`, or close it. It connects as `millpond.connect` does. Raises InvalidConfig.
    """
    return ScramExchange(*_link_settings(bootstrap))


def provider_sign_in(bootstrap: str | None = None) -> ProviderSignIn:
    """Return the calls for people who sign in at an identity provider. They connect as `millpond.connect`
    does. Raises InvalidConfig.
    """
    return ProviderSignIn(*_link_settings(bootstrap))


def _link_settings(bootstrap: str | None) -> tuple[str | None, str, ClientTls | None]:
    files = tls_files(os.environ)
    bootstrap = bootstrap or os.environ.get(BOOTSTRAP_VARIABLE) or None
    return bootstrap, "millpond-gateway", None if files is None else ClientTls(files)


async def read_to_end(table: Table[Any, Any], *, timeout: Duration | None = None) -> None:
    """Wait until a table has everything that was written to its topic before this call."""
    await table.catch_up(timeout=timeout)
