"""The owner of jobs on an event loop, in memory, with commits that wait and produce requests that fail."""

from __future__ import annotations

import asyncio
import time

import pytest

from millpond._jobs import host as job_owner
from millpond._jobs.call import Options, TaskInfo, call_of
from millpond._jobs.host import JobOwner
from millpond._jobs.owner.commands import Accepted, Cancel, CountJobs, Enqueue, Later, Refused, _Command
from millpond._jobs.ownership import Request
from millpond._jobs.selection import Selection
from millpond._jobs.status import JOB, View, status_in
from millpond.errors import BrokerNotReady, InvalidRequest, QueueFull, StorageFailed
from millpond.tasks._steps.concurrency.turns import let_others_run
from millpond.tasks.backends._memory_owner import MemoryKeys, MemoryOwner
from millpond.tasks.backends.memory import Clock, MemoryPort
from millpond.wire.errors import Outcome
from tests.support.waiting import until


class Host(MemoryOwner):
    """Gives a `JobOwner` the memory backend's queues, and keys of its own."""

    def __init__(self):
        self.port = MemoryPort(Clock(0), None)
        super().__init__(self.port)
        self.keys, self.new_id = MemoryKeys(self.port), self.port.new_id
        self.commit = asyncio.get_running_loop().create_future()
        self.produced, self.errors = [], {}
        self.owner = JobOwner(self)

    def now_ms(self):
        return round(time.time() * 1000)

    async def apply(self, change):
        for write in change(self.keys):
            self.keys.write(write)
        return self.commit

    async def produce(self, request):
        self.produced.append(request.message.key)
        if (error := self.errors.pop(request.message.lane, None)) is not None:
            raise error
        return await super().produce(request)

    def enqueue(self, job, queue="default", **options):
        call = call_of(TaskInfo(name="task", queue=queue, keep=60), b"{}", Options(), job, self.now_ms())
        return asyncio.ensure_future(
            self.owner.ask([Enqueue(job, call, Request(job, is_named=True, **options))])
        )

    def status(self, job):
        return status_in(self.keys.get(JOB + job))


@pytest.fixture
async def host(monkeypatch):
    monkeypatch.setattr(job_owner, "AGAIN_MS", 10)
    yield (made := Host())
    await made.owner.stop(BrokerNotReady(reason="the test is over"))


async def test_nothing_is_produced_or_answered_before_the_commit(host):
    """Rule J2."""
    asking = host.enqueue("job")
    await until(lambda: host.status("job"))
    assert (host.produced, asking.done()) == ([], False)
    host.commit.set_result(None)
    assert await asking == [Accepted("job", is_new=True)]
    assert host.produced == [host.status("job").call.token]


async def test_a_job_that_its_queue_cannot_reject_is_accepted_with_its_record(host):
    """Rule J3."""
    host.keys.may_reject = lambda _call: False
    host.produce = lambda _: asyncio.Event().wait()
    asking = host.enqueue("job")
    await until(lambda: host.status("job"))
    assert not asking.done()
    host.commit.set_result(None)
    assert await asking == [Accepted("job", is_new=True)]
    assert View(host.status("job")).state == "queued"
    assert not host.status("job").is_tentative


async def test_a_job_that_is_cancelled_before_its_message_arrives_leaves_no_message(host):
    """Rule J3."""
    host.keys.may_reject = lambda _call: False
    host.commit.set_result(None)
    produce, may_arrive = host.produce, asyncio.Event()

    async def produce_later(request):
        await may_arrive.wait()
        return await produce(request)

    host.produce = produce_later
    await host.enqueue("job")
    cancelling = asyncio.ensure_future(host.owner.ask([Cancel("job")]))
    await until(lambda: host.status("job").is_final)
    may_arrive.set()
    await cancelling
    assert [message.place for message in host.port.messages.values()] == ["settled"]


async def test_a_produce_request_whose_outcome_is_unknown_is_repeated_with_a_new_token(host):
    """Rule J3."""
    host.commit.set_result(None)
    host.errors["default"] = BrokerNotReady(reason="no answer", outcome=Outcome.UNKNOWN)
    await host.enqueue("job")
    first, second = host.produced
    assert first != second == host.status("job").call.token


async def test_the_next_owner_produces_a_new_token_without_a_command(host):
    """Rules J2 and J3."""
    asking = host.enqueue("job")
    token = (await until(lambda: host.status("job"))).owned.token
    await host.owner.stop(BrokerNotReady(reason="another broker leads"))
    with pytest.raises(BrokerNotReady):
        await asking
    host.commit.set_result(None)
    host.owner = JobOwner(host)
    host.owner.start_timers()
    await until(lambda: host.status("job").phase == "open")
    assert [token] != host.produced == [host.status("job").call.token]


async def test_an_outcome_for_which_nobody_waits_shares_the_next_change(host, monkeypatch):
    """Rule J2."""
    monkeypatch.setattr(job_owner, "RECEIPT_SECONDS", 3600)
    host.commit.set_result(None)
    await host.enqueue("first", passes_depth=True)
    await until(lambda: host.produced)
    await let_others_run()
    assert host.status("first").is_to_be_produced
    monkeypatch.setattr(job_owner, "RECEIPT_SECONDS", 0.01)
    await host.enqueue("last", passes_depth=True)
    assert host.status("first").has_message
    await until(lambda: host.status("last").has_message)
    assert len(host.produced) == 2


async def test_commands_that_wait_together_all_get_an_answer_in_time(host, monkeypatch):
    monkeypatch.setattr(job_owner, "LATER_SECONDS", 0.05)
    host.commit.set_result(None)
    host.produce = lambda _: asyncio.Event().wait()
    asking = asyncio.gather(*map(host.enqueue, "aab"))
    await until(asking.done)
    assert asking.result() == [[Later()]] * 3


async def test_a_full_queue_refuses_its_own_new_job_and_leaves_no_record(host):
    host.commit.set_result(None)
    host.errors["full"] = QueueFull(topic="full", group="full", depth=1, room=0)
    (refused,), (accepted,) = await asyncio.gather(host.enqueue("one", "full"), host.enqueue("two"))
    assert isinstance(refused, Refused)
    assert isinstance(refused.error, QueueFull)
    assert (host.status("one"), accepted) == (None, Accepted("two", is_new=True))


async def test_commands_beyond_the_bound_are_told_and_the_others_go_on(host, monkeypatch):
    monkeypatch.setattr(job_owner, "INPUTS_MAX", 2)
    host.commit.set_result(None)
    *taken, refused = await asyncio.gather(*map(host.enqueue, "abc"), return_exceptions=True)
    assert taken == [[Accepted(job, is_new=True)] for job in "ab"]
    assert isinstance(refused, BrokerNotReady)


async def test_jobs_beyond_the_bound_of_effects_stay_due(host, monkeypatch):
    monkeypatch.setattr(job_owner, "BUSY_MAX", 2)
    host.commit.set_result(None)
    host.owner.start_timers()
    await asyncio.gather(*map(host.enqueue, "abcde"))
    await until(lambda: len(host.produced) == 5)
    assert sorted(host.produced) == sorted(host.status(job).call.token for job in "abcde")


async def test_checks_start_over_while_new_jobs_keep_coming(host, monkeypatch):
    """Rule J7."""
    for name, value in (("FIRST_CHECKS", (1, 0.0)), ("CHECK_SECONDS", 0.0), ("ROUND_SECONDS", 0.0)):
        monkeypatch.setattr(job_owner, name, value)
    host.commit.set_result(None)
    await host.enqueue("first")
    find, purged = host.find, host.port.take()

    async def find_and_enqueue(message):
        found = await find(message)
        purged.place = "settled"
        await host.enqueue(host.new_id())
        return found

    host.find = find_and_enqueue
    host.owner.start_timers()
    await until(lambda: host.status("first").phase == "expired")


async def test_a_fault_with_one_command_holds_up_no_other(host, caplog):
    host.commit.set_result(None)
    with pytest.raises(InvalidRequest, match="KeyError"):
        await host.owner.ask([_Command("job")])
    assert await host.enqueue("job") == [Accepted("job", is_new=True)]
    assert "cannot decide" in caplog.text


async def test_an_effect_is_repeated_although_the_clock_is_set_back(host):
    host.commit.set_result(None)
    produce, now_ms = host.produce, host.now_ms

    async def fails_twice(message):
        if len(host.produced) < 2:  # the second try is one of the timer, which has postponed the record
            host.errors["default"] = BrokerNotReady(reason="no leader", outcome=Outcome.NOT_WRITTEN)
            host.now_ms = (lambda: now_ms() - 3_600_000) if host.produced else now_ms
        return await produce(message)

    host.produce, asking = fails_twice, host.enqueue("job")
    host.owner.start_timers()
    await until(lambda: len(host.produced) == 3)
    assert await asking == [Accepted("job", is_new=True)]


async def test_a_catalog_is_made_for_the_first_count_and_then_follows_the_log(host, monkeypatch):
    """Rule J10."""
    monkeypatch.setattr(job_owner, "CATALOG_SECONDS", 0.01)
    host.commit.set_result(None)
    host.owner.start_timers()
    await host.enqueue("first")
    assert host.keys.index.catalog is None
    await host.owner.ask([CountJobs("any", Selection(("done",)))])
    await host.enqueue("second")
    await until(lambda: host.keys.index.catalog.end == host.keys.version)


async def test_a_damaged_log_is_not_reported_as_a_fault_of_the_owner(host, monkeypatch, caplog):
    reads = []

    def read_damaged_log(change):
        reads.append(change)
        raise StorageFailed(path="log", reason="checksum", outcome=Outcome.NOT_WRITTEN)

    monkeypatch.setattr(job_owner, "CATALOG_SECONDS", 0.01)
    monkeypatch.setattr(job_owner, "current_catalog", read_damaged_log)
    host.commit.set_result(None)
    host.owner.start_timers()
    await host.owner.ask([CountJobs("any", Selection(("done",)))])
    await until(lambda: len(reads) > 1)
    assert "cannot decide" not in caplog.text
