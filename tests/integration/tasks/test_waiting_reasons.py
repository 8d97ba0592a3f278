"""A job says why it waits, and what has happened to it."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing

import pytest

from millpond.tasks import App, JobFilter, TaskAdmin
from millpond.tasks.admin import JobCalls
from millpond.tasks.backends.cluster import ClusterPort
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS, block_until


@pytest.fixture
def app(millpond_cluster, name):
    with closing(App(name, bootstrap=millpond_cluster.bootstrap, timeout=WAIT_SECONDS)) as found:
        yield found


def says(job, sentence):
    block_until(lambda: sentence in job.info().why)
    return job.info().waits_for


def test_jobs_wait_for_a_worker_their_time_their_batch_or_a_retry(world):
    @world.app.task(retries=[3600])
    def fail() -> None:
        raise OSError

    first, later = fail.enqueue(), fail.using(delay=7500).enqueue()
    then = fail.enqueue_many([(), ()], then=fail.later()).then
    assert (first.info().waits_for, first.info().why) == (
        "worker",
        "No worker is running for its queue 'default'.",
    )
    assert later.info().why == "It is not due for another 2.1 hours."
    assert then.info().why == "It waits for the jobs of its batch to finish, of which 0 of 2 have."
    world.start()
    world.until(lambda: first.info().waits_for == "retry")
    steps = [event.what.partition(" on ")[0] for event in first.info().timeline]
    assert steps == ["enqueued", "attempt 1 began", "attempt 1 failed: OSError", "next attempt due"]
    first.cancel()
    assert (first.info().why, first.info().timeline[-1].what) == ("", "cancelled")


def test_a_job_counts_those_ahead_of_it_and_notices_a_pause(app, millpond_cluster):
    ended = threading.Event()
    hold = app.task(name="hold")(lambda: ended.wait())  # noqa: PLW0108 - it must have no parameter
    with working(app, concurrency=1), millpond_cluster.sync_client() as client:
        try:
            running = hold.enqueue()
            block_until(lambda: running.info().state == "running")
            last = hold.using(priority="low").enqueue()
            for _ in range(5):
                hold.enqueue()
            assert (
                says(last, "The only worker of its queue 'default' is busy, with about 5 jobs ahead")
                == "turn"
            )
            client.admin.pause_queue(topic := f"tasks.{app.name}.queue-default", topic)
            assert says(last, "is paused") == "resume"
        finally:
            ended.set()


def test_jobs_wait_for_a_limit_a_rate_or_a_release(app, millpond_cluster, caplog):
    ended = threading.Event()
    limited = app.task(name="limited", limit=1)(lambda: ended.wait())  # noqa: PLW0108 - as above
    slow = app.task(name="slow", rate=0.001)(lambda: None)
    with working(app), closing(App(app.name, bootstrap=millpond_cluster.bootstrap)) as newer:
        try:
            running = limited.enqueue()
            block_until(lambda: running.info().state == "running")
            assert says(limited.enqueue(), "at its limit") == "limit"
            jobs = [slow.enqueue() for _ in range(20)]
            block_until(lambda: any("held to a rate of 0.001 a second" in job.info().why for job in jobs))
            unknown = newer.task(name="new")(lambda: None).enqueue()
            assert says(unknown, "release does not know the task new") == "release"
            assert "`include`" in unknown.info().why
            block_until(lambda: f"does not know the task new, and leaves job {unknown.id}" in caplog.text)
        finally:
            ended.set()


def test_filters_choose_the_jobs_to_cancel_and_retry(real):
    @real.app.task
    def mail(to: dict[str, str]) -> None: ...

    jobs = [mail.enqueue({"name": name}) for name in ("Müller", "Müller-Lee", "Maier")]
    jobs.append(mail.using(delay=3600).enqueue({"name": "müller"}))

    def change(action, *, dry_run=False, **wanted):
        work = real.app.call_admin(
            lambda it: it.change_matching(action, JobFilter(**wanted), dry_run=dry_run)
        )
        return asyncio.run(work)

    assert change("cancel", text="MÜLLER", dry_run=True) == 3
    assert change("cancel", field="to.name=Müller") == 2
    assert [job.info().state for job in jobs] == ["cancelled", "queued", "queued", "cancelled"]
    assert change("retry", task="mail") == 0
    assert change("retry", task="mail", state="cancelled") == 2


@pytest.mark.parametrize("has_code", [True, False])
def test_cancelling_by_filter_tells_prefetched_jobs_from_running_ones(app, millpond_cluster, has_code):
    ended, topic = threading.Event(), f"tasks.{app.name}.queue-default"

    @app.task
    def mail(*, hangs: bool = False) -> None:
        if hangs:
            ended.wait()

    async def cancel(**options):
        if has_code:
            return await app.call_admin(lambda it: it.change_matching("cancel", **options))
        async with millpond_cluster.client() as client, TaskAdmin(client, app.name) as tasks:
            return await tasks.change_matching("cancel", **options)

    with working(app, concurrency=1), millpond_cluster.sync_client() as client:
        try:
            mail.enqueue_many([()] * 50).results(WAIT_SECONDS)  # a worker prefetches only quick jobs
            client.admin.pause_queue(topic, topic)
            jobs = [mail.enqueue(hangs=True) for _ in range(12)]
            client.admin.resume_queue(topic, topic)
            block_until(lambda: any(job.info().started_at for job in jobs))
            assert asyncio.run(cancel(wanted=JobFilter(state="running"), dry_run=True)) == 1
            asyncio.run(cancel(wanted=JobFilter(task="mail")))
        finally:
            ended.set()
        block_until(lambda: all(job.info().is_final for job in jobs))
        assert sorted(job.info().state for job in jobs) == [*["cancelled"] * 11, "done"]


def test_cancelling_by_filter_finds_a_job_that_is_fetched_between_two_lists(app, monkeypatch):
    mail = app.task(name="mail")(lambda: None)
    moving, other = mail.enqueue(), mail.enqueue()
    listed, lists = JobCalls.jobs, []

    async def without_the_moving_job_at_first(self, **options):
        lists.append(options["state"])
        is_first_round = lists.count("queued") <= 2 and lists.count("running") <= 1
        return [it for it in await listed(self, **options) if not (is_first_round and it.id == moving.id)]

    monkeypatch.setattr(JobCalls, "jobs", without_the_moving_job_at_first)
    assert asyncio.run(app.call_admin(lambda it: it.change_matching("cancel", JobFilter(task="mail")))) == 2
    assert moving.info().state == other.info().state == "cancelled"


async def test_waiting_for_a_job_does_not_count_its_queue(app, millpond_cluster, monkeypatch):
    """A silent broker can hold that up for seconds, and gateways wait in steps of one."""
    job = await app.task(name="idle")(lambda: None).aenqueue()
    monkeypatch.setattr(ClusterPort, "queue_conditions", None)
    async with millpond_cluster.client() as client, TaskAdmin(client, app.name) as tasks:
        assert (await tasks.wait(job.id, 0)).state == "queued"
