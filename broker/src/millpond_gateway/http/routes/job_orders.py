"""Routes that pause, resume and list the order values of an app's jobs."""

from __future__ import annotations

from typing import Annotated

import msgspec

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
    skipped: Annotated[str | None, msgspec.Meta(description="The failed job that was skipped.")] = None


class ListPausedOrders(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How many values to list at most."""

    limit: Count = 100


class PausedOrder(msgspec.Struct, kw_only=True):
    """An order value that is paused by request, by the failure of a job, or both."""

    order: str
    failed_job: str | None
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
    """Lift the requested pause of an order value, or else skip the failed job that holds it."""
    order = call.query.order
    before = await (await tasks_of(gateway, call)).resume(order=order)
    if before is None or before.is_requested:
        return ChangedOrder(order=order, is_paused=bool(before and before.failed_job))
    return ChangedOrder(order=order, is_paused=False, skipped=before.failed_job)


async def list_paused_orders(gateway: Gateway, call: HttpCall) -> PausedOrders:
    """List the paused order values of an app."""
    limit = call.query.limit
    found = await (await tasks_of(gateway, call)).paused_orders(limit=limit + 1)
    orders = msgspec.convert(found[:limit], list[PausedOrder], from_attributes=True)
    return PausedOrders(orders=orders, complete=len(found) <= limit)


_APP = "/v1/apps/{app}"
OPERATIONS = (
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
