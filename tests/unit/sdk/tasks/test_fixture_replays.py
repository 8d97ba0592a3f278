"""The fixture replays a body after each step. That shows mistakes, and leaves correct tests passing."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from unittest.mock import AsyncMock, Mock

import pytest

from millpond.tasks import App, JobCancelled, JobFailed, SignalTimeout, current


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


class Cart:
    total = 0

    def load(self):
        self.total = 42


def by_closure(_rows):
    total = 0

    def load():
        nonlocal total
        total = 42

    current().step("load", load)
    return total


def by_object(_rows):
    cart = Cart()
    current().step("load", cart.load)
    return current().step("charge", int, cart.total)


def by_argument(rows):
    current().step("load", rows.append, 42)
    return sum(rows)


def by_failed_step(rows):
    with suppress(ZeroDivisionError):
        current().step("load", lambda: rows.append(42) or 1 / 0)
    return current().step("charge", sum, rows)


def by_thread(rows):
    with ThreadPoolExecutor() as pool:
        pool.submit(current().step, "load", rows.append, 42).result()
    return sum(rows)


async def by_coroutine(rows):
    await current().astep("load", rows.append, 42)
    return sum(rows)


async def by_gather(rows):
    await asyncio.gather(*(current().astep(name, rows.append, 21) for name in "ab"))
    return await current().astep("charge", sum, rows)


async def by_branches(_rows):
    async def branch(name):
        rows = []
        await current().astep(f"load {name}", AsyncMock(side_effect=rows.append), 21)
        return await current().astep(f"charge {name}", sum, rows)

    return sum(await asyncio.gather(branch("a"), branch("b")))


async def by_timeout(rows):
    async with asyncio.timeout(60):
        await current().astep("load", rows.append, 42)
    return sum(rows)


@pytest.mark.parametrize(
    "body",
    [
        by_closure,
        by_object,
        by_argument,
        by_failed_step,
        by_thread,
        by_coroutine,
        by_gather,
        by_branches,
        by_timeout,
    ],
)
def test_a_change_by_a_step_is_lost_unless_the_test_opts_out(app, millpond_tasks, body):
    task = app.task(retries=0)(body)
    assert task.enqueue([]).result() == 0
    millpond_tasks.replay = False
    assert task.enqueue([]).result() == 42


def test_an_effect_repeats_and_a_varying_value_varies(app):
    mail, numbers = Mock(), count()

    @app.task
    def order() -> list[int]:
        mail()
        number = next(numbers)
        return [current().step(name, int, number) for name in "ab"]

    assert (order.enqueue().result(), mail.call_count) == ([0, 1], 3)


@pytest.mark.parametrize("retries", [0, 3])
def test_all_but_the_body_happens_once(app, millpond_tasks, retries):
    charge, mailed, failed, logged = Mock(return_value=7), [], Mock(), []
    app.on_failure(lambda failure: failed(failure))  # noqa: PLW0108 - a hook is a function
    mail = app.task(name="mail")(lambda what: mailed.append(what) or what)

    @app.task(retries=retries)
    def order() -> list:
        job = current()
        job.emit("begun")
        mail.enqueue("first")
        amount = job.step("charge", charge, 1)
        if not job.is_replaying:
            logged.append("charged")
        mail.using(id="named").enqueue("named")
        job.step("pack", lambda: job.emit("packed") or job.progress(1, of=2))
        mail.enqueue("second")
        job.step("label", int)
        return [
            amount,
            job.wait("approved", str),
            job.receive_message("note", str, channel="note"),
            job.attempt,
        ]

    job, began = order.enqueue(), millpond_tasks.now
    job.signal("approved", "ann")
    job.send_message("note", "fragile")
    assert len(millpond_tasks.drain().done) == 4
    assert (job.result(), job.info().attempts, millpond_tasks.now) == ([7, "ann", "fragile", 1], 1, began)
    assert (mailed, logged) == (["first", "named", "second"], ["charged"])
    assert [event.value for event in job.output()] == ["begun", "packed"]
    assert job.info().progress.done == 1
    charge.assert_called_once_with(1)
    failed.assert_not_called()


def test_no_other_job_runs_between_the_replays(app, millpond_tasks):
    ran = []

    @app.task(limit=1)
    def order(number: int) -> None:
        for name in "ab":
            current().step(name, ran.append, number)

    order.enqueue_many([(1,), (2,)])
    millpond_tasks.drain()
    assert ran == [1, 1, 2, 2]


def test_retries_children_and_the_clock_work_as_without_replays(app, millpond_tasks):
    ship = Mock(side_effect=[OSError(), "parcel"])
    double = app.task(name="double")(lambda number: 2 * current().step("read", int, number))

    @app.task(retries=[60])
    def order() -> list:
        job = current()
        price = job.call("price", double.later(job.step("count", int, 2)))
        with suppress(SignalTimeout):
            job.wait("coupon", str, timeout=10)
        return [price, job.step("ship", ship), job.attempt]

    job = order.enqueue()
    assert millpond_tasks.drain().failed == []
    millpond_tasks.advance(10)
    assert [it.state for it in millpond_tasks.drain().failed] == ["retrying"]
    millpond_tasks.advance(60)
    assert [it.attempts for it in millpond_tasks.drain().done] == [2]
    assert (job.result(), ship.call_count) == ([4, "parcel", 2], 2)


def test_a_cancelled_job_undoes_each_step_once(app, millpond_tasks):
    ran = []

    @app.task
    def order() -> None:
        job = current()
        try:
            job.step("charge", ran.append, "charge")
            job.sleep("nap", 60)
        except JobCancelled:
            with job.undoing():
                for name in ("refund", "apologize"):
                    job.step(name, ran.append, name)

    job = order.enqueue()
    millpond_tasks.drain()
    job.cancel()
    millpond_tasks.drain()
    assert (job.info().state, ran) == ("cancelled", ["charge", "refund", "apologize"])


async def test_branches_that_depend_on_each_other_finish(app):
    ran = []

    @app.task(retries=0)
    async def order() -> list[int]:
        job, queue, is_packed = current(), asyncio.Queue(), asyncio.Event()

        async def produce():
            for number in range(3):
                queue.put_nowait(await job.astep(f"make {number}", AsyncMock(side_effect=ran.append), number))

        async def pack():
            await job.astep("fold", ran.append, "fold")
            await job.astep("pack", AsyncMock(side_effect=is_packed.set))

        producer = asyncio.create_task(produce())
        made = [await queue.get() for _ in range(3)]
        await producer
        async with asyncio.TaskGroup() as group:
            group.create_task(job.astep("watch", is_packed.wait))
            group.create_task(pack())
        return [len(made)]

    assert (await (await order.aenqueue()).aresult(), ran) == ([3], [0, 1, 2, "fold"])


def test_a_replay_does_not_restart_a_timeout(app):
    timeouts = []

    @app.task(retries=0)
    async def order() -> str:
        with suppress(TimeoutError):
            async with asyncio.timeout(60) as timeout:
                timeouts.append(timeout)
                await current().astep("quick", int)
                await current().astep("quicker", int)
                return f"timeout {await current().astep('count', len, timeouts)}"

    assert order.enqueue().result() == "timeout 1"


def test_steps_in_threads_run_once(app):
    barrier, ran = threading.Barrier(3), []

    @app.task(retries=0)
    def order() -> None:
        job = current()

        def branch(number):
            job.step(f"meet {number}", barrier.wait, 30)
            job.step(f"note {number}", ran.append, number)

        with ThreadPoolExecutor(3) as pool:
            list(pool.map(branch, range(3)))

    order.enqueue().result()
    assert sorted(ran) == [0, 1, 2]


def test_the_replays_of_a_long_body_double_their_intervals(app):
    reached, work = [], Mock(return_value=1)

    @app.task(retries=0)
    def long() -> int:
        reached.append(work.call_count)
        return sum(current().step(str(number), work) for number in range(1000))

    assert (long.enqueue().result(), work.call_count) == (1000, 1000)
    assert reached == [*range(51), 100, 200, 400, 800]


def test_a_failed_job_says_that_it_was_replayed(app):
    @app.task(retries=0)
    def order() -> str:
        payment = {}
        current().step("charge", payment.update, id="p1")
        return payment["id"]

    with pytest.raises(JobFailed) as failure:
        order.enqueue().result()
    assert (failure.value.type, failure.value.message) == ("KeyError", "'id'")
    assert "replay=False" in failure.value.traceback


DJANGO_TESTS = """
import django.conf, django.test.utils

django.conf.settings.configure(INSTALLED_APPS=["millpond.django"], MILLPOND={"DIRECTORY": "jobs"})
django.setup()
django.test.utils.setup_test_environment()  # as pytest-django does

from millpond.django import app
from millpond.tasks import current

@app.task
def bill(cents: int) -> list[int]:
    paid = []
    current().step("pay", paid.append, cents)
    return paid

def test_mistake():
    assert bill.using(id="bill-1").enqueue(49).result() == [49]

def test_same_id():
    assert bill.using(id="bill-1").enqueue(39).is_new

def test_other_failure():
    assert False
"""


def test_djangos_tests_under_pytest_replay_explain_it_and_forget_their_jobs(tmp_path):
    pytest.importorskip("django")
    (tmp_path / "test_billing.py").write_text(DJANGO_TESTS)
    command = [sys.executable, "-m", "pytest", "-q", "-rp"]
    output = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    ).stdout
    assert "2 failed, 1 passed" in output
    assert "PASSED test_billing.py::test_same_id" in output
    assert output.count("replay=False") == 1
