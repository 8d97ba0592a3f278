"""An app whose operator pauses its queue, restores it from a backup, or limits its rights."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, closing
from datetime import timedelta
from uuid import uuid4

import pytest

import millpond
import millpond.sync
from millpond.admin import Admin
from millpond.backup import back_up, opened, restore
from millpond.errors import Forbidden, InvalidConfig, InvalidRequest
from millpond.tasks import App, Fail, JobFailed, current
from millpond.tasks.backends.cluster import ClusterPort
from millpond.testing import LocalCluster
from tests.support.served_broker import serving
from tests.support.waiting import WAIT_SECONDS as WAIT
from tests.support.waiting import block_until

HOUR = timedelta(hours=1)


async def test_jobs_in_every_state_go_on_after_a_restore(tmp_path):
    app, ran, broken = App("shop", timeout=WAIT), [], {"failed"}

    @app.task
    def echo(word: str) -> str:
        if word in broken:
            raise Fail("not yet")
        ran.append(word)
        return word

    @app.task(unique="{key}")
    def single(key: str, word: str) -> str:
        return echo(word)

    @app.task
    def join() -> list[str]:
        return current().batch().results(WAIT)

    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        async with serving(tmp_path / "old") as broker, millpond.connect(broker.address) as client:
            app.configure(bootstrap=broker.address)
            try:
                async with app.running():
                    batch = await echo.aenqueue_many([("done",), ("failed",)], then=join.later())
                    assert await batch.jobs[0].aresult(WAIT) == "done"
                    with pytest.raises(JobFailed):
                        await batch.jobs[1].aresult(WAIT)
                waiting = await echo.using(priority="low").aenqueue("waiting")
                cancelled = await echo.aenqueue("cancelled")
                assert await cancelled.acancel() == "cancelled"
                scheduled = await echo.using(delay=HOUR).aenqueue("scheduled")
                unique = await single.using(delay=HOUR).aenqueue("key", "replaced")
                await back_up(client, store)
            finally:
                await asyncio.to_thread(app.close)
        async with serving(tmp_path / "new") as broker, millpond.connect(broker.address) as client:
            assert (await restore(client, store)).missing == ()
            app.configure(bootstrap=broker.address)
            try:
                jobs = [*batch, batch.then, waiting, cancelled, scheduled, unique]
                states = [(await app.job(job.id).ainfo()).state for job in jobs]
                assert states == ["done", "failed", "scheduled", "queued", "cancelled", *["scheduled"] * 2]
                assert await single.using(debounce=0.01).aenqueue("key", "unique") == unique
                assert (await scheduled.acancel(), await scheduled.aretry()) == ("cancelled", "queued")
                broken.clear()
                await batch.jobs[1].aretry()
                async with app.running():
                    assert await batch.then.aresult(WAIT) == ["done", "failed"]
                    for job in (waiting, scheduled, unique):
                        await job.aresult(WAIT)
            finally:
                await asyncio.to_thread(app.close)
    assert sorted(ran) == ["done", "failed", "scheduled", "unique", "waiting"]


@pytest.mark.parametrize("real", ["cluster"], indirect=True)
async def test_jobs_can_be_replaced_and_cancelled_while_their_queue_is_paused(real, millpond_cluster):
    ran, topic = [], f"tasks.{real.app.name}.queue-default"

    @real.app.task(unique="{key}")
    def note(key: str, word: str) -> None:
        ran.append(word)

    async with await millpond.connect(millpond_cluster.bootstrap) as client, real.app.running():
        await client.admin.pause_queue(topic, topic)
        kept, dropped = await note.aenqueue("a", "old"), await note.aenqueue("b", "cancelled")
        assert await note.using(debounce=0.01).aenqueue("a", "new") == kept
        assert await dropped.acancel() == "cancelled"
        again = await note.aenqueue("b", "again")
        await client.admin.resume_queue(topic, topic)
        for job in (kept, again):
            await job.aresult(WAIT)
    assert sorted(ran) == ["again", "new"]


@pytest.mark.parametrize("tenant", [None, "acme"])
async def test_principals_of_an_app_replace_and_cancel_the_delayed_jobs_of_each_other(tenant):
    ran, prefix = [], "tasks.shop.*" if tenant is None else f"{tenant}.tasks.shop.*"

    def note(word: str) -> None:
        ran.append(word)

    with (
        LocalCluster(config={"security.required": True}) as cluster,
        millpond.sync.connect(cluster.bootstrap, token=cluster.admin_token) as client,
        ExitStack() as stack,
    ):
        tasks = {}
        for who, operations in (("web", "read write"), ("cron", "read write"), ("worker", "administer")):
            if tenant is not None:
                client.admin.add_members(f"tenant:{tenant}", who)
            for operation in operations.split():
                client.admin.add_rule(who, operation, f"topic:{prefix}")
            client.admin.add_rule(who, operations.split()[0], f"group:{prefix}")
            app = App("shop", bootstrap=cluster.bootstrap, token=client.admin.create_token(who), timeout=WAIT)
            tasks[who] = stack.enter_context(closing(app)).task(note)
        web, cron, worker = tasks.values()
        async with worker.app.running():
            replaced = await web.using(id="a", debounce=HOUR).aenqueue("old")
            await cron.using(id="a", debounce=0.01).aenqueue("new")
            await replaced.aresult(WAIT)
            delayed = await web.using(delay=HOUR).aenqueue("delayed")
            assert await cron.app.job(delayed.id).acancel() == "cancelled"
            await delayed.aretry()
            await delayed.aresult(WAIT)
    assert ran == ["new", "delayed"]


def test_a_scheduled_message_that_cannot_be_taken_back_never_runs(millpond_tasks, monkeypatch):
    app, ran = App("shop"), []

    @app.task(keep=60)
    def note(word: str) -> None:
        ran.append(word)

    async def refuse(*_):
        raise Forbidden(principal="cron", operation="administer", resource="topic:tasks.shop.queue-default")

    monkeypatch.setattr("millpond.tasks.backends.memory.MemoryPort.unschedule", refuse)
    later = note.using(delay=100 * HOUR)
    cancelled, retried = later.enqueue("cancelled"), later.enqueue("retried")
    assert (cancelled.cancel(), retried.cancel(), retried.retry()) == ("cancelled", "cancelled", "queued")
    later.using(id="a").enqueue("old")
    note.using(id="a", debounce=1).enqueue("new")
    for _ in range(12):
        millpond_tasks.advance(hours=10.01)
        millpond_tasks.drain()
    assert sorted(ran) == ["new", "retried"]


def test_of_many_first_jobs_at_once_one_creates_the_topics(millpond_cluster, monkeypatch):
    create, lanes = ClusterPort._create, []

    async def counted(port, lane):
        lanes.append(lane)
        await create(port, lane)

    monkeypatch.setattr(ClusterPort, "_create", counted)
    with closing(App(f"many{uuid4().hex}", bootstrap=millpond_cluster.bootstrap, timeout=WAIT)) as app:

        @app.task
        def echo(number: int) -> int:
            return number

        jobs = app.send_many([echo.using().prepare(number) for number in range(200)])
    assert sum(job.is_new for job in jobs) == 200
    assert len(lanes) == len(set(lanes))


def test_a_queue_whose_creation_has_failed_is_created_with_the_next_job(millpond_cluster, monkeypatch):
    alter, tried = Admin.alter_queue, []

    async def fails_once(admin, *names):
        tried.append(names)
        if len(tried) == 1:
            raise InvalidRequest(reason="not now")
        return await alter(admin, *names)

    monkeypatch.setattr(Admin, "alter_queue", fails_once)
    with closing(App(f"half{uuid4().hex}", bootstrap=millpond_cluster.bootstrap, timeout=WAIT)) as app:

        @app.task
        def echo(number: int) -> int:
            return number

        with pytest.raises(InvalidRequest, match="not now"):
            echo.enqueue(1)
        echo.enqueue(2)
        echo.enqueue(3)
    assert len(tried) == 2


def test_failed_jobs_are_purged_from_outside_while_the_worker_runs(world):
    @world.app.task
    def broken() -> None:
        raise Fail("no")

    outside = world.app if world.memory else world.another()

    def purge(**only):
        return asyncio.run(outside.call_admin(lambda tasks: tasks.purge_failed(**only)))

    def listed(state):
        return {job.id for job in world.app.jobs(state=state)}

    first, other = broken.enqueue(), broken.using(queue="other").enqueue()
    later = broken.using(delay=1000 * HOUR).enqueue()
    world.start(queues=["default", "other"])
    world.until(lambda: listed("failed") == {first.id, other.id})
    with pytest.raises(InvalidConfig, match="no queue 'otter'"):
        purge(queue="otter")
    # A job's status says "failed" a moment before its dead letter exists.
    assert (block_until(lambda: purge(queue="other")), listed("failed")) == (1, {first.id})
    assert (block_until(purge), purge(), listed("failed"), listed("scheduled")) == (1, 0, set(), {later.id})
    assert first.info().state == "failed"


def test_a_unique_job_takes_its_key_and_its_status_in_one_round(millpond_cluster, monkeypatch):
    async def refuse(*_):
        raise AssertionError("a second round")

    monkeypatch.setattr(ClusterPort, "put", refuse)
    with closing(App(f"one{uuid4().hex}", bootstrap=millpond_cluster.bootstrap, timeout=WAIT)) as app:

        @app.task(unique=True)
        def echo(number: int) -> int:
            return number

        jobs = [echo.enqueue(number) for number in range(12)]
        assert [(job.is_new, job.info().state) for job in jobs] == [(True, "queued")] * 12
        assert [echo.enqueue(number) for number in range(12)] == jobs
