"""Asks all brokers for their load, once and at the same time."""

from __future__ import annotations

import asyncio
from typing import Any, Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import BrokerView
from millpond._transport.connection.connection import Connection
from millpond.v1 import activity_pb2 as pb
from millpond.wire.errors import ClusterUnavailable, MillpondError, OperationTimeout, Unauthenticated

ACTIVITY: Final = pb.DESCRIPTOR.services_by_name["ActivityService"]


class Measured(NamedTuple):
    """The fields of a `BrokerLoad`, and of each of its clients unless they are hidden."""

    fields: dict[str, Any]
    clients: list[dict[str, Any]] | None


async def measure_load(
    connection: Connection, deadline: Deadline
) -> tuple[dict[int, Measured], dict[int, str]]:
    """Return the responses by broker ID, and the reason for each missing one."""
    seconds = connection.left_s(deadline)

    async def ask(broker: BrokerView) -> pb.MeasureLoadResponse | Exception:
        try:
            link = connection.link_to(broker.id, broker.address)
            async with asyncio.timeout(seconds):  # with a tunnel, `ask` can take longer
                response: pb.MeasureLoadResponse = await connection.detours.ask(
                    link, ACTIVITY, "MeasureLoad", pb.MeasureLoadRequest(), seconds
                )
        except (MillpondError, TimeoutError) as error:
            return error
        return response

    connection.check()
    async with asyncio.TaskGroup() as tasks:
        calls = {key: tasks.create_task(ask(each)) for key, each in sorted(connection.view.brokers.items())}
    connection.check()
    responses, silent = {}, {}
    for broker_id, call in calls.items():
        match call.result():
            case Unauthenticated() as error:
                raise error
            case ClusterUnavailable() as error:
                silent[broker_id] = ", ".join(error.tried.values())
            case OperationTimeout() | TimeoutError():
                silent[broker_id] = f"no response within {seconds:.2g} s"
            case Exception() as error:
                silent[broker_id] = str(error)
            case response:
                responses[broker_id] = _measured(response)
    return responses, silent


def _measured(response: pb.MeasureLoadResponse) -> Measured:
    clients = [
        {
            "client_id": each.client_id,
            "requests_per_second": round(each.requests / response.seconds, 1),
            "batches_per_second": round(each.batches_in / response.seconds, 1),
            "bytes_in_per_second": round(each.bytes_in / response.seconds, 1),
            "bytes_out_per_second": round(each.bytes_out / response.seconds, 1),
            "deliveries_per_second": round(each.deliveries / response.seconds, 1),
        }
        for each in response.clients
    ]
    fields = {
        "cpu": round(response.cpu, 3),
        "loop_lag_seconds": round(response.loop_lag_seconds, 4),
        "overloaded": response.overloaded,
    }
    return Measured(fields, None if response.clients_hidden else clients)
