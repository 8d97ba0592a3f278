"""An app that runs on the legacy millpond and on today's: `legacy_shop.py APP PLACE ACTION`."""

from __future__ import annotations

import asyncio
import json
import os
import sys

from millpond.errors import Forbidden
from millpond.tasks import App, current

WAITING = ("signalled", "sleeping", "parent")
ALL = (*WAITING, "delayed", "queued")


def declare(app, charge):
    @app.task(name="order", unique="{name}")
    def order(name: str) -> str:
        current().step("charge", charge, name)
        if name == "sleeping":
            current().sleep("nap", 3)
        elif name == "parent":
            current().call("ship", ship.later())
        elif name == "signalled":
            current().wait("go")
        return name

    @app.task(name="ship", queue="warehouse")
    def ship() -> None: ...

    return order


async def leave_jobs(app, order):
    """Bring a job into each state."""
    jobs = [await order.using(id=name).aenqueue(name) for name in WAITING]
    await order.using(id="delayed", delay=3).aenqueue("delayed")
    async with app.running(queues=["default"]):
        for job in jobs:
            while len((await job.ainfo()).steps) < 2:
                await asyncio.sleep(0.05)
    await order.using(id="queued").aenqueue("queued")


def cancel(job):
    """Return the job's new state, or the code of the error."""
    try:
        return job.cancel()
    except Forbidden as error:
        return error.code.name


if __name__ == "__main__":
    name, place, action = sys.argv[1:]
    shop, charged = App(name, timeout=30, **{"directory" if "/" in place else "bootstrap": place}), []
    task = declare(shop, charged.append)
    if action == "leave":
        asyncio.run(leave_jobs(shop, task))
        outcome = charged
    else:
        outcome = [cancel(shop.job(it)) for it in ALL]
    print(json.dumps(outcome), flush=True)
    os._exit(0)
