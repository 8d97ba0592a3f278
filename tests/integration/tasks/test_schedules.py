"""Schedules that are made at run time."""

from __future__ import annotations

import pytest

import millpond.sync
from millpond.errors import InvalidConfig, InvalidRequest
from millpond.tasks import App, current
from millpond.tasks._rules import schedules, ticks


def reporter(app):
    ran = []

    @app.task
    def report(customer: int) -> None:
        ran.append((customer, current().due))

    return report, lambda customer: [due for each, due in ran if each == customer]


def test_each_customer_has_a_schedule_that_is_listed_paused_and_removed_by_its_id(world):
    (report, runs), made = reporter(world.app), world.app.schedules
    for customer in range(4):
        made.set(f"report-{customer}", report.prepare(customer), every=1)
    assert (made.pause("report-2"), made.remove("report-3"), made.remove("report-3")) == (True, True, False)
    assert made.set("report-2", report.prepare(22), every=1).is_paused
    world.start()
    world.until(lambda: len(set(runs(0)) & set(runs(1))) >= 2)
    assert runs(2) == runs(22) == runs(3) == []
    assert [(it.id, it.arguments, it.next_at is None) for it in made.list(after="report-0")] == [
        ("report-1", {"customer": 1}, False),
        ("report-2", {"customer": 22}, True),
    ]
    assert (made.get("report-3"), made.list(prefix="x"), len(made.list(limit=2))) == (None, [], 2)
    assert (made.resume("report-2"), made.resume("report-3")) == (True, False)
    world.until(lambda: runs(22))
    assert len(set(runs(0))) == len(runs(0))


def test_overlap_and_ttl_hold_for_each_schedule(millpond_tasks):
    report, runs = reporter(app := App("shop"))
    app.schedules.set("all", report.prepare(0), every=60)
    app.schedules.set("one", report.prepare(1), every=60, overlap="skip")
    app.schedules.set("another", report.prepare(2), every=60, overlap="skip")
    app.schedules.set("recent", report.using(ttl=120).prepare(3), every=60)
    millpond_tasks.advance(minutes=5)
    millpond_tasks.drain()
    assert [len(runs(customer)) for customer in range(4)] == [5, 1, 1, 2]


@pytest.mark.parametrize(
    ("name", "using", "times", "error"),
    [
        ("", {}, {"every": 1}, InvalidConfig),
        ("x" * 151, {}, {"every": 1}, InvalidConfig),
        ("a", {"delay": 1}, {"every": 1}, InvalidConfig),
        ("a", {"id": "b"}, {"every": 1}, InvalidConfig),
        ("a", {}, {}, InvalidConfig),
        ("a", {}, {"every": 1, "cron": "@daily"}, InvalidConfig),
        ("a", {}, {"every": 1, "queue": "q"}, TypeError),
        ("a", {}, {"cron": "61 * * * *"}, InvalidRequest),
        ("a", {}, {"cron": "@daily", "timezone": "Mars"}, InvalidRequest),
    ],
)
def test_a_wrong_schedule_is_refused(millpond_tasks, name, using, times, error):
    report, _ = reporter(app := App("shop"))
    with pytest.raises(error):
        app.schedules.set(name, report.using(**using).prepare(1), **times)
    assert app.schedules.list() == []


def test_a_full_index_refuses_only_new_schedules(millpond_tasks, monkeypatch):
    monkeypatch.setattr(schedules, "INDEX_KEYS", 1)
    monkeypatch.setattr(schedules, "VALUE_BYTES_MAX", 10)
    report, runs = reporter(app := App("shop"))
    app.schedules.set("a", report.prepare(1), every=1)
    with pytest.raises(InvalidRequest, match="too many"):
        app.schedules.set("b", report.prepare(2), every=60)
    app.schedules.set("a", report.prepare(1), every=60)
    millpond_tasks.advance(minutes=2)
    millpond_tasks.drain()
    assert (len(runs(1)), runs(2)) == (2, [])


def test_a_run_has_the_options_of_the_current_release_unless_they_were_chosen(millpond_tasks):
    app = App("shop")

    def report() -> None: ...

    app.schedules.set("a", app.task(report).using(priority="low").prepare(), every=60)
    app.task(queue="reports", priority="high")(report)
    millpond_tasks.advance(60)
    assert [(job.queue, job.priority) for job in millpond_tasks.drain().done] == [("reports", "low")]


@pytest.mark.parametrize("is_dynamic", [False, True])
def test_runs_that_have_piled_up_start_oldest_first(real, is_dynamic):
    started = []

    async def report() -> None:
        started.append(current().due)

    task = real.app.task(**({} if is_dynamic else {"every": 1}))(report)
    if is_dynamic:
        real.app.schedules.set("reports", task.prepare(), every=1)
    else:
        real.app.session.call(lambda jobs: ticks.repeat(jobs.port, task.info))
    real.until(lambda: real.app.session.call(lambda jobs: jobs.port.count("default"))["ready"] >= 4)
    real.start()
    real.until(lambda: len(started) >= 4)
    assert started == sorted(set(started))


@pytest.mark.parametrize("real", ["cluster"], indirect=True)
def test_failed_runs_are_redriven_together(real):
    runs = []

    @real.app.task(every=1, retries=0)
    def report() -> None:
        runs.append(current().id)
        if len(runs) <= 2:
            raise OSError

    real.start()
    queue = f"tasks.{real.app.name}.queue-default"
    with millpond.sync.connect(real.app.connect_options["bootstrap"]) as client:
        real.until(lambda: len(runs) > 2 and client.admin.describe_queue(queue, queue).dead == 2)
        assert client.admin.redrive(queue, queue) == 2
    real.until(lambda: [runs.count(job) for job in runs[:2]] == [2, 2])


def test_runs_that_wait_take_the_order_that_their_task_gains(millpond_tasks):
    ran = []

    def report() -> None:
        ran.append(current().due)

    old, new = App("shop"), App("shop")
    call = old.task(name="report")(report).prepare().call
    new.task(name="report", order="books")(report)
    for due_ms in (1000, 2000):
        new.session.call(lambda jobs, due_ms=due_ms: ticks.enqueue_run(jobs, call, "reports", due_ms))
    new.pause(order="books")
    millpond_tasks.drain()
    assert ran == []
    new.resume(order="books")
    millpond_tasks.drain()
    assert len(ran) == 2
