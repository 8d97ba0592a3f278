"""The methods of `client.admin` for transactions: which ones are open, who holds them, and what waits."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from millpond._transport.admin import transactions as calls
from millpond._transport.connection import Connection
from millpond.wire.as_dict import AsDict
from millpond.wire.durations import Duration
from millpond.wire.record import TopicPartition

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, kw_only=True)
class OpenPartition(AsDict):
    """A partition in which a transaction is open. It has blocked consumers at `offset` for `seconds`."""

    topic: str
    partition: int
    offset: int
    seconds: float


@dataclass(frozen=True, kw_only=True)
class TransactionDescription(AsDict):
    """A transactional id, and its transaction.

    state: `open` if records of it hold up consumers; `ending` if it has ended, and some partition or group
        does not know yet; `idle` otherwise.
    open_seconds: for how long it has been open. It is aborted after `timeout` seconds.
    client_id, address, principal: of the producer that has the id.
    last, reason: how the transaction before has ended, `committed` or `aborted`, and why.
    """

    transactional_id: str
    state: str
    open_seconds: float
    timeout: float
    client_id: str
    address: str
    principal: str
    used_at: datetime
    last: str
    reason: str
    partitions: tuple[OpenPartition, ...]


class TransactionAdmin:
    """Finds and ends transactions. Every call takes a `timeout` in seconds."""

    _connection: Connection

    async def list_transactions(self, *, timeout: Duration | None = None) -> list[TransactionDescription]:
        """List all transactional ids, the one with the oldest open transaction first."""
        answers = await calls.list_transactions(self._connection, self._connection.deadline(timeout))
        names = {topic.topic_id: topic.name for topic in self._connection.view.topics.values()}
        waiting: dict[tuple[int, int], list[OpenPartition]] = {}
        for found in (each for answer in answers for each in answer.open if each.topic_id in names):
            name = found.transaction.producer_id, found.transaction.producer_epoch
            place = OpenPartition(
                topic=names[found.topic_id],
                partition=found.partition,
                offset=found.offset,
                seconds=found.open_ms / 1000,
            )
            waiting.setdefault(name, []).append(place)
        ids = {each.transactional_id: each for answer in answers for each in answer.ids}
        described = [
            _to_description(
                each, waiting.get((each.transaction.producer_id, each.transaction.producer_epoch), [])
            )
            for each in ids.values()
        ]
        return sorted(described, key=lambda each: (-each.open_seconds, each.state, each.transactional_id))

    async def abort_transaction(self, transactional_id: str, *, timeout: Duration | None = None) -> None:
        """Abort the transaction that is open under this id, to unblock consumers. Its producer gets
        TransactionAborted when it commits, and can begin another one. Raises InvalidRequest if there is no
        such id.
        """
        deadline = self._connection.deadline(timeout)
        answers = await calls.list_transactions(self._connection, deadline)
        ids = {each.transactional_id: each.transaction for answer in answers for each in answer.ids}
        await calls.abort_transaction(self._connection, transactional_id, ids.get(transactional_id), deadline)


def _to_description(found: Any, places: list[OpenPartition]) -> TransactionDescription:
    return TransactionDescription(
        transactional_id=found.transactional_id,
        state="open" if places else "ending" if found.untold else "idle",
        open_seconds=max((place.seconds for place in places), default=0.0),
        timeout=found.timeout_ms / 1000,
        client_id=found.client_id,
        address=found.address,
        principal=found.principal,
        used_at=_EPOCH + timedelta(milliseconds=found.used_ms),
        last=found.last,
        reason=found.reason,
        partitions=tuple(sorted(places, key=lambda place: TopicPartition(place.topic, place.partition))),
    )
