"""A worker keeps only the jobs that it can start."""

from __future__ import annotations

import threading
import time

import pytest

from tests.integration.tasks import bodies
from tests.support.waiting import WAIT_SECONDS as WAIT
from tests.support.waiting import block_until


def running(jobs):
    return sum(job.info().state == "running" for job in jobs)


def test_the_tasks_of_a_queue_share_its_concurrency_whatever_their_rates(real):
    begun, go, places = [], threading.Event(), threading.Semaphore(2)

    def work() -> None:
        assert places.acquire(blocking=False)
        begun.append(1)
        assert go.wait(WAIT)
        places.release()

    tasks = [real.app.task(name=f"at{rate}", rate=rate, retries=0)(work) for rate in (None, 500, 1000)]
    jobs = [job for task in tasks for job in task.enqueue_many([()] * 4).jobs]
    real.start(concurrency=2)
    block_until(lambda: len(begun) == running(jobs) == 2)
    go.set()
    assert [(job.result(WAIT), job.info().attempts) for job in jobs] == [(None, 1)] * 12


@pytest.mark.parametrize("options", [{}, {"limit": 1}])
def test_a_job_that_went_back_keeps_its_token_and_gets_a_turn_beside_a_backlog(real, options, monkeypatch):
    monkeypatch.setattr("millpond.tasks._working.budgets.KEPT_SECONDS", WAIT)
    begun, steps = [], threading.Semaphore(0)

    @real.app.task
    def plain() -> None:
        begun.append(1)
        assert steps.acquire(timeout=WAIT)

    @real.app.task(rate=1 / 3600, **options)
    def hourly() -> int:
        return len(begun)

    plain.enqueue_many([()] * 5)
    worker = real.start(concurrency=1)
    block_until(lambda: begun)
    job = hourly.enqueue()
    block_until(lambda: any(gate._wanted for gate in worker._gates.values()))
    real.until_state(job, "queued")
    steps.release(5)
    assert job.result(WAIT) == 1


@pytest.mark.parametrize("queues", [["default"], ["default", "other"]])
def test_a_full_pool_holds_up_no_plain_job_and_leaves_the_rest_to_others(real, queues, tmp_path, monkeypatch):
    render = bodies.in_pool(real.app, bodies.render, monkeypatch, queue=queues[-1])
    mail = real.app.task(name="mail")(lambda: "sent")
    batches = [render.using(queue=queue).enqueue_many([(str(tmp_path),)] * 8) for queue in queues]
    jobs = [job for batch in batches for job in batch.jobs]
    for workers in 1, 2:
        real.start(processes=1, concurrency=4)
        block_until(lambda workers=workers: len([*tmp_path.glob("begun-*")]) == workers == running(jobs))
        assert mail.enqueue().result(WAIT) == "sent"
    (tmp_path / "go").touch()
    assert {(job.result(WAIT), job.info().attempts) for job in jobs} == {(None, 1)}


@pytest.mark.parametrize("real", ["directory"], indirect=True)
def test_workers_with_room_get_jobs_in_turn(real):
    mail = real.app.task(name="mail")(lambda: None)
    workers = real.start(), real.start()
    block_until(
        lambda: mail.enqueue().result(WAIT) or all(each.metrics.tasks["mail"].done for each in workers)
    )  # a worker reports its start before it asks for jobs
    before = [each.metrics.tasks["mail"].done for each in workers]
    for _ in range(6):
        mail.enqueue().result(WAIT)
    assert [each.metrics.tasks["mail"].done - 3 for each in workers] == before


def test_a_task_that_waits_for_the_pool_holds_no_place_of_its_queue(real, tmp_path, monkeypatch):
    render = bodies.in_pool(real.app, bodies.render, monkeypatch, queue="video")
    rated = bodies.in_pool(real.app, bodies.misbehave, monkeypatch, rate=100, retries=0)
    mail = real.app.task(name="mail")(lambda: "sent")
    worker = real.start(processes=1, concurrency=1)
    long = render.enqueue(str(tmp_path))
    block_until(lambda: [*tmp_path.glob("begun-*")])
    waiting = rated.enqueue("raise")
    block_until(lambda: any(gate._wanted for gate in worker._gates.values()))
    assert (mail.enqueue().result(WAIT), long.info().state) == ("sent", "running")
    (tmp_path / "go").touch()
    assert real.until_state(waiting, "failed").errors[0].type == "KeyError"


@pytest.mark.parametrize("real", ["cluster"], indirect=True)
@pytest.mark.parametrize("is_quick", [False, True])
def test_only_quick_jobs_are_prefetched_since_a_death_counts_against_them(real, is_quick, monkeypatch):
    monkeypatch.setattr("millpond._core.worker.prefetcher.Prefetcher._update_pace", lambda *_: None)
    monkeypatch.setattr("millpond.tasks._working.budgets.QUICK_SECONDS", WAIT if is_quick else 0.01)
    waiting, sent = [], threading.Event()

    @real.app.task
    def pay() -> None:
        assert sent.wait(WAIT)
        time.sleep(0.02)
        waiting.append(prefetcher.ready)

    prefetcher = real.start(concurrency=2)._lane_workers["default"].pause.__self__._prefetcher
    prefetcher._pace = 1000
    batch = pay.enqueue_many([()] * 40)
    sent.set()
    batch.results(WAIT)
    assert (max(waiting) > 10) == is_quick
