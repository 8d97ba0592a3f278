"""A promotion and a restore are the death of the workers of the cluster that was copied (rules M4 and Q6)."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from millpond import mirror
from millpond.backup import back_up, opened, restore
from millpond.errors import ClusterReadOnly, JobFailed
from millpond.tasks import App
from tests.support.waiting import until


@asynccontextmanager
async def shop(client, began, may_end):
    """An app whose jobs note their names, and then wait."""
    app = App("shop", bootstrap=client.connection.bootstrap)

    async def body(name: str) -> str:
        began.append(name)
        await may_end.wait()
        return name

    try:
        yield app, app.task(name="once", retries=0)(body), app.task(name="retried", retries=1)(body)
    finally:
        await asyncio.to_thread(app.close)


@asynccontextmanager
async def until_retired(worker):
    """A worker ends with an error if it has noticed that its cluster was retired, however briefly."""
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(worker)
        yield
        with suppress(ClusterReadOnly):
            await stack.aclose()


async def fail_over(pair, _):
    await pair.mirror_once()
    await mirror.promote(pair.standby)


async def drain(pair, _):
    await pair.mirror_once()
    promoted = await mirror.promote(pair.standby, drain_source=pair.source, drain_timeout=0)
    assert len(promoted.left) >= 2
    await mirror.reopen(pair.source, force=True)  # so that its worker can end


async def back_up_and_restore(pair, directory):
    async with opened(str(directory / "backup"), is_new=True) as store:
        await back_up(pair.source, store)
        await restore(pair.standby, store)


@pytest.mark.parametrize("copy", [fail_over, drain, back_up_and_restore])
async def test_a_begun_job_without_retries_fails_in_a_copy_and_the_others_run(pair, copy, tmp_path):
    began, may_end = [], asyncio.Event()
    async with (
        shop(pair.source, began, may_end) as (app, once, retried),
        until_retired(app.running(concurrency=2)),
    ):
        jobs = [await once.aenqueue("begun"), await retried.aenqueue("retried")]
        await until(lambda: len(began) == 2)
        jobs.append(await once.aenqueue("waiting"))
        try:
            await copy(pair, tmp_path)
        finally:
            may_end.set()

    began = []
    async with shop(pair.standby, began, may_end) as (app, _, _), app.running():
        lost, *others = (app.job(job.id) for job in jobs)
        with pytest.raises(JobFailed, match="WorkerLost"):
            await lost.aresult(timeout=60)
        assert [await job.aresult(timeout=60) for job in others] == ["retried", "waiting"]
    assert sorted(began) == ["retried", "waiting"]


async def test_a_job_without_retries_runs_in_a_copy_if_its_worker_had_not_begun_it(pair):
    began, may_end = [], asyncio.Event()
    may_end.set()
    queue = "tasks.shop.queue-default"
    async with shop(pair.source, began, may_end) as (_, once, _):
        job = await once.aenqueue("leased")
    async with pair.source.worker(queue, group=queue) as worker:
        await until(lambda: worker.poll(1, 1.0))
        await fail_over(pair, None)
    async with shop(pair.standby, began, may_end) as (app, _, _), app.running():
        assert await app.job(job.id).aresult(timeout=60) == "leased"
