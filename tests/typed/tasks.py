"""What a type checker knows about tasks. mypy checks this file; nothing runs it.

Each `type: ignore` marks a mistake that must be found: mypy reports an ignore that is not needed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import assert_type

from millpond.tasks import App, Backoff, Job

app = App("shop")


@app.task
def add(a: int, b: int = 1) -> int:
    return a + b


@app.task(retries=Backoff(5, factor=3), limit=(2, "{user}"))
async def greet(user: int) -> str:
    return str(user)


async def calls() -> None:
    assert_type(add(1), int)
    assert_type(await greet(1), str)
    assert_type(add.using(delay=1).enqueue(1, b=2), Job[int])
    assert_type(await (await greet.aenqueue(1)).aresult(), str)
    assert_type(add.enqueue_many([(1,)], then=greet.later(1)).results(), list[int])
    add.enqueue("1")  # type: ignore[arg-type] # not an int
    greet.using(priority="low").enqueue()  # type: ignore[call-arg] # it needs a user
    greet.later(user="ann")  # type: ignore[arg-type] # not an int
    add.using(dealy=1)  # type: ignore[call-arg] # misspelt
    app.task(retrys=1)  # type: ignore[call-overload] # misspelt


@app.bulk_task(size=64, by="{texts}")
def embed(texts: list[str]) -> list[list[float]]:
    return [[float(len(text))] for text in texts]


@app.bulk_task
async def parse(lines: Sequence[str]) -> Sequence[int | ValueError]:
    return [int(line) if line.isdigit() else ValueError(line) for line in lines]


@app.bulk_task(wait=1)
def halve(numbers: list[int]) -> list[float | Exception]:
    return [number / 2 for number in numbers]


@app.bulk_task
async def store(_rows: list[int]) -> None:
    pass


async def bulk_calls() -> None:
    assert_type(embed.enqueue("one").result(), list[float])
    assert_type(await parse.using(delay=1).aenqueue("1"), Job[int])
    assert_type(halve.enqueue_many([(1,)], then=embed.later("one")).results(), list[float])
    assert_type(store.enqueue(1), Job[None])
    embed(["one"])
    embed("one")  # type: ignore[arg-type] # the plain function takes a list
    embed.enqueue(["one"])  # type: ignore[arg-type] # a job has one item
    app.bulk_task(cron="* * * * *")  # type: ignore[call-overload] # a periodic job has no item
