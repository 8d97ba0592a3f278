"""Calls to the schema registry, which is on the broker that leads `__schemas-0`."""

from __future__ import annotations

import time
from typing import Any, Final

from google.protobuf.message_factory import GetMessageClass

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import Retry, find_coordinator, is_transient
from millpond.v1 import schemas_pb2 as pb
from millpond.wire.errors import BrokerNotReady, ClusterUnavailable, MillpondError, OperationTimeout, caused
from millpond.wire.schemas.framing import SCHEMAS_TOPIC

SCHEMAS: Final = pb.DESCRIPTOR.services_by_name["SchemaService"]

ATTEMPT_SECONDS: Final = 45.0
"""How long a broker may take to answer: it checks large schemas, and compares them with many versions."""

ATTEMPT_NOW_SECONDS: Final = 2.0
PAUSE_NOW_SECONDS: Final = 0.05


async def ask(connection: Connection, method: str, fields: dict[str, Any], deadline: Deadline) -> Any:
    """Send a request with these fields to the registry, waiting for its failover until the deadline."""
    request = GetMessageClass(SCHEMAS.methods_by_name[method].input_type)(**fields)
    retry = Retry(connection, deadline, attempt_s=ATTEMPT_SECONDS)
    return await retry.call_routed(_registry_broker, SCHEMAS, method, request)


def ask_now(connection: Connection, method: str, fields: dict[str, Any], timeout: float) -> Any:
    """Like `ask`, but blocking, for callers that cannot await.

    Such a caller may block the event loop, so that the view cannot learn of a new leader. Therefore the known
    leader is tried first, and then every broker, until one answers. Raises OperationTimeout, with the last
    error as its cause.
    """
    request = GetMessageClass(SCHEMAS.methods_by_name[method].input_type)(**fields)
    until = time.monotonic() + timeout
    error: MillpondError = BrokerNotReady(reason="no broker is known")
    unreached: set[int] = set()
    while time.monotonic() < until:
        brokers = list(connection.view.brokers.values())
        leader = connection.view.leader(SCHEMAS_TOPIC, 0)
        for broker in brokers if leader is None else [leader, *brokers]:
            if (left := until - time.monotonic()) <= 0:
                break
            try:
                call = SCHEMAS, method, request, min(left, ATTEMPT_NOW_SECONDS)
                # A broker is reached directly or through a tunnel. Begin with the way that its link has, and
                # switch after each attempt that does not reach it.
                return connection.call_now(broker, call, is_other_way=broker.id in unreached)
            except MillpondError as failed:
                if not is_transient(failed):
                    raise
                error = failed
                if isinstance(failed, ClusterUnavailable | OperationTimeout):
                    unreached ^= {broker.id}  # the next attempt takes the other way
        time.sleep(PAUSE_NOW_SECONDS)
    raise caused(OperationTimeout(what="asking about schemas", timeout=timeout), error)


def _registry_broker(view: ClusterView) -> int:
    if (broker := find_coordinator(view, SCHEMAS_TOPIC, 0)) is None:
        raise BrokerNotReady(reason=f"{SCHEMAS_TOPIC}-0 has no leader now")
    return broker
