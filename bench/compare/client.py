"""The process that does parts of measurements with the client of one system.

It reads an `Order` as a line of JSON, connects, prints an empty line, and starts at the next input line, so
that several processes start together. It then prints its result as JSON, and waits for another order. Times
are those of the monotonic clock, which all processes of a machine share.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, closing
from functools import cache, partial
from itertools import cycle, islice
from typing import Any, Final, NamedTuple

from bench.compare.records import INVOICES, KEYS, ModelRecord, invoice_dicts, invoices
from bench.compare.settings import Setting
from bench.compare.system import TOGETHER, Client
from bench.compare.systems import load

PART_BYTES_MAX: Final = 4_000_000
COLUMN_RECORDS: Final = 200_000
COLUMN_BYTES_MAX: Final = 20_000_000
"""Of one call of `send_many`."""
WARM_RECORDS: Final = 40
WARM_RECORDS_MIN: Final = 20
WARM_SECONDS: Final = 0.5
"""The first part of each round at a fixed rate. Its records do not count."""
NOTHING_MORE_SECONDS: Final = 1.0
"""After which a member of a group has read its share."""
LATE_SECONDS_MAX: Final = 10.0
"""For the last records, where a system cannot keep up with a rate."""
BURST_RECORDS_MAX: Final = 100
"""A sender that is behind its schedule yields to its event loop after this many records."""
BACKFILL_VALUE_BYTES: Final = 50_000

Found = dict[str, float]


class Order(NamedTuple):
    """What a process has to do."""

    system: str
    address: dict[str, Any]
    setting: dict[str, Any]
    topic: str
    purpose: str
    call: str
    records: int = 0
    """How many to read, or to send at most."""
    seconds: float = 0.0
    """After which nothing more is sent."""
    rate: int = 0
    group: str = ""
    clients: int = 1


@cache
def values(size: int, *, is_column: bool) -> list[bytes]:
    """Distinct ones, for one part. With and without keys, the parts have the same size."""
    count, bytes_max = (COLUMN_RECORDS, COLUMN_BYTES_MAX) if is_column else (TOGETHER, PART_BYTES_MAX)
    numbers = range(min(count, bytes_max // size))
    return [(b'{"id": %d, "note": "' % number).ljust(size, b"x") for number in numbers]


def times(took: list[float]) -> Found:
    """Of seconds, in ms."""
    took.sort()
    return {"p50": 1e3 * took[len(took) // 2], "p99": 1e3 * took[len(took) * 99 // 100], "records": len(took)}


async def one_by_one(send: Callable[[bytes], Awaitable[Any]], column: list[bytes], order: Order) -> Found:
    """Send each record when the last one is acknowledged."""
    took: list[float] = []
    end = time.monotonic() + order.seconds
    for value in cycle(column):
        began = time.monotonic()
        if began > end:
            break
        await send(value)
        took.append(time.monotonic() - began)
    return times(took)


async def in_parts(
    send: Callable[[Any], Awaitable[None]], columns: list[Any], length: int, order: Order
) -> Found:
    """Send parts of `length` records again and again, until there are enough or the time is over."""
    sent, end = 0, time.monotonic() + order.seconds

    def parts() -> Iterator[Any]:
        nonlocal sent
        for column in cycle(columns):
            if sent >= order.records or time.monotonic() >= end:
                return
            sent += length
            yield column

    await send(parts())
    return {"records": sent, "ended": time.monotonic()}


async def backfilling(client: Any, order: Order) -> Found:
    """Send one part of large records after another, with a lower priority than the servers."""
    os.setpriority(os.PRIO_PROCESS, 0, 5)
    part = [os.urandom(BACKFILL_VALUE_BYTES)] * (PART_BYTES_MAX // BACKFILL_VALUE_BYTES)
    parts, began = 0, time.monotonic()
    while time.monotonic() < began + order.seconds:
        await client.send_each([part])
        parts += 1
    return {"records": 0, "backfill": parts * PART_BYTES_MAX / 1e6 / (time.monotonic() - began)}


async def reading(lists: AsyncIterator[list[bytes]], order: Order) -> Found:
    """Look at every value, until all have come, or no more do."""
    seen = size = 0
    ended = time.monotonic()
    async for found in lists:
        if found:
            size += sum(map(len, found))
            seen, ended = seen + len(found), time.monotonic()
        if seen >= order.records or time.monotonic() > ended + NOTHING_MORE_SECONDS:
            break
    assert size == seen * order.setting["size"]
    return {"records": seen, "ended": ended}


async def at_rate(client: Any, order: Order) -> Found:
    """Send records that say when they were due, so that a sender which is held up hides no delay."""
    began = time.monotonic()
    for number in range(order.records):
        due = began + number / order.rate
        await asyncio.sleep(max(0.0, due - time.monotonic()))
        await client.offer(f"{due:.6f}".encode().ljust(order.setting["size"]))
    return {"records": 0}


async def ages(following: asyncio.Task[None], took: list[float], order: Order) -> Found:
    """Wait for the records of `at_rate`. Those that do not come count as late as they are by then."""
    deadline = time.monotonic() + order.records / order.rate + LATE_SECONDS_MAX
    while len(took) < order.records and time.monotonic() < deadline:
        if (await asyncio.wait((following,), timeout=0.1))[0]:
            following.result()
    following.cancel()
    await asyncio.wait((following,))
    took += [LATE_SECONDS_MAX] * (order.records - len(took))
    return times(took[int(WARM_SECONDS * order.rate) :]) | {"records": order.records}


async def keyed_at_rate(client: Any, order: Order) -> Found:
    """Like `at_rate`, for one of several producers that share the rate and the records."""
    producers, size = order.setting["producers"], order.setting["size"]
    interval = producers / order.rate
    keys = random.choices(KEYS, k=order.records // producers)
    began = time.monotonic() + random.uniform(0, interval)
    for number, key in enumerate(keys):
        due = began + number * interval
        if (early := due - time.monotonic()) > 0 or not number % BURST_RECORDS_MAX:
            await asyncio.sleep(early)
        await client.offer_keyed(key, (b"%.6f" % due).ljust(size))
    await asyncio.sleep(0.1)  # closing the client would delay the last records
    return {"records": 0}


async def following_keyed(client: Any, order: Order) -> Callable[[], Awaitable[Found]]:
    """Start a reader, and return when it receives records from all partitions."""
    took: list[float] = []
    primed = 0

    def note(value: bytes) -> None:
        nonlocal primed
        if due := float(value[:32]):
            took.append(time.monotonic() - due)
        else:
            primed += 1

    following = asyncio.create_task(client.follow_keyed(note))
    while primed < order.setting["partitions"] and not following.done():
        primed = 0
        await client.prime()
        await asyncio.sleep(0.1)
    return lambda: ages(following, took, order)


def reading_models(records: Iterator[ModelRecord], order: Order) -> Found:
    """Use each record's key, value and a header. The time to join the group does not count."""
    with closing(records):
        next(records)
        began = time.monotonic()
        for key, invoice, headers in islice(records, order.records - 1):
            assert key
            assert invoice.items
            assert headers["event"]
        return {"records": order.records, "rate": order.records / (time.monotonic() - began)}


async def requesting(send: Callable[[], Awaitable[int]], order: Order) -> Found:
    """Send each request when the previous one is acknowledged."""
    sent, end = 0, time.monotonic() + order.seconds
    while time.monotonic() < end:
        sent += await send()
    return {"records": sent, "ended": time.monotonic()}


async def prepared_keyed(client: Any, order: Order) -> Callable[[], Awaitable[Found]]:
    """Like `prepared`, for keyed workloads."""
    call = getattr(client, order.call)
    column = values(order.setting["size"], is_column=order.call == "send_keyed_many")
    match order.call:
        case "model_writer" | "dict_writer":
            records = invoices() if order.call == "model_writer" else invoice_dicts()
            write = partial(asyncio.to_thread, await asyncio.to_thread(call))
            await write([records])
            return lambda: in_parts(write, [records], INVOICES, order)
        case "read_models":
            return lambda: asyncio.to_thread(reading_models, call(order.group), order)
        case "follow_keyed":
            return await following_keyed(client, order)
    await client.prime()
    await client.warm()
    match order.call:
        case "offer_keyed":
            return lambda: keyed_at_rate(client, order)
        case "small_batches":
            send = await call(column[0])
            await send()
            return lambda: requesting(send, order)
        case _:
            keys = cycle(KEYS)
            parts = [(list(islice(keys, len(column))), column) for _ in range(0, len(KEYS), len(column))]
            return lambda: in_parts(call, parts, len(column), order)


async def prepared(client: Any, order: Order) -> Callable[[], Awaitable[Found]]:
    """Do what does not count, and return the rest."""
    if order.call == "backfill":
        await client.send_each([[b"0"]])
        await client.warm()
        return lambda: backfilling(client, order)
    call = getattr(client, order.call)
    column = values(order.setting["size"], is_column=order.call == "send_many")
    match order.call:
        case "create":
            await call()
            return lambda: asyncio.sleep(0, {"records": 0})
        case "send":
            for value in column[: max(WARM_RECORDS // order.clients, WARM_RECORDS_MIN)]:
                await call(value)
            return lambda: one_by_one(call, column, order)
        case "send_each" | "send_many":
            if order.purpose == "sent":
                await call([column[:WARM_RECORDS]])
                await client.warm()
            return lambda: in_parts(call, [column], len(column), order)
        case "read" | "read_columns":
            return lambda: reading(call(), order)
        case "join":
            await call(order.group)
            return lambda: reading(client.read_share(), order)
        case "drain":
            return lambda: drained(call, order)
        case "offer":
            for _ in range(WARM_RECORDS_MIN):
                await client.send(b"0")
            return lambda: at_rate(client, order)
        case _:
            took: list[float] = []

            def note(value: bytes) -> None:
                if due := float(value):  # the sender warms up with zeros
                    took.append(time.monotonic() - due)

            following = asyncio.create_task(call(note))
            return lambda: ages(following, took, order)


async def side_by_side(works: list[Callable[[], Awaitable[Found]]]) -> Found:
    """Let all clients do their work, and add up their records."""
    found = await asyncio.gather(*[work() for work in works])
    return {"records": sum(each["records"] for each in found), "ended": time.monotonic()}


async def drained(drain: Callable[[int], Awaitable[None]], order: Order) -> Found:
    """Take all jobs."""
    await drain(order.records)
    return {"records": order.records, "ended": time.monotonic()}


def cpu_at_signal() -> float:
    """Wait for the signal to start, and return this process's CPU time."""
    sys.stdin.readline()
    return time.process_time()


async def carry_out(order: Order) -> Found:
    """Connect, wait for the signal to begin, and do the part of a measurement that the order names."""
    kind = load(order.system).client
    is_keyed = order.purpose in ("keyed", "models") and order.call != "create"
    prepare = prepared_keyed if is_keyed else prepared
    async with AsyncExitStack() as stack:
        clients = []
        for _ in range(order.clients):
            client: Client = kind(order.address, order.topic, order.purpose, Setting(**order.setting))
            client.is_alone = order.clients == 1
            await client.open(is_prompt=order.call == "send" or order.rate > 0)
            stack.push_async_callback(client.close)
            clients.append(client)
        works = await asyncio.gather(*[prepare(client, order) for client in clients])
        print(flush=True)
        before = await asyncio.to_thread(cpu_at_signal)
        found = await (works[0]() if order.clients == 1 else side_by_side(works))
        return found | {"cpu": time.process_time() - before}


if __name__ == "__main__":
    while line := sys.stdin.readline():
        gc.collect()  # the previous order's garbage
        print(json.dumps(asyncio.run(carry_out(Order(**json.loads(line))))), flush=True)
