"""Jobs with steps, on every backend."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import dataclass

import pytest

from millpond.errors import InvalidRequest
from millpond.tasks import JobFailed, SignalTimeout, UnknownJob, current
from tests.integration.tasks import bodies
from tests.support.waiting import WAIT_SECONDS


@dataclass
class Receipt:
    order: int
    addresses: list[str]


def states(job):
    return [(step.name, step.state) for step in job.info().steps]


@pytest.mark.everyday
def test_an_order_goes_through_all_kinds_of_steps(world):
    app, ran = world.app, []

    def charge(order: int) -> Receipt:
        ran.append(current().step_id)
        return Receipt(order, ["ann", "bob"])

    @app.task(queue="mail")
    def mail(to: str) -> str:
        ran.append(to)
        return to.upper()

    @app.task
    def label(order: int) -> Receipt:
        return Receipt(order, [])

    @app.task(unique="{order}", limit=(1, "all"), order="{order}")
    def fulfil(order: int) -> list[str]:
        job = current()
        receipt = job.step("charge", charge, order)
        job.sleep("cool off", 0.05)
        approver = job.wait("approved", str, timeout=86_400)
        assert job.call("label", label.later(order)) == Receipt(order, [])
        assert job.attempt == 1
        return [approver, *job.call_many("mails", [mail.later(to) for to in receipt.addresses])]

    job, early = fulfil.enqueue(1), fulfil.enqueue(2)
    assert early.signal("approved", "before its start")
    world.start()
    world.until(lambda: job.info().waits_for == "signal")
    assert early.result(WAIT_SECONDS)[0] == "before its start", "the other holds no slot"
    assert (job.info().state, fulfil.enqueue(1).id) == ("scheduled", job.id)
    assert states(job) == [("charge", "done"), ("cool off", "done"), ("approved", "waiting")]
    assert [app.job(job.id).signal("approved", "sales") for _ in range(2)] == [True, True]
    assert job.result(WAIT_SECONDS) == ["sales", "ANN", "BOB"]
    assert not job.signal("approved", "x")
    info = job.info()
    assert (info.attempts, info.errors, len(ran), len(set(ran))) == (1, (), 6, 4)
    assert [step.result for step in info.steps][2::2] == ["sales", ["ANN", "BOB"]]
    assert {it.task for it in app.jobs()} == {mail.name, label.name, fulfil.name}
    assert job.signal("approved", "sales"), "a repeat is harmless, also after the end"
    with pytest.raises(InvalidRequest, match=r"too late: job \w+ is done"):
        job.signal("other")
    with pytest.raises(UnknownJob):
        app.job("nobody").signal("approved")


def test_branches_of_a_coroutine_go_on_while_one_waits(world):
    ran = []

    async def work(name: str) -> str:
        await asyncio.sleep(0.001)
        ran.append(name)
        return name

    async def chain(name):
        return [await current().astep(f"{name} {at}", work, f"{name}{at}") for at in range(3)]

    @world.app.task
    async def both() -> list[str]:
        async with asyncio.TaskGroup() as group:
            signal = group.create_task(current().await_signal("go", str))
            chains = [group.create_task(chain(name)) for name in "ab"]
        with pytest.raises(SignalTimeout):
            await asyncio.gather(current().await_signal("never", timeout=0.01), current().asleep("nap", 0.01))
        await current().await_signal("end")
        return [signal.result(), *(each for it in chains for each in it.result())]

    world.start()
    job = both.enqueue()
    world.until(lambda: job.info().waits_for == "signal")
    assert len(ran) == 6
    job.signal("go", "now")
    world.until(lambda: ("end", "waiting") in states(job))
    with pytest.raises(InvalidRequest, match="timed out"):
        job.signal("never")
    job.signal("end")
    assert job.result(WAIT_SECONDS) == ["now", "a0", "a1", "a2", "b0", "b1", "b2"]
    assert len(ran) == 6


def test_cancelling_a_parent_cancels_its_children_and_a_retry_starts_them_again_or_goes_back(world):
    @world.app.task
    def child() -> int:
        return current().wait("number", int)

    @world.app.task
    def parent() -> int:
        return sum(current().call_many("children", [child.later(), child.later()]))

    def children():
        world.until(lambda: job.info().waits_for == "jobs" and job.info().steps)
        return list(world.app.batch(job.info().steps[0].batch))

    world.start()
    job = parent.enqueue()
    first = children()
    assert job.cancel(force=True) == "cancelled"
    for each in first:
        world.until_state(each, "cancelled")
    job.retry()
    for each in first:
        world.until(lambda each=each: each.info().waits_for == "signal")
    first[0].signal("number", 1)
    first[1].cancel()
    with pytest.raises(JobFailed, match="is cancelled"):
        job.result(WAIT_SECONDS)
    world.until_state(job, "failed")
    job.retry(from_step="children")
    for each in children():
        assert each not in first
        each.signal("number", 21)
    assert job.result(WAIT_SECONDS) == 42


@pytest.mark.parametrize("real", ["cluster"], indirect=True)
def test_a_pool_stores_steps_in_the_cluster_of_its_worker(real, monkeypatch):
    task = bodies.in_pool(real.app, bodies.count, monkeypatch, retries=0)
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        monkeypatch.setenv("MILLPOND_BOOTSTRAP", f"127.0.0.1:{other.getsockname()[1]}")
        real.start(processes=1)
        job = task.enqueue("four")
        assert (job.result(WAIT_SECONDS), states(job)) == (4, [("count", "done")])
