"""Routes that pause, resume and list the order values of an app's jobs, and skip failed jobs."""

from __future__ import annotations

import msgspec

from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import Count, HttpCall, Operation
from millpond_gateway.http.routes.tasks import AppPath, tasks_of


class ChosenOrder(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """An order value: the filled-in template of the tasks' `order` option."""

    order: str


class ChangedOrder(msgspec.Struct, kw_only=True):
    """The state that an order value has now."""

    order: str
    is_paused: bool


class ChosenFailure(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The `failure_id` of a job, or of a paused order value."""

    failure_id: str


class ListPausedOrders(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How many values to list at most."""

    limit: Count = 100


class PausedOrder(msgspec.Struct, kw_only=True):
    """An order value that is paused by request, by the failure of a job, or both."""

    order: str
    failed_job: str | None
    failure_id: str | None
    is_requested: bool


class PausedOrders(msgspec.Struct, kw_only=True):
    """Paused order values, sorted by value. Unless the list is `complete`, more are paused."""

    orders: list[PausedOrder]
    complete: bool


async def pause_order(gateway: Gateway, call: HttpCall) -> ChangedOrder:
    """Pause an order value, so that its jobs wait. A running attempt continues."""
    await (await tasks_of(gateway, call)).pause(order=call.query.order)
    return ChangedOrder(order=call.query.order, is_paused=True)


async def resume_order(gateway: Gateway, call: HttpCall) -> ChangedOrder:
    """Lift the requested pause of an order value. It stays paused while a failed job holds it."""
    before = await (await tasks_of(gateway, call)).resume(order=call.query.order)
    return ChangedOrder(order=call.query.order, is_paused=bool(before and before.failed_job))


async def skip_job(gateway: Gateway, call: HttpCall) -> None:
    """Skip a failed job that holds its order value. The status is 404 if it was skipped or retried."""
    if not await (await tasks_of(gateway, call)).skip(call.query.failure_id):
        raise Refusal(
            404,
            "UNKNOWN_FAILURE",
            "nothing was skipped; the job was already skipped or retried, or the ID is wrong",
        )


async def list_paused_orders(gateway: Gateway, call: HttpCall) -> PausedOrders:
    """List the paused order values of an app."""
    limit = call.query.limit
    found = await (await tasks_of(gateway, call)).paused_orders(limit=limit + 1)
    orders = msgspec.convert(found[:limit], list[PausedOrder], from_attributes=True)
    return PausedOrders(orders=orders, complete=len(found) <= limit)


_APP = "/v1/apps/{app}"
OPERATIONS = (
    Operation(
        method="POST", path=f"{_APP}/skip", run=skip_job, query=ChosenFailure, status=204, path_types=AppPath
    ),
    Operation(
        method="POST",
        path=f"{_APP}/pause",
        run=pause_order,
        query=ChosenOrder,
        answer=ChangedOrder,
        path_types=AppPath,
    ),
    Operation(
        method="POST",
        path=f"{_APP}/resume",
        run=resume_order,
        query=ChosenOrder,
        answer=ChangedOrder,
        path_types=AppPath,
    ),
    Operation(
        method="GET",
        path=f"{_APP}/paused",
        run=list_paused_orders,
        query=ListPausedOrders,
        answer=PausedOrders,
        path_types=AppPath,
    ),
)
