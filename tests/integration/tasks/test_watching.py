"""Somebody is told about each failure."""

from __future__ import annotations

import asyncio
import threading
import time
import weakref

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client.parser import text_string_to_metric_families

from millpond.errors import OperationTimeout
from millpond.tasks import App, Snooze, current
from millpond.tasks._rules.attempts import Attempts
from millpond.tasks._working import listeners, unreported
from millpond.testing import message
from tests.integration.tasks import bodies
from tests.integration.tasks.conftest import working
from tests.integration.tasks.programs import program
from tests.support.waiting import WAIT_SECONDS as WAIT
from tests.support.waiting import block_until, until


def heard_by(app):
    app.on_failure((heard := []).append)
    return heard


def logged(caplog):
    return [each for each in caplog.records if each.name == "millpond.failures"]


def test_each_failure_reaches_the_log_and_every_hook_once(world, caplog):
    heard, states, snoozes = heard_by(world.app), [], [0]

    @world.app.on_failure
    def broken(_failure):
        raise SystemExit

    @world.app.on_failure
    async def look(failure):
        if failure.is_final:
            states.append((await world.app.job(failure.id).ainfo()).state)

    @world.app.task(name="invoice", retries=[0])
    def invoice(number: int) -> None:
        raise Snooze(snoozes.pop()) if number == 0 and snoozes else KeyError(number)

    jobs = invoice.enqueue_many([(number,) for number in range(20)]).jobs
    world.start()
    world.until(lambda: (len(states), len(heard)) >= (20, 40))
    world.stack.close()
    assert set(states) == {"failed"}
    assert sorted(
        (it.arguments["number"], it.id, it.attempt, it.is_final, it.exception.args) for it in heard
    ) == [
        (number, job.id, attempt, attempt == 2, (number,))
        for number, job in enumerate(jobs)
        for attempt in (1, 2)
    ]
    assert sorted(
        (it.getMessage().split()[1], it.levelname, it.exc_info[0]) for it in logged(caplog)
    ) == sorted((job.id, level, KeyError) for job in jobs for level in ("WARNING", "ERROR"))
    assert caplog.text.count("broken has failed on job") == 40


def test_what_happens_in_the_pool_is_told_in_the_main_process(real, monkeypatch):
    heard = heard_by(real.app)
    task = bodies.in_pool(real.app, bodies.misbehave, monkeypatch, retries=0)
    task.enqueue_many([("raise",), ("crash",)])
    with working(real.app, processes=1):
        block_until(lambda: len(heard) == 2)
        bodies.in_pool(real.app, bodies.misbehave, monkeypatch, retries=0, time_limit=0.1).enqueue("hang")
        block_until(lambda: len(heard) == 3)
    heard.sort(key=lambda each: each.cause)
    assert [(each.cause, each.type, each.is_final) for each in heard] == [
        ("crash", "ChildProcessError", True),
        ("error", "KeyError", True),
        ("time_limit", "TimeoutError", True),
    ]
    assert "in misbehave" in heard[1].exception.__notes__[0]


@pytest.mark.parametrize("real", ["directory"], indirect=True)
@pytest.mark.parametrize("retries", [0, 1])
def test_the_next_worker_tells_of_one_that_died(real, retries, tmp_path):
    heard = heard_by(real.app)
    name = "program.kill_worker_once" if retries else "program.kill_worker"
    job = real.app.task(name=name, retries=retries)(lambda: 0).enqueue()
    with program(real.app, tmp_path) as worker:
        assert worker.wait(WAIT) == 9
    with working(real.app):
        real.until_state(job, "done" if retries else "failed")
    assert [(each.cause, each.attempt, each.is_final) for each in heard] == [("lost", 1, not retries)]


@pytest.mark.parametrize("returns", [False, True])
def test_a_final_failure_is_told_once_if_its_worker_loses_the_lease(real, returns, monkeypatch):
    heard, settle = heard_by(real.app), Attempts._settle

    async def cut_off(attempts, call, lease, status, ended=None):
        if ended is None or lease.is_redriven:
            return await settle(attempts, call, lease, status, ended)
        lease.release()
        if returns:  # a broker confirms the rejection of what is a dead letter already
            await until(lambda: heard)
            late = message(None, attempt=lease.attempt)
            await settle(attempts, call, late, status, ended._replace(lease=late))
        return status

    monkeypatch.setattr(Attempts, "_settle", cut_off)
    job = real.app.task(name="divide", retries=0)(lambda: 1 / 0).enqueue()
    with working(real.app, grace=WAIT):
        real.until_state(job, "failed")
        block_until(lambda: heard)
    job.retry()
    with working(real.app):
        real.until_state(job, "failed")
    told = [(each.type, each.attempt) for each in heard if each.is_final]
    assert told == [("ZeroDivisionError", 1), ("ZeroDivisionError", 2)]


@pytest.mark.parametrize("real", ["directory"], indirect=True)
def test_a_stored_failure_is_told_while_the_rest_of_its_write_is_repeated(real, monkeypatch):
    heard, finish = heard_by(real.app), Attempts.finish

    async def in_part(attempts, batch):
        await finish(attempts, batch)
        raise OperationTimeout(what="the rest", timeout=1)

    monkeypatch.setattr(Attempts, "finish", in_part)
    monkeypatch.setattr("millpond.tasks.dispatch.AGAIN_SECONDS", 10 * WAIT)
    monkeypatch.setattr("millpond.tasks.dispatch.STORE_SECONDS", 0)
    real.app.task(name="divide", retries=[0])(lambda: 1 / 0).enqueue()
    with working(real.app):
        block_until(lambda: len(heard) == 2)


def test_a_job_that_fits_no_worker_is_told_only_at_its_end(millpond_tasks):
    heard = heard_by(app := App("shop"))
    app.send(App("shop").task(name="new")(lambda: None).prepare())
    millpond_tasks.drain()
    assert heard == []
    millpond_tasks.advance(hours=1)
    millpond_tasks.drain()
    assert [(each.cause, each.type, each.is_final) for each in heard] == [("unfit", "UnknownTask", True)]


@pytest.mark.parametrize("real", ["directory"], indirect=True)
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("bound", "value", "why"), [("BACKLOG_MAX", 3, "is full"), ("HOOK_SECONDS", 0.01, "it takes")]
)
def test_a_hook_that_hangs_holds_up_nothing(real, monkeypatch, caplog, *, is_async, bound, value, why):
    monkeypatch.setattr(listeners, bound, value)
    monkeypatch.setattr(listeners, "END_SECONDS", 0)
    real.stack.callback((go := threading.Event()).set)

    async def hang(_failure):
        await asyncio.Event().wait()

    real.app.on_failure(hang if is_async else lambda _failure: go.wait(WAIT))
    real.app.task(name="divide", retries=0)(lambda: 1 / 0).enqueue_many([()] * 20)
    with working(real.app):
        block_until(lambda: len(logged(caplog)) == 20 and caplog.text.count(why) >= 13)


@pytest.mark.parametrize("real", ["directory"], indirect=True)
def test_a_slow_hook_keeps_few_frames_and_each_job_that_it_misses_is_named(real, monkeypatch, caplog):
    monkeypatch.setattr(unreported, "FRAMES_MAX", 2)
    monkeypatch.setattr(listeners, "END_SECONDS", 0)
    monkeypatch.setattr(listeners, "HOOK_SECONDS", 10 * WAIT)
    alive, heard = weakref.WeakSet(), []
    real.app.on_failure(lambda failure: heard.append(repr(failure.exception)))

    @real.app.on_failure
    async def hang(_failure):
        await asyncio.Event().wait()

    @real.app.task(retries=0)
    def load() -> None:
        alive.add(_large := threading.Event())
        raise KeyError(1)

    jobs = load.enqueue_many([()] * 20).jobs
    with working(real.app):
        block_until(lambda: heard == ["KeyError(1)"] * 20)
        block_until(lambda: len(alive) == 2)
    assert all(f"hang has not handled job {job.id}" in caplog.text for job in jobs)


@pytest.mark.parametrize("hook", [None, lambda: None, lambda _a, _b: None, lambda _failure: (yield)])
def test_a_hook_that_could_never_run_is_refused(hook):
    with pytest.raises(TypeError, match="hook"):
        App("shop").on_failure(hook)


def test_a_worker_counts_and_times_the_attempts_of_each_task(real, monkeypatch):
    divide = real.app.task(name='di"vide', retries=[0])(lambda by: 1 / by)
    with monkeypatch.context() as patch:
        patch.setattr("millpond.tasks.session.now_ms", lambda: time.time_ns() // 10**6 - 1_000_000)
        late = divide.enqueue(1)
    with working(real.app) as worker:
        real.until_state(divide.enqueue(0), "failed")
        late.result(WAIT)
    found = {
        (each.name.removeprefix("millpond_task_"), *[*each.labels.values()][2:]): each.value
        for family in text_string_to_metric_families(worker.prometheus())
        for each in family.samples
        if (each.labels["app"], each.labels["task"]) == (real.app.name, divide.name)
    }
    wanted = {
        ("running",): 0,
        ("done_total",): 1,
        ("failures_total", "error", "false"): 1,
        ("failures_total", "error", "true"): 1,
        ("failures_total", "crash", "true"): 0,
        ("wait_seconds_bucket", "900"): 1,
        ("wait_seconds_bucket", "3600"): 2,
        ("run_seconds_bucket", "900"): 3,
        ("run_seconds_count",): 3,
    }
    assert {key: found[key] for key in wanted} == wanted


@pytest.mark.parametrize("real", ["cluster"], indirect=True)
def test_with_opentelemetry_alone_an_attempt_is_a_span_between_caller_and_body(real, monkeypatch):
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)  # its setter works once in a process

    @real.app.task(name="divide", retries=0)
    def divide(by: int) -> int:
        return trace.get_current_span().get_span_context().span_id // by

    with provider.get_tracer("test").start_as_current_span("request") as request:
        jobs = [
            divide.enqueue(1),
            divide.using(delay=0.01).enqueue(1),
            *divide.enqueue_many([(1,), (1,)]).jobs,
        ]
    real.start()
    failed = real.until_state(divide.enqueue(0), "failed")
    results = {job.id: job.result(WAIT) for job in jobs}
    spans = {it.attributes.get("messaging.message.id"): it for it in exporter.get_finished_spans()}
    for job, result in results.items():
        assert (spans[job].name, spans[job].context.span_id) == ("process divide", result)
        assert spans[job].parent.span_id == request.context.span_id
    assert spans[failed.id].parent is None
    assert spans[failed.id].status.description.startswith("ZeroDivisionError")
    assert spans[failed.id].attributes["error.type"] == "ZeroDivisionError"
    assert spans[failed.id].attributes["messaging.operation.type"] == "process"


@pytest.mark.parametrize("real", ["cluster"], indirect=True)
def test_the_baggage_of_a_caller_reaches_its_jobs_also_after_a_sleep(real, monkeypatch):
    provider = TracerProvider(shutdown_on_exit=False)
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)

    @real.app.task(name="whose")
    def whose(sleeps: bool) -> str | None:
        if sleeps:
            current().sleep("nap", 1.1)
        return baggage.get_baggage("shop")

    token = context.attach(baggage.set_baggage("shop", "Tom & Ann"))
    with provider.get_tracer("test").start_as_current_span("request"):
        jobs = [whose.enqueue(False), whose.enqueue(True), whose.using(id="named").enqueue(False)]
        jobs.append(whose.using(delay=0.01).enqueue(False))
    context.detach(token)
    jobs.append(whose.enqueue(False))
    real.start()
    assert [job.result(WAIT) for job in jobs] == ["Tom & Ann"] * 4 + [None]


def test_a_job_waits_only_until_it_first_begins_and_not_while_it_snoozes(real):
    waits = []

    @real.app.task(name="poll")
    def poll() -> None:
        waits.append([*worker.metrics.tasks["poll"].waits.lines("wait", {})])
        if len(waits) == 1:
            raise Snooze(0.01)

    with working(real.app) as worker:
        poll.enqueue().result(WAIT)
    assert waits == [[*worker.metrics.tasks["poll"].waits.lines("wait", {})]] * 2
    assert any("wait_count" in line and line.endswith(" 1\n") for line in waits[0])
