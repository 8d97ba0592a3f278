"""The programs of a shop, each a process: workers of its orders, a caller, and a member of a group.

All append what they do to one file of *notes*, with the time. Every write has a name of its own, and is never
repeated, so that the judge can hold each answer against what the cluster has in the end.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Awaitable, Callable
from itertools import count
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

import millpond
from millpond.errors import ClusterReadOnly, MillpondError, Outcome
from millpond.tasks import App, current
from tests.chaos.bank import draw_order

NOTES_VARIABLE: Final = "STANDBY_NOTES"
STEPS: Final = ("charge", "reserve", "label", "confirm")
STEP_SECONDS: Final = 0.05
PAUSE_SECONDS: Final = {"order": 0.3, "transfer": 0.1, "event": 0.05}
"""Between two writes of each kind."""
COMMIT_POLLS: Final = 10

app: Final = App("shop")


class Note(NamedTuple):
    """`what` has happened to the write `name`, in a program that works on the cluster `site`."""

    at: float
    site: str
    what: str
    name: str
    detail: str


def note(what: str, name: str, detail: str = "") -> None:
    line = json.dumps(Note(time.time(), os.environ["MILLPOND_BOOTSTRAP"], what, name, detail))
    with Path(os.environ[NOTES_VARIABLE]).open("a") as file:
        file.write(f"{line}\n")


def read_notes(path: Path) -> list[Note]:
    *whole_lines, _ = path.read_text().split("\n")
    return [Note(*json.loads(line)) for line in whole_lines]


def work(order: str, name: str) -> None:
    note("ran", order, name)
    time.sleep(STEP_SECONDS)


def step(order: str, name: str) -> None:
    current().step(name, work, order, name)
    note("stored", order, name)


@app.task(name="ship", retries=[0.1] * 20)
def ship(order: str) -> None:
    step(order, "label")


@app.task(name="fulfil", retries=[0.1] * 20)
def fulfil(order: str) -> str:
    step(order, "charge")
    step(order, "reserve")
    current().sleep("cool off", 1)
    current().call("ship", ship.later(order))
    step(order, "confirm")
    return order


async def keep_writing(kind: str, write: Callable[[str, int], Awaitable[str]]) -> None:
    for number in count():
        name = f"{kind}-{os.getpid()}-{number}"
        try:
            note("acknowledged", name, await write(name, number))
        except MillpondError as error:
            is_refused = isinstance(error, ClusterReadOnly) and error.outcome is Outcome.NOT_WRITTEN
            note("refused" if is_refused else "failed", name, str(error))
        await asyncio.sleep(PAUSE_SECONDS[kind])


async def call() -> None:
    """Write orders, transfers and events, whatever the answers are."""
    draw = Random(os.getpid())

    async def order(name: str, number: int) -> str:
        task = fulfil.using(id=name) if number % 2 else fulfil  # a job with a given id begins at its owner
        return (await task.aenqueue(name)).id

    async def transfer(name: str, _number: int) -> str:
        drawn = draw_order(draw, name)
        await producer.send(drawn["via"], json.dumps(drawn).encode())
        return ""

    async def event(name: str, _number: int) -> str:
        await producer.send("events", name.encode(), key=name.encode())
        return ""

    async with millpond.connect() as client, client.producer() as producer:
        await asyncio.gather(*(keep_writing(write.__name__, write) for write in (order, transfer, event)))


async def read() -> None:
    """Read the events in a group. Besides its automatic commits, it makes some that it can note."""
    async with (
        millpond.connect() as client,
        client.consumer("events", group="readers", session_timeout=6) as consumer,
    ):
        last = ""
        for polls in count(1):
            for record in await consumer.poll():
                last = record.value.decode()
                note("read", last)
            if polls % COMMIT_POLLS == 0 and consumer.assignment:
                await consumer.commit()
                note("committed", last)


if __name__ == "__main__":
    asyncio.run({"caller": call, "reader": read}[sys.argv[1]]())
