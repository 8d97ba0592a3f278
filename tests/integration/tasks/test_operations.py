"""An app whose operator pauses its queue, or restores it from a backup."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

import millpond
from millpond.backup import back_up, opened, restore
from millpond.tasks import App, Fail, JobFailed, current
from tests.support.served_broker import serving
from tests.support.waiting import WAIT_SECONDS as WAIT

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
