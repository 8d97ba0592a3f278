"""An app whose jobs a release begins, and today's code finishes.

Archives have jobs of these tasks, so leave their bodies as they are. A later release can get further tasks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from millpond.tasks import App, JobCancelled, current, options

NAME = "shop"
KEEP = timedelta(days=36_500)
NAP_SECONDS = 40
"""Longer than it takes to make an archive, so that the sleep ends while the archive is stored."""
TIMEOUT_SECONDS = 0.3
HAS_ORDER = "order" in options.TaskOptions.__annotations__
LINE = ("line-1", "line-2", "line-3")
"""Jobs with one `order`. The first waits for a signal."""
HAS_SENDS = hasattr(App, "pause")
"""Whether a body can send without a step, an order value can be paused, and `Any` keeps a value's type."""
DETAILS = {"id": UUID(int=7), "price": Decimal("1.50"), "tags": {"new", "sale"}}
PLAIN_DETAILS = {"id": UUID(int=7), "sizes": (1, 2)}


def declare(app: App, effect: Callable[[str], None], *, slow_seconds: float) -> dict[str, Any]:
    """Return the tasks by name.

    effect: is called with the name of each step whose function runs.
    slow_seconds: how long the steps take that have a short timeout around them.
    """
    tasks = {}

    def task(body: Any, **more: Any) -> Any:
        settings = {"keep": KEEP, "retries": [0.01] * 5, **more}
        tasks[body.__name__] = app.task(name=body.__name__, **settings)(body)
        return tasks[body.__name__]

    def act(name: str) -> str:
        current().emit(name)
        effect(name)
        return name

    def step(name: str) -> str:
        return current().step(name, act, name)

    def charge() -> Decimal:
        act("charge")
        return Decimal("49.00")

    async def slow(name: str) -> str:
        await asyncio.sleep(slow_seconds)
        return act(name)

    @task
    def plain(name: str) -> str:
        return act(name)

    @task
    def sleeping() -> list[str]:
        first = step("doze")
        current().sleep("nap", NAP_SECONDS)
        return [first, step("wake")]

    @task
    def signalled() -> list[str]:
        amount = current().step("charge", charge)
        approver = current().wait("approved", str)
        return [repr(amount), approver, step("ship")]

    @task
    def chatting() -> list[str]:
        job = current()
        first = job.receive_message("first", str, channel="chat")
        step("answer")
        job.wait("go on", str)
        return [first, *(job.receive_message(name, str, channel="chat") for name in ("second", "third"))]

    @task
    def child() -> list[str]:
        return [step("pick"), step("pack")]

    @task
    def parent() -> list[str]:
        job = current()
        return [job.call("ended", plain.later("label")), *job.call("running", child.later()), step("bill")]

    @task
    async def hurried() -> list[str]:
        job = current()
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                price = await job.astep("quote", slow, "quote")
        except TimeoutError:
            price = await job.astep("guess", act, "guess")
        survey = asyncio.create_task(job.astep("survey", slow, "survey"))
        _, late = await asyncio.wait([survey], timeout=TIMEOUT_SECONDS)
        verdict = await job.astep("judge", act, "late") if late else "in time"
        await survey
        async with asyncio.timeout(3600):
            return [price, verdict, *[await job.astep(name, act, name) for name in ("reserve", "confirm")]]

    @task
    def cancelled() -> None:
        step("debit")
        try:
            current().wait("never", str)
        except JobCancelled:
            with current().undoing():
                step("restock")
                step("refund")
                step("apologise")

    def in_line(name: str) -> str:
        if name == LINE[0]:
            current().wait("open", str)
        return step(name)

    if HAS_ORDER:
        task(in_line, order="counter")

    @task
    def sending() -> list[str]:
        step("sign up")
        mail = tasks["plain"].enqueue("welcome")
        current().wait("verified", str)
        return [mail.id, step("activate")]

    @task
    def changing() -> list[str]:
        """Release f68a6bf9a has stored what its first step did to the basket."""
        basket: list[str] = []
        current().step("fill", lambda: basket.append(act("fill")))
        current().wait("paid", str)
        return [*basket, step("deliver")]

    @task
    def typed(details: dict[str, Any]) -> bool:
        return details in (DETAILS, PLAIN_DETAILS)

    def paused() -> str:
        return act("resumed")

    if HAS_SENDS:
        task(paused, order="closed")
    return tasks
