"""Receives and settles queue messages with unary calls, each to the leader of one partition.

These calls need no stream: a message is identified by its receipt (rule Q2). `receipts.py` makes them, and
`producer/transactional.py` acknowledges messages in transactions.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView
from millpond._core.queue_topics import revived
from millpond._core.receipts import Receipt
from millpond._transport.admin.work import PARTITIONS_MAX
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import Retry, leader_of
from millpond.v1 import queues_pb2 as pb
from millpond.wire.companions import DEAD_LETTERS, EXPIRES
from millpond.wire.errors import CorruptBatch, MillpondError, UnsupportedFormat
from millpond.wire.records.batch import decode_batch, parse_batch
from millpond.wire.records.header import parse_header
from millpond.wire.records.record import NO_HEADERS, Record, TopicPartition

QUEUES: Final = pb.DESCRIPTOR.services_by_name["QueueService"]

ATTEMPT_SECONDS: Final = 5.0
"""How long a leader may take to store a change and answer. By then the view has replaced a hung one."""
POLL_SECONDS: Final = 20.0
"""The longest time for which one request asks a leader to wait for messages."""
LEASE_SIZES: Final = (1, 16, 256)
"""The minimum sizes of successive requests that find only expired messages, to skip a backlog quickly."""

VERDICTS: Final = {
    "ack": pb.VERDICT_ACK,
    "nack": pb.VERDICT_NACK,
    "release": pb.VERDICT_RELEASE,
    "reject": pb.VERDICT_REJECT,
    "expire": pb.VERDICT_EXPIRE,
}


class QueuePartition(NamedTuple):
    """One partition of a queue. `redriven_only`: take only the dead letters that were redriven. `others`:
    further partitions of the topic with the same leader, which a request to receive includes.
    """

    group: str
    topic_id: bytes
    partition: TopicPartition
    redriven_only: bool = False
    others: Sequence[int] = ()

    def request(self, **fields: int) -> pb.ReceiveRequest:
        """Return a request to receive from these partitions."""
        return pb.ReceiveRequest(
            group=self.group,
            topic_id=self.topic_id,
            partition=self.partition.partition,
            redriven_only=self.redriven_only,
            others=self.others,
            **fields,
        )

    def without_first(self, count: int) -> QueuePartition:
        """Return the partitions after the first `count`. At least one must remain."""
        number, *others = [self.partition.partition, *self.others][count:]
        return self._replace(partition=self.partition._replace(partition=number), others=others)


def partitions_by_leader(
    view: ClusterView, topic: str, group: str, *, redriven_only: bool
) -> list[QueuePartition]:
    """Return a topic's partitions in random order, with those of one leader together."""
    known = view.topics[topic]
    by_leader: dict[int | None, list[int]] = {}
    for each in random.sample(known.partitions, len(known.partitions)):
        by_leader.setdefault(each.leader, []).append(each.partition)
    batches = [
        numbers[at : at + PARTITIONS_MAX]
        for numbers in by_leader.values()
        for at in range(0, len(numbers), PARTITIONS_MAX)
    ]
    return [
        QueuePartition(group, known.topic_id, TopicPartition(topic, first), redriven_only, others)
        for first, *others in batches
    ]


class LeasedMessage(NamedTuple):
    """A received queue message, with the receipt for settling it."""

    record: Record[bytes | None, bytes | None]
    receipt: Receipt
    failures: int
    is_last: bool


class Settlement(NamedTuple):
    """The outcome to report for a message."""

    receipt: Receipt
    verdict: int
    delay: float | None = None
    reason: str = ""


async def receive(
    connection: Connection, place: QueuePartition, messages_max: int, lease: float, deadline: Deadline
) -> tuple[list[LeasedMessage] | None, QueuePartition]:
    """Lease up to `messages_max` messages of the first partition that has any, for `lease` seconds; 0 uses
    the queue's setting. Also return the last partition that has responded, with the others still to ask.

    The messages are None if the leased offsets were expired or had no message, as in an aborted transaction.
    More may follow.
    """
    for size in LEASE_SIZES:
        request = place.request(messages_max=max(messages_max, size), lease_ms=round(1000 * lease))
        response = await _call_leader(connection, place.partition, "Receive", request, deadline)
        place = place.without_first(response.tried)
        taken, unread = _read_leases(place, response)
        unread += [Settlement(surplus.receipt, pb.VERDICT_RELEASE) for surplus in taken[messages_max:]]
        if unread:
            with suppress(MillpondError):  # if this fails, the offsets are leased again
                await settle(connection, place.partition, unread, deadline)
        if taken or not unread:
            return taken[:messages_max], place
        if all(each.verdict != pb.VERDICT_EXPIRE for each in unread):
            break
    return None, place


def _read_leases(
    place: QueuePartition, response: pb.ReceiveResponse
) -> tuple[list[LeasedMessage], list[Settlement]]:
    """Return the messages to deliver, and the settlements of the other leased offsets."""
    taken: list[LeasedMessage] = []
    unread: list[Settlement] = []
    records: dict[int, Record[Any, Any]] = {}
    error = ""
    for leased in response.leased:
        if leased.batches:  # a lease without batches refers to the previous ones, and their error
            records, error = _decode_records(place.partition, leased.batches)
        for offset in range(leased.start, leased.end):
            receipt = Receipt(place.group, place.topic_id, place.partition.partition, offset, leased.ticket)
            if offset in records and not leased.redriven and _is_expired(records[offset], leased.ttl_ms):
                unread.append(Settlement(receipt, pb.VERDICT_EXPIRE))
            elif offset in records:
                record = revived(records[offset]) if place.redriven_only else records[offset]
                taken.append(LeasedMessage(record, receipt, leased.failures, leased.last))
            elif error:
                unread.append(Settlement(receipt, pb.VERDICT_REJECT, reason=error))
            else:  # an offset without a record, as compaction leaves them, is done
                unread.append(Settlement(receipt, pb.VERDICT_ACK))
    return taken, unread


def _is_expired(record: Record[Any, Any], queue_ttl_ms: int) -> bool:
    """Whether a message is past its queue's TTL or its own. Dead letters do not expire."""
    now_ms = 1000 * time.time()
    if queue_ttl_ms and record.timestamp + queue_ttl_ms <= now_ms:
        return True
    expires_ms = record.headers.get(EXPIRES) or b""
    return expires_ms.isdigit() and float(expires_ms) <= now_ms and not record.topic.endswith(DEAD_LETTERS)


def _decode_records(partition: TopicPartition, data: bytes) -> tuple[dict[int, Record[Any, Any]], str]:
    """Return the records of the batches that can be read, and the error of any that cannot."""
    found: dict[int, Record[Any, Any]] = {}
    view = memoryview(data)
    at = 0
    error = ""
    while at < len(view):
        start, at = at, len(view)  # if the header is bad, no later batch can be found
        try:
            at = start + parse_header(view, start).size_bytes
            batch = decode_batch(parse_batch(view[start:at]))
        except (CorruptBatch, UnsupportedFormat) as refused:
            error = str(refused)
            continue
        for index, offset in enumerate(batch.offsets):
            key = None if batch.keys is None else batch.keys[index]
            headers = NO_HEADERS if batch.headers is None else batch.headers[index]
            found[offset] = Record(
                *partition, offset, batch.timestamps[index], key, batch.values[index], headers
            )
    return found, error


async def wait_for_messages(
    connection: Connection, places: Sequence[QueuePartition], deadline: Deadline
) -> None:
    """Wait until one of these partitions has messages, or until the deadline. Takes none.

    An error only ends the wait. The caller asks for messages next, and that call retries or raises: it has
    the client's timeout, while this deadline may be shorter than a fail-over.
    """

    async def wait_at(place: QueuePartition) -> None:
        with suppress(MillpondError):
            await poll(place)

    async def poll(place: QueuePartition) -> None:
        while (left_s := connection.left_s(deadline)) > 0:
            wait_ms = round(1000 * min(left_s, POLL_SECONDS))
            request = place.request(wait_ms=wait_ms)
            answer = await _call_leader(
                connection, place.partition, "Receive", request, deadline, wait_s=wait_ms / 1000
            )
            if answer.has_more:
                return

    waits = [connection.start(wait_at(place), f"look at {place.partition}") for place in places]
    try:
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in waits:
            task.cancel()
        await asyncio.gather(*waits, return_exceptions=True)


async def settle(
    connection: Connection, partition: TopicPartition, outcomes: Sequence[Settlement], deadline: Deadline
) -> list[bool]:
    """Durably settle messages of one group in one partition. Return a flag for each: False if its lease was
    lost, True if it is settled now or was settled before.
    """
    first = outcomes[0].receipt
    request = pb.SettleRequest(
        group=first.group,
        topic_id=first.topic_id,
        partition=first.partition,
        settlements=[
            pb.Settlement(
                number=number,
                ticket=each.receipt.ticket,
                start=each.receipt.offset,
                end=each.receipt.offset + 1,
                verdict=each.verdict,  # type: ignore[arg-type]  # an enum is an int
                delay_ms=None if each.delay is None else round(1000 * each.delay),
                reason=each.reason,
            )
            for number, each in enumerate(outcomes)
        ],
    )
    response = await _call_leader(connection, partition, "Settle", request, deadline)
    lost = {settled.number for settled in response.settled if settled.lost}
    return [number not in lost for number in range(len(outcomes))]


async def extend(
    connection: Connection,
    partition: TopicPartition,
    receipts: Sequence[Receipt],
    lease: float,
    deadline: Deadline,
) -> list[bool]:
    """Extend leases of one group in one partition. Return for each message whether the caller held it."""
    first = receipts[0]
    request = pb.ExtendRequest(
        group=first.group,
        topic_id=first.topic_id,
        partition=first.partition,
        held=[
            pb.HeldMessages(ticket=each.ticket, start=each.offset, end=each.offset + 1) for each in receipts
        ],
        lease_ms=round(1000 * lease),
    )
    response = await _call_leader(connection, partition, "Extend", request, deadline)
    return [not _is_in_ranges(each.offset, response.lost) for each in receipts]


async def acknowledge_in_transaction(
    connection: Connection,
    partition: TopicPartition,
    receipts: Sequence[Receipt],
    transaction: tuple[int, int],
    deadline: Deadline,
) -> list[Receipt]:
    """Add messages of one group and partition to a transaction, given as (producer id, epoch). Return the
    receipts whose leases were lost.
    """
    first = receipts[0]
    producer_id, epoch = transaction
    request = pb.AcknowledgeInTransactionRequest(
        group=first.group,
        topic_id=first.topic_id,
        partition=first.partition,
        held=[
            pb.HeldMessages(ticket=each.ticket, start=each.offset, end=each.offset + 1) for each in receipts
        ],
        producer_id=producer_id,
        producer_epoch=epoch,
    )
    response = await _call_leader(connection, partition, "AcknowledgeInTransaction", request, deadline)
    return [each for each in receipts if _is_in_ranges(each.offset, response.lost)]


def _is_in_ranges(offset: int, ranges: Iterable[pb.OffsetRange]) -> bool:
    return any(part.start <= offset < part.end for part in ranges)


async def _call_leader(
    connection: Connection,
    partition: TopicPartition,
    method: str,
    request: Any,
    deadline: Deadline,
    *,
    wait_s: float = 0.0,
) -> Any:
    """Return the leader's answer, waiting for a fail-over until the deadline.

    `wait_s`: how long the request asks the leader to wait, which each attempt gets in addition.
    """
    known = connection.view.topics.get(partition.topic)
    topics = [] if known is None else [known]
    retry = Retry(connection, deadline, attempt_s=ATTEMPT_SECONDS, extra_s=wait_s, topics=topics)
    return await retry.call_routed(lambda view: leader_of(view, partition), QUEUES, method, request)
