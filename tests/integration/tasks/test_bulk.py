"""Bulk tasks on all backends (rule J16). A long `wait` makes a call begin only when it is full."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from contextlib import closing
from dataclasses import dataclass

import pytest

from millpond.tasks import App, JobFailed, current
from tests.integration.tasks import bodies
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS, block_until

NEVER = 3600


@dataclass
class Text:
    tenant: str
    number: int


def enqueue_all(task, items):
    return task.enqueue_many([(item,) for item in items], errors="collect").jobs


def ends_of(jobs):
    """Each job's result, or the type of its only error."""
    ends = []
    for job in jobs:
        try:
            ends.append(job.result(WAIT_SECONDS))
            assert not job.info().errors
        except JobFailed:
            (error,) = job.info().errors
            ends.append(error.type)
        assert job.info().attempts == 1
    return ends


@pytest.mark.everyday
def test_jobs_share_a_call_and_only_the_bad_ones_fail(world):
    calls = []

    @world.app.bulk_task(size=8, wait=NEVER, fail_on=(OSError, KeyError))
    def double(numbers: list[int]) -> list[int | Exception]:
        calls.append(len(numbers))
        if 5 in numbers:
            raise OSError
        return [KeyError() if number == 2 else 2 * number for number in numbers]

    jobs = enqueue_all(double, range(8))
    world.start(concurrency=1)
    assert ends_of(jobs) == [0, 2, "KeyError", 6, 8, "OSError", 12, 14]
    assert sorted(calls) == [1, 1, 2, 2, 4, 4, 8]


def test_tenants_and_tasks_do_not_shrink_each_others_calls(world):
    calls = []

    async def note(texts: list[Text]) -> None:
        calls.append((len(texts), len({text.tenant for text in texts})))

    tasks = [world.app.bulk_task(name=name, size=4, wait=NEVER, by="{tenant}")(note) for name in "ab"]
    jobs = [task.enqueue(Text(tenant, number)) for number in range(4) for tenant in "xyz" for task in tasks]
    world.start(concurrency=1)
    assert ends_of(jobs) == [None] * 24
    assert calls == [(4, 1)] * 6


def test_a_limit_counts_jobs_and_a_parent_gets_its_childrens_results(world):
    sizes = []

    @world.app.bulk_task(size=8, wait=0.01, limit=(2, "{tenant}"))
    def number_of(texts: list[Text]) -> list[int]:
        sizes.append(len(texts))
        return [text.number for text in texts]

    @world.app.task
    def parent() -> list[int]:
        return current().call_many("all", [number_of.later(Text("x", number)) for number in range(5)])

    world.start(concurrency=1)
    assert parent.enqueue().result(WAIT_SECONDS) == [0, 1, 2, 3, 4]
    assert max(sizes) <= 2


def test_a_call_past_its_time_limit_is_halved(world):
    @world.app.bulk_task(size=2, wait=NEVER, retries=[NEVER], time_limit=0.3)
    async def nap(times: list[int]) -> list[int]:
        await asyncio.sleep(max(times))
        return times

    jobs = enqueue_all(nap, [0, NEVER])
    world.start()
    assert jobs[0].result(WAIT_SECONDS) == 0
    world.until(lambda: jobs[1].info().errors)
    assert [error.type for error in jobs[1].info().errors] == ["TimeoutError"]


def test_without_retries_a_failed_call_fails_its_jobs_and_repeats_no_item(world):
    calls = []

    @world.app.bulk_task(size=4, wait=NEVER, retries=0)
    def mail(numbers: list[int]) -> None:
        calls.append(sorted(numbers))
        raise OSError

    jobs = enqueue_all(mail, range(4))
    world.start()
    assert (ends_of(jobs), calls) == (["OSError"] * 4, [[0, 1, 2, 3]])


def test_an_item_that_crashes_a_process_fails_only_its_job(real, monkeypatch):
    lengths = bodies.in_pool(real.app, bodies.lengths, monkeypatch, size=3, wait=NEVER, retries=[NEVER])
    jobs = enqueue_all(lengths, ["crash", "error", "good"])
    real.start(processes=1)
    assert ends_of(jobs[2:]) == [4]
    block_until(lambda: all(job.info().errors for job in jobs[:2]))
    assert [[it.type for it in job.info().errors] for job in jobs[:2]] == [
        ["ChildProcessError"],
        ["KeyError"],
    ]


def test_cancelling_one_job_does_not_stop_the_call(real):
    has_begun = threading.Event()
    may_end = threading.Event()

    @real.app.bulk_task(size=2, wait=NEVER)
    def hold(numbers: list[int]) -> list[bool]:
        has_begun.set()
        assert may_end.wait(WAIT_SECONDS)
        return [current().cancelled for _ in numbers]

    cancelled, other = enqueue_all(hold, [1, 2])
    real.start()
    assert has_begun.wait(WAIT_SECONDS)
    cancelled.cancel()
    may_end.set()
    assert other.result(WAIT_SECONDS) is False
    real.until_state(cancelled, "cancelled")


def test_a_worker_holds_few_jobs_and_gives_them_back_when_it_stops(real):
    may_end = threading.Event()

    @real.app.bulk_task(size=4, wait=NEVER, retries=0)
    def hold(numbers: list[int]) -> list[int]:
        assert may_end.wait(WAIT_SECONDS)
        return numbers

    jobs = enqueue_all(hold, range(40))
    worker = real.start(concurrency=1, grace=WAIT_SECONDS)
    real.stack.callback(may_end.set)
    held_max = 1 + 4 + 3 * 4  # the broker may have got credit just before a call was full
    block_until(lambda: len(worker._dispatch._seats) >= 8)
    assert [job.info().state for job in jobs].count("queued") >= len(jobs) - held_max
    assert len(worker._dispatch._seats) <= held_max
    worker.stop()
    block_until(lambda: len(worker._dispatch._seats) == 4)
    may_end.set()
    worker.block_until_drained()
    assert worker.metrics.tasks[hold.name].done == 4
    real.start()
    assert ends_of(jobs) == list(range(40))


def test_a_backlog_of_plain_jobs_stays_in_the_queue_of_a_bulk_task(real):
    may_end = threading.Event()
    begun = []
    real.app.bulk_task(name="idle", size=500)(lambda _items: None)

    @real.app.task
    def plain(number: int) -> int:
        begun.append(number)
        assert may_end.wait(WAIT_SECONDS)
        return number

    jobs = enqueue_all(plain, range(20))
    real.start(concurrency=2)
    block_until(lambda: len(begun) == 2)
    assert [job.info().state for job in jobs].count("running") == 2
    may_end.set()
    assert ends_of(jobs) == list(range(20))


@pytest.mark.parametrize(("retries", "ends"), [(1, [1, 2]), (0, ["WorkerLost"] * 2)])
def test_a_call_that_outlasts_the_grace_period_is_repeated_only_with_retries(real, retries, ends):
    calls = []

    @real.app.bulk_task(size=2, wait=NEVER, retries=retries)
    async def first_hangs(numbers: list[int]) -> list[int]:
        calls.append(numbers)
        if len(calls) == 1:
            await asyncio.sleep(NEVER)
        return numbers

    jobs = enqueue_all(first_hangs, [1, 2])
    worker = real.start(grace=0)
    block_until(lambda: calls)
    worker.stop()
    worker.block_until_drained()
    real.start()
    assert ends_of(jobs) == ends


def test_the_halves_of_a_late_call_wait_until_its_thread_has_ended(real):
    events = []

    @real.app.bulk_task(size=2, wait=NEVER, time_limit=0.5)
    def slow_together(numbers: list[int]) -> list[int]:
        if len(numbers) == 2:
            block_until(lambda: current().cancelled)
        events.append(len(numbers))
        return numbers

    jobs = enqueue_all(slow_together, [1, 2])
    real.start()
    assert ends_of(jobs) == [1, 2]
    assert events == [2, 1, 1]


def test_a_worker_that_can_hold_no_more_jobs_does_not_wait_for_more(real):
    @real.app.bulk_task(size=600, wait=NEVER, by="{tenant}")
    def note(texts: list[Text]) -> None:
        pass

    enqueue_all(note, [Text(tenant, number) for number in range(500) for tenant in "xy"])
    worker = real.start()
    block_until(lambda: worker.metrics.tasks[note.name].done == 500)


def test_a_job_that_waits_for_a_call_does_not_make_its_worker_lease_a_backlog_again_and_again(real):
    may_end = threading.Semaphore(0)
    begun = []

    @real.app.task
    def plain(number: int) -> None:
        begun.append(number)
        assert may_end.acquire(timeout=WAIT_SECONDS)

    real.app.bulk_task(name="waits", size=500, wait=NEVER)(lambda _items: None).enqueue(1)
    worker = real.start(concurrency=1)
    real.stack.callback(may_end.release, 100)
    block_until(lambda: worker._dispatch._seats)
    (lane,) = worker._dispatch._bulk_lanes.values()
    limits = []
    hold = lane._hold
    lane._hold = lambda further: (limits.append(further), hold(further))
    enqueue_all(plain, range(20))
    block_until(lambda: limits[-1:] == [1])  # only the job that waits
    may_end.release(3)
    block_until(lambda: len(begun) == 4)


@pytest.mark.proofs
def test_a_job_that_workers_have_died_with_waits_for_no_others(millpond_cluster, name):
    """Its lane begins nothing else meanwhile (rule Q6), so none could come."""
    program = f"""
import os
from millpond.tasks import App
app = App({name!r}, bootstrap={millpond_cluster.bootstrap!r})
app.bulk_task(name="echo", size=2, wait={NEVER}, retries=[0] * 5)(lambda items: os._exit(3))
app.running().run()
"""
    with closing(App(name, bootstrap=millpond_cluster.bootstrap)) as app:
        echo = app.bulk_task(name="echo", size=2, wait=NEVER, retries=[0] * 5)(lambda items: items)
        jobs = enqueue_all(echo, [1, 2])
        for _ in range(2):
            ended = subprocess.run([sys.executable, "-c", program], timeout=WAIT_SECONDS, check=False)
            assert ended.returncode == 3
        with working(app):
            assert [job.result(WAIT_SECONDS) for job in jobs] == [1, 2]
