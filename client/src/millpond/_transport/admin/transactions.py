"""Calls that list and abort transactions, for `millpond.admin` and for the gateways' transactions."""

from __future__ import annotations

import asyncio

from millpond._core.backoff import Deadline
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import Retry, coordinated_by
from millpond._transport.producer.end_stream import TRANSACTIONS
from millpond._transport.producer.transactional import TRANSACTIONS_TOPIC, coordinator_of
from millpond.v1 import transactions_pb2 as pb
from millpond.wire.errors import MillpondError


async def list_transactions(connection: Connection, deadline: Deadline) -> list[pb.ListTransactionsResponse]:
    """Return each running broker's list of transactions.

    All brokers are asked again until all answer in the same round. At the deadline, raises the error of a
    broker that does not.
    """
    retry = Retry(connection, deadline)
    while True:
        answers, errors = await list_once(connection, retry)
        if not errors:
            return list(answers.values())
        await retry.pause(errors[0])


async def list_once(
    connection: Connection, retry: Retry
) -> tuple[dict[int, pb.ListTransactionsResponse], list[MillpondError]]:
    """Ask each running broker once. Returns the answers by broker id, and the errors of the others."""
    running = [broker.id for broker in connection.view.brokers.values() if broker.state == "running"]
    requests = {
        broker: pb.ListTransactionsRequest(
            partitions=coordinated_by(connection.view, TRANSACTIONS_TOPIC, broker)
        )
        for broker in running
    }
    results = await asyncio.gather(
        *(retry.call(broker, TRANSACTIONS, "List", requests[broker]) for broker in running),
        return_exceptions=True,
    )
    answers: dict[int, pb.ListTransactionsResponse] = {}
    errors: list[MillpondError] = []
    for broker, result in zip(running, results, strict=True):
        if isinstance(result, MillpondError):
            errors.append(result)
        elif isinstance(result, BaseException):
            raise result
        else:
            answers[broker] = result
    return answers, errors


async def abort_transaction(
    connection: Connection,
    transactional_id: str,
    transaction: pb.TransactionName | None,
    deadline: Deadline,
) -> None:
    """Ask the coordinator to abort a transaction, waiting for its failover until the deadline."""
    request = pb.AbortTransactionRequest(transactional_id=transactional_id, transaction=transaction)
    await Retry(connection, deadline).call_routed(
        lambda view: coordinator_of(view, transactional_id), TRANSACTIONS, "Abort", request
    )
