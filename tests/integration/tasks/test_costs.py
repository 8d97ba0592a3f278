"""Failures and backlogs cost what the answer costs. The tests count the calls of backends."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from millpond._transport.connection.channel import Link
from millpond._transport.connection.retry import Retry
from millpond._transport.producer import scheduling
from millpond.embedded import single_messages
from millpond.errors import BrokerNotReady
from millpond.receipts import Outcome
from millpond.tasks import App, Fail, JobFailed, JobFilter, TaskAdmin, session
from millpond.tasks._rules import listing
from millpond.tasks._rules.owner_client import call_in
from millpond.tasks.backends import cluster, directory
from millpond.tasks.backends.cluster import ClusterPort
from millpond.tasks.backends.directory import DirectoryPort
from millpond.wire.schedules import PARTITIONS
from tests.support.waiting import block_until, until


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


@pytest.mark.parametrize("options", [{}, {"order": "{number}"}])
async def test_jobs_that_await_a_retry_are_retried_in_bulk(
    client, millpond_cluster, millpond_topic, calls, options
):
    app = App(millpond_topic.replace("-", "_")[:30], bootstrap=millpond_cluster.bootstrap, timeout=30)
    outage = [True]

    @app.task(retries=[3600], **options)
    async def bill(number: int) -> int:
        if outage:
            raise OSError("the bank is down")
        return number

    batch = await bill.aenqueue_many(numbers(30))
    async with app.running(), TaskAdmin(client, app.name) as admin:

        async def all_retrying():
            return len(await admin.jobs(state="retrying")) == 30

        await until(all_retrying)
        outage.clear()
        calls.clear()
        assert await admin.change_matching("retry", JobFilter(state="retrying")) == 30
        assert calls["find"] == 0
        assert await batch.aresults(timeout=30) == list(range(30))
    await asyncio.to_thread(app.close)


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


async def test_scheduled_messages_are_cancelled_in_bulk_even_if_responses_are_lost(
    client, millpond_topic, monkeypatch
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
    assert await admin._cancel_scheduled(topic) == 150
    assert requests["Cancel"] <= 2 * PARTITIONS
    assert await admin.list_scheduled(topic) == []


@pytest.fixture
def decoded(monkeypatch):
    """Collects the messages that lists decode. Pages are small."""
    seen = []
    monkeypatch.setattr(listing, "call_in", lambda found: seen.append(found) or call_in(found))
    monkeypatch.setattr(cluster, "PAGE_MESSAGES", 10)
    monkeypatch.setattr(scheduling, "RECENT_EACH", 2)
    monkeypatch.setattr(directory, "SCHEDULED_PAGE", 10)
    monkeypatch.setattr(single_messages, "PAGE", 10)
    return seen


def let_clock_pass(milliseconds):
    until_ms = session.now_ms() + milliseconds
    block_until(lambda: session.now_ms() > until_ms)


@pytest.mark.parametrize("delay", [None, 3600])
def test_a_list_of_the_newest_jobs_does_not_read_the_backlog(real, decoded, delay):
    @real.app.task
    def mail(number: int) -> None: ...

    mail.using(delay=delay).enqueue_many(numbers(600))
    let_clock_pass(2 * listing.CLOCKS_DIFFER_MS)
    # Their delays are shorter, so they are not the last to be due.
    newest = mail.using(delay=delay and delay / 2).enqueue_many(numbers(50)).jobs[::-1]
    for app in (real.app, real.another()):  # in a directory, the second has to ask the holder
        decoded.clear()
        first = app.jobs(limit=20)
        second = app.jobs(limit=20, before=first[-1].id)
        assert [info.id for info in first + second] == [job.id for job in newest[:40]]
        assert len(decoded) < 250
    assert len(real.app.jobs(limit=1000)) == 650


@pytest.mark.parametrize("delay", [None, 3600])
def test_pages_have_each_job_once_whatever_the_clocks_of_callers_say(real, decoded, monkeypatch, delay):
    """A job from a clock that is behind stands at its enqueue time. None is newer than its message."""

    @real.app.task
    def mail(number: int) -> None: ...

    batches, now_ms = [], session.now_ms
    for skew_ms in (300_000, 0, -300_000, 0):
        with monkeypatch.context() as patch:
            patch.setattr(session, "now_ms", lambda skew_ms=skew_ms: now_ms() + skew_ms)
            batches.append({job.id for job in mail.using(delay=delay).enqueue_many(numbers(45)).jobs})
        let_clock_pass(2 * listing.CLOCKS_DIFFER_MS)
    listed = []
    while len(listed) <= 180 and (page := real.app.jobs(limit=20, before=listed[-1] if listed else None)):
        listed += [info.id for info in page]
    assert listed == [info.id for info in real.app.jobs(limit=1000)]
    ahead, right, behind, last = batches
    assert [set(listed[at : at + 45]) for at in range(0, len(listed), 45)] == [last, right, ahead, behind]


def test_a_listing_has_all_jobs_of_priorities_that_are_longer_than_a_page(real, monkeypatch):
    monkeypatch.setattr("millpond.tasks.backends.cluster.PAGE_MESSAGES", 10)

    @real.app.task
    def mail(number: int) -> None: ...

    enqueued = set()
    for priority in ("high", "normal", "high"):
        enqueued |= {job.id for job in mail.using(priority=priority).enqueue_many(numbers(60)).jobs}
    assert {info.id for info in real.app.jobs(limit=1000)} == enqueued


def test_a_list_finds_the_few_jobs_that_wait_among_finished_ones(real, decoded):
    @real.app.task(retries=[3600])
    async def mail(number: int) -> None:
        if number % 40 == 0:
            raise OSError

    batch = mail.enqueue_many(numbers(400))
    real.start()
    real.until(lambda: batch.counts()["done"] == 390 and len(real.app.jobs(state="retrying")) == 10)
    newest = [job.id for job in batch.jobs[::40][::-1]]
    assert [info.id for info in real.app.jobs(state="retrying", limit=7)] == newest[:7]


@pytest.mark.parametrize("real", ["cluster"], indirect=True)
def test_the_info_of_a_queued_job_asks_only_the_leaders_of_its_queue(real, monkeypatch):
    @real.app.task
    def mail() -> None: ...

    job = mail.enqueue()
    job.info()
    methods, usual = set(), Link.call

    def noting(link, service, method, *given, **options):
        methods.add(method)
        return usual(link, service, method, *given, **options)

    monkeypatch.setattr(Link, "call", noting)
    assert job.info().waits_for == "worker"
    assert {method.removesuffix("Each") for method in methods} == {"Find", "Describe"}


def redrive(world, job):
    """Redrive a dead letter as an operator does, without telling the job's owner."""

    async def work(jobs):
        port = jobs.port
        if isinstance(port, ClusterPort):
            topic = port.topic_of("default")
            return await port.client.admin.redrive(topic, topic, keys=[job.encode()])
        return port._holder.port._queue("default").redrive("tasks", keys=[job.encode()])

    assert world.app.session.call(work) == 1
