"""Routes for autoscalers: the jobs of a queue that run, plus those that could start now."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Annotated, Final

import msgspec
from starlette.responses import Response

from millpond.errors import MillpondError, UnknownGroup
from millpond.gateways import family, sample, uncounted
from millpond.tasks import TaskAdmin, app_of_queue
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation
from millpond_gateway.http.routes.queues import OfGroup, resolve_queue
from millpond_gateway.http.routes.tasks import AppPath, tasks_of

APP_SECONDS: Final = 4.0
"""How long a scrape waits for an app's declared tasks. Together with the four seconds that brokers get to
answer, this stays below Prometheus's default timeout of ten.
"""


class ServedQueues(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The `queues` that the workers serve, with commas between them, as in their `--queues`. Default: all."""

    queues: Annotated[str, msgspec.Meta(min_length=1, max_length=10_000, examples=["default"])] | None = None


class Demand(msgspec.Struct, kw_only=True):
    """The jobs that run, plus those that could start now."""

    demand: int


class DemandOfApp(Demand, kw_only=True):
    """With `keeps_worker`, the demand is at least 1: the app has an outbox, or is not known to have none."""

    keeps_worker: bool


async def queue_demand(gateway: Gateway, call: HttpCall) -> Demand:
    """Tell an autoscaler how many messages of a queue could be in work now. A partial count is a 503."""
    admin, topic, group = await resolve_queue(gateway, call)
    for each in await admin.measure_demand(topic):
        if (each.topic, each.group) != (topic, group):
            continue
        if each.demand is None:
            raise uncounted(topic)
        return Demand(demand=each.demand)
    raise UnknownGroup(group=group)


async def app_demand(gateway: Gateway, call: HttpCall) -> DemandOfApp:
    """Tell an autoscaler how many jobs of an app could be running now. A partial count is a 503."""
    wanted: ServedQueues = call.query
    found = await (await tasks_of(gateway, call)).demand()
    queues = None if wanted.queues is None else wanted.queues.split(",")
    return DemandOfApp(demand=found.of(queues), keeps_worker=found.keeps_worker)


async def demand_metrics(gateway: Gateway, _call: HttpCall) -> Response:
    """Tell Prometheus the demand of each queue. A queue that could not be counted whole is left out."""
    client = await gateway.cluster.client()
    producer = await gateway.cluster.producer()
    measured = await client.admin.measure_demand()
    lines = [family("queue_demand", "gauge", "Messages that workers have, plus those that could start now")]
    of_topics = [each for each in measured if app_of_queue(each.topic) is None]
    lines += [
        sample("queue_demand", each.demand, topic=each.topic, group=each.group)
        for each in of_topics
        if each.demand is not None
    ]
    lines.append(family("task_demand", "gauge", "Jobs that run, plus those that could start now"))

    async def samples_of(app: str) -> list[str]:
        with suppress(MillpondError, TimeoutError):  # leave this app out, and still report the others
            async with asyncio.timeout(APP_SECONDS):
                found = await TaskAdmin(client, app, producer=producer).demand(measured)
            counted = [queue for queue, count in found.jobs.items() if count is not None]
            return [sample("task_demand", found.of([queue]), app=app, queue=queue) for queue in counted]
        return []

    apps = sorted({app for each in measured if (app := app_of_queue(each.topic)) is not None})
    for samples in await asyncio.gather(*map(samples_of, apps)):
        lines += samples
    return Response("".join(lines), media_type="text/plain")


OPERATIONS = (
    Operation(method="GET", path="/v1/queues/{topic}/demand", run=queue_demand, query=OfGroup, answer=Demand),
    Operation(
        method="GET",
        path="/v1/apps/{app}/demand",
        run=app_demand,
        query=ServedQueues,
        answer=DemandOfApp,
        path_types=AppPath,
    ),
    Operation(method="GET", path="/metrics/demand", run=demand_metrics, answer_type="text/plain"),
)
