"""The output of jobs on real backends, where it is written in the background."""

from __future__ import annotations

import asyncio
import threading

import pytest

from millpond.errors import StorageFull
from millpond.tasks import current
from millpond.tasks._rules.passes import Pass
from millpond.tasks._steps.sending import emitting
from millpond.tasks._steps.sending.emitting import UNSTORED_BYTES_MAX
from tests.support.output import RESTART, shown, stream_of
from tests.support.waiting import WAIT_SECONDS


@pytest.mark.everyday
def test_a_reader_gets_each_item_while_the_job_runs_and_a_mark_at_its_retry(real):
    has_read = threading.Semaphore(0)

    @real.app.task(retries=[0])
    def answer() -> str:
        for word in ("one", "two", "x" * 2000, "y" * 100_000):
            current().emit(word)
            assert has_read.acquire(timeout=WAIT_SECONDS)
        if current().attempt == 1:
            raise OSError
        return "done"

    real.start()
    job = answer.enqueue()
    items = []
    for item in real.another().job(job.id).output(timeout=WAIT_SECONDS):
        items.append(item)
        if not item.is_restart:
            has_read.release()
    words = ["one", "two", "x" * 2000, "y" * 100_000]
    assert stream_of(items) == [*words, RESTART, *words]
    assert list(job.output()) == items
    assert job.result() == "done"


async def test_coroutines_stream_side_by_side_and_their_items_share_writes(real, monkeypatch):
    writes = []
    send_lines = Pass._send_lines

    def counting(rules, jobs):
        writes.append(len(rules.output.unsent))
        return send_lines(rules, jobs)

    @real.app.task
    async def answer() -> None:
        await current().await_signal("go")
        for number in range(500):
            current().emit(number)
            await asyncio.sleep(0)

    async def read(job):
        output = job.output(timeout=WAIT_SECONDS)
        first = asyncio.ensure_future(anext(output))
        await job.asignal("go")
        return shown([await first, *[item async for item in output]])

    monkeypatch.setattr(Pass, "_send_lines", counting)
    await asyncio.to_thread(real.start)
    jobs = [await answer.aenqueue() for _ in range(5)]
    assert await asyncio.gather(*map(read, jobs)) == [list(range(500))] * 5
    assert len(writes) < 250


def test_a_thread_that_emits_too_fast_waits_for_the_writes(real):
    @real.app.task
    def answer() -> int:
        most = 0
        for _ in range(300):
            current().emit("x" * 10_000)
            most = max(most, len(current().stepper.rules.output.events))
        return most

    real.start()
    job = answer.enqueue()
    assert len(list(job.output(timeout=WAIT_SECONDS))) == 300
    assert job.result() <= UNSTORED_BYTES_MAX // 10_000 + 1


@pytest.mark.parametrize("real", ["directory"], indirect=True)
def test_a_job_whose_output_finds_no_space_gives_its_slot_to_others_and_loses_no_retry(real, monkeypatch):
    has_space = threading.Event()
    send_lines = Pass._send_lines

    async def refuse(self, jobs):
        if not has_space.is_set():
            raise StorageFull(path="follow-ups")
        await send_lines(self, jobs)

    monkeypatch.setattr(Pass, "_send_lines", refuse)
    monkeypatch.setattr(emitting, "SPACE_WAIT_MS", 500)
    monkeypatch.setattr(emitting, "PUT_BACK_SECONDS", (0.2, 0.3))
    monkeypatch.setattr("millpond.tasks._steps.stepper.AGAIN_SECONDS", 0.05)
    streaming = real.app.task(name="answer", retries=0)(lambda: current().emit("word")).enqueue()
    freeing = real.app.task(name="tidy")(lambda: None)
    worker = real.start(concurrency=1)
    real.until(lambda: any("output cannot be stored" in problem for problem in worker.troubles()))
    freeing.enqueue().result(WAIT_SECONDS)
    has_space.set()
    assert stream_of(streaming.output()) == ["word"]
    assert streaming.info().state == "done"
    real.until(lambda: not worker.troubles())
