"""A job on the fast path, and each way in which it hands over to the normal path (rule N6)."""

from __future__ import annotations

import asyncio
import socket
import threading

import pytest

from millpond._transport.connection.socket_pool import Exchange, PooledSocket
from millpond.tasks import App, JobFailed
from tests.integration.tasks.conftest import working
from tests.support.fast_path import exchanges, held_send, warm_app
from tests.support.waiting import WAIT_SECONDS, block_until

KINDS = ["FastRead", "FastSend", "FastWrite"]


class Shop:
    """An app as a caller and as a worker, each with its own connections."""

    def __init__(self, caller, worker):
        self.caller, self.worker = caller, worker
        self.runs = []
        self.may_end = threading.Event()
        self.may_end.set()
        for app in (worker, caller):

            @app.task(name="invert", retries=[0.01])
            def invert(number: int) -> float:
                self.runs.append(number)
                assert self.may_end.wait(WAIT_SECONDS)
                return 1 / number

        self.invert = invert

    def until_idle(self):
        def is_idle():
            counts = self.caller.session.call(lambda jobs: jobs.port.count("default"))
            return not (counts["ready"] or counts["leased"])

        block_until(is_idle)

    def warm(self, seen):
        def takes_fast_path():
            seen.clear()
            self.invert.enqueue(1).result(WAIT_SECONDS)
            self.until_idle()
            return sorted(seen) == KINDS

        for app in (self.caller, self.worker):
            warm_app(app)
        block_until(takes_fast_path)
        self.runs.clear()
        seen.clear()


@pytest.fixture
def seen(monkeypatch):
    with exchanges(monkeypatch) as seen:
        yield seen


@pytest.fixture
def shop(millpond_cluster, name, seen):
    caller, worker = (App(name, bootstrap=millpond_cluster.bootstrap) for _ in range(2))
    shop = Shop(caller, worker)
    with working(worker):
        shop.warm(seen)
        yield shop
        shop.may_end.set()
    caller.close()
    worker.close()


@pytest.mark.everyday
def test_a_coroutine_takes_the_fast_path_and_a_failure_is_raised_as_usual(shop, seen):
    async def run():
        return await (await shop.invert.aenqueue(4)).aresult(WAIT_SECONDS)

    assert asyncio.run(run()) == 0.25
    assert "FastSend" in seen
    with pytest.raises(JobFailed, match="ZeroDivisionError"):
        shop.invert.enqueue(0).result(WAIT_SECONDS)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("point", ["before the request", "after the answer"])
def test_a_job_runs_once_and_has_its_result_wherever_a_socket_fails(shop, monkeypatch, kind, point):
    run, failed = Exchange.run, []

    def fail(exchange):
        pooled = exchange._pooled
        if type(exchange).__name__ == kind and not failed:
            failed.append(kind)
            if point == "after the answer":
                pooled.send(exchange._request)
                assert pooled.wait(WAIT_SECONDS)
                pooled.receive(lambda _: None)
            pooled._connection.shutdown(socket.SHUT_RDWR)
        run(exchange)

    monkeypatch.setattr(Exchange, "run", fail)
    numbers = []
    while not failed:  # a worker counts a job as alone only after a pause
        numbers.append(len(numbers) + 1)
        job = shop.invert.enqueue(numbers[-1])
        assert job.result(WAIT_SECONDS) == 1 / numbers[-1]
    shop.until_idle()
    assert (shop.runs, job.info().attempts) == (numbers, 1)


def test_a_wait_that_ends_first_keeps_its_socket(shop, seen):
    shop.may_end.clear()
    job = shop.invert.enqueue(2)
    with pytest.raises(TimeoutError):
        job.result(0.05)
    shop.may_end.set()
    assert job.result(WAIT_SECONDS) == 0.5
    assert "FastRead" in seen


def test_a_cancelled_wait_leaves_the_job_alone(shop):
    shop.may_end.clear()
    job = shop.invert.enqueue(2)

    async def wait():
        async with asyncio.timeout(0.05):
            await job.aresult()

    with pytest.raises(TimeoutError):
        asyncio.run(wait())
    shop.may_end.set()
    assert job.result(WAIT_SECONDS) == 0.5


def test_a_job_in_doubt_makes_its_deleted_queue_again(shop, millpond_cluster, name, monkeypatch):
    def delete_first(pooled, _frame):
        monkeypatch.undo()
        with millpond_cluster.sync_client() as client:
            client.admin.delete_topic(f"tasks.{name}.queue-default")
        raise ConnectionResetError

    monkeypatch.setattr(PooledSocket, "send", delete_first)
    assert shop.invert.enqueue(2).result(WAIT_SECONDS) == 0.5


@pytest.mark.parametrize("is_in_doubt", [False, True])
def test_closing_an_app_waits_for_a_fast_enqueue_and_stays_closed(shop, monkeypatch, is_in_doubt):
    with held_send(monkeypatch, lambda: shop.invert.enqueue(2), is_in_doubt) as sending:
        shop.caller.close()
        job = sending.result()
    assert shop.caller.session._connection is None
    assert (job.result(WAIT_SECONDS), shop.runs) == (0.5, [2])
