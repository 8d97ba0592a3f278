"""The route that erases jobs."""

from __future__ import annotations

from typing import Annotated

import msgspec

from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation
from millpond_gateway.http.routes.tasks import AppPath, tasks_of


class JobsToErase(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The jobs with these IDs, and those with an argument. They are in the body, which proxies do not log."""

    ids: list[str] = []
    field: Annotated[
        str | list[str] | None, msgspec.Meta(description="One or more arguments, as NAME=VALUE.")
    ] = None
    dry_run: bool = False
    timeout: Annotated[float, msgspec.Meta(gt=0, le=3600, description="Seconds to wait.")] = 3600


class ErasedJobs(msgspec.Struct, kw_only=True):
    """What was erased, or what a dry run would erase. `unmatched` has the IDs and fields without a job."""

    jobs: list[str]
    schedules: list[str]
    records: int
    rewritten_bytes: int
    unmatched: list[str]


async def erase_jobs(gateway: Gateway, call: HttpCall) -> ErasedJobs:
    """Permanently erase jobs from every disk, after cancelling the unfinished ones. If anything remains, the
    response is the error ERASURE_INCOMPLETE, and the request can be repeated.
    """
    body = call.body
    tasks = await tasks_of(gateway, call)
    erasure = await tasks.erase(body.ids, field=body.field, dry_run=body.dry_run, timeout=body.timeout)
    return msgspec.convert(erasure, ErasedJobs, from_attributes=True)


OPERATIONS = (
    Operation(
        method="POST",
        path="/v1/apps/{app}/erase",
        run=erase_jobs,
        body=JobsToErase,
        answer=ErasedJobs,
        path_types=AppPath,
    ),
)
