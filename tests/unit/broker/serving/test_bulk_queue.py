"""Streams with bulk traffic take turns, and leave the event loop to other work in between (rule 80)."""

import asyncio
from collections import Counter
from itertools import pairwise

import pytest

from millpond_broker.serving import bulk_queue
from millpond_broker.serving.bulk_queue import BULK_BYTES, PAUSE_ITERATIONS, SLICE_BYTES, BulkQueue, Ticket


@pytest.fixture(autouse=True)
def _whole_pauses(monkeypatch):
    monkeypatch.setattr(bulk_queue, "PAUSE_SECONDS_MAX", 3600)


async def take_turns(queue, sizes, count):
    """Keep a stream busy for each size, and return (stream, event loop iteration) of the first turns."""
    turns, iteration = [], 0

    async def stream(number):
        woken = asyncio.Event()
        ticket = Ticket(woken.set)
        while len(turns) < count:
            woken.clear()
            if queue.take_turn(ticket, sizes[number]):
                turns.append((number, iteration))
            else:
                await woken.wait()
        queue.leave(ticket)

    streams = asyncio.gather(*map(stream, range(len(sizes))))
    while not streams.done():
        iteration += 1
        await asyncio.sleep(0)
    return turns[:count]


async def test_streams_get_equal_bytes_whatever_the_size_of_their_messages():
    sizes = [SLICE_BYTES, 2 * SLICE_BYTES, 8 * SLICE_BYTES]
    counts = Counter(number for number, _ in await take_turns(BulkQueue(lambda _: None), sizes, 260))
    assert [counts[number] for number in range(3)] == pytest.approx([160, 80, 20], abs=2)


async def test_the_event_loop_runs_without_bulk_work_between_two_slices():
    turns = await take_turns(BulkQueue(lambda _: None), [SLICE_BYTES] * 10, 20)
    iterations = [iteration for _, iteration in turns]
    assert all(b - a >= PAUSE_ITERATIONS for a, b in pairwise(iterations))


async def test_a_stream_with_rare_bulk_work_goes_ahead_and_one_that_left_gets_no_turn():
    order, closed = [], [0.0]
    queue = BulkQueue(lambda _: None, lambda _: closed[0])
    busy, gone, rare = (Ticket(lambda name=name: order.append(name)) for name in ("busy", "gone", "rare"))
    assert queue.take_turn(busy, BULK_BYTES)
    closed[0] = 3600.0
    assert not any(queue.take_turn(ticket, BULK_BYTES) for ticket in (busy, gone, rare, busy))
    queue.leave(gone)
    assert len(queue) == 2
    closed[0] = 0.0
    queue.advance()
    assert order == ["rare", "busy"]


async def test_only_waits_behind_other_streams_are_reported():
    waits, closed = [], [0.001]
    queue = BulkQueue(waits.append, lambda _: closed[0])
    first, second = asyncio.Event(), asyncio.Event()
    queue.take_turn(Ticket(first.set), BULK_BYTES)
    queue.take_turn(Ticket(second.set), BULK_BYTES)
    closed[0] = 0.0
    await second.wait()  # the queue asks again by itself
    assert waits[0] == 0 < waits[1]
