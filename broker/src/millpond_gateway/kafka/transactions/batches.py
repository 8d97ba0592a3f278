"""Finds the transaction that the batches of a Produce request belong to, by asking the coordinator.

The question has to be sent after the request has arrived. An older answer could name a transaction that has
since been ended through another gateway, and a batch would then be acknowledged but never committed. So
several requests share one answer only if they were already waiting on their connection when the question was
sent. `handlers.produce` is the only caller.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple, TypeAlias

from kio.schema.errors import ErrorCode

import millpond
from millpond.errors import MillpondError
from millpond.gateways import DelegatedTransaction, TopicView, TransactionName, delegated_transactions
from millpond_gateway.kafka.calls import Caller, KafkaCall
from millpond_gateway.kafka.transactions.errors import produce_code

RECENT_PARTITIONS_MAX: Final = 256
"""How many partitions are remembered for a connection. Asking about more of them would cost more than it
saves.
"""

Partitions: TypeAlias = dict[tuple[bytes, int], TopicView]
"""The topic of each partition, by the topic's id and the partition's number."""


class Refusal(NamedTuple):
    """Why batches are not written."""

    code: ErrorCode
    text: str


class _Answer(NamedTuple):
    """The coordinator has confirmed that a producer's transaction has these partitions."""

    producer: tuple[str, TransactionName]
    partitions: Partitions
    transaction: DelegatedTransaction
    received_requests: int
    """How many requests had arrived when the question was sent."""


class TransactionChecks:
    """Asks the coordinator for the Produce requests of one connection, which start one after another."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._answer: _Answer | None = None
        self._last_request = 0
        """The number of the latest request that was checked."""
        self._recent: Partitions = {}
        """The partitions that the client has recently written to, as a guess at those of its next requests.
        The guess starts anew when the coordinator refuses it.
        """

    async def check(
        self, client: millpond.Client, producer: tuple[str, TransactionName], partitions: Partitions
    ) -> DelegatedTransaction:
        """Return the open transaction of a transactional id and identity. Raises MillpondError, also if the
        partitions were not added to it.
        """
        answer = self._answer
        number = self._caller.started_requests
        is_next = number == self._last_request + 1  # a request in between may have ended the transaction
        self._last_request = number
        if (
            answer is None
            or not is_next
            or number > answer.received_requests
            or answer.producer != producer
            or not partitions.keys() <= answer.partitions.keys()
        ):
            self._answer = None
            answer = self._answer = await self._ask_for_waiting_requests(client, producer, partitions)
        return answer.transaction

    async def _ask_for_waiting_requests(
        self, client: millpond.Client, producer: tuple[str, TransactionName], partitions: Partitions
    ) -> _Answer:
        """Ask the coordinator about these partitions. If further requests are waiting, also ask about the
        partitions that those probably have, so that they can share the answer. That is a guess, since the
        waiting requests are not decoded yet.
        """
        self._recent = partitions | (self._recent if len(self._recent) < RECENT_PARTITIONS_MAX else {})
        has_waiting = self._caller.received_requests > self._caller.started_requests
        if has_waiting and len(self._recent) > len(partitions):
            guess = self._recent
            self._recent = partitions
            with suppress(MillpondError):  # the guess may be at fault, so the exact question decides
                answer = await self._ask(client, producer, guess)
                self._recent = guess
                return answer
        return await self._ask(client, producer, partitions)

    async def _ask(
        self, client: millpond.Client, producer: tuple[str, TransactionName], partitions: Partitions
    ) -> _Answer:
        received_requests = self._caller.received_requests
        wanted = [(topic, number) for (_, number), topic in partitions.items()]
        transaction = await delegated_transactions(client).add(*producer, wanted, is_check=True)
        return _Answer(producer, partitions, transaction, received_requests)


class RequestTransactions:
    """The transaction of one Produce request. No client sends batches of several transactions in one request,
    so a second producer is refused.
    """

    def __init__(self, call: KafkaCall, client: millpond.Client, topics: Sequence[TopicView | None]) -> None:
        """`topics`: the request's topics, with None for each unknown topic."""
        self._call = call
        self._client = client
        self._topics = topics
        self._found: dict[TransactionName, DelegatedTransaction | Refusal] = {}

    async def of(self, identity: TransactionName) -> DelegatedTransaction | Refusal:
        """Return a producer's open transaction, if the request's partitions were added to it."""
        if not self._found:
            self._found[identity] = await self._ask_coordinator(identity)
        return self._found.get(identity) or Refusal(
            ErrorCode.invalid_request, "the request has two producers"
        )

    async def _ask_coordinator(self, identity: TransactionName) -> DelegatedTransaction | Refusal:
        request = self._call.request
        if not request.transactional_id:
            return Refusal(
                ErrorCode.transactional_id_authorization_failed, "the request has no transactional id"
            )
        partitions = {
            (topic.topic_id, partition.index): topic
            for topic, wanted in zip(self._topics, request.topic_data, strict=True)
            if topic is not None
            for partition in wanted.partition_data
        }
        try:
            checks = self._call.caller.part(TransactionChecks)
            return await checks.check(self._client, (request.transactional_id, identity), partitions)
        except MillpondError as error:
            return Refusal(produce_code(error, identity), str(error))
