"""Simulates the bulk jobs of one lane (rule J16).

The real `BulkLane`, its budgets and its decisions run in simulated time. Handlers and functions are played:
items raise, crash or return errors, jobs are cancelled or found to be over, and the worker may stop.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import traceback
from collections import Counter
from contextvars import ContextVar
from dataclasses import dataclass

from msgspec import Raw

from millpond._jobs.call import TaskCall
from millpond._platform.background import Tasks
from millpond.tasks import App, Current
from millpond.tasks._rules.attempts import AttemptOutcome
from millpond.tasks._working.budgets import Budget
from millpond.tasks._working.bulk import BulkLane, Seat
from tests.sim.loop import SimLoop, simulated
from tests.sim.runner import Report, conclude, run_seeds

KINDS = {"good": 30, "raises": 2, "crashes": 1, "returns an error": 2, "unfit": 1, "is over": 2}
OUTCOMES = {
    "good": "done",
    "raises": "error",
    "crashes": "error",
    "returns an error": "fail",
    "unfit": "unfit",
}

trace = ContextVar("trace", default="")


@dataclass
class Item:
    id: str
    group: str
    kind: str
    runs_alone: bool
    is_suspect: bool = False
    is_cancelled: bool = False
    has_retry: bool = False
    may_repeat: bool = True
    calls: int = 0


class World:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.app = App("bulk")
        self.concurrency = self.random.randint(1, 3)
        self.items = {}
        self.running = []
        self.is_stopping = False
        self.further = 0
        self.lone_failures = 0
        self.tasks = [
            self.app.bulk_task(
                name=f"task{number}",
                size=self.random.choice([1, 2, 5, 16]),
                wait=self.random.choice([0, 0.05, 1]),
                run_in=self.random.choice([None, "process"]),
            )(lambda _items: None)
            for number in range(self.random.randint(1, 3))
        ]

    async def run(self):
        owner = Tasks("simulation")
        queue = Budget(self.concurrency)
        pool = Budget(1, bool)
        lane = BulkLane(owner, queue, pool, self.call, lambda further: setattr(self, "further", further))
        loop = asyncio.get_running_loop()
        if self.random.random() < 0.2:
            loop.call_later(self.random.uniform(0, 2), self.stop, lane)
        handlers = []
        for number in range(self.random.randint(1, 80)):
            await asyncio.sleep(self.random.choice([0, 0, 0, 0.01, 0.2]))
            (kind,) = self.random.choices(list(KINDS), list(KINDS.values()))
            item = Item(str(number), self.random.choice("aab"), kind, self.random.random() < 0.03)
            item.is_suspect = self.random.random() < 0.03
            item.has_retry = number % 3 == 0
            item.may_repeat = item.has_retry or number % 5 != 0
            self.items[item.id] = item
            handlers.append(loop.create_task(self.handle(lane, item)))
            if self.random.random() < 0.15:
                loop.call_later(self.random.choice([0, 0.01, 0.05, 0.3]), self.cancel, item, handlers[-1])
        await asyncio.wait(handlers)
        for handler in handlers:
            if not handler.cancelled():
                handler.result()
        await asyncio.sleep(1)
        assert not self.running, "a call goes on for nobody"
        assert (queue.free, pool.free, self.further) == (self.concurrency, 1, 0), "something is still held"
        await owner.stop()

    def stop(self, lane):
        self.is_stopping = True
        lane.close()

    def cancel(self, item, handler):
        item.is_cancelled = True
        handler.cancel()

    async def handle(self, lane, item):
        task = self.random.choice(self.tasks)
        seat = Seat(task, is_suspect=item.is_suspect)
        trace.set(item.id)
        try:
            if not await lane.enter(seat, item.group):
                assert self.is_stopping, "a job was turned away"
                return
            await asyncio.sleep(self.random.choice([0, 0.01]))
            if item.kind == "is over":
                return
            call = TaskCall(
                item.id, task.name, "default", Raw(b"{}"), 0, 0, retries=None if item.may_repeat else ()
            )
            job = Current(self.app, call, 1, not item.has_retry, lease=None, report=print)
            outcome = await lane.outcome_of(seat, job, runs_alone=item.runs_alone)
        except asyncio.CancelledError:
            assert item.is_cancelled, "a job was dropped"
            return
        finally:
            lane.leave(seat)
        if not item.may_repeat:
            assert item.calls == 1, f"{item} has no retries"
            if outcome.kind == "error":  # it shares the failure of its call
                return
        if item.has_retry and outcome.kind == "error" and OUTCOMES[item.kind] != "error":
            assert self.lone_failures >= 3, f"{item} counts an attempt without an outage"
            return
        assert outcome.kind == OUTCOMES[item.kind], f"{item} has ended as {outcome.kind}"
        assert outcome.kind != "done" or outcome.result == item.id.encode(), "it has another job's result"
        assert item.calls or item.has_retry, f"{item} never ran"
        assert item.calls <= 1 + math.ceil(math.log2(task.size)), f"{item} ran too often"

    async def call(self, task, call):
        items = [self.items[each.id] for each in call.calls]
        assert len(items) <= task.size
        assert {each.task for each in call.calls} == {task.name}
        assert len({item.group for item in items}) == 1, "a call mixes keys"
        assert len(items) == 1 or not any(item.runs_alone or item.is_suspect for item in items)
        assert trace.get() == items[0].id, "a call is in the trace of another job"
        for item in items:
            item.calls += 1
        self.running.append(task)
        try:
            assert len(self.running) <= self.concurrency, "too many calls run"
            assert sum(each.settings.is_in_process for each in self.running) <= 1, "the pool is overfull"
            await asyncio.sleep(self.random.choice([0, 0.02, 0.3]))
        finally:
            self.running.remove(task)
        outcome = outcome_of(items)
        self.lone_failures += (
            outcome.kind == "error" and list(outcome.of_items or [None] * len(items)).count(None) == 1
        )
        return outcome


def outcome_of(items):
    kinds = {item.kind for item in items}
    if "crashes" in kinds:
        return AttemptOutcome("error", cause="crash")
    own = [AttemptOutcome(OUTCOMES[item.kind], item.id.encode()) for item in items]
    if "raises" in kinds:
        return AttemptOutcome("error", of_items=tuple(each if each.kind == "unfit" else None for each in own))
    return AttemptOutcome("done", of_items=tuple(own))


def run(seed):
    """Raises if the seed finds a fault."""
    with simulated(SimLoop()) as loop:
        try:
            loop.run_for(World(seed).run(), 10_000)
        finally:
            loop.end()


def _report_of(seed):
    logging.disable(logging.WARNING)
    try:
        run(seed)
    except Exception:  # any error is a finding
        return Report(seed, ("exception", traceback.format_exc()), Counter())
    return Report(seed, (), Counter())


def main(options):
    return conclude(run_seeds(_report_of, options), options)
