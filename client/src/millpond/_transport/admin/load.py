"""Asks all brokers for their load, once and at the same time."""

from __future__ import annotations

import asyncio
from typing import Final

from millpond._core.cluster_view import BrokerView
from millpond._core.retry import Deadline
from millpond._transport.connection import Connection
from millpond.v1 import activity_pb2 as pb
from millpond.wire.errors import ClusterUnavailable, MillpondError, OperationTimeout, Unauthenticated

ACTIVITY: Final = pb.DESCRIPTOR.services_by_name["ActivityService"]


async def measure_load(
    connection: Connection, deadline: Deadline
) -> tuple[dict[int, pb.MeasureLoadResponse], dict[int, str]]:
    """Return the responses by broker ID, and the reason for each missing one."""
    seconds = connection.left_s(deadline)

    async def ask(broker: BrokerView) -> pb.MeasureLoadResponse | MillpondError:
        try:
            link = connection.link_to(broker.id, broker.address)
            response: pb.MeasureLoadResponse = await connection.detours.ask(
                link, ACTIVITY, "MeasureLoad", pb.MeasureLoadRequest(), seconds
            )
        except MillpondError as error:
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
            case OperationTimeout():
                silent[broker_id] = f"no response within {seconds:.2g} s"
            case MillpondError() as error:
                silent[broker_id] = str(error)
            case response:
                responses[broker_id] = response
    return responses, silent
