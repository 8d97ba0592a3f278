"""`graceful_cancel="explicit"`, and deploys that add the option (rule J13), with the fixture's clock."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count

import pytest

from millpond.errors import InvalidConfig
from millpond.tasks import App, JobCancelled, JobFailed, TaskWarning, current
from millpond.tasks._rules.releases import Declarer
from millpond.tasks._steps import undoing
from millpond.tasks._warnings import forget_warnings
from millpond.tasks.task import declaration_of


@pytest.fixture
def app(millpond_tasks):
    forget_warnings()
    return App("shop")


@pytest.fixture
def events():
    return []


@pytest.fixture
def cancel(app, millpond_tasks):
    """Runs a body until it waits, cancels its job, and returns the state in which that ends."""

    def cancel(body):
        job = app.task(graceful_cancel="explicit", retries=0)(body).enqueue()
        millpond_tasks.drain()
        job.cancel()
        with pytest.raises(JobFailed) as caught:
            job.result()
        return caught.value.state

    return cancel


def test_another_word_is_refused(app):
    with pytest.raises(InvalidConfig, match="'explicit', True or False"):
        app.task(name="any", graceful_cancel="yes")(lambda: None)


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
        job.step("ship", events.append, "ship")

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

    with pytest.warns(TaskWarning, match="swallowed JobCancelled 5 times"):
        assert (cancel(in_branch if is_async else plain), events) == ("cancelled", ["close"])


def test_a_refund_outside_the_block_does_not_run_and_gets_a_warning(cancel, events):
    def order() -> None:
        try:
            current().wait("approved")
        except JobCancelled:
            current().step("refund", events.append, "refund")

    with pytest.warns(TaskWarning, match="'refund' does not run"):
        assert (cancel(order), events) == ("cancelled", [])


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

    with pytest.warns(TaskWarning, match="'outside' does not run"):
        assert (cancel(order), events) == ("cancelled", ["inside"])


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


@pytest.mark.parametrize("option", ["explicit", True])
def test_only_a_step_that_goes_forward_sees_the_cancellation(app, events, option):
    def export() -> None:
        events.append(current().cancelled)
        app.job(current().id).cancel()
        events.append(current().cancelled)

    @app.task(graceful_cancel=option)
    def report() -> None:
        try:
            current().step("export", export)
        except JobCancelled:
            with current().undoing():
                current().step("delete", lambda: events.append(current().cancelled))

    job = report.enqueue()
    with suppress(JobFailed):
        job.result()
    expected = ("done", [False, False]) if option is True else ("cancelled", [False, True, False])
    assert (job.info().state, events) == expected


# --- deploys ------------------------------------------------------------------------------------------------


@pytest.fixture
def order(app, events):
    """A task without `graceful_cancel`. `deploy` gives it another value of that, as a new worker does."""

    def hold_up(how):
        if how == "running":
            order.deploy(True, is_taken_over=False)
            events.append(app.job(current().id).cancel())
            order.deploy(True)
        elif how == "retrying":
            raise OSError

    @app.task(retries=[86_400])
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
        order.settings = before._replace(is_graceful=is_graceful, is_explicit=is_graceful)
        tasks = [declaration_of(order)]
        app.session.call(lambda jobs: Declarer(jobs.port, str(is_graceful), tasks, None, print).declare())
        if not is_taken_over:
            order.settings = before

    order.deploy = deploy
    return order


@pytest.mark.parametrize("how", ["waiting", "queued", "retrying"])
def test_a_deploy_covers_the_jobs_that_have_begun(millpond_tasks, order, events, how):
    job = order.enqueue(how)
    millpond_tasks.drain()
    if how == "queued":
        job.signal("other")
    order.deploy(True)
    assert job.cancel() == "queued"
    millpond_tasks.drain()
    assert (job.info().state, events) == ("cancelled", ["charge", "told", "refund"])


def test_a_pass_of_the_earlier_release_leaves_the_refund_to_another(order, events):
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
