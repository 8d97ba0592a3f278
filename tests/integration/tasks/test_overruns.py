"""A body that does not stop when it is told to keeps its slot and its key."""

from __future__ import annotations

import asyncio
import re
import signal
import subprocess
import sys
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import pytest

from millpond.tasks import JobFailed, current
from millpond.tasks._working import overruns
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS as WAIT
from tests.support.waiting import block_until


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr(overruns, "STUCK_SECONDS_MIN", 0.3)
    monkeypatch.setattr(overruns, "LAST_SECONDS", 0.1)


class Stubborn:
    """A task with one slot, whose bodies end only after `go`."""

    def __init__(self, world, *, kind="plain", **options):
        self.begun, self.go = [], threading.Event()
        world.stack.callback(self.go.set)

        def plain(account: int) -> None:
            self.begun.append(current())
            self.go.wait(WAIT)

        async def coroutine(account: int) -> None:
            self.begun.append(current())
            while not self.go.is_set():
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(0.01)

        async def in_thread(account: int) -> None:
            await asyncio.to_thread(plain, account)

        body = {"plain": plain, "coroutine": coroutine, "in_thread": in_thread}[kind]
        self.task = world.app.task(limit=1, unique=True, **options)(body)
        self.probe = world.app.task(name="probe", limit=1)(lambda: None)
        self.job = self.task.enqueue(1)

    def assert_alone_and_end(self):
        try:
            other = self.task.enqueue(2)
            for _ in range(3):  # each takes the same way through the queue as the other job would
                self.probe.enqueue().result(WAIT)
            assert (len(self.begun), self.job.info().state) == (1, "running")
            assert self.task.enqueue(1) == self.job
        finally:
            self.go.set()
        other.result(WAIT)


@pytest.mark.parametrize("kind", ["plain", "coroutine", "in_thread"])
@pytest.mark.parametrize("cancels", [False, True])
def test_a_stuck_body_keeps_its_place_and_makes_its_worker_unhealthy(real, kind, cancels, monkeypatch):
    monkeypatch.setattr(
        f"millpond.tasks.backends.{'directory' if real.app.directory else 'cluster'}.CANCEL_SECONDS", 0.01
    )
    stubborn = Stubborn(real, kind=kind, time_limit=0.5, retries=[0] * 5)
    worker = real.start(grace=0)
    block_until(lambda: stubborn.begun)
    if cancels:
        stubborn.job.cancel()
    block_until(lambda: stubborn.job.id in str(worker.troubles()))
    stubborn.assert_alone_and_end()
    info = real.until_state(stubborn.job, "cancelled" if cancels else "done")
    assert cancels or info.errors[0].type == "TimeoutError"
    block_until(lambda: not worker.troubles())


@pytest.mark.parametrize("time_limit", [None, 0.5])
def test_a_thread_that_outlasts_its_worker_keeps_its_place(real, time_limit):
    stubborn = Stubborn(real, time_limit=time_limit, retries=[0] * 5)
    with working(real.app, grace=0):
        block_until(lambda: stubborn.begun and (time_limit is None or stubborn.begun[0].cancelled))
    real.start()
    stubborn.assert_alone_and_end()
    info = real.until_state(stubborn.job, "done")
    assert info.attempts == len(info.errors) + 1
    assert {each.type for each in info.errors} == ({"TimeoutError"} if time_limit else set())


def test_a_last_attempt_that_outlasts_its_worker_does_not_run_again(real):
    stubborn = Stubborn(real, time_limit=0.5, retries=0)
    with working(real.app, grace=0):
        block_until(lambda: stubborn.begun and stubborn.begun[0].cancelled)
    real.start()
    stubborn.assert_alone_and_end()
    assert real.until_state(stubborn.job, "failed").attempts == 1
    assert [each.id for each in stubborn.begun].count(stubborn.job.id) == 1


@pytest.mark.parametrize("real", ["directory"], indirect=True)
def test_a_call_that_still_waits_for_a_thread_ends_with_its_coroutine(real):
    go, calls = threading.Event(), []

    @real.app.task(time_limit=0.2, retries=0)
    async def queued() -> None:
        await asyncio.get_running_loop().run_in_executor(executor, calls.append, 1)

    with ThreadPoolExecutor(1) as executor, working(real.app):
        executor.submit(go.wait, 2 * WAIT)
        real.until_state(queued.enqueue(), "failed")
        go.set()
    assert calls == []


SHOP = """
import fcntl, os, time
from millpond.cli import supervising
from millpond.tasks import App
from millpond.tasks._working import overruns

overruns.STUCK_SECONDS_MIN = 0
supervising.END_SECONDS = 2
app = App({name!r}, timeout=90, directory={directory!r})
app.on_failure(lambda failure: print(failure.cause, failure.attempt, failure.is_final, flush=True))

@app.task(limit=1, time_limit=2, retries={retries})
{prefix}def settle(hangs: bool) -> int:
    with open("lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if hangs:
            os.chdir("/")
            print("hanging", flush=True)
            time.sleep(600)
    return os.getpid()
"""


@pytest.mark.parametrize(
    ("real", "prefix", "retries"),
    [("cluster", "", [1000]), ("directory", "", [1000]), ("directory", "async ", [])],
    indirect=["real"],
)
def test_the_command_replaces_a_process_whose_body_never_ends(real, prefix, retries, tmp_path):
    app, log = real.app, tmp_path / "log"
    code = SHOP.format(
        name=app.name, directory=app.directory and str(app.directory), retries=retries, prefix=prefix
    )
    (tmp_path / "shop.py").write_text(code)
    settle = app.task(name="shop.settle")(lambda hangs: 0)
    command = [sys.executable, "-m", "millpond", "tasks", "run", "shop:app", "--grace=0", "--http=0"]
    command += [] if app.directory else ["-b", app.connect_options["bootstrap"]]
    stuck = settle.enqueue(True)
    with (
        log.open("w") as errors,
        subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=errors, text=True) as worker,
    ):
        try:
            assert worker.stdout.readline() == "hanging\n"
            assert settle.enqueue(False).result(WAIT) == worker.pid
            info = real.until_state(stuck, "retrying" if retries else "failed")
            assert (info.attempts, [each.type for each in info.errors]) == (1, ["TimeoutError"])
            if retries:
                at = info.errors[0].at
                block_until(lambda: (stuck.info().due_at or at) - at > timedelta(seconds=990))
            _, address = re.findall(r"answering at (\S+)", log.read_text())
            with urllib.request.urlopen(f"{address}metrics", timeout=WAIT) as answer:
                assert f'done_total{{app="{app.name}",task="shop.settle"}} 1' in answer.read().decode()
            worker.send_signal(signal.SIGTERM)
            assert (worker.stdout.read(), worker.wait(WAIT)) == (f"time_limit 1 {not retries}\n", 0)
        finally:
            worker.kill()
            print(log.read_text())


BLOCKED = """
import sqlite3, time
from millpond.cli import supervising
from millpond.tasks import App
from millpond.tasks._working import overruns

overruns.STUCK_SECONDS_MIN = overruns.LAST_SECONDS = 0
supervising.END_SECONDS = 2
app = App("shop", directory="jobs")

def drained_and_signalled(worker, usual=supervising.Worker.block_until_drained):
    usual(worker)
    while not supervising.Path("signalled").exists():
        time.sleep(0.01)

supervising.Worker.block_until_drained = drained_and_signalled

def wait_in_c():
    (holder := sqlite3.connect("db")).execute("BEGIN EXCLUSIVE")
    sqlite3.connect("db", timeout=600).execute("BEGIN EXCLUSIVE")

@app.task(time_limit={time_limit})
async def block() -> None:
    print("hanging", flush=True)
    {call}

block.enqueue()
"""


@pytest.mark.parametrize(("call", "time_limit"), [("time.sleep(600)", None), ("wait_in_c()", 2)])
def test_sigterm_ends_the_command_although_a_body_blocks_its_event_loop(call, time_limit, tmp_path):
    (tmp_path / "shop.py").write_text(BLOCKED.format(call=call, time_limit=time_limit))
    command = [sys.executable, "-m", "millpond", "tasks", "run", "shop:app", "--grace=0"]
    with subprocess.Popen(
        command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as worker:
        try:
            assert any(("a job is stuck" if time_limit else "hanging") in line for line in worker.stdout)
            worker.send_signal(signal.SIGTERM)
            (tmp_path / "signalled").touch()
            assert worker.wait(WAIT) == 1
            assert "keeps the worker from ending" in worker.stdout.read()
        finally:
            worker.kill()


CUT_OFF = """
import asyncio, os, threading, time
from millpond.tasks import App
from millpond.tasks._working import overruns

overruns.LAST_SECONDS = 0
app, begun = App({name!r}, timeout=90, **{where!r}), threading.Barrier(3)
app.task(name="pay", unique=True, retries=0)(lambda account: (begun.wait(), time.sleep(600)))

async def main():
    async with app.running(grace=0):
        await asyncio.to_thread(begun.wait)
    os._exit(9)

asyncio.run(main())
"""


def test_threads_that_outlast_their_worker_and_die_with_its_process_count_as_lost(real):
    app = real.app
    where = (
        {"directory": str(app.directory)}
        if app.directory
        else {"bootstrap": app.connect_options["bootstrap"]}
    )
    pay = app.task(name="pay", unique=True, retries=0)(lambda account: None)
    jobs = pay.enqueue_many([(1,), (2,)]).jobs
    command = [sys.executable, "-c", CUT_OFF.format(name=app.name, where=where)]
    assert subprocess.run(command, timeout=WAIT, check=False).returncode == 9
    real.start()
    for job in jobs:
        with pytest.raises(JobFailed, match="WorkerLost"):
            job.result(WAIT)


SLOW_TO_END = """
import asyncio, os, signal
from millpond.cli import supervising
from millpond.tasks import App

supervising.END_SECONDS, supervising.POLL_SECONDS = 0, 0.01
app = App("shop", directory="jobs")
app.task(name="stop")(lambda: os.kill(os.getpid(), signal.SIGTERM)).enqueue()

def drained_and_told(worker, usual=supervising.Worker.block_until_drained):
    usual(worker)
    is_ending.wait()

is_ending, supervising.Worker.block_until_drained = supervising.threading.Event(), drained_and_told

@app.service
async def slow():
    try:
        await asyncio.Event().wait()
    finally:
        is_ending.set()
        await asyncio.sleep(0.5)
        print("cleaned up")
"""


def test_sigterm_waits_for_a_service_that_is_slow_to_end(tmp_path):
    (tmp_path / "shop.py").write_text(SLOW_TO_END)
    command = [sys.executable, "-m", "millpond", "tasks", "run", "shop:app"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT, check=False)
    assert (done.returncode, done.stdout) == (0, "cleaned up\n"), done.stderr


def test_a_retry_waits_for_a_thread_that_the_failed_attempt_has_left(real, monkeypatch):
    begun, go, seen, usual = threading.Event(), threading.Event(), [], overruns.Overruns.wait
    monkeypatch.setattr(overruns.Overruns, "wait", lambda *given, **more: go.set() or usual(*given, **more))

    @real.app.task(limit=1, retries=[0])
    async def pay() -> list[bool]:
        if begun.is_set():
            return seen
        asyncio.get_running_loop().run_in_executor(None, lambda: seen.append(begun.set() or go.wait(WAIT)))
        await asyncio.to_thread(begun.wait)
        raise TimeoutError

    real.start()
    assert pay.enqueue().result(WAIT) == [True]
