"""Options of tasks that meet each other, or a deploy."""

from __future__ import annotations

import math
import threading
from datetime import UTC, datetime, timedelta

import pytest

from millpond import connect
from millpond._core.worker.lease import Lease
from millpond.errors import InvalidRequest
from millpond.tasks import App, Fail, Snooze, current
from tests.support.waiting import WAIT_SECONDS as WAIT

HOUR = timedelta(hours=1)


@pytest.mark.gate
def test_a_continuation_that_is_retried_still_waits_for_its_batch(world):
    @world.app.task
    def member() -> None: ...

    @world.app.task
    def after() -> None: ...

    early = member.using(delay=HOUR).enqueue_many([()], then=after.later(), errors="collect")
    late = member.using(delay=HOUR).enqueue_many([()], then=after.later(), errors="collect")
    assert (early.then.cancel(), late.then.cancel()) == ("cancelled", "cancelled")
    assert early.then.retry() == "scheduled"
    for batch in (early, late):
        batch.jobs[0].cancel()
    assert late.then.retry() == "queued"
    world.start()
    assert (early.then.result(WAIT), late.then.result(WAIT)) == (None, None)


def test_a_batch_counts_a_unique_job_that_is_already_forgotten(world):
    @world.app.task(unique=True, keep=0.001)
    def member() -> None: ...

    @world.app.task
    def after() -> None: ...

    earlier = member.using(delay=0.3).enqueue()
    batch = member.enqueue_many([()], then=after.later())
    assert batch.jobs == [earlier]
    world.start()
    batch.then.result(WAIT)


def test_a_batch_that_outlasts_keep_has_all_results(millpond_tasks):
    app = App("shop")

    @app.task(keep=60)
    def member(number: int) -> int:
        if number and not snoozed:
            snoozed.append(number)
            raise Snooze(300)
        return number

    @app.task
    def total() -> list[int]:
        return current().batch().results(0)

    snoozed = []
    batch = member.enqueue_many([(0,), (1,)], then=total.later())
    assert batch.results(HOUR) == batch.then.result(HOUR) == [0, 1]


def test_a_renamed_task_finds_the_unique_job_of_its_old_name(world):
    def index(page: int, version: int) -> int:
        return version

    old = world.app.task(name="old", unique="{page}")(index)
    world.app.tasks.clear()
    world.app._by_any_name.clear()
    new = world.app.task(name="new", aliases=["old"], unique="{page}")(index)
    job = old.using(delay=HOUR).enqueue(1, 1)
    assert new.enqueue(1, 2) == new.using(debounce=0.01).enqueue(1, 3) == job
    world.start()
    assert job.result(WAIT) == 3
    assert new.enqueue(1, 4).result(WAIT) == 4


def test_a_running_job_has_the_time_of_its_start(real):
    begun, go = [], threading.Event()

    @real.app.task
    def slow() -> None:
        begun.append(datetime.now(UTC))
        go.wait(WAIT)

    real.start()
    job = slow.enqueue()
    real.until(lambda: begun)
    real.until(lambda: job.info().started_at is not None)
    info = job.info()
    go.set()
    assert info.state == "running"
    assert info.enqueued_at <= info.started_at <= begun[0]


@pytest.mark.parametrize("real", ["cluster"], indirect=True)
def test_the_first_retry_does_not_wait_for_the_workers_ping(real, monkeypatch):
    is_fixed = threading.Event()

    @real.app.task
    def second() -> None:
        if not is_fixed.is_set():
            raise Fail("not yet")

    for interval in ("PING_SECONDS", "IDLE_PING_SECONDS", "CONFIRMED_SECONDS"):
        monkeypatch.setattr(f"millpond._core.worker.tier.{interval}", math.inf)
    real.start()
    job = second.enqueue()
    real.until_state(job, "failed")
    is_fixed.set()
    job.retry()
    job.result(WAIT)


@pytest.mark.parametrize("delay", [None, HOUR])
def test_debounce_replaces_a_waiting_job_with_the_same_id(world, delay):
    @world.app.task
    def echo(number: int) -> int:
        return number

    echo.using(id="a", delay=delay).enqueue(1)
    job = echo.using(id="a", debounce=0.01).enqueue(2)
    world.start()
    assert (job.is_new, job.result(WAIT)) == (False, 2)


@pytest.mark.parametrize("real", ["cluster"], indirect=True)
async def test_a_batch_that_collects_errors_continues_after_a_purge(real, millpond_cluster):
    @real.app.task
    def member() -> None: ...

    @real.app.task
    def after() -> list[str]:
        return [error.state for error in current().batch().results(WAIT)]

    topic = f"tasks.{real.app.name}.queue-default"
    batch = await member.aenqueue_many([(), ()], then=after.later(), errors="collect")
    async with await connect(millpond_cluster.bootstrap) as client:
        assert await client.admin.purge(topic, topic, state="ready") == 2
    async with real.app.running():
        assert await batch.then.aresult(WAIT) == ["expired", "expired"]


@pytest.mark.parametrize("is_adopted", [False, True])
def test_a_continuation_has_the_results_from_before_a_late_retry(millpond_tasks, is_adopted):
    app, fixed = App("shop"), []

    @app.task(unique=True)
    def member(number: int) -> int:
        if number and not fixed:
            raise Fail("not yet")
        return number

    @app.task
    def total() -> list[int]:
        return current().batch().results(0)

    if is_adopted:
        member.enqueue(0)
    batch = member.enqueue_many([(0,), (1,)], then=total.later())
    for _ in range(2):
        millpond_tasks.drain()
        millpond_tasks.advance(2)
    millpond_tasks.advance(hours=48)
    fixed.append(True)
    batch.jobs[1].retry()
    assert batch.then.result(60) == [0, 1]


def test_a_batch_continues_after_retries_that_come_weeks_later(millpond_tasks):
    app = App("shop")

    @app.task
    def member() -> None: ...

    @app.task
    def after() -> None: ...

    batch = member.enqueue_many([(), ()], then=after.later())
    late = batch.jobs[1]
    for _ in range(2):
        assert late.cancel() == "cancelled"
        millpond_tasks.drain()
        millpond_tasks.advance(hours=20 * 24)
        assert late.retry() == "queued"
    assert batch.then.result(60) is None


def test_both_releases_of_a_renamed_task_ask_for_the_same_slots():
    def slow(number: int) -> None: ...

    old = App("shop").task(name="old", limit=1)(slow)
    new = App("shop").task(name="new", aliases=["old"], limit=1)(slow)
    assert old.slot_of(old.prepare(1).call) == new.slot_of(new.prepare(2).call)


def test_a_continuation_that_waits_has_the_counts_of_its_batch(world):
    @world.app.task
    def member() -> None: ...

    batch = member.using(delay=HOUR).enqueue_many([()] * 3, then=member.later(), errors="collect")
    batch.jobs[1].cancel()
    progress = batch.then.info().progress
    assert (progress.done, progress.of) == (1, 3)
    assert repr(batch) == f"<Batch of 3 in {world.app.name}, then {batch.then.id}>"


async def test_a_replaced_job_leaves_nothing_in_its_queue(world):
    @world.app.task
    def echo(number: int) -> None: ...

    await echo.using(id="a").aenqueue(1)
    await echo.using(id="a", debounce=HOUR).aenqueue(2)
    counts = await world.app.call_admin(lambda tasks: tasks.counts())
    assert (counts["queued"], counts["scheduled"]) == (0, 1)


@pytest.mark.parametrize("delay", [None, HOUR])
def test_the_id_of_an_ordinary_job_makes_no_second_one(world, delay):
    @world.app.task
    def echo(number: int) -> None: ...

    job = echo.using(delay=delay).enqueue(1)
    with pytest.raises(InvalidRequest, match="other arguments"):
        echo.using(id=job.id).enqueue(2)
    with pytest.raises(InvalidRequest, match="cannot replace"):
        echo.using(id=job.id, debounce=1).enqueue(3)
    assert job.info().arguments == {"number": 1}


@pytest.mark.parametrize("options", [{}, {"debounce": 1}])
def test_a_stored_call_that_found_another_job_makes_none_when_it_is_sent_again(millpond_tasks, options):
    app, ran = App("shop"), []

    @app.task(unique="{page}")
    def index(page: int, version: int) -> None:
        ran.append(version)

    job = index.using(**options).enqueue(1, 1)
    stored = index.using(**options).prepare(1, 2)
    assert app.send(stored) == job
    job.result(60)
    assert app.send(stored) == job
    millpond_tasks.advance(5)
    millpond_tasks.drain()
    assert ran == [2 if options else 1]


@pytest.mark.parametrize("real", ["cluster"], indirect=True)
@pytest.mark.parametrize(("retries", "checks"), [(3, 1), (3, 2), (0, 1)])
def test_a_job_whose_lease_may_have_ended_goes_back_without_an_attempt(real, monkeypatch, retries, checks):
    """The lease is checked when the worker takes the message, at the gate, and before the body (rule Q2)."""
    times = iter([math.inf] * checks + [0.0])
    asked = []
    monkeypatch.setattr(
        Lease, "held_until", lambda lease: asked.append(lease.ticket) or next(times, math.inf)
    )

    @real.app.task(retries=retries)
    def leases_and_attempt() -> list[int]:
        return [len(set(asked)), current().attempt]

    job = leases_and_attempt.enqueue()
    real.start()
    assert job.result(WAIT) == [2, 1]
