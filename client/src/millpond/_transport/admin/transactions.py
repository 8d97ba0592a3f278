"""Calls about transactions, for administrators."""

from __future__ import annotations

import asyncio
from typing import Any

from millpond._core.retry import Deadline
from millpond._transport.admin.groups import pause
from millpond._transport.admin.offsets import ATTEMPT_SECONDS
from millpond._transport.connection import Connection
from millpond._transport.producer.ending import TRANSACTIONS
from millpond._transport.producer.transactional import coordinator_of
from millpond.v1 import transactions_pb2 as pb
from millpond.wire.errors import MillpondError


async def list_transactions(connection: Connection, deadline: Deadline) -> list[pb.ListTransactionsResponse]:
    """What each broker knows. Fail-overs are waited for; raises the error of one that does not answer."""
    failures = 0
    while True:
        answers, errors = await list_once(connection, deadline)
        if not errors:
            return list(answers.values())
        failures = await pause(connection, errors[0], failures, deadline, "listing transactions")


async def list_once(
    connection: Connection, deadline: Deadline
) -> tuple[dict[int, pb.ListTransactionsResponse], list[MillpondError]]:
    """Ask each running broker once. Returns the answers by broker id, and the errors of the others."""
    running = [broker.id for broker in connection.view.brokers.values() if broker.state == "running"]
    request = pb.ListTransactionsRequest()
    results = await asyncio.gather(
        *(_ask(connection, broker, "List", request, deadline) for broker in running), return_exceptions=True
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
    """Ask the coordinator. Its fail-over is waited for."""
    request = pb.AbortTransactionRequest(transactional_id=transactional_id, transaction=transaction)
    failures = 0
    while True:
        try:
            broker = coordinator_of(connection.view, transactional_id)
            await _ask(connection, broker, "Abort", request, deadline)
        except MillpondError as error:
            failures = await pause(connection, error, failures, deadline, "aborting a transaction")
        else:
            return


async def _ask(connection: Connection, broker: int, method: str, request: Any, deadline: Deadline) -> Any:
    link = connection.link(broker)
    return await link.call(TRANSACTIONS, method, request, min(ATTEMPT_SECONDS, connection.left_s(deadline)))
