"""A body makes a send with an ID once, and each pass gets the same answer (rule J11)."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest

from millpond.errors import InvalidRequest
from millpond.tasks import App, Fail, JobFailed, current


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


def pass_weeks(tasks, weeks):
    for _ in range(weeks):
        tasks.drain()
        tasks.advance(days=7)
    tasks.drain()


def test_a_retry_from_a_step_repeats_only_the_sends_after_that_step(app, millpond_tasks):
    shown, stock = [], [0]
    show = app.task(name="show")(lambda text: shown.extend([text]))

    @app.task
    def count():
        current().step("open", int)
        show.using(id="banner", debounce=1).enqueue("counting")
        left = current().step("count", stock.pop)
        show.using(id="stock", debounce=2).enqueue(left)
        current().sleep("settle", 60)
        if not left:
            raise Fail("miscounted")

    job = count.enqueue()
    with pytest.raises(JobFailed):
        job.result()
    stock.append(5)
    job.retry(from_step="count")
    job.result()
    assert shown == ["counting", 0, 5]


def test_each_pass_gets_the_same_handle_and_the_same_rejection(app):
    seen = []
    index = app.task(name="index", unique="{shelf}")(lambda shelf: current().sleep("slow", 600))

    @app.task
    def flow():
        with suppress(InvalidRequest):
            seen.append(index.using(id="taken").enqueue(3))
        found, new = index.using(id="again").enqueue(1), index.using(id="fresh").enqueue(2)
        seen.append((found.id, found.is_new, new.id, new.is_new))
        current().sleep("pause", 5)

    index.using(id="taken").enqueue(1)
    flow.enqueue().result()
    assert seen == [("taken", False, "fresh", True)] * 2


def test_signals_keyed_messages_and_prepared_jobs_are_not_sent_again_after_keep(app, millpond_tasks):
    added, printed = [], []
    listen = app.task(name="listen", keep=60)(
        lambda: [current().wait("go"), current().receive_message("first", channel="news")]
    )
    label = app.task(name="label", keep=60)(lambda: printed.append(True))

    @app.task
    def flow(listener: str):
        added.append(app.job(listener).signal("go", 1))
        added.append(app.job(listener).send_message("news", 1, idempotency_key="once"))
        app.send(label.using(id="label").prepare())
        current().sleep("long", timedelta(days=45))

    job = flow.enqueue(listen.enqueue().id)
    pass_weeks(millpond_tasks, 7)
    assert (job.info().state, set(added), printed) == ("done", {True}, [True])
