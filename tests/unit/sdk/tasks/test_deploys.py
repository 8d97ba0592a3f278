"""Jobs that wait while their code changes, and failures in pools of threads (rules J11 and J15)."""

from __future__ import annotations

import re
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from types import ModuleType

import pytest

from millpond.tasks import App, JobFailed, current
from tests.support.output import shown


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


def after_a_deploy(millpond_tasks, task, deploy):
    """Return a job that has waited for its signal `go` while `deploy` was called."""
    job = task.enqueue()
    millpond_tasks.drain()
    assert job.info().waits_for == "signal"
    deploy()
    job.signal("go", "now")
    return job


def module_with_error(monkeypatch, name):
    module = ModuleType(name)
    module.Declined = type("Declined", (Exception,), {"__module__": name})
    monkeypatch.setitem(sys.modules, name, module)
    return module


@pytest.mark.parametrize("otherwise", ["steps", "returns", "raises", "same path"])
def test_a_job_stops_if_the_base_of_a_moved_exception_leads_elsewhere(
    app, millpond_tasks, monkeypatch, otherwise
):
    modules, ran = [module_with_error(monkeypatch, "old_errors")], []

    def charge():
        raise modules[-1].Declined

    @app.task
    def order() -> str:
        try:
            current().step("charge", charge)
        except Exception as error:  # the body looks at the class itself
            if isinstance(error, modules[-1].Declined) or otherwise == "same path":
                current().step("invoice", ran.append, "invoice")
            elif otherwise == "raises":
                raise
            else:
                return current().step("drop", ran.append, "drop") if otherwise == "steps" else "dropped"
        return current().wait("go", str)

    def deploy():
        del sys.modules["old_errors"]
        modules.append(module_with_error(monkeypatch, "new_errors"))

    job = after_a_deploy(millpond_tasks, order, deploy)
    if otherwise == "same path":
        assert job.result() == "now"
    else:
        millpond_tasks.drain()
        assert job.info().waits_for == "release"
        assert re.search(r"old_errors\.Declined.*no longer goes on to 'invoice'", str(job.info().as_dict()))
    assert ran == ["invoice"]


def test_an_added_step_doubles_no_item_and_hides_no_new_one(app, millpond_tasks):
    releases = []

    @app.task
    def agent() -> None:
        job = current()
        job.step("plan", int)
        job.emit("planned")
        if releases:
            job.patched(new="audit")
            job.step("audit", int)
            job.emit("audited")
        job.emit("approve?")
        job.wait("go", str)
        job.emit("approve?")
        job.sleep("nap", 60)

    job = after_a_deploy(millpond_tasks, agent, lambda: releases.append(2))
    job.result()
    assert shown([*job.output()]) == ["planned", "approve?", "audited", "approve?"]


def failing_once(tries, *pages):
    def fetch(page: int) -> int:
        tries.append(page)
        if page in pages and tries.count(page) == 1:
            raise ConnectionError("once")
        return page

    return fetch


@pytest.mark.parametrize("reads_inside", [False, True])
def test_passing_errors_that_nobody_catches_in_a_pool_are_retried(app, reads_inside):
    tries = []

    @app.task(retries=1)
    def crawl() -> int:
        job, fetch = current(), failing_once(tries, 1, 3)
        with ThreadPoolExecutor(1) as pool:
            pages = [pool.submit(job.step, f"page {page}", fetch, page) for page in range(6)]
            if reads_inside:
                return sum(page.result() for page in pages)
        return sum(page.result() for page in pages)

    assert crawl.enqueue().result() == 15
    assert sorted(tries) == [0, 1, 1, 2, 3, 3, 4, 5]


def test_the_later_steps_of_other_items_leave_an_error_in_a_pool_to_be_retried(app):
    tries, step_ids = [], set()
    has_begun, is_raised = threading.Event(), threading.Event()

    @app.task(retries=1)
    def crawl() -> None:
        job, fetch = current(), failing_once(tries, 0)

        def one(page):
            assert page or has_begun.wait(10)
            job.step(f"page {page}", fetch, page)
            has_begun.set()
            assert is_raised.wait(10)
            job.step(f"mail {page}", lambda: step_ids.add(current().step_id))

        with ThreadPoolExecutor(2) as pool:
            try:
                list(pool.map(one, range(2)))
            finally:
                is_raised.set()

    crawl.enqueue().result()
    assert (sorted(tries), len(step_ids)) == ([0, 0, 1], 2)


@pytest.mark.parametrize("catcher", ["thread", "thread that raises again", "body"])
def test_a_failure_in_a_pool_that_the_program_has_caught_is_final(app, catcher):
    tries = []

    @app.task(retries=1)
    def crawl() -> None:
        job, fetch = current(), failing_once(tries, 1, 2)

        def first():
            try:
                return job.step("first", fetch, 1)
            except ConnectionError:
                if catcher == "thread that raises again":
                    job.step("undo", int)
                if catcher != "thread":
                    raise

        with ThreadPoolExecutor(1) as pool:
            if catcher == "thread that raises again":
                pool.submit(first).result()
            with pytest.raises(ConnectionError) if catcher == "body" else nullcontext():
                pool.submit(first).result()
            pool.submit(job.step, "second", fetch, 2).result()

    with pytest.raises(JobFailed) if catcher == "thread that raises again" else nullcontext():
        crawl.enqueue().result()
    assert tries.count(1) == 1


def test_a_failure_that_the_body_has_undone_in_a_pool_is_final(app):
    tries = []

    @app.task(retries=1)
    def order() -> None:
        job = current()
        with ThreadPoolExecutor(1) as pool:
            try:
                pool.submit(job.step, "charge", failing_once(tries, "charge"), "charge").result()
            except ConnectionError:
                pool.submit(job.step, "release", lambda: tries.append("release")).result()
                raise
        job.step("ship", lambda: tries.append("ship"))

    with pytest.raises(JobFailed):
        order.enqueue().result()
    assert tries == ["charge", "release"]
