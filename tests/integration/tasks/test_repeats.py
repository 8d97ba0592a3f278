"""Jobs run as often as they were asked to (rules J26 and J27)."""

import asyncio
import threading

import pytest

from millpond.cli.app_status import status_of
from millpond.tasks import App, JobFailed, current
from millpond.tasks._rules.skips import count_skip, read_skips
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS, block_until


@pytest.mark.parametrize("place", ["coroutine", "step", "thread", "thread with a key"])
def test_a_stop_fails_a_running_job_without_retries(real, place):
    calls, may_end = [], threading.Event()

    async def coroutine() -> None:
        calls.append(1)
        await asyncio.Event().wait()

    async def step() -> None:
        await current().astep("send", coroutine)

    def thread() -> None:
        calls.append(1)
        may_end.wait(WAIT_SECONDS)

    function = {"coroutine": coroutine, "step": step}.get(place, thread)
    job = real.app.task(retries=0, unique="key" in place)(function).enqueue()
    with working(real.app, grace=0):
        block_until(lambda: calls)
    may_end.set()
    real.start()
    with pytest.raises(JobFailed):
        job.result(WAIT_SECONDS)
    assert ([error.type for error in job.info().errors], calls) == (["WorkerLost"], [1])


def test_a_workflow_without_retries_resumes_if_it_is_stopped_between_steps(real):
    steps, passes = [], []

    @real.app.task(retries=0)
    async def flow() -> None:
        await current().astep("first", lambda: steps.append("first"))
        passes.append(1)
        if len(passes) == 1:
            await asyncio.Event().wait()
        await current().astep("second", lambda: steps.append("second"))

    job = flow.enqueue()
    with working(real.app, grace=0):
        block_until(lambda: passes)
    real.start()
    job.result(WAIT_SECONDS)
    assert steps == ["first", "second"]


@pytest.mark.parametrize("is_dynamic", [False, True])
@pytest.mark.parametrize(("options", "overlaps"), [({}, False), ({"overlap": "allow"}, True)])
def test_runs_take_turns_by_default_and_a_retry_holds_up_none(real, is_dynamic, options, overlaps):
    events, may_end = [], threading.Event()

    def remind() -> None:
        events.append("start")
        is_first = len(events) == 1
        may_end.wait(WAIT_SECONDS)
        events.append("end")
        if is_first:
            raise OSError

    times = {"every": 1, **options}
    task = real.app.task(retries=[3600], **({} if is_dynamic else times))(remind)
    if is_dynamic:
        real.app.schedules.set("reminders", task.prepare(), **times)
    real.start(concurrency=4)
    block_until(lambda: len(events) > 1 if overlaps else events and len(real.app.jobs()) >= 3)
    may_end.set()
    block_until(lambda: len(events) >= 6)
    assert (events[:6] != ["start", "end"] * 3) == overlaps


def test_a_stuck_run_fails_and_its_schedule_goes_on(real, monkeypatch):
    monkeypatch.setattr("millpond.tasks._working.overruns.STUCK_SECONDS_MIN", 0.2)
    runs, may_end = [], threading.Event()

    @real.app.task(every=1, time_limit=0.2)
    def poll() -> None:
        runs.append(current().id)
        if len(runs) == 1:
            may_end.wait()

    worker = real.start(concurrency=2, grace=0.2)
    try:
        block_until(lambda: len(runs) >= 2)
        assert real.app.job(runs[0]).info().state == "failed"
        assert len(worker.troubles()) == 1
    finally:
        may_end.set()
    block_until(lambda: not worker.troubles())


def test_skipped_runs_are_logged_counted_and_shown(real, caplog):
    @real.app.task(name="nightly", every=1, overlap="skip")
    def nightly() -> None:
        current().sleep("long", 3600)

    worker = real.start()
    block_until(lambda: worker.metrics.tasks["nightly"].skipped >= 2)
    status = asyncio.run(real.app.call_admin(lambda calls: status_of(real.app.name, calls)))
    (unfinished,) = real.app.jobs()
    assert status.skipped["nightly"] >= 2
    assert (status.periodic[0].last.state, status.periodic[0].last.id) == ("skipped", unfinished.id)
    assert any(record.levelname == "WARNING" and "nightly" in record.args for record in caplog.records)


def test_each_skipped_run_counts_once(millpond_tasks):
    app = App("shop")
    task = app.task(name="nightly", every=60, overlap="skip")(lambda: None)
    millpond_tasks.advance(minutes=5)
    assert len(app.jobs()) == 1
    call = task.prepare().call
    assert [app.session.call(lambda jobs: count_skip(jobs.port, call)) for _ in range(2)] == [True, False]
    assert app.session.call(lambda jobs: read_skips(jobs.port, ["nightly"]))["nightly"].count == 5
    app.tasks.clear()
