"""What a type checker knows about tasks. mypy checks this file; nothing runs it.

Each `type: ignore` marks a mistake that must be found: mypy reports an ignore that is not needed.
"""

from __future__ import annotations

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
