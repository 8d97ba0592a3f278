"""Batches with ids, and continuations whose batch cannot be completed."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from millpond._jobs.call import Options
from millpond.errors import InvalidRequest, OperationTimeout
from millpond.tasks import Bound, JobFailed, Prepared, UnknownJob, current
from millpond.tasks._rules import batches
from millpond.tasks._rules.jobs import Jobs

in_memory = pytest.mark.parametrize("world", ["memory"], indirect=True)
FIVE = [(number,) for number in range(5)]


def shop(world, **options):
    ran = []

    @world.app.task(**options)
    def bill(number: int) -> int:
        ran.append(number)
        return number

    @world.app.task
    def report() -> int:
        ran.append(99)
        return sum(current().batch().results(30))

    return bill, report.later(), ran


def enqueue_in_part(bound, then):
    async def cut_off(self, calls, usual=Jobs.enqueue_many, **options):
        found = await usual(self, calls, **options)
        if b"2" in bytes(calls[0].arguments):
            raise OperationTimeout(what="a send", timeout=4)
        return found

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(batches, "TOGETHER", 2)
        patch.setattr(Jobs, "enqueue_many", cut_off)
        with pytest.raises(OperationTimeout):
            bound.enqueue_many(FIVE, then=then)


def let_pass(world, **step):
    for _ in range(8):
        world.memory.advance(**step)
        world.memory.drain()


@pytest.mark.parametrize("unique", [False, True])
def test_a_batch_with_an_id_runs_once_however_often_it_is_enqueued(world, unique):
    bill, then, ran = shop(world, unique=unique)
    named = bill.using(id="january")
    enqueue_in_part(named, then)
    with pytest.raises(InvalidRequest, match="other jobs"):
        named.enqueue_many(FIVE[1:], then=then)
    batch = named.enqueue_many(FIVE, then=then)
    world.start()
    assert (batch.id, batch.then.result(30)) == ("january", 10)
    again = named.enqueue_many(FIVE, then=then)
    assert (again.is_new, again.results(30), again.then.result(30)) == (False, [0, 1, 2, 3, 4], 10)
    assert sorted(ran) == [0, 1, 2, 3, 4, 99]


@pytest.mark.parametrize("has_then", [False, True])
def test_another_process_looks_a_batch_up_and_cancels_its_own_jobs(world, has_then):
    bill, then, ran = shop(world, unique=True)
    before = bill.enqueue(3)
    batch = bill.enqueue_many(FIVE, then=then if has_then else None, errors="collect")
    found = (world.app if world.memory else world.another()).batch(batch.id)
    assert [job.id for job in found] == [job.id for job in batch]
    assert found.counts()["unfinished"] == 5
    found.cancel()
    world.start()
    assert before.result(30) == 3
    assert {state: count for state, count in batch.counts().items() if count} == {"cancelled": 4, "done": 1}
    assert (ran, found.then and found.then.info().state) == ([3], "cancelled" if has_then else None)
    with pytest.raises(UnknownJob):
        world.app.batch("february")


@in_memory
def test_then_expires_if_the_caller_has_died_and_a_repeat_revives_it(world):
    bill, then, ran = shop(world, keep=1)
    enqueue_in_part(bill.using(id="january"), then)
    told = []
    world.app.on_failure(told.append)
    let_pass(world, seconds=20)
    assert [(it.type, it.is_final) for it in told] == [("BatchIncomplete", True)]
    info = world.app.batch("january").then.info()
    assert (info.state, info.errors[0].type) == ("expired", "BatchIncomplete")
    let_pass(world, days=1)
    assert bill.using(id="january").enqueue_many(FIVE, then=then).then.result() == 10
    assert ran == [0, 1, 2, 3, 4, 99]


@in_memory
@pytest.mark.parametrize("is_found", [False, True])
@pytest.mark.parametrize("is_retried", [False, True])
def test_then_waits_a_month_for_a_retry_and_expires_after_that(world, is_found, is_retried):
    bill, then, ran = shop(world, unique=True, keep=1)
    if is_found:
        bill.enqueue(1)
    batch = bill.enqueue_many(FIVE, then=then)
    batch.jobs[1].cancel()
    let_pass(world, days=3.7)
    if is_retried:
        batch.jobs[1].retry()
        assert batch.then.result() == 10
    else:
        with pytest.raises(JobFailed, match="expired"):
            batch.then.result(86_400)
        assert 99 not in ran


@in_memory
@pytest.mark.parametrize("calls", [FIVE, []])
def test_a_batch_that_an_outbox_relays_again_days_later_runs_once(world, calls):
    bill, then, ran = shop(world)
    for _ in range(5):
        rows = []
        outbox = SimpleNamespace(
            is_outbox=True, add=lambda jobs, rows=rows: rows.extend(map(bytes, jobs.prepared))
        )
        Bound(bill, Options(id="january"), outbox).enqueue_many(calls, then=then)
        for row in reversed(rows):
            world.app.send(Prepared.from_bytes(row))
        let_pass(world, days=2)
    assert sorted(ran) == [*range(len(calls)), 99]


@in_memory
def test_purged_jobs_count_as_expired(world):
    batch = shop(world)[0].using(id="january").enqueue_many(FIVE)
    for message in world.app.session.port.messages.values():
        message.place = "settled"
    assert batch.counts()["expired"] == 5


@pytest.mark.parametrize("batch_id", [None, "january"])
def test_waiting_jobs_of_a_batch_are_cancelled_together(world, batch_id, monkeypatch):
    monkeypatch.setattr("millpond.tasks.backends.cluster.PAGE_MESSAGES", 3)
    bill, _, ran = shop(world)
    others = bill.enqueue_many(FIVE)
    batch = bill.using(id=batch_id).enqueue_many([(7,)] * 60)
    monkeypatch.setattr(Jobs, "cancel", None)
    batch.cancel()
    assert batch.counts()["cancelled"] == 60
    world.start()
    assert others.results(30) == sorted(ran)


@in_memory
def test_other_jobs_under_the_id_of_a_batch_are_not_dropped_in_silence(world):
    named = shop(world)[0].using(id="january")
    named.enqueue_many(FIVE)
    assert not named.enqueue_many(FIVE).is_new
    with pytest.raises(InvalidRequest):
        named.enqueue_many(FIVE[1:])
    assert len(named.using(keep_existing=True).enqueue_many(FIVE[1:])) == 5
    with pytest.raises(InvalidRequest, match="bill"):
        world.app.task(lambda number: number).using(id="january").enqueue_many(FIVE)
