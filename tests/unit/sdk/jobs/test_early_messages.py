"""The messages that jobs get before their turn (rule J30)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from millpond._jobs.call import NULL, TaskCall, decode_call
from millpond._jobs.outcomes import ReportedOutcome
from millpond._jobs.owner.commands import (
    Admitted,
    Begin,
    Cancel,
    Delivery,
    Enqueue,
    Finish,
    Later,
    SetPaused,
    Unknown,
)
from millpond._jobs.owner.ordering import EARLY_MESSAGES_MAX, EARLY_MS
from millpond._jobs.ownership import Request
from millpond._jobs.status import JOB, View, status_in
from millpond.tasks.backends.memory import Clock, MemoryPort


class Fifo:
    """Jobs named "0", "1" and so on, of which the first is done and has asked for early messages."""

    def __init__(self, tasks="aaaa", wanted=8):
        self.clock = Clock(1_800_000_000_000)
        self.port = MemoryPort(self.clock, None)
        self.owner = self.port.owner
        for job, task in enumerate(tasks):
            call = TaskCall(str(job), task, "q", NULL, self.clock.now_ms, 10**8, order="value")
            self.owner.ask(Enqueue(call.id, call, Request(call.id)))
        self.finish("0", wanted)

    def messages(self):
        return [message for message in self.port.messages.values() if message.place == "ready"]

    def queued(self):
        return [decode_call(message.sent.value).id for message in self.messages()]

    def delivery(self, job):
        message = self.messages()[self.queued().index(job)]
        return Delivery(job, decode_call(message.sent.value), 1)

    def begin(self, job):
        return self.owner.decide(Begin(job, self.delivery(job)))

    def finish(self, job, wanted=8):
        assert isinstance(self.begin(job), Admitted)
        delivery = self.delivery(job)
        self.messages()[self.queued().index(job)].place = "settled"
        outcome = ReportedOutcome("done", self.clock.now_ms, started_ms=self.clock.now_ms)
        self.owner.ask(Finish(job, delivery, outcome, wanted))

    def status(self, job):
        return status_in(self.owner.keys.get(JOB + job))

    def let_early_messages_expire(self):
        self.clock.now_ms += EARLY_MS
        self.owner.catch_up()


def test_a_job_begins_with_its_early_message_only_in_its_turn():
    fifo = Fifo()
    assert fifo.queued() == ["1", "2", "3"]
    assert fifo.begin("2") == Later()
    assert View(fifo.status("2")).is_waiting
    fifo.finish("1")
    assert (fifo.queued(), fifo.begin("3")) == (["2", "3"], Later())
    fifo.finish("2")
    fifo.finish("3")
    assert len(fifo.port.messages) == 4


@pytest.mark.parametrize(
    ("tasks", "wanted", "count"),
    [("aaaa", 0, 1), ("aaaa", -1, 1), ("aaaa", 2, 2), ("aaaba", 8, 2), ("a" * 20, 10**6, EARLY_MESSAGES_MAX)],
)
def test_only_the_next_few_jobs_of_the_same_task_get_early_messages(tasks, wanted, count):
    assert Fifo(tasks, wanted).queued() == [str(job) for job in range(1, 1 + count)]


def test_unused_early_messages_leave_their_queue_and_the_first_job_gets_another():
    fifo = Fifo()
    late = fifo.delivery("1")
    fifo.let_early_messages_expire()
    assert fifo.queued() == ["1"]
    assert fifo.owner.decide(Begin("1", late)) == Unknown()
    fifo.finish("1", 0)
    assert fifo.queued() == ["2"]


def test_a_purge_of_early_messages_loses_no_job():
    fifo = Fifo()
    for message in fifo.messages():
        message.place = "settled"
    fifo.let_early_messages_expire()
    for job in "123":
        fifo.finish(job, 0)


def test_a_worker_that_dies_with_an_early_message_costs_its_job_no_attempt():
    fifo = Fifo()
    assert fifo.owner.decide(Begin("1", replace(fifo.delivery("1"), attempt=2))) == Unknown()
    assert fifo.owner.decide(Begin("1", fifo.delivery("1"), stores_start=True)) == Unknown()
    fifo.let_early_messages_expire()
    fifo.finish("1")
    assert fifo.status("1").attempts == 1


def test_a_paused_value_starts_no_job_with_an_early_message():
    fifo = Fifo()
    fifo.owner.ask(SetPaused("value", "label"))
    assert fifo.begin("1") == Later()
    fifo.let_early_messages_expire()
    assert fifo.queued() == []
    fifo.owner.ask(SetPaused("value", None))
    fifo.finish("1")


def test_a_cancelled_job_takes_its_early_message_along():
    fifo = Fifo()
    fifo.owner.ask(Cancel("2"))
    assert fifo.queued() == ["1", "3"]
    fifo.finish("1")
    fifo.finish("3")
