"""A job without retries fails as lost only if a worker may have begun it."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from millpond._jobs.call import Options, call_of, decode_call
from millpond._jobs.status import JOB, remembered_ms
from millpond.tasks import App
from millpond.tasks._rules.attempts import AttemptOutcome, Attempts
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._working.failures import failures_of
from millpond.tasks.app import apps
from millpond.tasks.backends.memory import Clock, MemoryPort
from millpond.tasks.handling import attempt


class Shop:
    """One job, and the steps of its workers."""

    def __init__(self):
        self.app = App("shop")
        apps.discard(self.app)
        self.port = MemoryPort(Clock(1_800_000_000_000), None)
        self.jobs = Jobs(self.port)
        self.attempts = Attempts(self.jobs, "worker")
        self.runs = []

    async def enqueue(self, retries=0):
        task = self.app.task(name="pay", retries=retries)(lambda: None)
        self.call = call_of(task.info, b"{}", Options(), "job", self.port.now_ms())
        await self.jobs.send([self.call])

    def lose_prefetched(self):
        self.port.take().nack(0.0, "the worker was lost")

    async def begin(self):
        async def run(_task, job, _call):
            self.runs.append(job.attempt)
            return AttemptOutcome("done", started_ms=self.port.now_ms())

        lease, now_ms = self.port.take(), self.port.now_ms
        call = decode_call(lease.sent.value)
        return await attempt(self.app, self.attempts, call, lease, run=run, report=None, now_ms=now_ms)

    async def finish(self):
        ended = await self.begin()
        await self.attempts.finish([ended])
        return await self.jobs.read("job"), ended


@pytest.fixture
def shop():
    return Shop()


async def test_a_job_that_dead_workers_had_only_fetched_runs_as_its_first_attempt(shop):
    await shop.enqueue()
    shop.lose_prefetched()
    shop.lose_prefetched()
    status, ended = await shop.finish()
    assert (status.phase, status.attempts, shop.runs) == ("done", 1, [1])
    assert list(failures_of("shop", ended, ended.lease.attempt)) == []


@pytest.mark.parametrize("was_prefetched", [False, True])
async def test_a_job_that_has_begun_gets_no_second_attempt(shop, was_prefetched):
    await shop.enqueue()
    if was_prefetched:
        shop.lose_prefetched()
    (await shop.begin()).lease.nack(0.0, "the worker was lost")
    status, _ = await shop.finish()
    assert (status.errors[-1].type, status.attempts, shop.runs) == ("WorkerLost", 1, [1])


async def test_the_start_of_a_job_with_retries_costs_no_write(shop):
    await shop.enqueue(retries=1)
    await shop.begin()
    assert shop.port.stored(JOB + shop.call.id).value is None


async def test_a_job_whose_status_may_have_expired_does_not_run(shop):
    await shop.enqueue()
    shop.lose_prefetched()
    shop.port.clock.now_ms = remembered_ms(shop.call)
    await shop.finish()
    assert shop.runs == []


async def test_a_retried_job_does_not_run_again_if_its_worker_dies_after_storing_its_failure(shop):
    await shop.enqueue()
    failure = AttemptOutcome("error", error=("Error", "", ""), started_ms=shop.port.now_ms())
    await shop.attempts.finish([(await shop.begin())._replace(outcome=failure)])
    await shop.jobs.retry("job")
    retried = (await shop.begin())._replace(outcome=failure)
    with patch.object(Attempts, "_settle", side_effect=ConnectionError), pytest.raises(ConnectionError):
        await shop.attempts.finish([retried])
    retried.lease.nack(0.0, "the worker was lost")
    assert await shop.begin() is None
    assert ((await shop.jobs.inspect("job")).state, shop.runs) == ("failed", [1, 2])
