"""What the brokers do for jobs by themselves, and how legacy SDKs meet those jobs."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import subprocess
import sys
import weakref
from concurrent.futures import Future
from contextlib import closing

import pytest

import millpond
from millpond.errors import BrokerNotReady, Forbidden
from millpond.tasks import App, JobFailed, current
from millpond.tasks._rules.owner_client import flush_messages
from millpond.testing import LocalCluster
from millpond_broker.storage.document import read_document, write_document
from millpond_broker.storage.files import OsFiles
from tests.integration.tasks import legacy_shop
from tests.integration.tasks.conftest import working
from tests.support.history import LEGACY, SOURCES, extract_source
from tests.support.waiting import WAIT_SECONDS, block_until, until


def test_whoever_waits_for_a_job_hears_of_its_expiry_without_a_worker(real):
    job = real.app.task(name="late")(lambda: None).using(id="late", ttl=0.3).enqueue()
    with pytest.raises(JobFailed, match="expired"):
        job.result(timeout=WAIT_SECONDS)


async def test_a_restarted_broker_fires_timers_without_a_command_and_protects_its_records():
    """Rule J1."""
    async with LocalCluster() as cluster:
        with closing(App("shop", bootstrap=cluster.bootstrap, timeout=WAIT_SECONDS)) as app:
            await app.task(name="later")(lambda: None).using(id="later", delay=2).aenqueue()
        await cluster.aio.stop(0)
        await cluster.aio.restart(0)
        async with millpond.connect(cluster.bootstrap) as client:

            async def is_produced():
                return any((await client.admin.list_offsets("tasks.shop.queue-default", at="end")).values())

            await until(is_produced)
            with pytest.raises(Forbidden, match="taken over"):
                await client.table("tasks.shop.state", lazy=True).set(b"job:later", b"{}")


async def test_whoever_waits_for_a_result_gets_no_earlier_status(name, millpond_cluster):
    """Rule K2."""
    with closing(App(name, bootstrap=millpond_cluster.bootstrap, timeout=WAIT_SECONDS)) as app:
        job = await app.task(name="waits")(lambda: current().wait("go")).using(id="one").aenqueue()
        waiting = asyncio.ensure_future(
            app.session.acall(lambda jobs: jobs.port.wait_for_end("job:one", 0, WAIT_SECONDS))
        )
        async with app.running():
            await job.asignal("go", 7)
            assert json.loads((await waiting).value)["result"] == 7


def test_passes_are_freed_without_the_garbage_collector(real):
    passes = []

    @real.app.task(name="sleeps")
    async def sleeps() -> int:
        await current().astep("step", asyncio.sleep, 0)
        passes.append(weakref.ref(current().stepper))
        return await current().await_signal("go")

    real.start()
    gc.disable()
    try:
        for _ in range(3):
            job = sleeps.enqueue()
            real.until_state(job, "scheduled")
            job.signal("go", 7)
            assert job.result(WAIT_SECONDS) == 7
        # The first job may have started tasks of the session, whose contexts keep it.
        block_until(
            lambda: any(it() is None for it in passes[::2]) and any(it() is None for it in passes[1::2])
        )
    finally:
        gc.enable()


async def test_a_pass_that_its_worker_has_given_up_does_not_retry_its_write(name, tmp_path):
    bodies, writers, has_failed = [], [], Future()

    async def hangs_and_fails(_commands):
        writers.append(asyncio.current_task())
        await asyncio.wrap_future(has_failed)
        raise BrokerNotReady(reason="an outage")

    async def begin_outage(jobs):
        jobs.port.ask = hangs_and_fails

    with closing(App(name, directory=tmp_path, timeout=WAIT_SECONDS)) as app:

        @app.task(name="stores")
        async def stores() -> None:
            bodies.append(asyncio.current_task())
            await current().astep("step", app.session.acall, begin_outage)

        async with app.running(grace=0) as worker:
            await stores.aenqueue()
            await until(lambda: writers)
            (body,) = bodies
            worker.stop()
            await until(body.cancelling)
            await until(lambda: not body.cancel())  # as the end of the program does
            has_failed.set_result(None)
            await until(lambda: writers[0].done() or len(writers) > 1)
            assert len(writers) == 1


@pytest.fixture
def legacy(name, millpond_cluster, tmp_path):
    """Runs an action of `legacy_shop` on the legacy SDK, and returns its outcome."""
    extract_source(LEGACY, tmp_path)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(str(tmp_path / it) for it in SOURCES)}

    def run(action):
        command = [sys.executable, "-P", legacy_shop.__file__, name, millpond_cluster.bootstrap, action]
        ended = subprocess.run(
            command, env=environment, text=True, capture_output=True, timeout=90, check=False
        )
        assert ended.returncode == 0, ended.stderr
        return json.loads(ended.stdout)

    return run


def test_jobs_of_the_legacy_sdk_go_on_and_no_stored_step_runs_again(legacy, name, millpond_cluster):
    """Rule J9."""
    charged = legacy("leave")
    with closing(App(name, bootstrap=millpond_cluster.bootstrap, timeout=WAIT_SECONDS)) as app:
        legacy_shop.declare(app, charged.append)
        with working(app):
            app.job("signalled").signal("go")
            assert tuple(app.job(it).result(WAIT_SECONDS) for it in legacy_shop.ALL) == legacy_shop.ALL
    assert sorted(charged) == sorted(legacy_shop.ALL)


def test_a_directory_of_layout_3_opens_with_its_owned_jobs(name, tmp_path):
    with closing(App(name, directory=tmp_path)) as app:
        legacy_shop.declare(app, str).using(id="queued").enqueue("queued")
    path = tmp_path / "state" / "identity"
    write_document(OsFiles(), path, "identity", read_document(OsFiles(), path, "identity") | {"layout": 3})

    with closing(App(name, directory=tmp_path)) as app:
        legacy_shop.declare(app, str)
        with working(app):
            assert app.job("queued").result(WAIT_SECONDS) == "queued"


async def repair_messages_of(app, bootstrap):
    """Count the messages with which a legacy caller asks a worker to repeat its signal or cancellation."""
    topic = f"tasks.{app}.queue-default"
    async with millpond.connect(bootstrap) as client:
        scheduled = await client.admin.list_scheduled(topic)
        queue = await client.admin.describe_queue(topic, topic)
    return len(scheduled) + queue.ready + queue.leased


def test_the_legacy_sdk_is_told_to_upgrade_and_does_not_harm_an_owned_job(legacy, name, millpond_cluster):
    """Rule J9."""
    with closing(App(name, bootstrap=millpond_cluster.bootstrap, timeout=WAIT_SECONDS)) as app:
        order = legacy_shop.declare(app, str)
        signalled = order.using(id="signalled").enqueue("signalled")
        parent = order.using(id="parent").enqueue("parent")
        done = order.using(id="sleeping").enqueue("done")
        delayed = order.using(id="delayed", delay=3600).enqueue("delayed")
        with working(app, queues=["default"]):
            done.result(WAIT_SECONDS)
            block_until(lambda: signalled.info().state == parent.info().state == "scheduled")
        queued = order.using(id="queued").enqueue("queued")

        jobs = (signalled, done, parent, delayed, queued)
        states = [job.info().state for job in jobs]
        assert legacy("cancel") == ["FORBIDDEN", "done", "FORBIDDEN", "FORBIDDEN", "FORBIDDEN"]
        assert [job.info().state for job in jobs] == states
        assert signalled.signal("go")
        with working(app):
            block_until(lambda: not asyncio.run(repair_messages_of(name, millpond_cluster.bootstrap)))
            assert delayed.info().state == "scheduled"
            assert [job.result(WAIT_SECONDS) for job in (signalled, parent, queued)] == [
                "signalled",
                "parent",
                "queued",
            ]


async def test_a_job_whose_message_was_trimmed_expires_and_is_not_produced_again(name, millpond_cluster):
    """Rule J7."""
    with closing(App(name, bootstrap=millpond_cluster.bootstrap, timeout=WAIT_SECONDS)) as app:
        job = await app.task(name="stuck")(lambda: None).using(id="stuck").aenqueue()
        await app.session.acall(lambda jobs: flush_messages(jobs.port))
        async with millpond.connect(millpond_cluster.bootstrap) as client:
            ends = await client.admin.list_offsets(f"tasks.{name}.queue-default", at="end")
            for (topic, partition), end in ends.items():
                await client.admin.trim_topic(topic, before=end, partition=partition)
        with pytest.raises(JobFailed, match="expired"):
            await job.aresult(WAIT_SECONDS)
