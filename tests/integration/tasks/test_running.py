"""What needs jobs that run beside the test: cancelling them, limits, and the queue's own tools."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from millpond._tracing.current import RealEnvironment
from millpond.errors import InvalidConfig, QueueFull
from millpond.tasks import App, JobFailed, Progress, TaskAdmin, current, list_apps
from millpond.tasks.task import Task
from millpond.tracing import Tracing, continuing
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS as WAIT
from tests.support.waiting import block_until, until


@pytest.mark.parametrize("is_async", [False, True])
def test_a_running_job_is_told_that_it_is_cancelled(real, is_async):
    stopped = threading.Event()

    def plain() -> None:
        current().progress(1, of=3)
        block_until(lambda: current().cancelled)
        stopped.set()

    async def coroutine() -> None:
        current().progress(1, of=3)
        try:
            await asyncio.Event().wait()
        finally:
            stopped.set()

    job = real.app.task(coroutine if is_async else plain).enqueue()
    real.start()
    assert block_until(lambda: job.info().progress) == Progress(1, 3)
    assert (job.info().state, job.info().attempts) == ("running", 1)
    assert job.cancel() in ("cancelled", "running")  # the latter on a machine that stalls for seconds
    assert real.until_state(job, "cancelled").attempts == 1
    assert stopped.is_set()


def test_a_key_at_its_limit_holds_up_no_other(real):
    running, most, go = Counter(), Counter(), threading.Event()
    counting = threading.Lock()

    @real.app.task(limit=(2, "{tenant}"), rate=1000)
    def work(tenant: str, number: int) -> None:
        with counting:
            running[tenant] += 1
            most[tenant] = max(most[tenant], running[tenant])
        assert tenant == "small" or go.wait(WAIT)
        with counting:
            running[tenant] -= 1

    real.start(concurrency=4)
    big = work.enqueue_many([("big", number) for number in range(10)])
    work.enqueue("small", 0).result(WAIT)
    block_until(lambda: running["big"] == 2)
    go.set()
    big.results(WAIT)
    assert most["big"] == 2


def test_each_key_has_its_own_rate(real):
    @real.app.task(rate=(1 / 3600, "{tenant}"), limit=(2, "{tenant}"), fair="{tenant}")
    def hourly(tenant: str) -> None: ...

    @real.app.task(rate=(20, "{tenant}"))
    def often(tenant: str) -> None: ...

    real.start(concurrency=4)
    hourly.enqueue("big").result(WAIT)
    later = hourly.using(priority="high").enqueue("big")
    hourly.enqueue("small").result(WAIT)
    often.enqueue_many([("big",)] * 12).results(WAIT)
    real.until_state(later, "scheduled")
    assert later.cancel()


@pytest.mark.parametrize("limits", [{}, {"limit": 2}, {"limit": (2, "{tenant}")}], ids=str)
def test_a_new_rate_applies_to_the_jobs_that_already_wait(real, limits):
    def mail(tenant: str) -> None: ...

    before_the_deploy = Task(real.app, mail, limits)
    jobs = [before_the_deploy.enqueue(tenant) for tenant in "ab"]
    real.app.task(rate=1 / 3600, **limits)(mail)
    plain = real.app.task(name="plain")(lambda: None).enqueue()
    real.start()
    plain.result(WAIT)
    block_until(lambda: {job.info().state for job in jobs} == {"done", "scheduled"})


@pytest.mark.parametrize("limits", [{"limit": 1}, {"rate": 1}, {"rate": (1, "{user}")}], ids=str)
def test_another_queue_is_rejected_since_it_defeats_a_limit(millpond_tasks, limits):
    task = App("shop").task(name="book", **limits)(lambda user: user)
    task.using(queue="default")
    with pytest.raises(InvalidConfig, match="counted per queue"):
        task.using(queue="urgent")


def test_of_many_callers_one_makes_the_unique_job(real):
    ran = []

    @real.app.task(unique=True)
    def once(number: int = 1) -> None:
        ran.append(number)

    with ThreadPoolExecutor(8) as threads:
        jobs = list(threads.map(lambda given: once.enqueue(*given), [(), (1,)] * 8))
    assert (len(set(jobs)), sum(job.is_new for job in jobs)) == (1, 1)
    with working(real.app, burst=True):
        jobs[0].result(WAIT)
        block_until(lambda: not asyncio.run(real.app.call_admin(lambda tasks: tasks.counts()))["queued"])
    assert ran == [1]


def test_a_worker_that_stops_gives_its_jobs_back(real):
    attempts = []

    @real.app.task(retries=1)
    async def wait_once() -> None:
        attempts.append(current().attempt)
        if len(attempts) == 1:
            await asyncio.Event().wait()

    job = wait_once.enqueue()
    with working(real.app, grace=0):
        block_until(lambda: attempts)
    real.start()
    job.result(WAIT)
    assert attempts == [1, 1]


async def test_the_tools_of_queues_work_on_jobs(millpond_cluster, client, name):
    app, topic = App(name, bootstrap=millpond_cluster.bootstrap, timeout=WAIT), f"tasks.{name}.queue-default"
    broken = [True]

    @app.task(retries=0)
    def fix() -> str:
        assert not broken, "it is broken"
        return "fixed"

    try:
        purged = await fix.aenqueue()
        await client.admin.purge(topic, topic)
        with pytest.raises(JobFailed, match="expired"):
            await purged.aresult(WAIT)
        async with app.running(), TaskAdmin(client, name) as tasks:
            job = app.job((await tasks.enqueue("fix", {})).id)
            assert (await tasks.wait(job.id, WAIT)).state == "failed"
            assert name in await list_apps(client)
            broken.clear()
            await until(lambda: client.admin.redrive(topic, topic, reason="AssertionError: it is broken"))
            assert await job.aresult(WAIT) == "fixed"
    finally:
        app.close()


async def test_a_batch_continues_in_a_queue_that_its_last_member_fills(millpond_cluster, client, name):
    topic = f"tasks.{name}.queue-default"
    await client.admin.create_topic(topic, partitions=1)
    await client.admin.alter_queue(topic, topic, depth=1)
    with closing(App(name, bootstrap=millpond_cluster.bootstrap, timeout=WAIT)) as app:

        @app.task
        async def member() -> None:
            await until(is_full)

        @app.task
        def other() -> None: ...

        async def is_full():
            try:
                await other.aenqueue()
            except QueueFull:
                return True

        batch = await member.aenqueue_many([()], then=other.later())
        async with app.running(concurrency=1):
            await batch.then.aresult(WAIT)


async def test_the_rate_of_a_task_and_the_trace_of_its_caller_reach_the_worker(
    millpond_cluster, client, name
):
    spans = []
    tracing, parent = Tracing(sample=1.0, stored=False, on_spans=spans.extend), f"00-{'a' * 32}-{'b' * 16}-01"
    with closing(App(name, bootstrap=millpond_cluster.bootstrap, timeout=WAIT, tracing=tracing)) as app:

        @app.task(name="traced", rate=50)
        def traced() -> str:
            return RealEnvironment(print).current().trace_id

        with continuing(parent.encode(), None):
            job = await traced.aenqueue()
        async with app.running():
            assert await job.aresult(WAIT) == "a" * 32
            topic = f"tasks.{name}.queue-default.task-traced"
            assert [each.rate for each in (await client.admin.describe_queue(topic, topic)).members] == [50]
    (about,) = [
        span.attributes for span in spans if span.name == "process" and span.attributes["outcome"] == "ack"
    ]
    assert (about["task"], about["job_id"]) == ("traced", job.id)


async def test_a_task_queue_rejects_an_order_and_ignores_that_of_queue_defaults(millpond_cluster, name):
    topic = f"tasks.{name}.queue-default"
    with closing(App(name, bootstrap=millpond_cluster.bootstrap)) as app:
        async with millpond_cluster.client() as client:
            await client.admin.set_queue_defaults(f"tasks.{name}.*", order="key")
            limited = await app.task(name="limited", limit=1)(lambda: None).aenqueue()
            with pytest.raises(InvalidConfig) as rejected:
                await client.admin.alter_queue(topic, topic, order="key")
        assert rejected.value.key == "order"
        async with app.running():
            await limited.aresult(WAIT)
