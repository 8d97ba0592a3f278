"""`App(value_bytes_max=…)`: values of more than 900,000 bytes."""

from __future__ import annotations

import asyncio
import base64
import random
from contextlib import asynccontextmanager, closing

import pytest

from millpond import mirror
from millpond.backup import back_up, opened, restore
from millpond.errors import InvalidArguments, InvalidConfig, JobFailed, RecordTooLarge
from millpond.tasks import App, TaskAdmin, current
from millpond.testing import LocalCluster
from tests.integration.mirror.pair import Pair
from tests.integration.tasks.conftest import World, working
from tests.support.waiting import WAIT_SECONDS, until

BOUND = 4_000_000
"""The highest that the manual promises with the brokers' defaults."""
OPTION = "value_bytes_max"


def text(size):
    """A text of this length that compression does not make small."""
    return base64.b64encode(random.Random(size).randbytes(size)).decode()[:size]


def echo(value: str) -> str:
    return value


def length(value: str) -> int:
    return len(value)


@pytest.fixture(params=["memory", "cluster", "directory"])
def large(request, name, tmp_path):
    memory, where = None, {}
    if request.param == "cluster":
        where = {"bootstrap": request.getfixturevalue("millpond_cluster").bootstrap}
    elif request.param == "directory":
        where = {"directory": tmp_path / "jobs"}
    else:
        memory = request.getfixturevalue("millpond_tasks")
    world = World(lambda: App(name, timeout=WAIT_SECONDS, value_bytes_max=BOUND, **where), memory)
    with world.stack:
        yield world


@pytest.mark.parametrize("wrong", [899_999, 15_000_001, 2e6, "2MB", None])
def test_a_wrong_bound_is_refused(wrong):
    with pytest.raises(InvalidConfig, match=OPTION):
        App("shop", value_bytes_max=wrong)


def test_each_kind_of_value_can_be_as_large_as_the_bound(large):
    value = text(BOUND - 100)
    child = large.app.task(echo)

    @large.app.task(retries=0)
    def talk(given: str) -> str:
        job = current()
        stepped = job.step("step", lambda: value)
        job.emit(value)
        got = [
            given,
            stepped,
            job.call("child", child.later(value)),
            job.wait("signal"),
            job.receive_message("message", channel="chat"),
        ]
        return value if got == [value] * 5 else "changed"

    job = talk.using(priority="high").enqueue(value)
    job.signal("signal", value)
    job.send_message("chat", value)
    delayed = child.using(delay=0.01).enqueue(value)
    large.start()
    large.until(lambda: job.info().state in ("done", "failed"))
    large.until_state(delayed, "done")
    assert [job.result(), *(item.value for item in job.output()), delayed.result()] == [value] * 3


def test_a_value_beyond_the_bound_is_refused_with_the_name_of_the_option(large):
    value = "x" * (BOUND - 1)  # with its quotes, one byte too many
    makers = {
        "result": lambda: value,
        "step": lambda: len(current().step("step", lambda: value)),
        "emit": lambda: current().emit(value),
    }

    @large.app.task(retries=0)
    def make(kind: str):
        return makers[kind]()

    with pytest.raises(InvalidArguments, match=OPTION):
        make.enqueue(value)
    jobs = [make.enqueue(kind) for kind in makers]
    for send in (jobs[0].signal, jobs[0].send_message):
        with pytest.raises(RecordTooLarge, match=OPTION):
            send("name", value)
    large.start()
    for job in jobs:
        large.until(lambda job=job: job.info().errors)
        assert OPTION in job.info().errors[-1].message


def test_a_worker_without_the_option_keeps_large_arguments_through_a_failure_and_a_retry(real):
    value, seen = text(1_500_000), []

    @real.app.task(name="check", retries=0)
    def check(value: str) -> int:
        seen.append(value)
        return len(value) // (len(seen) - 1)

    real.start()  # so the topics exist, or it holds the directory
    app = real.app
    where = {"directory": app.directory, **app.connect_options}
    with closing(App(app.name, timeout=WAIT_SECONDS, value_bytes_max=2_000_000, **where)) as caller:
        job = app.job(caller.task(name="check")(length).enqueue(value).id)
    with pytest.raises(JobFailed, match="ZeroDivisionError"):
        job.result(timeout=WAIT_SECONDS)
    job.retry()
    assert job.result(timeout=WAIT_SECONDS) == len(value)
    assert seen == [value, value]


async def test_topics_are_never_lowered_and_callers_without_the_code_only_read(millpond_cluster, name):
    value, state = text(1_500_000), f"tasks.{name}.state"
    async with millpond_cluster.client() as client, TaskAdmin(client, name) as admin:

        async def record_bytes_max(topic):
            return int((await client.admin.describe_topic(topic)).config["record_bytes_max"])

        for bound in (3_000_000, 2_000_000):
            async with shop(client, name, bound) as app:
                task = app.task(name="echo")(echo)
                async with app.running():
                    job = await task.aenqueue(value)
                    await job.aresult(timeout=WAIT_SECONDS)
            assert await record_bytes_max(state) == 3_148_576
        assert (await admin.info(job.id)).result == value
        with pytest.raises(InvalidArguments, match=OPTION):
            await admin.enqueue("echo", {"value": value})
        await admin.enqueue("echo", {"value": "small"}, queue="later")
        assert await record_bytes_max(f"tasks.{name}.queue-later") == 3_148_576


def test_brokers_that_cannot_keep_such_values_are_named(millpond_cluster, name, monkeypatch):
    def check(bound, error, match):
        app = App(name, bootstrap=millpond_cluster.bootstrap, value_bytes_max=bound, timeout=1)
        with closing(app):
            task = app.task(length)
            with pytest.raises(error, match=match):
                task.enqueue("x" * 1_000_000)
            with pytest.raises(error, match=match), working(app):
                pass

    check(4_200_000, InvalidConfig, "limits.batch_bytes_max of at least 4352672")


@asynccontextmanager
async def shop(client, name="shop", bound=2_000_000):
    app = App(name, bootstrap=client.connection.bootstrap, timeout=WAIT_SECONDS, value_bytes_max=bound)
    try:
        yield app
    finally:
        await asyncio.to_thread(app.close)


@pytest.mark.proofs
async def test_a_large_result_of_a_step_survives_a_fail_over_a_backup_and_a_standby(tmp_path):
    value, calls = text(1_500_000), []

    def fetch() -> str:
        calls.append(None)
        return value

    def report() -> str:
        fetched = current().step("fetch", fetch)
        current().wait("approved")
        return fetched

    async def finish(client):
        async with shop(client) as app:
            app.task(name="report")(report)
            async with app.running():
                await app.job(job.id).asignal("approved")
                return await app.job(job.id).aresult(timeout=WAIT_SECONDS)

    async def is_waiting():
        return (await job.ainfo()).state == "scheduled"

    async with (
        LocalCluster(brokers=3) as cluster,
        LocalCluster(brokers=1) as second,
        LocalCluster(brokers=1) as third,
        cluster.client() as source,
        second.client() as restored,
        third.client() as standby,
    ):
        async with shop(source) as app:
            task = app.task(name="report")(report)
            async with app.running():
                job = await task.aenqueue()
                await until(is_waiting)
        async with opened(str(tmp_path / "backup"), is_new=True) as store:
            await back_up(source, store)
            await restore(restored, store)
        await Pair(source, standby).mirror_once()
        await mirror.promote(standby)

        state = source.connection.view.topics["tasks.shop.state"]
        owner = await asyncio.to_thread(
            cluster.leader, state.name, state.partition_for(f"job:{job.id}".encode())
        )
        cluster.kill(owner)
        assert [await finish(client) for client in (source, restored, standby)] == [value] * 3
    assert len(calls) == 1


async def test_an_ordered_job_above_its_queues_limit_fails_and_holds_up_no_other(millpond_cluster, name):
    async with millpond_cluster.client() as client, shop(client, name) as app:

        @app.task(order="{customer}")
        async def deliver(customer: str, body: str) -> int:
            return len(body)

        async with app.running():
            await (await deliver.aenqueue("ann", "a")).aresult(timeout=WAIT_SECONDS)
            queue = f"tasks.{name}.queue-default"
            await client.admin.alter_topic(queue, config={"record_bytes_max": 200_000})
            large, small = [await deliver.aenqueue("ann", text(size)) for size in (300_000, 2)]
            assert await small.aresult(timeout=WAIT_SECONDS) == 2
            info = await large.ainfo()
            assert (info.state, info.errors[-1].type) == ("failed", RecordTooLarge.__name__)
            await client.admin.alter_topic(queue, config={"record_bytes_max": 1_000_000})
            await large.aretry()
            assert await large.aresult(timeout=WAIT_SECONDS) == 300_000
