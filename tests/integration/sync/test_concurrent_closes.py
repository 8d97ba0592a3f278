"""A close that is in progress finishes, whoever else closes the object or its client."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from millpond._runtime.loop_thread import LoopThread
from millpond.errors import ClientClosed

pytestmark = pytest.mark.everyday

TURNS = 2000
"""More turns of the event loop than a close takes that waits for nothing."""


async def overtakes(first, second, owner, step: str) -> bool:
    """Whether the call `second` returns while `first` is held before the method `step` of `owner`."""
    reached, resume = asyncio.Event(), asyncio.Event()
    original = getattr(owner, step)

    async def held(*given):
        if not reached.is_set():
            reached.set()
            await resume.wait()
        await original(*given)

    setattr(owner, step, held)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(first())
        await reached.wait()
        later = tasks.create_task(second())
        for _ in range(TURNS):
            await asyncio.sleep(0)
        resume.set()
        return later.done()


@pytest.mark.parametrize("second", ["itself", "client"])
@pytest.mark.parametrize("kind", ["consumer", "group", "worker", "producer", "transactional", "table"])
async def test_a_second_close_waits_for_the_first(millpond_cluster, millpond_topic, kind, second):
    topic = millpond_topic
    async with millpond_cluster.client() as client:
        policy = "compact" if kind == "table" else "delete"
        await client.admin.create_topic(topic, partitions=1, config={"cleanup_policy": policy})
        make, part, step = {
            "consumer": (lambda: client.consumer(topic), "_fetching", "close"),
            "group": (lambda: client.consumer(topic, group=topic), "_membership", "leave"),
            "worker": (lambda: client.worker(topic, group=topic), "_source", "close"),
            "producer": (client.producer, "_pipeline", "stop"),
            "transactional": (lambda: client.producer(transactional_id=topic), "_transactional", "abandon"),
            "table": (lambda: client.table(topic), "_reader", "_end"),
        }[kind]
        child = await make()
        other = client if second == "client" else child
        assert not await overtakes(child.close, other.close, getattr(child, part), step)


async def test_on_revoke_can_close_a_consumer_that_is_closing(millpond_cluster, millpond_topic):
    topic = millpond_topic
    revoking, closed = asyncio.Event(), asyncio.Event()

    async def on_revoke(_keys):
        if not revoking.is_set():
            revoking.set()
            try:
                await asyncio.Event().wait()
            finally:
                await consumer.close(3600)
                closed.set()

    async with millpond_cluster.client() as client, asyncio.TaskGroup() as tasks:
        await client.admin.create_topic(topic, partitions=2)
        consumer = await client.consumer(topic, group=topic, on_revoke=on_revoke)
        tasks.create_task(client.consumer(topic, group=topic)._opened())
        await revoking.wait()
        await consumer.close()
        assert closed.is_set()


def test_a_call_that_outlasts_the_last_client_raises_client_closed(monkeypatch):
    monkeypatch.setattr("millpond._runtime.loop_thread._shared", None)
    thread, began = LoopThread.acquire(), threading.Event()

    async def forever():
        began.set()
        await asyncio.Event().wait()

    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(thread.run, forever)
        assert began.wait(30)
        thread.release()
        assert isinstance(call.exception(30), ClientClosed)
