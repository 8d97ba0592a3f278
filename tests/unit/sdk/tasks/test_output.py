"""What readers get of a job's output, with the fixture's clock (rule J15)."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

import pytest
from msgspec import Raw

from millpond._jobs.owner import output as owners_output
from millpond._jobs.owner.commands import Delivery, Emit, Overtaken
from millpond.errors import (
    InvalidRecord,
    InvalidRequest,
    OperationTimeout,
    RecordTooLarge,
    StorageFull,
    TooManyKeys,
)
from millpond.tasks import App, Fail, JobCancelled, JobFailed, Snooze, UnknownJob, current
from millpond.tasks._rules import output_writing as writing
from millpond.tasks._rules.owner_client import ask
from tests.support.output import RESTART, shown, stream_of


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


def emit(*items):
    for item in items:
        current().emit(item)


def output_keys(app):
    port = app.session.port
    names = [key for key in port.owner.keys.names() if key.startswith(("output:", "lines:"))]
    return [key for key in names if port.stored(key).value]


def test_a_reader_gets_json_values_from_the_start_or_after_any_cursor(app):
    @dataclass
    class Word:
        text: str

    @app.task
    def answer() -> None:
        emit("a\n", None, Word("é"), [1], *["x" * 300] * 30)

    job = answer.enqueue()
    output = job.output()
    items = list(output)
    assert [item.value for item in items[:4]] == ["a\n", None, {"text": "é"}, [1]]
    assert (len(items), output.state) == (34, "done")
    for at, item in enumerate(items):
        assert list(app.job(job.id).output(after=item.cursor)) == items[at + 1 :]


def test_a_retry_withdraws_the_last_attempt_also_if_it_emits_nothing(app):
    @app.task(retries=[1, 1])
    def answer() -> None:
        if current().attempt < 3:
            emit(current().attempt)
            raise OSError

    items = list(answer.enqueue().output())
    assert stream_of(items) == [1, RESTART, 2, RESTART]
    assert shown(items) == []


def test_later_passes_emit_nothing_again_even_if_the_items_differ(app):
    numbers = count()

    @app.task
    def order() -> None:
        emit(f"start {next(numbers)}")
        current().step("first", emit, "a", "b")
        emit("same", "same")
        current().sleep("nap", 86400)
        emit("same")
        current().sleep("another", 60)
        emit("end")

    assert stream_of(order.enqueue().output()) == ["start 0", "a", "b", "same", "same", "same", "end"]


@pytest.mark.parametrize("retries", [None, [1]])
def test_a_step_that_runs_again_withdraws_only_its_own_items(app, retries):
    tries = count(1)

    def flaky():
        number = next(tries)
        emit(f"try {number}")
        if number == 1:
            raise OSError

    @app.task(retries=[1])
    def order() -> None:
        current().step("first", emit, "a")
        emit("between")
        current().using(retries=retries).step("second", flaky)

    items = list(order.enqueue().output())
    assert stream_of(items) == ["a", "between", "try 1", RESTART, "try 2"]
    assert shown(items) == ["a", "between", "try 2"]


def test_branches_emit_between_their_waits_once_and_without_a_mark(app):
    async def branch(number):
        emit(f"begin {number}")
        await current().asleep(f"nap {number}", 100 * number)
        emit("tick")

    @app.task
    async def order() -> None:
        emit("start")
        await asyncio.gather(*map(branch, (1, 2, 3)))
        emit("end")

    expected = ["start", "begin 1", "begin 2", "begin 3", "tick", "tick", "tick", "end"]
    assert stream_of(order.enqueue().output()) == expected


def test_a_pass_that_unwinds_emits_nothing(app):
    @app.task
    def order() -> None:
        try:
            current().sleep("nap", 60)
        finally:
            emit("bye")

    assert stream_of(order.enqueue().output()) == ["bye"]


def test_a_thread_of_a_step_emits_for_that_step(app):
    def in_thread(job, item):
        thread = threading.Thread(target=job.emit, args=(item,))
        thread.start()
        thread.join()

    @app.task(retries=[1])
    def order() -> None:
        current().step("first", in_thread, current(), "the")
        if current().attempt == 1:
            raise OSError
        current().step("second", in_thread, current(), "the")

    assert stream_of(order.enqueue().output()) == ["the", "the"]


def test_a_retry_from_a_step_withdraws_it_and_all_later_ones_and_a_new_run_nothing(app):
    has_failed = []

    @app.task
    def order(run: int) -> None:
        current().step("first", emit, f"first {run}")
        current().step("second", emit, f"second {run}")
        if run == 1:
            current().continue_as(order.later(2))
        if not has_failed:
            has_failed.append(True)
            raise Fail

    job = order.enqueue(1)
    output = job.output()
    before = list(output)
    assert output.state == "failed"
    job.retry(from_step="second")
    after = list(job.output(after=before[-1].cursor))
    assert stream_of(after) == [RESTART, "second 2"]
    assert shown(before + after) == ["first 1", "second 1", "first 2", "second 2"]


def test_a_reader_ends_at_every_final_state_and_goes_on_after_a_timeout(app, millpond_tasks):
    @app.task
    def chat() -> None:
        emit("question")
        emit(current().wait("answer"))

    cancelled, expired = chat.enqueue(), chat.using(delay=5, ttl=1).enqueue()
    output = cancelled.output(timeout=1)
    assert next(output).value == "question"
    with pytest.raises(OperationTimeout, match="the next item"):
        next(output)
    cancelled.cancel()
    assert (list(output), output.state) == ([], "cancelled")
    millpond_tasks.advance(60)
    output = expired.output()
    assert (list(output), output.state) == ([], "expired")


@pytest.mark.parametrize(("size", "most_keys"), [(10_000, 0), (300_000, 2), (3_000_000, 12)])
def test_an_output_takes_few_keys_and_goes_with_its_job(app, millpond_tasks, size, most_keys):
    while_running = []

    @app.task(keep=7200)
    def answer() -> None:
        for _ in range(size // 1000):
            emit("x" * 1000)
            while_running.append(len(output_keys(app)))

    job = answer.enqueue()
    items = list(job.output())
    assert len(items) == size // 1000
    assert len(output_keys(app)) <= most_keys
    assert max(while_running) <= most_keys + 10
    millpond_tasks.advance(7300)
    millpond_tasks.drain()
    assert not output_keys(app)
    with pytest.raises(UnknownJob):
        list(job.output(after=items[0].cursor))


def test_a_nearly_full_partition_gives_chunks_no_keys_and_only_a_large_output_fails(app):
    def check_room(share=1.0):
        if share < 1:
            raise TooManyKeys(topic="state", partition=0, limit=1)

    @app.task(retries=0)
    def answer(size: int) -> None:
        emit(*["x" * 1000] * (size // 1000))

    app.session.port.owner.keys.check_room = check_room
    small, large = answer.enqueue(50_000), answer.enqueue(100_000)
    assert len(list(small.output())) == 50
    with pytest.raises(JobFailed, match="TooManyKeys"):
        large.result()


def test_a_cursor_of_another_output_is_refused(app, millpond_tasks):
    @app.task
    def answer(words: int) -> None:
        emit(*["the"] * words)
        current().wait("end")

    long, short, silent = answer.enqueue(5), answer.enqueue(2), answer.enqueue(0)
    output = long.output()
    items = [next(output) for _ in range(5)]
    for job in (short, silent):
        for item in (items[0], items[-1]):
            with pytest.raises(InvalidRequest, match="has expired"):
                next(job.output(after=item.cursor))
    with pytest.raises(InvalidRequest, match="is not the cursor"):
        long.output(after="3")


def test_bad_items_raise_and_a_job_fails_beyond_the_bound_but_not_for_withdrawn_items(app, monkeypatch):
    @app.task(retries=[1])
    def answer(megabytes: int) -> None:
        for bad, error in ((object(), InvalidRecord), ("x" * 10**6, RecordTooLarge)):
            with pytest.raises(error):
                emit(bad)
        with suppress(Exception):
            emit(*["x" * (2**19 - 2)] * (2 * megabytes))
        if current().attempt == 1:
            raise OSError

    assert len(shown(answer.enqueue(16).output())) == 32
    job = answer.enqueue(17)
    assert len(list(job.output())) == 32
    with pytest.raises(JobFailed, match="16 MiB"):
        job.result()
    monkeypatch.setattr(owners_output, "STORED_BYTES_MAX", 3 << 20)
    with pytest.raises(JobFailed, match="with all that is withdrawn"):
        answer.enqueue(2).result()


def test_emit_is_refused_in_a_hook_and_after_the_function(app):
    jobs = []

    @app.around
    def hook(job):
        with pytest.raises(InvalidRequest, match="only for the task's function"):
            job.emit("early")
        yield
        jobs.append(job)

    @app.task(retries=0)
    def answer(words: int) -> None:
        emit(*["the"] * words)

    for words in (0, 1):
        answer.enqueue(words).result()
        with pytest.raises(InvalidRequest, match="only for the task's function"):
            jobs.pop().emit("late")


def test_a_worker_that_has_lost_its_lease_leaves_nothing(app):
    """Its first item arrives while its successor runs, and another after that has ended."""

    def stale_emit(job, position):
        lines = (b'{"part":1,"after":""}', b'[1,"stale"]')
        command = Emit(job.id, "old", position, tuple(map(Raw, lines)), (1,), Delivery("old", job.message, 1))
        return app.session.call(lambda jobs: ask(jobs.port, command))

    jobs = []

    @app.task(retries=[1, 1])
    def answer() -> None:
        if current().attempt == 1:
            raise OSError
        jobs.append(current())
        stale_emit(current(), 0)

    items = list(answer.enqueue().output())
    assert stream_of(items) == ["stale", RESTART]
    assert stale_emit(jobs[0], 3) == Overtaken()


def test_a_snoozed_job_begins_its_output_again(app):
    passes = count(1)

    @app.task
    def answer() -> None:
        number = next(passes)
        emit(number)
        if number == 1:
            raise Snooze(5)

    assert stream_of(answer.enqueue().output()) == [1, RESTART, 2]


def test_items_stay_before_those_of_a_branch_that_was_started_after_them(app):
    """The body's own step is called first, and only the other one is stored."""
    passes = count(1)

    @app.task
    async def answer() -> None:
        async def own():
            await beside
            if next(passes) == 1:
                raise Snooze(5)

        emit("heading")
        beside = asyncio.create_task(current().astep("beside", emit, "text"))
        await current().astep("own", own)

    assert stream_of(answer.enqueue().output()) == ["heading", "text"]


def test_an_item_beyond_the_bound_is_refused_again_when_a_write_is_repeated(monkeypatch):
    monkeypatch.setattr(writing, "OUTPUT_BYTES_MAX", 20)
    writer = writing.OutputWriter()
    writer.events.extend(writing.Emitted(value, "", "") for value in (b"1", b"2" * 20, b"3"))
    for _ in range(2):
        with pytest.raises(InvalidRequest, match="emit references"):
            writer.take_events()
    assert bytes(writer.unsent[-1]) == b"[1,1]"


def test_a_debounced_call_that_replaces_a_failed_attempt_withdraws_its_items(app):
    @app.task(retries=[60])
    def answer(word: str) -> None:
        emit("heading", word)
        if word == "old":
            raise OSError

    job = answer.using(id="draft", debounce=1).enqueue("old")
    output = job.output(timeout=10)
    items = [next(output), next(output)]
    answer.using(id="draft", debounce=1).enqueue("new")
    assert shown([*items, *output]) == ["heading", "new"]


def test_a_cancelled_job_keeps_its_items_and_adds_those_of_its_undoing(app, millpond_tasks):
    @app.task
    def answer() -> None:
        emit("heading")
        try:
            current().step("book", emit, "booked")
            current().wait("paid")
        except JobCancelled:
            emit("cancelled")
            with current().undoing():
                current().step("refund", emit, "refunded")
            raise

    job = answer.enqueue()
    millpond_tasks.drain()
    job.cancel()
    output = job.output()
    assert stream_of(output) == ["heading", "booked", "cancelled", "refunded"]
    assert output.state == "cancelled"


def test_a_job_that_finds_no_space_for_its_output_says_so_and_goes_on_later(app, monkeypatch, caplog):
    append = owners_output.append

    def refuse_once(*_):
        monkeypatch.setattr(owners_output, "append", append)
        raise StorageFull(path="follow-ups")

    monkeypatch.setattr(owners_output, "append", refuse_once)
    job = app.task(name="answer", retries=0)(lambda: emit("word")).enqueue()
    assert stream_of(job.output()) == ["word"]
    assert f"job {job.id} cannot store its output" in caplog.text
