"""Leaves the jobs of `shop.py` in the middle of their steps, in a cluster, its standby and a directory.

`make.py` runs this with the code of a release: `fill_jobs.py DIRECTORY`. It prints as JSON the cursor of each
app's first item of output.
"""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

from millpond import mirror
from millpond.tasks import App
from millpond.testing import LocalCluster
from tests.integration.stored import shop

INTERRUPTED = ("pack", "confirm", "refund")
"""The steps in which the worker is killed."""
WAITS = {"sleeping": "nap", "signalled": "approved", "chatting": "go on", "parent": "running"}
"""The step in which each of these jobs waits."""
FOR_YEARS = {
    "tasks.shop.queue-default": {"retention_ms": -1},
    "tasks.shop.state": {"delete_retention_ms": int(shop.KEEP.total_seconds() * 1000)},
}
"""A standby has no queue that would keep its messages. And a mirror that may have missed a tombstone copies
its topic anew.
"""
PROCESSES = multiprocessing.get_context("spawn")


def work(place: dict[str, Any], reached: Any) -> None:
    def effect(name: str) -> None:
        if name in INTERRUPTED:
            reached.put(name)
            threading.Event().wait()

    app = App(shop.NAME, **place)
    shop.declare(app, effect, slow_seconds=5 * shop.TIMEOUT_SECONDS)
    app.run()


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + shop.NAP_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def begin_jobs(**place: Any) -> str:
    """Return the cursor after the first item of the job `signalled`."""
    reached = PROCESSES.Queue()
    worker = PROCESSES.Process(target=work, args=(place, reached))
    with closing(App(shop.NAME, timeout=30.0, **place)) as app:
        tasks = shop.declare(app, print, slow_seconds=0)

        def waits_in(job: str, step: str) -> bool:
            info = app.job(job).info()
            return (info.state, info.step) == ("scheduled", step)

        worker.start()
        try:
            tasks["plain"].using(id="done").enqueue("greet").result(30)
            for name in (*WAITS, "hurried", "cancelled"):
                tasks[name].using(id=name).enqueue()
            if shop.HAS_ORDER:
                for name in shop.LINE:
                    tasks["in_line"].using(id=name).enqueue(name)
                wait_until(lambda: waits_in(shop.LINE[0], "open"))
            if shop.HAS_SENDS:
                for name in ("sending", "changing"):
                    tasks[name].using(id=name).enqueue()
                app.pause(order="closed")
                tasks["paused"].using(id="paused").enqueue()
                wait_until(lambda: waits_in("sending", "verified") and waits_in("changing", "paid"))
            for text in ("read", "unread"):
                app.job("chatting").send_message("chat", text)
            wait_until(lambda: waits_in("cancelled", "never"))
            app.job("cancelled").cancel()
            assert {reached.get(timeout=30) for _ in INTERRUPTED} == set(INTERRUPTED)
            wait_until(lambda: all(waits_in(job, step) for job, step in WAITS.items()))
        finally:
            worker.kill()
            worker.join()
        tasks["plain"].using(id="queued").enqueue("remind")
        if shop.HAS_SENDS:
            tasks["typed"].using(id="typed").enqueue(shop.DETAILS)
            tasks["typed"].using(id="typed-without-a-set").enqueue(shop.PLAIN_DETAILS)
        return next(iter(app.job("signalled").output(timeout=30))).cursor


async def copy(source: LocalCluster, standby: LocalCluster) -> None:
    async with source.client() as east, standby.client() as west:
        for topic, config in FOR_YEARS.items():
            await east.admin.alter_topic(topic, config=config)
        told: asyncio.Queue[mirror.MirrorStatus] = asyncio.Queue()
        async with asyncio.timeout(30), asyncio.TaskGroup() as group:
            running = group.create_task(mirror.run(east, west, every=0.5, on_status=told.put_nowait))
            for _ in range(2):  # the first moment is applied once the second is complete
                now = time.time()
                while (moment := (await told.get()).moment) is None or moment.timestamp() < now:
                    pass
            running.cancel()


def fill(directory: Path) -> dict[str, str]:
    cursors = {"directory": begin_jobs(directory=directory / "app")}
    with (
        LocalCluster(data_dir=directory / "source") as source,
        LocalCluster(data_dir=directory / "standby") as standby,
    ):
        began = time.monotonic()
        cursors["cluster"] = begin_jobs(bootstrap=source.bootstrap)
        asyncio.run(copy(source, standby))
    assert time.monotonic() - began < shop.NAP_SECONDS, "the job has not slept until the end"
    return cursors


if __name__ == "__main__":
    print(json.dumps(fill(Path(sys.argv[1]))))
