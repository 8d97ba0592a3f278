"""A retry ends a snooze or says why it cannot help, and a replay runs done jobs again, once and in order."""

from __future__ import annotations

import asyncio

import pytest

from millpond.errors import InvalidRequest
from millpond.tasks import App, JobFilter, Snooze, current

HOUR_SECONDS = 3600


def admin(app, call):
    return asyncio.run(app.call_admin(call))


def operator_retries(job, app):
    return admin(app, lambda tasks: tasks._jobs.retry_or_explain(job.id))


@pytest.mark.parametrize("kind", ["plain", "ordered", "with steps"])
def test_a_retry_ends_a_snooze(world, kind):
    limited = [True]

    @world.app.task(name="deliver", **{"order": "all"} if kind == "ordered" else {})
    def deliver() -> None:
        if kind == "with steps":
            current().step("sign", lambda: 1)
        if limited:
            raise Snooze(HOUR_SECONDS)

    job = deliver.enqueue()
    world.start()
    world.until(lambda: job.info().waits_for == "time")
    limited.clear()
    assert operator_retries(job, world.app)[0] != "scheduled"
    if world.memory is not None:
        world.memory.drain()
        assert job.info().state == "done"
    world.until_state(job, "done")


def test_an_operator_is_told_when_a_retry_cannot_start_a_job(millpond_tasks):
    app = App("shop")

    @app.task(name="book", order="{account}", retries=[HOUR_SECONDS])
    def book(account: str) -> None:
        raise OSError("503")

    retrying, behind, delayed = book.enqueue("ann"), book.enqueue("ann"), book.using(delay=60).enqueue("bob")
    millpond_tasks.drain()
    app.pause(order="ann")
    for job in (retrying, behind, delayed):
        before = job.info()
        with pytest.raises(InvalidRequest):
            operator_retries(job, app)
        assert job.info() == before
    behind.cancel()
    state, why = operator_retries(behind, app)
    assert (state, why) == ("scheduled", behind.info().why)


def test_the_done_jobs_of_a_customer_are_replayed_in_order_and_once_per_name(world):
    delivered = []

    @world.app.task(name="deliver", order="{customer}")
    def deliver(customer: str, event: int) -> None:
        delivered.append((customer, event))

    def replay(**options):
        return admin(world.app, lambda tasks: tasks.replay(JobFilter(field="customer=ann"), **options))

    def until_done(count):
        world.until(lambda: len(world.app.jobs(state="done")) == count)

    events = [("ann", event) for event in range(5)]
    for event in (*events, ("bob", 0)):
        deliver.enqueue(*event)
    world.start()
    until_done(6)
    delivered.clear()
    assert [replay(dry_run=True), replay(), replay()] == [5, 5, 0]
    until_done(11)
    assert [replay(dry_run=True), replay(), replay(name="again")] == [0, 0, 5]
    until_done(16)
    assert delivered == 2 * events


def test_a_replayed_workflow_runs_its_steps_and_children_once_more(millpond_tasks):
    app = App("shop")
    ran = []

    @app.task(name="mail")
    def mail(customer: str) -> None:
        ran.append("mail")

    @app.task(name="ship")
    def ship(customer: str) -> None:
        current().step("pack", lambda: ran.append("pack"))
        current().call("notify", mail.later(customer))

    ship.enqueue("ann")
    millpond_tasks.drain()
    assert admin(app, lambda tasks: tasks.replay(JobFilter(field="customer=ann"))) == 1
    millpond_tasks.drain()
    assert ran == 2 * ["pack", "mail"]


def test_nothing_is_replayed_if_a_job_lacks_its_first_arguments(millpond_tasks):
    app = App("shop")

    @app.task(name="count")
    def count(left: int) -> None:
        if left:
            current().continue_as(count.later(left - 1))

    count.enqueue(0), count.enqueue(1)
    millpond_tasks.drain()
    with pytest.raises(InvalidRequest):
        admin(app, lambda tasks: tasks.replay(JobFilter()))
    assert len(app.jobs()) == 2


def test_a_replay_does_not_run_follow_ups_twice(millpond_tasks):
    app = App("shop")
    mailed = []

    @app.task(name="mail")
    def mail(customer: str) -> None:
        mailed.append(customer)

    @app.task(name="ship")
    def ship(customer: str) -> None:
        mail.enqueue(customer)

    ship.enqueue("ann")
    millpond_tasks.drain()
    with pytest.raises(InvalidRequest):
        admin(app, lambda tasks: tasks.replay(JobFilter(field="customer=ann")))
    for task in ("mail", "ship"):
        assert admin(app, lambda tasks, task=task: tasks.replay(JobFilter(task=task))) == 1
    millpond_tasks.drain()
    assert mailed == 3 * ["ann"]


def test_a_replay_runs_a_chain_of_one_task_once(millpond_tasks):
    app = App("shop")
    pages = []

    @app.task(name="fetch")
    def fetch(page: int) -> None:
        pages.append(page)
        if page < 3:
            fetch.enqueue(page + 1)

    fetch.enqueue(1)
    for replayed in (1, 0):
        millpond_tasks.drain()
        assert admin(app, lambda tasks: tasks.replay(JobFilter(task="fetch"))) == replayed
    assert pages == 2 * [1, 2, 3]
