"""Failures and backlogs cost what the answer costs. The tests count the calls of backends."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from millpond._transport.connection.retry import Retry
from millpond._transport.producer import scheduling
from millpond.errors import BrokerNotReady
from millpond.receipts import Outcome
from millpond.tasks import Fail, JobFailed
from millpond.tasks._rules.owner_client import call_in
from millpond.tasks.backends.cluster import ClusterPort
from millpond.tasks.backends.directory import DirectoryPort
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond.wire.schedules import PARTITIONS


@pytest.fixture
def calls(monkeypatch):
    """Counts the calls of ports by method, and as `keys` the keys that they read."""
    counts = Counter()

    def counting(port, name):
        usual = getattr(port, name)

        def call(self, *given):
            counts[name] += 1
            counts["keys"] += len(given[0]) if name == "get" else 0
            return usual(self, *given)

        monkeypatch.setattr(port, name, call)

    for port in (ClusterPort, DirectoryPort):
        for name in ("find", "get", "unschedule"):
            counting(port, name)
    return counts


def numbers(count):
    return [(number,) for number in range(count)]


def failed_batch(world, count, outage):
    @world.app.task
    async def bill(number: int) -> int:
        if outage:
            raise Fail("the bank is down")
        return number

    batch = bill.enqueue_many(numbers(count), errors="collect")
    world.app.run(burst=True)
    return batch


def test_a_worker_fails_jobs_without_searching_and_they_are_listed_immediately(real, calls):
    batch = failed_batch(real, 60, [True])
    assert calls["find"] == 0
    assert {info.id for info in real.app.jobs(state="failed")} == {job.id for job in batch.jobs}
    assert batch.counts()["failed"] == 60


async def test_a_dead_letter_is_listed_and_redriven_as_soon_as_its_rejection_is_stored(
    client, millpond_topic
):
    """Rule Q9. The first letter is late, since it has to create its topic."""
    topic, admin = millpond_topic, client.admin
    await admin.create_topic(topic, partitions=2)
    async with client.producer() as producer:
        await producer.send_many(topic, [b"v"] * 3)

    async def reject():
        (message,) = await client.receipts.receive(topic, "g", 1, wait=30.0)
        assert await client.receipts.settle([Outcome(message.receipt, "reject")]) == [None]

    await reject()
    assert len((await admin.scan_queue(topic, "g", state="dead")).items) == 1
    await reject()
    assert len(await admin.peek(topic, "g", state="dead")) == 2
    await reject()
    assert await admin.redrive(topic, "g") == 3


def test_results_reads_failures_in_bulk_and_waits_for_redriven_jobs(real, calls):
    outage = [True]
    batch = failed_batch(real, 200, outage)
    outage.clear()
    redriven = [3, 77, 199]
    for number in redriven:
        redrive(real, batch.jobs[number].id)
    with pytest.raises(TimeoutError):
        batch.results(timeout=0.3)

    real.app.run(burst=True)
    redrive(real, batch.jobs[5].id)
    real.start()
    calls.clear()
    results = batch.results(timeout=30)
    assert [it for it in results if not isinstance(it, JobFailed)] == [3, 5, 77, 199]
    assert calls["find"] < 10
    assert calls["keys"] < 3 * 200


def test_results_reads_each_cancelled_job_once(real, calls):
    @real.app.task
    def bill(number: int) -> None: ...

    batch = bill.enqueue_many(numbers(100), errors="collect")
    batch.cancel()
    calls.clear()
    assert all(isinstance(it, JobFailed) for it in batch.results(timeout=30))
    assert calls["keys"] == 100


def test_a_delayed_batch_is_cancelled_in_bulk(real, calls):
    @real.app.task
    def bill(number: int) -> None: ...

    other = bill.using(delay=3600).enqueue(0)
    batch = bill.using(delay=3600).enqueue_many(numbers(100))
    calls.clear()
    batch.cancel()
    assert (calls["unschedule"], calls["find"], batch.counts()["cancelled"]) == (0, 0, 100)
    left = real.app.session.call(lambda jobs: jobs.port.peek("default", "scheduled", 200))
    assert [call_in(found).id for found in left] == [other.id]


@pytest.mark.parametrize("is_upgraded", [True, False])
async def test_scheduled_messages_are_cancelled_in_bulk_even_if_responses_are_lost(
    client, millpond_topic, monkeypatch, is_upgraded
):
    topic, admin = millpond_topic, client.admin
    await admin.create_topic(topic)
    async with client.producer() as producer:
        names = [None, *map(str, range(149))]
        await asyncio.gather(*(producer.schedule(topic, b"v", delay=3600, id=name) for name in names))
    requests, usual = Counter(), Retry.call

    async def losing(retry, broker, service, method, request):
        response = await usual(retry, broker, service, method, request)
        requests[method] += 1
        if method == "Cancel" and not request.repeated:
            raise BrokerNotReady(reason="the response was lost")
        return response

    monkeypatch.setattr(Retry, "call", losing)
    if not is_upgraded:
        monkeypatch.setattr(scheduling, "BULK_CANCEL_LEVEL", FEATURE_LEVEL + 1)
    assert await admin._cancel_scheduled(topic) == 150
    assert requests["Cancel"] <= 2 * PARTITIONS if is_upgraded else requests["Cancel"] == 2 * 150
    assert await admin.list_scheduled(topic) == []


def redrive(world, job):
    """Redrive a dead letter as an operator does, without telling the job's owner."""

    async def work(jobs):
        port = jobs.port
        if isinstance(port, ClusterPort):
            topic = port._topic("default")
            return await port._client.admin.redrive(topic, topic, key=job.encode())
        return port._holder.port._queue("default").redrive("tasks", key=job.encode())

    assert world.app.session.call(work) == 1
