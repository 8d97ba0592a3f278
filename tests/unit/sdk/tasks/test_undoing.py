"""Jobs that undo their steps after a graceful cancellation (rule J13), with the fixture's clock."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import copy_context

import anyio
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

    @app.task(graceful_cancel=True, retries=[86_400])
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

    @app.task(graceful_cancel=True)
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
    @app.task(graceful_cancel=True, retries=[1])
    def order() -> None:
        with suppress(JobCancelled):
            current().wait("never")
        current().step("refund", int, "x")

    job = order.enqueue()
    millpond_tasks.drain()
    job.cancel()
    with pytest.raises(JobFailed, match="ValueError"):
        job.result()


@pytest.mark.parametrize("how", ["timeout", "cancellation"])
def test_a_parent_undoes_nothing_until_its_child_has_stopped(app, millpond_tasks, how):
    events = []

    @app.task(graceful_cancel=True)
    def child() -> None:
        with suppress(JobCancelled):
            current().wait("never")
        current().sleep("slow to stop", 600)
        current().step("last", events.append, "child")

    @app.task(graceful_cancel=True)
    def parent() -> None:
        try:
            current().using(timeout=60).call("child", child.later())
        except (TimeoutError, JobCancelled) as error:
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
            await current().asleep(f"unbook {name}", seconds)
            await current().astep(f"refund {name}", undone.append, name)
            raise

    @app.task(graceful_cancel=True)
    async def trip() -> None:
        if not is_in_group:
            await asyncio.gather(book("car", 1), book("hotel", 60))
        async with asyncio.TaskGroup() as group:
            group.create_task(book("car", 1))
            group.create_task(book("hotel", 60))

    job = trip.enqueue()
    millpond_tasks.drain()
    job.cancel()
    with pytest.raises(JobFailed, match="'confirm hotel' was cancelled" if is_in_group else "is cancelled"):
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
            await current().astep("refund", refund)
            raise

    @app.task(graceful_cancel=True, retries=[1])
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
                await current().astep(f"unbook {number}", lambda at=number: events.remove(at))
                raise

    async def book_all() -> None:
        turns = asyncio.Semaphore(2)
        await asyncio.gather(*(book(number, turns) for number in range(4)), return_exceptions=True)
        with current().undoing():
            await current().astep("apologise", events.append, "sorry")

    @app.task(graceful_cancel=True, time_limit=1)
    async def trip() -> None:
        await asyncio.create_task(book_all())

    assert (cancelled_while_waiting(trip, millpond_tasks), events) == ("cancelled", ["sorry"])


def test_a_refund_after_a_group_waits_for_the_children_of_all_branches(app, millpond_tasks):
    events = []

    @app.task(graceful_cancel=True)
    def child(seconds: int) -> None:
        with suppress(JobCancelled):
            current().wait("never")
        current().sleep("slow to stop", seconds)
        current().step("last", events.append, seconds)

    async def branch(seconds: int) -> None:
        try:
            await current().acall(f"child {seconds}", child.later(seconds))
        finally:
            await asyncio.sleep(0.01 * (seconds > 1))  # it closes something

    @app.task(graceful_cancel=True)
    async def parent() -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(current().await_signal("go"))
                for seconds in (1, 600):
                    group.create_task(branch(seconds))
        except* JobCancelled:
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

    @app.task(graceful_cancel=True)
    def plain() -> None:
        try:
            current().step("bill", events.append, "billed")
        except JobCancelled:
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


def test_a_thread_beside_the_body_does_not_take_its_cancellation(app):
    events = []

    @app.task(graceful_cancel=True)
    def order() -> None:
        job, is_charging, was_told = current(), threading.Event(), threading.Event()

        def beat() -> None:
            is_charging.wait(30)
            with suppress(JobCancelled):
                for number in range(10):
                    job.step(f"beat {number}", int)
            was_told.set()

        def charge() -> None:
            app.job(job.id).cancel()
            is_charging.set()
            was_told.wait(30)

        threading.Thread(target=beat).start()
        try:
            job.step("charge", charge)
            job.step("ship", events.append, "ship")
        except JobCancelled:
            job.step("refund", events.append, "refund")
            raise

    with pytest.raises(JobFailed, match="cancelled"):
        order.enqueue().result()
    assert events == ["refund"]


@pytest.mark.parametrize(("is_idle", "state"), [(True, "cancelled"), (False, "failed")])
async def test_a_cancelled_job_does_not_leave_a_busy_branch_in_silence(
    app, millpond_tasks, monkeypatch, is_idle, state
):
    monkeypatch.setattr("millpond.tasks._steps.coroutines.BRANCH_SECONDS", 0.01)
    left = []

    @app.task(graceful_cancel=True, retries=0)
    async def order() -> None:
        async def branch() -> None:
            left.append(asyncio.current_task())
            with suppress(JobCancelled):
                await current().await_signal("paid")
            await (asyncio.Queue().get() if is_idle else asyncio.sleep(3600))

        await asyncio.gather(current().await_signal("approved"), branch())

    job = await order.aenqueue()
    await millpond_tasks.adrain()
    await job.acancel()
    await millpond_tasks.adrain()
    left[-1].cancel()
    assert (await job.ainfo()).state == state


async def in_anyio_group(work):
    async with anyio.create_task_group() as group:
        group.start_soon(lambda: work)


@pytest.mark.parametrize("wrap", [lambda work: work, asyncio.shield, in_anyio_group])
@pytest.mark.parametrize(
    "fails", [False, True], ids=["told by another task", "in the except block of a failure"]
)
def test_a_refund_runs_wherever_it_is_called(app, wrap, fails):
    events = []

    @app.task(graceful_cancel=True, retries=0)
    async def order() -> None:
        job = current()
        approval = asyncio.create_task(job.await_signal("approved"))

        async def charge() -> None:
            await cancel_own_job(app)
            if fails:
                raise OSError("declined")

        try:
            await job.astep("charge", charge)
            await approval
        except (OSError, JobCancelled):
            await wrap(job.astep("refund", events.append, "refund"))
        await asyncio.gather(approval, return_exceptions=True)

    with pytest.raises(JobFailed, match="cancelled"):
        order.enqueue().result()
    assert events == ["refund"]


async def cancel_own_job(app):
    job = current()
    await app.job(job.id).acancel()
    await job.stepper.aask(job.stepper.rules.refresh)  # as the pass does once a second


async def collect_exceptions(work):
    await asyncio.gather(work, return_exceptions=True)


async def only_watch(work):
    await asyncio.wait([task := asyncio.create_task(work)])
    task.exception()


async def catch_in_branch(work):
    async def branch():
        with suppress(JobCancelled):
            await work

    await asyncio.create_task(branch())


async def until_ended(task):
    """Wait for the end of a task, without being a task that awaits it."""
    ended = asyncio.Event()
    task.add_done_callback(lambda _: ended.set())
    await asyncio.wait_for(ended.wait(), 30)


async def catch_after_its_end(work):
    task = asyncio.create_task(work)
    await until_ended(task)
    with suppress(JobCancelled):
        await task


@pytest.mark.parametrize("drop", [collect_exceptions, only_watch, catch_in_branch, catch_after_its_end])
@pytest.mark.parametrize(
    ("refunds", "expected"),
    [
        ("in an except block", ("cancelled", ["refund"])),
        ("in a block of undoing()", ("cancelled", ["refund"])),
        ("without a block", ("failed", [])),
        ("in branches whose errors it drops", ("failed", [])),
    ],
)
def test_a_body_that_drops_the_cancellation_of_a_branch_neither_goes_forward_nor_skips_a_refund_in_silence(
    app, drop, refunds, expected
):
    events = []

    @app.task(graceful_cancel=True, retries=0)
    async def order() -> None:
        job = current()

        def step(name):
            return job.astep(name, events.append, name)

        await job.astep("charge", cancel_own_job, app)
        await drop(step("mail"))
        if refunds == "in an except block":
            try:
                await step("ship")
            except JobCancelled:
                await step("refund")
        elif refunds == "in a block of undoing()":
            with job.undoing():
                await asyncio.gather(step("refund"))
        else:
            await (step("refund") if refunds == "without a block" else collect_exceptions(step("refund")))

    with pytest.raises(JobFailed, match=r"is cancelled|'refund' has not run") as caught:
        order.enqueue().result()
    assert (caught.value.state, events) == expected


def test_a_body_that_returns_is_done_if_only_a_listener_has_got_the_cancellation(app):
    @app.task(graceful_cancel=True)
    async def order() -> str:
        job = current()
        listener = asyncio.create_task(job.await_signal("note"))

        async def ship() -> None:
            await cancel_own_job(app)
            await until_ended(listener)

        await asyncio.sleep(0)
        await job.astep("ship", ship)
        left.append(listener)
        return "shipped"

    left = []
    assert order.enqueue().result() == "shipped"
    assert isinstance(left[-1].exception(), JobCancelled)


@pytest.mark.parametrize("copies_context", [False, True])
@pytest.mark.parametrize("has_block", [False, True])
def test_no_item_of_a_thread_pool_goes_forward_and_no_refund_in_one_is_skipped_in_silence(
    app, copies_context, has_block
):
    events = []

    @app.task(graceful_cancel=True, retries=0)
    def order() -> None:
        job = current()

        def refund() -> None:
            with job.undoing() if has_block else nullcontext():
                job.step("refund", events.append, "refund")

        def submit(*call):
            return pool.submit(copy_context().run, *call) if copies_context else pool.submit(*call)

        job.step("charge", lambda: app.job(job.id).cancel())
        with ThreadPoolExecutor(1) as pool:
            try:
                for booking in [submit(job.step, name, events.append, name) for name in "abc"]:
                    booking.result()
            except JobCancelled:
                submit(refund).result()

    with pytest.raises(JobFailed, match="is cancelled" if has_block else "'refund' has raised JobCancelled"):
        order.enqueue().result()
    assert events == ["refund"] * has_block


def test_a_refund_in_a_child_is_not_cancelled_in_silence(app, millpond_tasks):
    refund = app.task(name="refund")(lambda: current().wait("bank"))

    @app.task(graceful_cancel=True)
    def order() -> None:
        try:
            current().step("ship", int, "no number")
        except ValueError:
            current().call("refund", refund.later())

    assert cancelled_while_waiting(order, millpond_tasks) == "failed"


def test_a_branch_does_not_go_forward_because_the_body_awaits_it_in_an_except_block(app):
    events = []

    @app.task(graceful_cancel=True, retries=0)
    async def order() -> None:
        job, has_failed = current(), asyncio.Event()

        async def branch() -> None:
            await has_failed.wait()
            await job.astep("charge", cancel_own_job, app)
            await job.astep("ship", events.append, "ship")

        shipping = asyncio.create_task(branch())
        try:
            await job.astep("mail", int, "no number")
        except ValueError:
            has_failed.set()
            await shipping

    with pytest.raises(JobFailed, match="is cancelled"):
        order.enqueue().result()
    assert events == []


def test_a_refund_in_a_thread_whose_error_the_body_drops_is_not_skipped_in_silence(app):
    @app.task(graceful_cancel=True, retries=0)
    async def order() -> None:
        job = current()
        await job.astep("charge", cancel_own_job, app)
        try:
            await asyncio.gather(job.astep("ship", int))
        except JobCancelled:
            await asyncio.gather(asyncio.to_thread(job.step, "refund", int), return_exceptions=True)

    with pytest.raises(JobFailed, match="'refund' has raised JobCancelled in a thread"):
        order.enqueue().result()


@pytest.mark.parametrize("fails_in_step", [False, True])
def test_a_retry_of_a_job_whose_undoing_has_failed_only_undoes(app, millpond_tasks, fails_in_step):
    events, faults = [], [OSError()]
    ship = app.task(name="ship")(lambda: events.append(current().wait("packed")))

    def refund() -> None:
        if faults:
            raise Fail("the bank is down")
        events.append("refund")

    @app.task(graceful_cancel=True, retries=0)
    async def order() -> None:
        try:
            await asyncio.gather(current().acall("ship", ship.later()), current().await_signal("paid"))
        except JobCancelled:
            if faults and not fails_in_step:
                raise Fail("a bug") from None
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

    @app.task(graceful_cancel=True)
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

    @app.task(graceful_cancel=True)
    def order() -> None:
        try:
            current().wait("paid")
        except JobCancelled:
            current().continue_as(unwind.later())

    assert cancelled_while_waiting(order, millpond_tasks) == "failed"
