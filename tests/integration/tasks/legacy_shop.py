"""An app that runs on the legacy millpond and on today's: `legacy_shop.py APP PLACE ACTION`."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from contextlib import suppress

from millpond.errors import Forbidden, InvalidRequest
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
        elif name == "running":
            print('"running"', flush=True)
            sys.stdin.readline()
            current().wait("go", timeout=0)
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


async def run_one_job(app, order):
    """Return the result of a job whose body waits for a line of input."""
    job = await order.using(id="running").aenqueue("running")
    async with app.running(queues=["default"]):
        return await job.aresult(30)


def meddle(job):
    """Return the job's state before and after this SDK has tried to signal and to cancel it."""
    before = job.info().state
    with suppress(Forbidden, InvalidRequest):
        job.signal("go")
    with suppress(Forbidden):
        job.cancel()
    return before, job.info().state


if __name__ == "__main__":
    name, place, action = sys.argv[1:]
    shop, charged = App(name, timeout=30, **{"directory" if "/" in place else "bootstrap": place}), []
    task = declare(shop, charged.append)
    if action == "leave":
        asyncio.run(leave_jobs(shop, task))
        outcome = charged
    elif action == "work":
        outcome = asyncio.run(run_one_job(shop, task))
    elif action == "look":
        outcome = shop.job("queued").info().state
    else:
        outcome = [meddle(shop.job(it)) for it in ALL]
    print(json.dumps(outcome), flush=True)
    os._exit(0)
