"""The `client.admin` methods that list and abort transactions."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from millpond._transport.admin import transactions as calls
from millpond._transport.connection.connection import Connection
from millpond.wire.as_dict import AsDict
from millpond.wire.durations import Duration
from millpond.wire.records.record import TopicPartition

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, kw_only=True)
class OpenPartition(AsDict):
    """A partition in which a transaction is open and blocks consumers."""

    topic: str
    partition: int
    offset: int
    """The offset at which consumers are blocked."""
    seconds: float
    """How long the transaction has blocked them."""


@dataclass(frozen=True, kw_only=True)
class TransactionDescription(AsDict):
    """A transactional ID and the state of its transaction."""

    transactional_id: str
    state: str
    """`"open"` if the transaction's records block consumers, `"ending"` if it has ended but some partition or
    group has not yet received the outcome, and `"idle"` otherwise.
    """
    open_seconds: float
    """How long the transaction has been open, or 0 if `state` is not `"open"`."""
    timeout: float
    """Seconds after which an open transaction is aborted."""
    client_id: str
    """The client ID of the producer that holds the transactional ID."""
    address: str
    """That producer's address."""
    principal: str
    """That producer's principal."""
    used_at: datetime
    """When the transactional ID was last used."""
    last: str
    """How the previous transaction ended: `"committed"` or `"aborted"`. Empty if there was none."""
    reason: str
    """Why the previous transaction was aborted, unless its producer requested the abort."""
    partitions: tuple[OpenPartition, ...]
    """The partitions in which the transaction is open."""


class TransactionAdmin:
    """The `client.admin` methods that list and abort transactions.

    Every call takes a `timeout` in seconds, where None means the client's timeout.
    """

    _connection: Connection

    async def list_transactions(self, *, timeout: Duration | None = None) -> list[TransactionDescription]:
        """List all transactional IDs, starting with the one whose transaction has been open longest."""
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
        """Abort an open transaction to unblock consumers.

        The transaction's producer gets `TransactionAborted` when it commits, and can then begin a new
        transaction.

        Args:
            transactional_id: The ID under which the transaction is open.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidRequest: The transactional ID does not exist.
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
