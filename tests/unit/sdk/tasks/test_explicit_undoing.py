"""Blocks of `undoing()`, and deploys that change `graceful_cancel` (rule J13), with the fixture's clock."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count

import pytest

from millpond.errors import InvalidConfig
from millpond.tasks import App, JobCancelled, JobFailed, current
from millpond.tasks._rules.releases import Declarer
from millpond.tasks._steps import undoing
from millpond.tasks.task import declaration_of


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


@pytest.fixture
def events():
    return []


@pytest.fixture
def cancel(app, millpond_tasks):
    """Runs a body until it waits, cancels its job, and returns the state in which that ends."""

    def cancel(body):
        job = app.task(retries=0)(body).enqueue()
        millpond_tasks.drain()
        job.cancel()
        with pytest.raises(JobFailed) as caught:
            job.result()
        return caught.value.state

    return cancel


@pytest.mark.parametrize("value", ["yes", True])
def test_another_value_is_rejected(app, value):
    with pytest.raises(InvalidConfig) as caught:
        app.task(name="any", graceful_cancel=value)(lambda: None)
    assert caught.value.key == "graceful_cancel"


def test_a_loop_that_swallows_the_cancellation_begins_no_step_and_reaches_its_refund(cancel, events):
    def agent() -> None:
        job = current()
        with suppress(Exception):
            job.wait("approved")
        for tool in ("delete", "mail"):
            with suppress(Exception):
                job.step(tool, events.append, tool)
        with job.undoing():
            job.sleep("cool off", 60)
            job.step("refund", events.append, "refund")

    assert (cancel(agent), events) == ("cancelled", ["refund"])


@pytest.mark.parametrize("is_async", [False, True])
def test_an_endless_loop_that_swallows_it_is_ended(cancel, events, monkeypatch, is_async):
    monkeypatch.setattr(undoing, "REFUSALS_MAX", 5)

    def plain() -> None:
        try:
            for turn in count():
                with suppress(Exception):
                    current().wait(f"turn {turn}")
        finally:
            with current().undoing():
                current().step("close", events.append, "close")

    async def chat() -> None:
        for turn in count():
            with suppress(Exception):
                await current().await_signal(f"turn {turn}")

    async def in_branch() -> None:
        try:
            await asyncio.gather(chat())
        finally:
            with current().undoing():
                await current().astep("close", events.append, "close")

    assert (cancel(in_branch if is_async else plain), events) == ("cancelled", ["close"])


@pytest.mark.parametrize("place", ["handler", "other handler", "later", "branch", "finally"])
def test_a_refund_outside_the_block_fails_the_job(cancel, events, place):
    def refund():
        return current().astep("refund", events.append, "refund")

    async def order() -> None:
        wait = current().await_signal("approved")
        if place == "finally":
            try:
                await wait
            finally:
                await refund()
        if place == "other handler":
            wait.close()
            try:
                await current().astep("ship", int, "no number")
            except ValueError:
                await current().using(retries=[60]).astep("refund", int, "the bank is down")
        if place == "handler":
            try:
                await wait
            except JobCancelled:
                await refund()
        await asyncio.gather(wait, return_exceptions=True)
        await (refund() if place == "later" else asyncio.gather(refund()))

    assert (cancel(order), events) == ("failed", [])


@pytest.mark.parametrize("wraps_error", [False, True])
def test_branches_without_clean_up_are_just_cancelled(cancel, events, wraps_error):
    async def book(number, turns):
        async with turns:
            await current().await_signal(f"confirm {number}")
            await current().astep(f"book {number}", events.append, number)

    async def trip() -> None:
        turns = asyncio.Semaphore(1)
        try:
            await asyncio.gather(*(book(number, turns) for number in range(3)))
        except JobCancelled as error:
            if wraps_error:
                raise RuntimeError from error
            raise

    assert (cancel(trip), events) == ("cancelled", [])


def test_a_cancellation_during_the_first_step_of_a_plain_job_runs_the_refund(app, events):
    @app.task
    def order() -> None:
        try:
            current().step("charge", lambda: app.job(current().id).cancel())
            current().step("ship", events.append, "ship")
        except JobCancelled:
            with current().undoing():
                current().step("refund", events.append, "refund")

    with pytest.raises(JobFailed) as caught:
        order.enqueue().result()
    assert (caught.value.state, events) == ("cancelled", ["refund"])


def test_a_thread_of_a_pool_needs_its_own_block(cancel, events):
    def order() -> None:
        job = current()

        def refund() -> None:
            with job.undoing():
                job.step("inside", events.append, "inside")

        with suppress(JobCancelled):
            job.wait("approved")
        with job.undoing(), ThreadPoolExecutor(1) as pool:
            pool.submit(refund).result()
            pool.submit(job.step, "outside", events.append, "outside").result()

    assert (cancel(order), events) == ("failed", ["inside"])


def test_a_job_fails_whose_body_leaves_a_thread_in_the_block(cancel):
    has_begun, may_end = threading.Event(), threading.Event()

    def refund(job) -> None:
        with job.undoing():
            has_begun.set()
            may_end.wait(10)

    def order() -> None:
        with suppress(JobCancelled):
            current().wait("approved")
        threading.Thread(target=refund, args=[current()]).start()
        has_begun.wait(10)

    assert cancel(order) == "failed"
    may_end.set()


def test_branches_and_copied_contexts_inherit_the_block(cancel, events):
    async def trip() -> None:
        job = current()
        await asyncio.gather(job.await_signal("car"), job.await_signal("hotel"), return_exceptions=True)
        with job.undoing():
            in_thread = asyncio.to_thread(job.step, "b", events.append, "b")
            await asyncio.gather(job.astep("a", events.append, "a"), in_thread)

    assert (cancel(trip), sorted(events)) == ("cancelled", ["a", "b"])


@pytest.mark.parametrize(
    ("how", "state"), [("gather", "cancelled"), ("refund fails", "failed"), ("group", "failed")]
)
def test_the_job_waits_for_a_branch_that_undoes_or_else_fails(cancel, events, how, state):
    async def book() -> None:
        job = current()
        try:
            await asyncio.gather(job.await_signal("hotel"))  # so this task has made no call itself
        except (JobCancelled, asyncio.CancelledError):
            await asyncio.sleep(0 if how == "group" else 0.02)
            with job.undoing():
                if how == "group":
                    asyncio.current_task().cancel()
                await job.asleep("cool off", 60)
                await job.astep("refund", int if how == "refund fails" else events.append, "refund")
            raise

    async def trip() -> None:
        if how != "group":
            await asyncio.gather(current().await_signal("car"), book())
        async with asyncio.TaskGroup() as group:
            group.create_task(current().await_signal("car"))
            group.create_task(book())

    assert (cancel(trip), events) == (state, ["refund"] * (state == "cancelled"))


def test_only_a_step_that_goes_forward_sees_the_cancellation(app, events):
    def export() -> None:
        events.append(current().cancelled)
        app.job(current().id).cancel()
        events.append(current().cancelled)

    @app.task(graceful_cancel="explicit")
    def report() -> None:
        try:
            current().step("export", export)
        except JobCancelled:
            with current().undoing():
                current().step("delete", lambda: events.append(current().cancelled))

    job = report.enqueue()
    with suppress(JobFailed):
        job.result()
    assert (job.info().state, events) == ("cancelled", [False, True, False])


# --- deploys ------------------------------------------------------------------------------------------------


@pytest.fixture
def order(app, events):
    """A task with `graceful_cancel=False`. `deploy` gives it another value of that, as a new worker does."""

    def hold_up(how):
        if how == "running":
            order.deploy(True, is_taken_over=False)
            events.append(app.job(current().id).cancel())
            order.deploy(True)
        elif how == "retrying":
            raise OSError

    @app.task(retries=[86_400], graceful_cancel=False)
    def order(how: str) -> None:
        job = current()
        job.step("charge", events.append, "charge")
        try:
            job.step("book", hold_up, how)
            job.wait("approved")
        except JobCancelled:
            events.append("told")
            with job.undoing():
                job.step("refund", events.append, "refund")

    def deploy(is_graceful, *, is_taken_over=True):
        before = order.settings
        order.settings = before._replace(is_graceful=is_graceful)
        tasks = [declaration_of(order)]
        app.session.call(lambda jobs: Declarer(jobs.port, str(is_graceful), tasks, None, print).declare())
        if not is_taken_over:
            order.settings = before

    order.deploy = deploy
    return order


@pytest.mark.parametrize("how", ["waiting", "queued", "retrying"])
def test_a_deploy_covers_the_jobs_that_have_begun(millpond_tasks, order, events, how):
    millpond_tasks.replay = False  # the test counts passes
    job = order.enqueue(how)
    millpond_tasks.drain()
    if how == "queued":
        job.signal("other")
    order.deploy(True)
    assert job.cancel() == "queued"
    millpond_tasks.drain()
    assert (job.info().state, events) == ("cancelled", ["charge", "told", "refund"])


def test_a_pass_of_the_earlier_release_leaves_the_refund_to_another(millpond_tasks, order, events):
    millpond_tasks.replay = False  # the test counts passes
    with pytest.raises(JobFailed, match="cancelled"):
        order.enqueue("running").result(timeout=60)
    assert events == ["charge", "running", "told", "refund"]


def test_a_worker_of_the_earlier_release_raises_no_job_cancelled(millpond_tasks, order, events):
    job = order.enqueue("waiting")
    millpond_tasks.drain()
    order.deploy(True, is_taken_over=False)
    job.cancel()
    millpond_tasks.drain()
    assert (job.info().state, events) == ("cancelled", ["charge"])


def test_a_job_ends_at_once_if_it_has_not_begun_or_the_option_is_gone_again(millpond_tasks, order):
    order.deploy(False)
    waiting = order.enqueue("waiting")
    millpond_tasks.drain()
    order.deploy(True)
    unbegun = order.enqueue("waiting")
    unbegun.signal("approved")
    assert unbegun.cancel() == "cancelled"
    millpond_tasks.advance(3600)  # the new release has no worker any more
    order.deploy(False)
    assert waiting.cancel() == "cancelled"


def test_a_body_that_polls_sees_the_cancellation_only_after_its_stored_steps(app, events):
    @app.task
    def export() -> None:
        job = current()
        for row in range(5):
            if job.cancelled:
                return
            job.sleep(f"rest {row}", 60)
            events.append(row)
            if row == 1:
                app.job(job.id).cancel()

    with pytest.raises(JobFailed) as caught:
        export.enqueue().result()
    assert (caught.value.state, set(events)) == ("cancelled", {0, 1})
