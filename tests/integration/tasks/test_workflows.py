"""The calls for workflows, for each kind of body and on every backend."""

from __future__ import annotations

import asyncio
import threading
from contextlib import asynccontextmanager

import pytest

from millpond.tasks import JobCancelled, JobFailed, current
from tests.integration.tasks import bodies
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS, block_until


def notes(directory):
    return (directory / "notes").read_text().split()


@pytest.mark.parametrize("kind", ["plain", "coroutine", "pool"])
def test_a_trip_has_retries_children_messages_a_new_run_and_a_refund(world, kind, tmp_path, monkeypatch):
    app = world.app
    app.task(bodies.ticket)
    if kind == "pool":
        trip = bodies.in_pool(app, bodies.trip, monkeypatch)
    else:
        trip = app.task(bodies.trip if kind == "plain" else bodies.trip_in_coroutine)
    monkeypatch.setattr(bodies, "TASKS", {task.name.rpartition(".")[2]: task for task in app.tasks.values()})
    world.start(processes=1)

    job = trip.enqueue(str(tmp_path))
    assert [job.send_message("chat", "north", idempotency_key="click") for _ in range(2)] == [True, False]
    world.until(lambda: (tmp_path / "notes").exists() and notes(tmp_path).count("done") == 2)
    world.until(lambda: job.info().waits_for == "message")
    job.cancel()
    world.until_state(job, "cancelled")
    with pytest.raises(JobFailed, match="is cancelled"):
        job.result(WAIT_SECONDS)
    first_run = ["book", "book", "late", "1,JobFailed", "done", "north"]
    assert notes(tmp_path) == [*first_run, "book", "late", "1,JobFailed", "done", "refund"]


@pytest.mark.parametrize("is_coroutine", [False, True])
def test_a_running_step_hears_of_an_explicit_cancellation_and_its_refund_does_not(real, is_coroutine):
    seen = []

    def export() -> None:
        seen.append(current().cancelled)
        block_until(lambda: current().cancelled)

    def delete() -> None:
        seen.append(current().cancelled)

    def plain() -> None:
        try:
            current().step("export", export)
        except JobCancelled:
            with current().undoing():
                current().step("delete", delete)

    async def coroutine() -> None:
        await asyncio.gather(asyncio.to_thread(plain), current().await_signal("never"))

    task = real.app.task(graceful_cancel="explicit")(coroutine if is_coroutine else plain)
    real.start()
    job = task.enqueue()
    real.until(lambda: seen)
    job.cancel()
    real.until_state(job, "cancelled")
    assert seen == [False, False]


@pytest.mark.parametrize("is_coroutine", [False, True])
def test_a_worker_that_stops_gives_a_job_back_at_its_next_step(real, is_coroutine):
    ran, running, may_end = [], [], threading.Event()

    def work(name: str) -> None:
        running.append(current())
        ran.append(name)
        assert may_end.wait(WAIT_SECONDS)

    def plain() -> int:
        for name in "ab":
            current().step(name, work, name)
        return current().attempt

    async def coroutine() -> int:
        for name in "ab":
            await current().astep(name, work, name)
        return current().attempt

    job = real.app.task(retries=0)(coroutine if is_coroutine else plain).enqueue()
    with working(real.app, grace=WAIT_SECONDS) as worker:
        block_until(lambda: ran)
        worker.stop()
        block_until(running[0]._is_worker_stopping)
        may_end.set()
    assert ran == ["a"]
    real.start()
    assert (job.result(WAIT_SECONDS), ran, job.info().errors) == (1, ["a", "b"], ())


@pytest.mark.everyday
def test_a_job_waits_for_approval_while_a_connection_is_open(world):
    events = []

    async def echo(reader, writer):
        writer.write(await reader.readline())
        await reader.read()
        writer.close()

    @asynccontextmanager
    async def session():
        """A library's client, whose task reads the connection."""
        async with await asyncio.start_server(echo, "127.0.0.1", 0) as server:
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            answers = asyncio.Queue()

            async def read():
                while line := await reader.readline():
                    answers.put_nowait(line)

            async def ask(text: str) -> str:
                events.append(text)
                writer.write(f"{text}\n".encode())
                return (await answers.get()).decode().strip()

            reading = asyncio.create_task(read())
            try:
                yield ask
            finally:
                reading.cancel()
                writer.close()

    @world.app.task(retries=0, time_limit=2)
    async def agent() -> str:
        async with session() as ask:
            plan = await current().astep("plan", ask, "plan")
            return f"{plan} {await current().await_signal('approved', str)}"

    world.start()
    job = agent.enqueue()
    world.until(lambda: job.info().waits_for == "signal")
    job.signal("approved", "approved")
    assert (job.result(WAIT_SECONDS), events, job.info().errors) == ("plan approved", ["plan"], ())
