"""Finds the transaction that the batches of a Produce request belong to.

The coordinator is asked for every request. An answer that was kept could name a transaction that another
gateway has ended since, and a batch would then be acknowledged and never committed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kio.schema.errors import ErrorCode

import millpond
from millpond.errors import MillpondError
from millpond.gateways import DelegatedTransaction, TopicView, TransactionName, delegated_transactions
from millpond_gateway.kafka.calls import Call
from millpond_gateway.kafka.transactions.errors import produce_code
from millpond_gateway.kafka.transactions.older_gateways import is_misrouted


class Refusal(NamedTuple):
    """Why batches are not written."""

    code: ErrorCode
    text: str


class RequestTransactions:
    """The transactions of one Produce request. All clients send the batches of only one."""

    def __init__(self, call: Call, client: millpond.Client, topics: Sequence[TopicView | None]) -> None:
        """`topics`: those of the request, with None for an unknown one."""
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
        if is_misrouted(self._call):
            return Refusal(ErrorCode.not_leader_or_follower, "another gateway has this client's transactions")
        partitions = [
            (topic, partition.index)
            for topic, wanted in zip(self._topics, request.topic_data, strict=True)
            if topic is not None
            for partition in wanted.partition_data
        ]
        try:
            transactions = delegated_transactions(self._client)
            return await transactions.add(request.transactional_id, identity, partitions, is_check=True)
        except MillpondError as error:
            return Refusal(produce_code(error, identity), str(error))
