"""The soak's tasks: jobs with steps, with output, and of a bulk task."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from millpond.tasks import App, current

KEEP_SECONDS: Final = 60.0
"""Results expire while the run lasts."""
ANSWER_SECONDS: Final = 60.0
WORDS: Final = ["It", " all", " depends."]


def rounds_of(app: App) -> dict[str, Callable[[], Awaitable[None]]]:
    """Declare the tasks. Each function that is returned runs some jobs, and checks their results."""

    @app.task(keep=KEEP_SECONDS)
    async def double(number: int) -> int:
        return 2 * number

    @app.task(keep=KEEP_SECONDS)
    async def order() -> int:
        job = current()
        price = await job.astep("price", asyncio.sleep, 0, 3)
        count = await job.await_signal("count", int)
        return await job.acall("total", double.later(price * count))

    @app.task(keep=KEEP_SECONDS)
    def answer() -> None:
        for word in WORDS:
            current().emit(word)

    @app.bulk_task(size=8, wait=0.05, keep=KEEP_SECONDS)
    def measure(texts: list[str]) -> list[int]:
        return [len(text) for text in texts]

    async def steps() -> None:
        job = await order.aenqueue()
        await job.asignal("count", 7)
        assert await job.aresult(ANSWER_SECONDS) == 42

    async def output() -> None:
        job = await answer.aenqueue()
        async with asyncio.timeout(ANSWER_SECONDS):
            assert [item.value async for item in job.aoutput()][-len(WORDS) :] == WORDS

    async def bulk() -> None:
        jobs = await asyncio.gather(*map(measure.aenqueue, WORDS))
        assert [await job.aresult(ANSWER_SECONDS) for job in jobs] == [*map(len, WORDS)]

    return {"steps": steps, "output": output, "bulk": bulk}
