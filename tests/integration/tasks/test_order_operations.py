"""An operator finds, retries and cancels the jobs of one order value."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from millpond.errors import InvalidConfig
from millpond.tasks import App, JobFilter, TaskAdmin, admin, current
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS as WAIT
from tests.support.waiting import until


def change(app, action, **wanted):
    return asyncio.run(app.call_admin(lambda tasks: tasks.change_matching(action, JobFilter(**wanted))))


@pytest.mark.parametrize("order", ["key", "strict", "none"])
def test_the_orders_of_a_work_queue_are_rejected(order):
    with pytest.raises(InvalidConfig) as raised:
        App("shop").task(name="sync", order=order)(lambda: None)
    assert raised.value.key == "order"


def test_a_blocked_value_is_listed_and_retried_now(world):
    @world.app.task(order="{shop}", retries=[600, 7200], rate=1000)
    def sync(shop: str, failures: int) -> None:
        if current().attempt <= failures:
            raise OSError("503")

    def awaits_retry(job, attempts):
        return (info := job.info()).waits_for == "retry" and info.attempts == attempts

    first, second, other = sync.enqueue("acme", 2), sync.enqueue("acme", 0), sync.enqueue("beta", 2)
    world.start()
    world.until(lambda: awaits_retry(first, 1) and awaits_retry(other, 1))
    assert [(it.id, it.waits_for) for it in world.app.jobs(waiting=True)] == [(second.id, "order")]
    assert [it.id for it in world.app.jobs(field="shop=acme")] == [second.id, first.id]
    assert [it.id for it in world.app.jobs(field="shop=acme", limit=1)] == [second.id]
    first.retry()
    world.until(lambda: awaits_retry(first, 2))
    assert change(world.app, "retry", state="retrying", field="shop=acme") == 1
    world.until_state(second, "done")
    assert awaits_retry(other, 1)


def test_the_delay_that_a_retry_has_skipped_does_not_end_the_next_one(millpond_tasks):
    job = App("shop").task(name="sync", retries=[60, 3600])(lambda: 1 / 0).enqueue()
    millpond_tasks.drain()
    job.retry()
    millpond_tasks.drain()
    millpond_tasks.advance(120)
    millpond_tasks.drain()
    assert (job.info().state, job.info().attempts) == ("retrying", 2)


def test_a_bulk_retry_keeps_the_order_of_the_enqueues(world):
    ran = []

    @world.app.task(order="{shop}")
    def sync(shop: str, number: int) -> None:
        ran.append(number)

    jobs = [sync.enqueue("acme", 0), *sync.enqueue_many([("acme", n) for n in range(1, 10)]).jobs]
    assert change(world.app, "cancel", field="shop=acme") == 10
    assert change(world.app, "retry", field="shop=acme", state="cancelled") == 10
    world.start()
    world.until(lambda: all(job.info().is_final for job in jobs))
    assert ran == list(range(10))


@pytest.mark.parametrize("state", ["cancelled", "expired", "failed"])
async def test_a_bulk_retry_keeps_the_order_across_pages(millpond_cluster, name, monkeypatch, state):
    monkeypatch.setattr(admin, "CHANGE_EACH", 1)
    ran, is_down = [], state == "failed"
    with closing(App(name, bootstrap=millpond_cluster.bootstrap, timeout=WAIT)) as app:

        @app.task(order="all", retries=0)
        def sync(number: int) -> None:
            if is_down:
                raise OSError("503")
            ran.append(number)

        async def have_ended():
            return {(await job.ainfo()).state for job in jobs} == {state}

        sender = sync.using(ttl=0.001) if state == "expired" else sync
        jobs = [await sender.aenqueue(number) for number in range(20)]
        for job in jobs if state == "cancelled" else ():
            await job.acancel()
        async with millpond_cluster.client() as client, TaskAdmin(client, name) as tasks:
            with working(app):
                await until(have_ended)
                is_down = False
                assert await tasks.change_matching("retry", JobFilter(state=state)) == 20
                for job in jobs:
                    await job.aresult(WAIT)
    assert ran == list(range(20))
