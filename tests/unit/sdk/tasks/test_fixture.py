"""The fixture `millpond_tasks`, and the rules that need its clock."""

from __future__ import annotations

import asyncio
import threading
from datetime import timedelta
from unittest.mock import call
from zoneinfo import ZoneInfo

import pytest

from millpond.tasks import App, JobFailed, UnknownJob, current


def test_jobs_wait_for_the_clock_and_run_in_the_tests_thread(millpond_tasks):
    app, threads = App("shop"), []

    @app.task(retries=[60])
    def welcome(user: int, tenant: str = "acme") -> None:
        threads.append(threading.current_thread())
        assert current().attempt == 2
        audit.enqueue()

    @app.task
    async def audit() -> None:
        threads.append(threading.current_thread())

    welcome.using(delay=timedelta(hours=1)).enqueue(7, tenant="acme")
    assert millpond_tasks.enqueued(welcome) == [call(7, "acme")] == millpond_tasks.enqueued(welcome)
    assert millpond_tasks.enqueued(welcome) != [call(8)]
    assert millpond_tasks.drain().done == threads == []
    millpond_tasks.advance(hours=1)
    assert [each.state for each in millpond_tasks.drain().failed] == ["retrying"]
    millpond_tasks.advance(60)
    assert [each.task for each in millpond_tasks.drain().done] == [welcome.name, audit.name]
    assert (threads, millpond_tasks.enqueued(welcome)) == ([threading.current_thread()] * 3, [])


async def test_a_coroutine_can_drain_either_way(millpond_tasks):
    loops = []

    @App("shop").task
    async def note() -> None:
        loops.append(asyncio.get_running_loop())

    await note.aenqueue()
    await millpond_tasks.adrain()
    note.enqueue()
    millpond_tasks.drain()
    assert [loop is asyncio.get_running_loop() for loop in loops] == [True, False]


@pytest.mark.parametrize(("overlap", "runs"), [("allow", 3), ("skip", 1)])
def test_cron_follows_the_clock(millpond_tasks, overlap, runs):
    dues = []

    @App("shop").task(cron="0 4 * * *", timezone="Asia/Tokyo", overlap=overlap)
    def nightly() -> None:
        dues.append(current().due.astimezone(ZoneInfo("Asia/Tokyo")))

    millpond_tasks.advance(days=3)
    millpond_tasks.drain()
    assert [(due.hour, due.minute) for due in dues] == [(4, 0)] * runs


def test_arguments_that_no_release_takes_fail_after_an_hour(millpond_tasks):
    app = App("shop")

    def send(to: str) -> None: ...

    job = app.task(send).enqueue("ann")

    @app.task
    def send(to: int) -> None: ...

    with pytest.raises(TimeoutError):
        job.result(timedelta(minutes=59))
    with pytest.raises(JobFailed, match="argument 'to'"):
        job.result(timedelta(minutes=2))
    assert (job.info().attempts, len(job.info().errors)) == (0, 1)


def test_a_done_job_is_not_taken_for_an_expired_one_when_its_status_has_gone(millpond_tasks):
    job = App("shop").task(keep=60)(lambda: 1).enqueue()
    assert job.result() == 1
    for _ in range(2):
        millpond_tasks.advance(minutes=45)
        with pytest.raises(UnknownJob):
            job.info()
