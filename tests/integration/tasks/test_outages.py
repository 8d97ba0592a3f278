"""Workers while the cluster, or what their jobs call, is away."""

from __future__ import annotations

import socket
from contextlib import closing

import pytest

from millpond.errors import InvalidConfig
from millpond.tasks import App
from millpond.testing import LocalCluster
from tests.support.waiting import WAIT_SECONDS as WAIT
from tests.support.waiting import until


def test_jobs_that_fail_together_return_apart_and_never_early(real):
    @real.app.task(retries=[10_000])
    def call() -> None:
        raise ConnectionError

    jobs = call.enqueue_many([()] * 40).jobs
    real.start()
    infos = [real.until_state(job, "retrying") for job in jobs]
    waits = sorted((each.due_at - each.errors[0].at).total_seconds() for each in infos)
    assert 9999 < waits[0] < 10_900
    assert 11_100 < waits[-1] < 12_100


async def test_a_host_starts_while_the_cluster_is_away_and_its_worker_joins_in_later():
    async with LocalCluster() as cluster:
        with (
            closing(App("shop", bootstrap=cluster.bootstrap, timeout=WAIT)) as caller,
            closing(App("shop", bootstrap=cluster.bootstrap, timeout=2)) as app,
        ):
            app.task(name="answer")(lambda: 42)
            await cluster.aio.stop(0)
            async with app.running() as worker:
                await until(lambda: "no broker could be reached" in worker.troubles()[0])
                await cluster.aio.restart(0)
                job = await caller.task(name="answer")(lambda: 0).aenqueue()
                assert await job.aresult(WAIT) == 42
                await until(lambda: not worker.troubles())


async def test_neither_the_start_nor_the_end_of_a_host_waits_for_the_timeout_of_its_app():
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        with closing(App("shop", bootstrap=f"127.0.0.1:{silent.getsockname()[1]}", timeout=86_400)) as app:
            async with app.running() as worker:
                assert worker.troubles()


async def test_a_lasting_error_is_raised():
    with closing(App("shop", bootstrap="127.0.0.1:port")) as app, pytest.raises(InvalidConfig):
        async with app.running() as worker:
            await worker.wait()
