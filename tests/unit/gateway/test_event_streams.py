"""Event streams share a budget, are kept alive, read no further than their callers, and leave no task."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from millpond_gateway.http import events
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.events import KEEP_ALIVE, EventStream, event, first_turn
from millpond_gateway.shared import budget as budgets
from millpond_gateway.shared.budget import TURN_BYTES, Budget, Turn

PIECE = b"data: 1\n\n"


@pytest.fixture(autouse=True)
def _haste(monkeypatch):
    monkeypatch.setattr(events, "PATIENCE_SECONDS", 0.001)
    monkeypatch.setattr(budgets, "TURN_SECONDS", 0.0)


class Stream:
    """A source with `count` pieces, and its caller, who takes bytes only while `is_reading` is set."""

    def __init__(self, budget, count, piece=PIECE, *, is_reading=True, ends=True):
        self.has_ended = self.has_read_ahead = False
        self.is_behind = count > 0
        self.reads = 0
        self.taken = b""
        self.is_reading, self.is_stuck, self.leaves = asyncio.Event(), asyncio.Event(), asyncio.Event()
        if is_reading:
            self.is_reading.set()
        self._count, self._piece, self._ends = count, piece, ends
        turn, stack = Turn(budget), AsyncExitStack()
        stack.callback(turn.give_back)
        response = EventStream(b"", self, turn, asyncio.Event(), stack)
        self.task = asyncio.create_task(response({"type": "http"}, self._receive, self._send))

    async def read(self):
        if self.reads == self._count:
            await asyncio.Event().wait()
        self.reads += 1
        self.has_read_ahead = self.is_behind = self.reads < self._count
        self.has_ended = self._ends and not self.is_behind
        return self._piece

    async def drop(self):
        self.has_read_ahead = False

    async def _send(self, message):
        if message.get("body") and not self.is_reading.is_set():
            self.is_stuck.set()
            await self.is_reading.wait()
        self.taken += message.get("body", b"")

    async def _receive(self):
        await self.leaves.wait()
        return {"type": "http.disconnect"}


@pytest.mark.parametrize(("count", "reads"), [(0, 0), (100, 1)], ids=["at a comment", "at an event"])
async def test_a_caller_that_stops_reading_and_leaves_has_cost_one_read(monkeypatch, count, reads):
    monkeypatch.setattr(events, "KEEP_ALIVE_SECONDS", 0.001)
    before, budget = asyncio.all_tasks(), Budget(2 * TURN_BYTES)
    stream = Stream(budget, count, is_reading=False)
    await stream.is_stuck.wait()
    stream.leaves.set()
    await stream.task
    assert (asyncio.all_tasks() - before, stream.reads, budget.turns.locked()) == (set(), reads, False)


async def test_slow_callers_make_way_for_a_quick_one_and_lose_nothing():
    budget = Budget(4 * TURN_BYTES)
    slow = [Stream(budget, 5, is_reading=False) for _ in range(10)]
    for each in slow:
        await each.is_stuck.wait()
    assert sum(each.has_read_ahead for each in slow) <= 2
    quick = Stream(budget, 50)
    await quick.task
    assert quick.taken == PIECE * 50
    for each in slow:
        each.is_reading.set()
    await asyncio.gather(*(each.task for each in slow))
    assert {each.taken for each in slow} == {PIECE * 5}


async def test_neither_an_endless_backlog_nor_an_idle_stream_keeps_the_turn():
    budget = Budget(2 * TURN_BYTES)
    others = Stream(budget, 1, ends=False), Stream(budget, 10**9)
    await Stream(budget, 5).task
    for each in others:
        each.leaves.set()
        await each.task


async def test_a_stalled_caller_loses_its_stream_only_if_its_large_event_keeps_others_waiting(monkeypatch):
    monkeypatch.setattr(events, "STALLED_SECONDS", 0.001)
    large = b"x" * (TURN_BYTES + 1)
    budget = Budget(2 * TURN_BYTES)
    small = Stream(budget, 2, is_reading=False)
    await small.is_stuck.wait()
    stalled = Stream(budget, 2, large, is_reading=False)
    await stalled.is_stuck.wait()
    await Stream(budget, 1).task
    for each in small, stalled:
        each.is_reading.set()
        await each.task
    assert (small.taken, stalled.taken, budget.size_bytes) == (2 * PIECE, b"", 0)


async def test_a_new_stream_that_gets_no_turn_is_refused(monkeypatch):
    monkeypatch.setattr(events, "ADMISSION_SECONDS", 0.001)
    budget = Budget(2 * TURN_BYTES)
    async with AsyncExitStack() as stack:
        await first_turn(budget, stack)
        with pytest.raises(Refusal):
            await first_turn(budget, stack)
    assert (budget.waiting_readers, budget.turns.locked()) == (0, False)


def test_only_data_ends_a_block_and_an_id_follows_its_data():
    assert b"\n\n" not in events.retry_line(1) + KEEP_ALIVE + KEEP_ALIVE
    assert event(b"[\n1]", name=b"n", event_id=b"7") == b"event: n\ndata: [\ndata: 1]\nid: 7\n\n"
