"""Calls to the schema registry, which is on the broker that leads `__schemas-0`."""

from __future__ import annotations

import random
import time
from typing import Any, Final

from google.protobuf.message_factory import GetMessageClass

from millpond._core.retry import Deadline
from millpond._transport.connection import Connection
from millpond.v1 import schemas_pb2 as pb
from millpond.wire.errors import BrokerNotReady, MillpondError, OperationTimeout, Outcome, caused
from millpond.wire.schemas import SCHEMAS_TOPIC

SCHEMAS: Final = pb.DESCRIPTOR.services_by_name["SchemaService"]

ATTEMPT_SECONDS: Final = 45.0
"""How long a broker may take to answer: it checks large schemas, and compares them with many versions."""

ATTEMPT_NOW_SECONDS: Final = 2.0
PAUSE_NOW_SECONDS: Final = 0.05


async def ask(
    connection: Connection,
    method: str,
    fields: dict[str, Any],
    deadline: Deadline,
    unanswered: list[str] | None = None,
) -> Any:
    """The answer to a request with these fields. A fail-over is waited for, until the deadline. If an answer
    may have been lost, its error is added to `unanswered`.
    """
    request = GetMessageClass(SCHEMAS.methods_by_name[method].input_type)(**fields)
    failures = 0
    while True:
        try:
            link = connection.link(_registry(connection))
            return await link.call(
                SCHEMAS, method, request, min(ATTEMPT_SECONDS, connection.left_s(deadline))
            )
        except MillpondError as error:
            if not (error.retriable or isinstance(error, OperationTimeout)):
                raise
            is_unknown = isinstance(error, OperationTimeout) or error.outcome is Outcome.UNKNOWN
            if unanswered is not None and is_unknown:
                unanswered.append(str(error))
            failures += 1
            try:
                await connection.pause(failures, deadline, "asking about schemas")
            except OperationTimeout:
                raise error from None


def ask_now(connection: Connection, method: str, fields: dict[str, Any], timeout: float) -> Any:
    """The same for callers that cannot await, and hold up the connection's event loop meanwhile: it learns of
    no new leader. So all brokers are asked until one answers. Raises OperationTimeout, which says why
    none did.
    """
    request = GetMessageClass(SCHEMAS.methods_by_name[method].input_type)(**fields)
    until = time.monotonic() + timeout
    error: MillpondError = BrokerNotReady(reason="no broker is known")
    while time.monotonic() < until:
        brokers = [broker.id for broker in connection.view.brokers.values()]
        leader = connection.view.leader(SCHEMAS_TOPIC, 0)
        for broker in brokers if leader is None else [leader.id, *brokers]:
            if (left := until - time.monotonic()) <= 0:
                break
            try:
                return connection.link(broker).call_now(
                    SCHEMAS, method, request, min(left, ATTEMPT_NOW_SECONDS)
                )
            except MillpondError as failed:
                if not (failed.retriable or isinstance(failed, OperationTimeout)):
                    raise
                error = failed
        time.sleep(PAUSE_NOW_SECONDS)
    raise caused(OperationTimeout(what="asking about schemas", timeout=timeout), error)


def _registry(connection: Connection) -> int:
    """Before the topic exists, this is any running broker, which makes it. Raises BrokerNotReady."""
    view = connection.view
    if SCHEMAS_TOPIC not in view.topics:
        running = [broker.id for broker in view.brokers.values() if broker.state == "running"]
        if running:
            return random.choice(running)  # noqa: S311 - spreads requests, guards nothing
    elif (leader := view.leader(SCHEMAS_TOPIC, 0)) is not None:
        return leader.id
    raise BrokerNotReady(reason=f"{SCHEMAS_TOPIC}-0 has no leader now")
