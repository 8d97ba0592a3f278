"""What users of other systems have reported, tried here. Several reports have been fixed there."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

import pytest

from millpond._jobs.owner.steps import Steps
from millpond.tasks import App, JobFailed, current
from millpond.wire.jobs import NEVER_MS


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


async def after(turns: int, note: Callable[[str], None], name: str) -> str:
    for _ in range(turns):
        await asyncio.sleep(0)
    note(name)
    return name


def test_dbos_steps_that_begin_in_another_order_get_their_own_results(app):
    # https://github.com/dbos-inc/dbos-transact-py/issues/688
    ran, turns = [], {"a": 1, "b": 5, "c": 9}

    async def branch(name):
        await after(turns[name], [].append, name)
        return await current().astep(name, after, 1, ran.append, name)

    @app.task
    async def three() -> list[str]:
        results = await asyncio.gather(*map(branch, "abc"))
        turns["a"] = 15
        await current().asleep("nap", 60)
        return results

    assert three.enqueue().result() == ran == ["a", "b", "c"]


def test_dbos_an_id_that_is_used_again_gets_none_of_the_outcomes_that_were_left(
    app, millpond_tasks, monkeypatch
):
    # https://github.com/dbos-inc/dbos-transact-py/issues/769
    monkeypatch.setattr(
        Steps, "remove_some", lambda steps: (setattr(steps.head, "remove_ms", NEVER_MS), steps.save())
    )

    @app.task(keep=1)
    def order(cents: int) -> int:
        return current().step("charge", int, cents)

    assert order.using(id="order-1").enqueue(5).result() == 5
    millpond_tasks.advance(days=2)
    assert order.using(id="order-1").enqueue(7).result() == 7


def test_dbos_a_worker_that_wakes_after_its_successor_runs_no_stored_step(app, millpond_tasks):
    # https://github.com/dbos-inc/dbos-transact-ts/pull/1206
    ran = []

    @app.task
    def order() -> int:
        job = current()
        job.step("charge", ran.append, "charge")
        if job.attempt == 1:  # the worker is paused here
            app.session.port.messages["default", job.id].nack(0, "its lease is over")
            millpond_tasks.advance(30)
            millpond_tasks.drain()
        job.step("ship", ran.append, "ship")
        return job.attempt

    job = order.enqueue()
    millpond_tasks.drain()
    assert (job.result(), ran) == (2, ["charge", "ship"])


def test_temporal_a_childs_failure_in_a_task_group_fails_the_parent_at_once(app):
    # https://github.com/temporalio/sdk-python/issues/1020

    @app.task(retries=0)
    def child() -> None:
        raise LookupError

    @app.task
    async def parent() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(current().acall("child", child.later()))

    job = parent.enqueue()
    with pytest.raises(JobFailed, match="ExceptionGroup"):
        job.result()
    assert job.info().attempts == 1


def test_temporal_a_failure_does_not_drop_the_results_of_its_siblings(app):
    # https://github.com/temporalio/sdk-python/issues/150
    ran = []

    async def broken() -> None:
        await after(1, ran.append, "broken")
        raise OSError

    @app.task(retries=[1])
    async def both() -> None:
        await asyncio.gather(
            current().astep("broken", broken), current().astep("slow", after, 50, ran.append, "slow")
        )

    job = both.enqueue()
    with pytest.raises(JobFailed):
        job.result()
    assert (ran, job.info().steps[1].result) == (["broken", "slow", "broken"], "slow")


def test_temporal_a_cancellation_while_a_child_is_started_ends_both(app, millpond_tasks, monkeypatch):
    # https://github.com/temporalio/sdk-python/issues/1445
    ran, port = [], app.session.port
    child, ask = app.task(name="child")(lambda: ran.append("child")), port.ask

    async def cancelling(commands):
        answers = await ask(commands)
        if b'"task":"child"' in commands[0][1]:
            await job.acancel()
        return answers

    @app.task
    def parent() -> None:
        with suppress(BaseException):
            current().call("child", child.later())
        current().step("after", ran.append, "after")

    job = parent.enqueue()
    monkeypatch.setattr(port, "ask", cancelling)
    millpond_tasks.drain()
    assert ([it.state for it in app.jobs()], ran) == (["cancelled", "failed"], []), "`after` may be clean-up"


def test_inngest_a_signal_just_before_its_wait_is_kept(app):
    # https://github.com/inngest/inngest/issues/1433

    @app.task
    def ask() -> str:
        current().step("ask", app.job(current().id).signal, "answer", "yes")
        return current().wait("answer", str, timeout=60)

    assert ask.enqueue().result() == "yes"


def test_inngest_the_wait_that_loses_a_race_does_not_hold_the_job(app, millpond_tasks):
    # https://github.com/inngest/inngest-js/issues/1617

    @app.task
    async def first() -> str:
        job = current()
        waits = [asyncio.create_task(job.await_signal(name), name=name) for name in ("done", "error")]
        try:
            (won, *_), _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for each in waits:
                each.cancel()
        await won
        winner = await job.astep("winner", won.get_name)
        await job.asleep("nap", 60)
        return winner

    job = first.enqueue()
    for name in ("error", "done"):
        millpond_tasks.drain()
        job.signal(name)
    assert job.result(timeout=61) == "error"


@pytest.mark.parametrize("kind", ["gather", "group", "task"])
def test_restate_a_wait_does_not_cut_off_the_branch_that_asks_for_its_signal(app, kind):
    # https://github.com/restatedev/sdk-typescript/issues/123

    async def ask():
        await asyncio.sleep(0.02)
        await current().astep("ask", app.job(current().id).asignal, "answer", "yes")

    @app.task
    async def asking() -> str:
        answer = current().await_signal("answer", str)
        if kind == "gather":
            return (await asyncio.gather(answer, ask()))[0]
        async with asyncio.TaskGroup() as group:
            _kept = group.create_task(ask()) if kind == "group" else asyncio.create_task(ask())
            return await answer

    assert asking.enqueue().result() == "yes"


def test_restate_a_steps_exception_reaches_the_except_block_in_each_pass(app):
    # https://github.com/restatedev/sdk-typescript/issues/624
    ran = []

    async def decline():
        raise KeyError("declined")

    async def charge() -> None:
        ran.append("charge")
        async with asyncio.TaskGroup() as group:
            group.create_task(decline())

    @app.task
    async def order() -> None:
        try:
            await current().astep("charge", charge)
        except* KeyError as errors:
            ran.append(errors.exceptions[0].args[0])
        await current().asleep("nap", 60)

    order.enqueue().result()
    assert ran == ["charge", "declined", "declined"]
