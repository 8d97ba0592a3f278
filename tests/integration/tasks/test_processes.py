"""Workers, pools and callers in processes of their own."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from contextlib import closing

import pytest

from millpond.errors import ClusterUnavailable, DirectoryInUse
from millpond.tasks import App, JobFailed
from tests.integration.tasks.programs import program
from tests.support.waiting import WAIT_SECONDS as WAIT
from tests.support.waiting import block_until

pytestmark = pytest.mark.pythons


def enqueue(app, task, **arguments):
    block_until(lambda: asyncio.run(app.call_admin(lambda tasks: tasks.tasks())))
    return app.job(asyncio.run(app.call_admin(lambda tasks: tasks.enqueue(task, arguments))).id)


def test_a_pool_runs_cancels_and_survives_jobs(real, tmp_path):
    app = real.app
    assert app.jobs() == []  # this process holds a directory, and has to hand it over
    with program(app, tmp_path) as worker:
        hanging = enqueue(app, "in_pool", how="hang")
        child = int(block_until(lambda: hanging.info().progress).done)
        assert (hanging.info().state, hanging.info().task) == ("running", "program.in_pool")
        hanging.cancel()
        assert real.until_state(hanging, "cancelled").attempts == 1
        with pytest.raises(ProcessLookupError):
            os.kill(child, 0)
        for job, kind in (
            (enqueue(app, "in_pool", how="crash"), "ChildProcessError"),
            (enqueue(app, "too_slow"), "TimeoutError"),
        ):
            with pytest.raises(JobFailed, match=kind):
                job.result(WAIT)
        last = enqueue(app, "in_pool", how="well")
        child, parent = last.result(WAIT)
        assert child != parent == worker.pid
        if app.directory:
            with pytest.raises(DirectoryInUse, match=str(worker.pid)):
                real.start()
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(WAIT) == 0
    assert {each.name for each in tmp_path.glob("ended-*")} == {f"ended-{child}", f"ended-{parent}"}
    assert last.info().state == "done"


@pytest.mark.parametrize("real", ["directory"], indirect=True)
def test_steps_in_a_pool_outlast_a_crash_and_a_debounced_call(real, tmp_path):
    task = real.app.task(name="program.steps_in_pool")(lambda version: version)
    job = task.using(id="edit", debounce=0.001).enqueue(1)
    with program(real.app, tmp_path):
        real.until(lambda: job.info().errors)
        real.until_state(job, "retrying")
        task.using(id="edit", debounce=3600).enqueue(2)
        assert (job.info().arguments, len(job.info().steps)) == ({"version": 1}, 1)
        (tmp_path / "fixed").touch()
        other = task.enqueue(3)
        real.until(lambda: other.info().waits_for == "signal")
        other.signal("number", 7)
        assert (other.result(WAIT), (tmp_path / "steps").read_text()) == (7, "first\n" * 2)


def test_a_job_outlives_its_worker_and_callers_may_fork(real, tmp_path):
    job = real.app.task(name="program.kill_worker_once")(lambda: 0).enqueue()
    with program(real.app, tmp_path) as worker:
        assert worker.wait(WAIT) == 9
    with program(real.app, tmp_path, "fork") as caller:
        ids = caller.communicate(timeout=WAIT)[0].split()
        assert (caller.returncode, len(set(ids))) == (0, 3)
    real.until(lambda: job.info().state != "running")
    with program(real.app, tmp_path) as worker:
        assert job.result(WAIT) == 2
        assert {real.app.job(each).result(WAIT) for each in ids} == {worker.pid}


def test_importing_and_declaring_load_neither_grpc_nor_asyncio():
    code = (
        "import sys; from millpond.tasks import App; App('a').task(lambda: 1);"
        "assert not {'grpc', 'asyncio'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=WAIT)


def test_a_wait_ends_at_its_own_timeout_while_the_cluster_is_away():
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        app = App("shop", bootstrap=f"127.0.0.1:{silent.getsockname()[1]}", timeout=WAIT)
        with closing(app), pytest.raises(TimeoutError, match="waiting for jobs"):
            app.job("a").result(0.01)


def test_a_cluster_that_is_away_raises():
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        with closing(App("shop", bootstrap=f"127.0.0.1:{silent.getsockname()[1]}", timeout=0.1)) as app:
            for call in (app.task(lambda: None).enqueue, app.job("a").result, app.run):
                with pytest.raises(ClusterUnavailable):
                    call()
