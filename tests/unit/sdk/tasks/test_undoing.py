"""Jobs that undo their steps after a graceful cancellation (rule J13), with the fixture's clock."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from millpond.tasks import (
    App,
    Fail,
    JobCancelled,
    JobFailed,
    Snooze,
    current,
)


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


@pytest.fixture
def trip(app):
    """A task that charges, is held up as its argument says, and refunds after a cancellation."""
    child = app.task(name="child")(lambda: current().wait("never"))

    def hold_up(how):
        if how == "in a step":
            app.job(current().id).cancel()
        raise {"backoff": OSError(), "snooze": Snooze(86_400)}.get(how, Fail("last"))

    @app.task(retries=[86_400])
    def trip(how: str) -> None:
        job = current()
        job.step("charge", trip.events.append, "charge")
        try:
            if how == "signal":
                job.wait("approved")
            elif how == "child":
                job.call("child", child.later())
            else:
                job.step("book", hold_up, how)
        except JobCancelled:
            with current().undoing():
                job.sleep("cool off", 60)
                job.step("refund", trip.events.append, "refund")
            raise

    trip.events = []
    return trip


@pytest.mark.parametrize("how", ["signal", "child", "backoff", "snooze", "in a step"])
def test_a_cancelled_job_undoes_its_steps_wherever_it_is(app, millpond_tasks, trip, how):
    job = trip.enqueue(how)
    millpond_tasks.drain()
    assert job.cancel() in ("queued", "scheduled")
    assert job.info().why.startswith("It is cancelled, and undoes its steps. ")
    with pytest.raises(JobFailed, match="cancelled"):
        job.result(timeout=120)
    assert trip.events == ["charge", "refund"]
    assert {it.state for it in app.jobs()} == {"cancelled"}


def test_force_or_a_cancellation_before_the_start_undoes_nothing(millpond_tasks, trip):
    assert trip.enqueue("signal").cancel() == "cancelled"
    job = trip.enqueue("signal")
    millpond_tasks.drain()
    assert job.cancel(force=True) == "cancelled"
    millpond_tasks.drain()
    assert trip.events == ["charge"]


def test_each_branch_gets_the_cancellation_and_a_job_that_undid_nothing_can_be_retried(app, millpond_tasks):
    seen = []

    @app.task
    async def both() -> None:
        waits = current().await_signal("go"), current().asleep("nap", 60)
        seen.append([type(it).__name__ for it in await asyncio.gather(*waits, return_exceptions=True)])

    job = both.enqueue()
    millpond_tasks.drain()
    job.cancel()
    millpond_tasks.drain()
    assert (job.info().state, seen[-1]) == ("cancelled", ["JobCancelled"] * 2)
    job.retry()
    job.signal("go")
    job.result()


def test_a_job_whose_undoing_fails_for_good_has_failed(app, millpond_tasks):
    @app.task(retries=[1])
    def order() -> None:
        with suppress(JobCancelled):
            current().wait("never")
        with current().undoing():
            current().step("refund", int, "x")

    job = order.enqueue()
    millpond_tasks.drain()
    job.cancel()
    with pytest.raises(JobFailed, match="ValueError"):
        job.result()


@pytest.mark.parametrize("how", ["timeout", "cancellation"])
def test_a_parent_undoes_nothing_until_its_child_has_stopped(app, millpond_tasks, how):
    events = []

    @app.task
    def child() -> None:
        with suppress(JobCancelled):
            current().wait("never")
        with current().undoing():
            current().sleep("slow to stop", 600)
            current().step("last", events.append, "child")

    @app.task
    def parent() -> None:
        try:
            current().using(timeout=60).call("child", child.later())
        except (TimeoutError, JobCancelled) as error:
            with current().undoing():
                current().step("refund", events.append, type(error).__name__)

    job = parent.enqueue()
    millpond_tasks.drain()
    if how == "cancellation":
        job.cancel()
    with suppress(JobFailed):
        job.result()
    assert events == ["child", "TimeoutError" if how == "timeout" else "JobCancelled"]


@pytest.mark.parametrize("is_in_group", [False, True])
def test_no_branch_is_cut_off_in_silence_while_it_undoes_its_steps(app, millpond_tasks, is_in_group):
    undone = []

    async def book(name: str, seconds: float) -> None:
        try:
            await current().await_signal(f"confirm {name}")
        except JobCancelled:
            with current().undoing():
                await current().asleep(f"unbook {name}", seconds)
                await current().astep(f"refund {name}", undone.append, name)
            raise

    @app.task
    async def trip() -> None:
        if not is_in_group:
            await asyncio.gather(book("car", 1), book("hotel", 60))
        async with asyncio.TaskGroup() as group:
            group.create_task(book("car", 1))
            group.create_task(book("hotel", 60))

    job = trip.enqueue()
    millpond_tasks.drain()
    job.cancel()
    with pytest.raises(JobFailed, match="a branch was cancelled" if is_in_group else "is cancelled"):
        job.result()
    assert undone == (["car"] if is_in_group else ["car", "hotel"])


def cancelled_while_waiting(task, fixture):
    """Return how a job ends that is cancelled at its first wait."""
    job = task.enqueue()
    fixture.drain()
    job.cancel()
    with pytest.raises(JobFailed) as caught:
        job.result()
    return caught.value.state


@pytest.mark.parametrize("refund_fails", [False, True])
def test_each_branch_undoes_its_steps_although_another_has_ended_the_body(app, millpond_tasks, refund_fails):
    refunds = []

    def refund() -> None:
        refunds.append("b")
        if refund_fails:
            raise ConnectionError

    async def second() -> None:
        try:
            await current().await_signal("b")
        except JobCancelled:
            with current().undoing():
                await current().astep("refund", refund)
            raise

    @app.task(retries=[1])
    async def both() -> None:
        await asyncio.gather(current().await_signal("a"), second())

    state = cancelled_while_waiting(both, millpond_tasks)
    assert (state, len(refunds)) == (("failed", 2) if refund_fails else ("cancelled", 1))


def test_a_branch_that_has_waited_for_its_turn_begins_no_work_in_a_cancelled_job(app, millpond_tasks):
    events = []

    async def book(number: int, turns: asyncio.Semaphore) -> None:
        async with turns:
            await current().astep(f"book {number}", events.append, number)
            try:
                await current().await_signal(f"confirm {number}")
            except JobCancelled:
                with current().undoing():
                    await current().astep(f"unbook {number}", lambda at=number: events.remove(at))
                raise

    async def book_all() -> None:
        turns = asyncio.Semaphore(2)
        await asyncio.gather(*(book(number, turns) for number in range(4)), return_exceptions=True)
        with current().undoing():
            await current().astep("apologise", events.append, "sorry")

    @app.task(time_limit=1)
    async def trip() -> None:
        await asyncio.create_task(book_all())

    assert (cancelled_while_waiting(trip, millpond_tasks), events) == ("cancelled", ["sorry"])


def test_a_refund_after_a_group_waits_for_the_children_of_all_branches(app, millpond_tasks):
    events = []

    @app.task
    def child(seconds: int) -> None:
        with suppress(JobCancelled):
            current().wait("never")
        with current().undoing():
            current().sleep("slow to stop", seconds)
            current().step("last", events.append, seconds)

    async def branch(seconds: int) -> None:
        try:
            await current().acall(f"child {seconds}", child.later(seconds))
        finally:
            await asyncio.sleep(0.01 * (seconds > 1))  # it closes something

    @app.task
    async def parent() -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(current().await_signal("go"))
                for seconds in (1, 600):
                    group.create_task(branch(seconds))
        except* JobCancelled:
            with current().undoing():
                await current().astep("refund", events.append, "refund")

    assert (cancelled_while_waiting(parent, millpond_tasks), events) == ("cancelled", [1, 600, "refund"])


def test_a_job_between_two_runs_is_cancelled_gracefully_and_leaves_no_child(app, millpond_tasks):
    events = []
    child = app.task(name="child")(lambda: current().wait("never"))

    @app.task
    async def monthly() -> None:
        slow = asyncio.create_task(current().acall("child", child.later()))
        await current().asleep("short", 1)
        slow.cancel()
        await current().acontinue_as(monthly.using(delay=3600).later())

    @app.task
    def plain() -> None:
        try:
            current().step("bill", events.append, "billed")
        except JobCancelled:
            with current().undoing():
                current().step("close", events.append, "closed")
            raise
        current().continue_as(plain.using(delay=3600).later())

    job, _ = plain.enqueue(), monthly.enqueue()
    for _ in range(2):
        millpond_tasks.drain()
        millpond_tasks.advance(2)
    assert [it.state for it in app.jobs(task="child")] == ["cancelled"]
    job.cancel()
    millpond_tasks.drain()
    assert (events, job.info().state) == (["billed", "closed"], "cancelled")


def test_a_refund_in_a_child_is_not_cancelled_in_silence(app, millpond_tasks):
    refund = app.task(name="refund")(lambda: current().wait("bank"))

    @app.task
    def order() -> None:
        try:
            current().step("ship", int, "no number")
        except ValueError:
            current().call("refund", refund.later())

    assert cancelled_while_waiting(order, millpond_tasks) == "failed"


@pytest.mark.parametrize("fails_in_step", [False, True])
def test_a_retry_of_a_job_whose_undoing_has_failed_only_undoes(app, millpond_tasks, fails_in_step):
    events, faults = [], [OSError()]
    ship = app.task(name="ship")(lambda: events.append(current().wait("packed")))

    def refund() -> None:
        if faults:
            raise Fail("the bank is down")
        events.append("refund")

    @app.task(retries=0)
    async def order() -> None:
        try:
            await asyncio.gather(current().acall("ship", ship.later()), current().await_signal("paid"))
        except JobCancelled:
            if faults and not fails_in_step:
                raise Fail("a bug") from None
            with current().undoing():
                await current().astep("refund", refund)
            raise

    job = order.enqueue()
    millpond_tasks.drain()
    job.cancel()
    millpond_tasks.drain()
    assert job.info().state == "failed"
    faults.clear()
    job.retry()
    millpond_tasks.drain()
    assert (events, {it.state for it in app.jobs()}) == (["refund"], {"cancelled"})


def test_an_except_block_around_the_worker_is_none_of_the_body(app):
    events = []

    @app.task
    def order() -> None:
        current().step("charge", lambda: app.job(current().id).cancel())
        current().step("ship", events.append, "ship")

    try:
        int("no number")
    except ValueError:
        with pytest.raises(JobFailed, match="is cancelled"):
            order.enqueue().result()
    assert events == []


def test_a_cancelled_job_does_not_drop_a_new_run_of_another_task_in_silence(app, millpond_tasks):
    unwind = app.task(name="unwind")(lambda: None)

    @app.task
    def order() -> None:
        try:
            current().wait("paid")
        except JobCancelled:
            with current().undoing():
                current().continue_as(unwind.later())

    assert cancelled_while_waiting(order, millpond_tasks) == "failed"
