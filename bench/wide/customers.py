"""Rows for what is done with one customer's orders: as messages of a key, and as jobs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from typing import Any, Final

import millpond
from bench.tasks.orders import Order, order_of
from bench.wide.queues import GROUP, work
from bench.wide.stage import WAIT_SECONDS, Stage
from millpond.tasks import App, TaskAdmin, current

CUSTOMERS: Final = 100


def customer_keys(stage: Stage, size: int) -> None:
    """One key among 100 is paused, replayed, purged and erased, through each interface."""
    admin, count, topic = stage.admin, 10 * size, stage.topic("orders")
    admin.alter_queue(topic, GROUP, order="key")
    keys = [b"%d" % (number % CUSTOMERS) for number in range(count)]
    orders = [order_of(number) for number in range(count)]
    with stage.client.producer(value_serializer=Order) as producer, stage.timed("send", count):
        producer.send_many(topic, orders, keys=keys)
    with stage.timed("handle", count):
        work(stage, topic, count, lambda message: message.ack())

    def post(action: str, query: str = "") -> Callable[[], object]:
        return lambda: stage.gateway.ok("POST", f"/v1/queues/{topic}/{action}?group={GROUP}&key=1{query}")

    def command(action: str, *options: str) -> Callable[[], object]:
        return lambda: stage.command("queue", action, topic, "--group", GROUP, "--key", "2", *options)

    calls: dict[str, Callable[[], object]] = {
        "SDK, pause": lambda: admin.pause_queue(topic, GROUP, keys=[b"0"]),
        "SDK, replay": lambda: admin.replay(topic, GROUP, since=0, keys=[b"0"]),
        "SDK, list paused keys": lambda: admin.paused_keys(topic, GROUP),
        "SDK, purge": lambda: admin.purge(topic, GROUP, keys=[b"0"]),
        "SDK, resume": lambda: admin.resume_queue(topic, GROUP, keys=[b"0"]),
        "SDK, erase": lambda: admin.erase(topic, keys=[b"0"]),
        "HTTP, pause": post("pause"),
        "HTTP, replay": post("replay", "&since=0"),
        "HTTP, purge": post("purge"),
        "HTTP, erase": lambda: stage.gateway.ok("POST", f"/v1/topics/{topic}/erase", {"keys": ["1"]}),
        "command, pause": command("pause"),
        "command, replay": command("replay", "--since", "-1d", "--yes"),
        "command, erase": lambda: stage.command("topic", "erase", topic, "--key", "2"),
    }
    for row, call in calls.items():
        with stage.timed(row, 1):
            call()
    with stage.client.consumer(topic, stop="end") as consumer:
        assert {record.key for record in consumer} == set(keys) - {b"0", b"1", b"2"}


def customer_jobs(stage: Stage, size: int) -> None:
    """Jobs take orders, change them in steps and send them on. One customer is paused and erased."""
    app, shipped = App("shop", bootstrap=stage.cluster.bootstrap, timeout=WAIT_SECONDS), list[Order]()

    async def ship(customer: int, order: Order) -> Order:
        shipped.append(order)
        return order

    async def discount(order: Order) -> None:
        order.total -= 1

    async def load(order: Order) -> Order:
        return order

    async def loading(customer: int, order: Order) -> None:
        await ship(customer, await current().astep("load", load, order))

    async def changing(customer: int, order: Order) -> None:
        await current().astep("discount", discount, order)
        await ship(customer, order)

    async def sending(customer: int, order: Order) -> None:
        await tasks["plain"].aenqueue(customer, await current().astep("load", load, order))

    tasks: dict[str, Any] = {
        "plain": app.task(name="ship")(ship),
        "ordered": app.task(name="ordered", order="{customer}", on_failed="pause")(ship),
        "a step returns it": app.task(name="loading")(loading),
        "a step changes it": app.task(name="changing")(changing),
        "a body sends it": app.task(name="sending")(sending),
    }

    async def run(count: int) -> None:
        async with app.running(), asyncio.timeout(WAIT_SECONDS):
            while len(shipped) < count:
                await asyncio.sleep(0.01)
        shipped.clear()

    async def administer() -> None:
        async with millpond.connect(stage.cluster.bootstrap) as client, TaskAdmin(client, "shop") as admin:
            with stage.timed("pause and resume a customer", 1):
                await admin.pause(order="7")
                assert await admin.resume(order="7")
            with stage.timed("erase a customer, per job of the app", 6 * size):
                assert len((await admin.erase(field="customer=7")).jobs) == 6 * size // CUSTOMERS

    with closing(app):
        calls = [(number % CUSTOMERS, order_of(number)) for number in range(size)]
        tasks["plain"].enqueue(*calls[0])
        asyncio.run(run(1))
        for row, task in tasks.items():
            with stage.timed(row, size):
                task.enqueue_many(calls)
                asyncio.run(run(size))
        asyncio.run(administer())
