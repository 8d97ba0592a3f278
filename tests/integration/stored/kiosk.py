"""An app whose worker is killed inside timeouts and a refund.

As a program, it is a worker of an earlier release that stays in the steps of `INTERRUPTED`:
`kiosk.py BOOTSTRAP EFFECTS [graceful]`. The last word selects `graceful_cancel=True` in place of `undoing()`.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from millpond.tasks import App, JobCancelled, current

NAME = "kiosk"
INTERRUPTED = ("confirm", "guess", "refund")


class Order(BaseModel):
    item: str
    count: int = 1
    note: str | None = None


def declare(
    app: App, effects: Path, *, hanging: tuple[str, ...] = (), is_graceful: bool = False
) -> dict[str, Any]:
    """Return the tasks by name. Each step that begins adds its name to the file `effects`."""

    async def act(name: str) -> str:
        with effects.open("a", encoding="utf-8") as file:
            print(name, file=file)
        if name in hanging:
            await asyncio.Event().wait()
        return name

    async def steps(*names: str) -> list[str]:
        return [await current().astep(name, act, name) for name in names]

    async def in_time() -> list[str]:
        async with asyncio.timeout(3600):
            return await steps("reserve", "confirm", "ship")

    async def expired() -> list[str]:
        found = await steps("look")
        try:
            async with asyncio.timeout(2):
                return found + await steps("quote")
        except TimeoutError:
            return found + await steps("estimate", "guess", "offer")

    async def cancelled() -> None:
        await steps("debit")
        try:
            await current().await_signal("never")
        except JobCancelled:
            with nullcontext() if is_graceful else current().undoing():
                await steps("restock", "refund", "apologise")
            raise

    async def ordered(order: Order) -> str:
        return repr(order)

    options = {"graceful_cancel": True} if is_graceful else {}
    return {
        body.__name__: app.task(name=body.__name__, retries=[0.01] * 5, **options)(body)
        for body in (in_time, expired, cancelled, ordered)
    }


async def begin_jobs(app: App, effects: Path) -> None:
    """Begin a job of each task, whose id is the task's name, and work until killed."""
    tasks = declare(app, effects, hanging=("quote", *INTERRUPTED), is_graceful="graceful" in sys.argv[3:])
    async with app.running():
        ordered = await tasks["ordered"].using(id="ordered").aenqueue(Order(item="tea"))
        await ordered.aresult(60)
        for name in ("in_time", "expired", "cancelled"):
            await tasks[name].using(id=name).aenqueue()
        while (await app.job("cancelled").ainfo()).step != "never":
            await asyncio.sleep(0.05)
        await app.job("cancelled").acancel()
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(begin_jobs(App(NAME, bootstrap=sys.argv[1]), Path(sys.argv[2])))
