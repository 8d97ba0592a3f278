"""Options of steps, children, channels and new runs, with the fixture's clock."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from datetime import timedelta

import pytest

from millpond._jobs.owner import channels, steps
from millpond.errors import InvalidConfig, InvalidRequest, OperationTimeout
from millpond.tasks import (
    App,
    Fail,
    InvalidMessage,
    JobFailed,
    SignalTimeout,
    UnknownJob,
    current,
)


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


def states(job):
    return [(step.name, step.state) for step in job.info().steps]


def keys_of(app, *kinds):
    port = app.session.port
    return [key for key in port.owner.keys.names() if key.startswith(kinds) and port.stored(key).value]


# --- retries and timeouts of a function -----------------------------------------------------------------


@pytest.mark.parametrize(("failures", "result"), [(2, "booked"), (3, "refunded")])
def test_a_step_has_its_retries_before_the_body_sees_its_error(app, millpond_tasks, failures, result):
    began, tries = millpond_tasks.now, []

    def book() -> str:
        tries.append((millpond_tasks.now - began).seconds)
        if len(tries) <= failures:
            raise ConnectionError(len(tries))
        return "booked"

    @app.task(retries=0)
    def trip() -> str:
        try:
            return current().using(retries=[60, 300]).step("book", book)
        except ConnectionError:
            return current().step("refund", str, "refunded")

    job = trip.enqueue()
    millpond_tasks.drain()
    info = job.info()
    assert (info.state, info.waits_for, info.step, info.errors) == ("scheduled", "retry", "book", ())
    assert (job.result(), tries) == (result, [0, 60, 360])
    assert [it.error for it in job.info().steps[0].failed_tries] == [
        "ConnectionError: 1",
        "ConnectionError: 2",
    ]


def test_each_attempt_has_all_tries_of_a_step_and_a_lasting_error_has_one(app):
    tries = []

    def book(error: str) -> None:
        tries.append(error)
        raise {"passing": OSError, "lasting": Fail}[error]

    task = app.task(retries=[1])(lambda error: current().using(retries=[1, 1]).step("book", book, error))
    for error in ("passing", "lasting"):
        with pytest.raises(JobFailed):
            task.enqueue(error).result()
    assert tries == ["passing"] * 6 + ["lasting"]


@pytest.mark.parametrize("kind", ["coroutine", "thread", "cooperative"])
def test_a_timeout_reaches_the_body_after_its_function_has_ended(app, kind):
    events = []

    async def coroutine() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            events.append("ended")

    def thread() -> None:
        time.sleep(0.02)
        while kind == "cooperative" and not current().cancelled:
            pass
        events.append("ended")

    @app.task
    async def order() -> None:
        try:
            await current().using(timeout=0.005).astep("slow", coroutine if kind == "coroutine" else thread)
        except TimeoutError as error:
            events.append(str(error))
        await current().asleep("nap", 60)

    order.enqueue().result()
    assert events == ["ended", *["the step 'slow' took longer than its timeout of 0.005 s"] * 2]


@pytest.mark.parametrize(("looks", "runs"), [(False, 1), (True, 2)])
def test_a_late_function_keeps_its_result_unless_the_body_goes_on_or_it_has_stopped_early(app, looks, runs):
    ran = []

    def slow() -> bool:
        ran.append(1)
        time.sleep(0.02)
        return looks and current().cancelled

    task = app.task(retries=[1])(lambda: current().using(timeout=3600 if ran else 0.01).step("slow", slow))
    assert (task.enqueue().result(), len(ran)) == (False, runs)


@pytest.mark.parametrize("options", [{"retries": "3"}, {"retries": [-1]}, {"timeout": 0}, {"timeout": "1"}])
def test_a_wrong_option_is_refused(app, options):
    @app.task
    def wrong() -> None:
        with pytest.raises(InvalidConfig):
            current().using(**options)

    wrong.enqueue().result()


def test_a_step_whose_result_is_not_stored_says_so(app):
    @app.task
    def body() -> None:
        current().step("object", object)

    job = body.enqueue()
    assert job.result() is None
    (step,) = job.info().steps
    assert step.state == "done"
    assert step.error.startswith("its result is not stored: object has no JSON form")


def test_a_sleep_into_the_past_returns_at_once(app, millpond_tasks):
    job = app.task(lambda: current().sleep("late", timedelta(seconds=-5))).enqueue()
    assert [it.id for it in millpond_tasks.drain().done] == [job.id]


# --- children (rule J6) ---------------------------------------------------------------------------------


@dataclass
class Order:
    items: set[str] = field(default_factory=set)


def test_children_are_found_by_their_calls_after_a_renaming_and_new_defaults(
    app, millpond_tasks, monkeypatch
):
    names = ["ann", "bob", "ann"]

    def declare(**options):
        @app.task(**options)
        def bill(name: str, order: Order, copies: int = 1) -> str:
            current().sleep("nap", 60)
            return name

        return bill

    bill = declare(name="bill")

    @app.task
    def month() -> list[list[str]]:
        calls = [bill.later(name, Order({"a", "b", name}), *extra) for name in names]
        return list(zip(names, current().call_many("bills", calls), strict=True))

    extra = ()
    job = month.enqueue()
    millpond_tasks.drain()
    fields = [("items", set[str]), ("note", str, field(default=""))]
    monkeypatch.setitem(globals(), "Order", make_dataclass("Order", fields))
    bill, extra, names = declare(name="invoice", aliases=["bill"]), (1,), ["bob", "ann", "ann"]
    assert job.result() == [["bob", "bob"], ["ann", "ann"], ["ann", "ann"]]


@pytest.mark.parametrize(
    ("later", "why"), [("ac", r'{"name":"c"} is new'), ("a", "called 2 jobs, and now calls 1")]
)
def test_other_calls_stop_the_job(app, millpond_tasks, later, why):
    passes = iter(["ab"])
    child = app.task(name="child")(lambda name: name)
    job = app.task(lambda: current().call_many("all", map(child.later, next(passes, later)))).enqueue()
    with pytest.raises(JobFailed, match=why):
        job.result(timeout=7200)


@pytest.fixture
def rows(app, monkeypatch):
    """A task whose jobs fail for the numbers in `broken`, and the numbers of all its attempts."""
    monkeypatch.setattr(steps, "MEMBERS_PER_CHUNK", 2)

    @app.task(retries=0)
    def row(number: int) -> int:
        row.ran.append(number)
        assert number not in row.broken
        return number

    row.ran, row.broken = [], {2, 4}
    return row


def test_a_retry_runs_only_the_children_without_a_result(app, rows):
    job = app.task(lambda: current().call_many("rows", map(rows.later, range(6)))).enqueue()
    for fixed in (2, 4):
        with pytest.raises(JobFailed, match="AssertionError"):
            job.result()
        assert states(job) == [("rows", "failed")]
        rows.broken.remove(fixed)
        job.retry()
    assert (job.result(), rows.ran) == ([*range(6)], [*range(6), 2, 4, 4])


def test_a_childs_failure_is_final_once_the_body_has_gone_on(app, rows):
    @app.task(retries=0)
    def parent() -> None:
        try:
            current().call("row", rows.later(2))
        except JobFailed:
            current().step("undo", int)
            raise

    job = parent.enqueue()
    for _ in range(2):
        with pytest.raises(JobFailed):
            job.result()
        rows.broken.clear()
        job.retry()
    assert rows.ran == [2]


def test_errors_can_be_collected_and_a_parent_can_choose_the_retries(app, rows):
    @app.task
    def parent() -> list[str]:
        results = current().using(retries=[5]).call_many("rows", map(rows.later, (1, 2)), errors="collect")
        current().sleep("nap", 1)
        return [type(it).__name__ for it in results]

    assert (parent.enqueue().result(), rows.ran) == (["int", "JobFailed"], [1, 2, 2])


@pytest.mark.parametrize("is_caught", [True, False])
def test_a_timeout_cancels_the_children_and_a_retry_starts_them_again(app, millpond_tasks, is_caught):
    child = app.task(name="child")(lambda: current().wait("go"))

    @app.task
    def parent() -> str:
        with suppress(*[TimeoutError] * is_caught):
            return current().using(timeout=3600).call("ticket", child.later())
        current().sleep("nap", 60)
        return "late"

    job = parent.enqueue()
    with suppress(JobFailed):
        assert job.result() == "late"
    (ticket,) = app.batch(job.info().steps[0].batch)
    assert (ticket.info().state, job.info().state) == ("cancelled", "done" if is_caught else "failed")
    if not is_caught:
        job.retry()
        millpond_tasks.drain()
        ticket.signal("go", "in time")
        assert job.result() == "in time"


# --- channels (rule J12) --------------------------------------------------------------------------------


def test_messages_come_once_and_in_order_and_a_timeout_takes_none(app, millpond_tasks):
    @app.task
    def chat() -> list[str]:
        heard = []
        while "bye" not in heard:
            try:
                heard.append(current().receive_message(f"turn {len(heard)}", str, channel="chat", timeout=60))
            except SignalTimeout:
                heard.append("reminded")
        return heard

    job = chat.enqueue()
    assert [job.send_message("chat", "hello", idempotency_key="1") for _ in range(2)] == [True, False]
    with pytest.raises(InvalidRequest, match="had another value"):
        job.send_message("chat", "other", idempotency_key="1")
    assert job.send_message("chat", "again")
    millpond_tasks.drain()
    assert job.send_message("other", "unread", idempotency_key="1")
    assert (job.info().waits_for, job.info().unread_messages) == ("message", 1)
    millpond_tasks.advance(61)
    assert job.send_message("chat", "bye")
    assert job.result() == ["hello", "again", "reminded", "bye"]
    assert not job.send_message("chat", "hello", idempotency_key="1"), "a repeat is harmless after the end"
    with pytest.raises(InvalidRequest, match="too late"):
        job.send_message("chat", "more")
    with pytest.raises(UnknownJob):
        app.job("nobody").send_message("chat")


@pytest.mark.parametrize("is_caught", [False, True])
def test_a_message_of_another_type_does_not_block_its_channel(app, is_caught):
    @app.task
    def count() -> int:
        with suppress(InvalidMessage if is_caught else KeyError):
            return current().receive_message("first", int, channel="numbers")
        current().sleep("another pass", 1)
        return current().receive_message("second", int, channel="numbers")

    job = count.enqueue()
    job.send_message("numbers", "one")
    job.send_message("numbers", 2)
    if not is_caught:
        with pytest.raises(JobFailed, match="channel 'numbers' is not of the type for 'first'"):
            job.result()
        assert (job.info().attempts, job.info().steps[0].result) == (1, "one")
        job.retry(from_step="first")
    assert job.result() == 2


def test_the_fixture_does_not_wait_for_an_endless_job_for_ever(app, monkeypatch):
    monkeypatch.setattr("millpond.testing.tasks.SKIPS_MAX", 5)

    @app.task
    def endless() -> None:
        current().sleep("a day", 86_400)
        current().continue_as(endless.later())

    with pytest.raises(OperationTimeout, match="may go on for ever"):
        endless.enqueue().result()


def test_a_receiver_that_loses_a_race_takes_no_message(app, millpond_tasks):
    @app.task
    async def race() -> list[int]:
        job = current()
        receivers = [asyncio.create_task(job.areceive_message(name, channel="c")) for name in "ab"]
        (first,), (other,) = await asyncio.wait(receivers, return_when=asyncio.FIRST_COMPLETED)
        other.cancel()
        await job.asleep("nap", 60)
        return [first.result(), await job.areceive_message("c", channel="c")]

    job = race.enqueue()
    millpond_tasks.drain()
    for number in (1, 2):
        job.send_message("c", number)
    assert job.result() == [1, 2]


def test_unread_messages_have_bounds_and_go_with_their_job(app, millpond_tasks, monkeypatch):
    monkeypatch.setattr(channels, "UNREAD_MAX", 3)
    monkeypatch.setattr(channels, "UNREAD_BYTES_MAX", 10_000)
    job = app.task(
        lambda: (current().receive_message("one", channel="c"), current().wait("end"))[1]
    ).enqueue()
    job.send_message("c", "x" * 6000)
    with pytest.raises(InvalidRequest, match="unread messages"):
        job.send_message("c", "x" * 6000)
    assert all(job.send_message("c") for _ in range(2))
    with pytest.raises(InvalidRequest, match="unread messages"):
        job.send_message("c")
    millpond_tasks.drain()
    assert job.send_message("c")
    job.signal("end")
    job.result()
    millpond_tasks.advance(days=31)
    millpond_tasks.drain()
    assert not keys_of(app, "steps:", "slot:", "inbox:", "message:", "sent:")


@pytest.mark.parametrize("wrong", [{"channel": ""}, {"channel": "c", "idempotency_key": ""}, {"channel": 1}])
def test_a_wrong_name_of_a_channel_or_a_key_is_refused(app, wrong):
    with pytest.raises(InvalidRequest, match="printable characters"):
        app.task(lambda: None).enqueue().send_message(**wrong)


# --- new runs (rule J14) --------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 5000])
def test_a_new_run_keeps_the_id_the_key_unread_messages_and_unused_signals(
    app, millpond_tasks, monkeypatch, size
):
    monkeypatch.setattr(steps, "REMOVED_TOGETHER", 1)
    ids, began = [], millpond_tasks.now

    @app.task(unique="{customer}")
    def subscription(customer: int, heard: list[int]) -> list[int]:
        job = current()
        job.step("bill", lambda: ids.append(job.step_id) or "x" * size)
        job.sleep("month", timedelta(days=30))
        heard = [*heard, job.receive_message("news", int, channel="news")]
        if len(heard) < 3:
            job.continue_as(subscription.using(delay=86_400).later(customer, heard))
        return [*heard, job.wait("early", int)]

    job = subscription.enqueue(7, [])
    job.signal("early", 9)
    assert all(job.send_message("news", number, idempotency_key=str(number)) for number in (1, 2, 3))
    millpond_tasks.drain()
    millpond_tasks.advance(days=30)
    millpond_tasks.drain()
    assert (subscription.enqueue(7, []).id, states(job)) == (job.id, [("early", "received")])
    assert not job.send_message("news", 1, idempotency_key="1")
    assert (job.result(), len(set(ids)), (millpond_tasks.now - began).days) == ([1, 2, 3, 9], 3, 92)
    assert len(keys_of(app, "slot:")) <= 5


def test_a_parent_gets_the_result_of_its_childs_last_run(app):
    @app.task
    async def count(left: int) -> str:
        if left:
            await current().acontinue_as(count.later(left - 1))
        return "zero"

    assert app.task(lambda: current().call("count", count.later(3))).enqueue().result() == "zero"


def test_a_signal_that_comes_just_before_a_new_run_is_not_lost(app):
    @app.task
    def loop(is_first: bool) -> int:
        if is_first:
            current().step("first", int)
            app.job(current().id).signal("late", 7)
            current().continue_as(loop.later(False))
        return current().wait("late", int)

    assert loop.enqueue(True).result() == 7


# --- lists ----------------------------------------------------------------------------------------------


def test_lists_tell_jobs_that_wait_from_delayed_ones(app, millpond_tasks):
    task = app.task(lambda: current().wait("go"))
    waiting, *delayed = task.enqueue(), task.using(delay=60).enqueue(), task.using(delay=60, id="a").enqueue()
    millpond_tasks.drain()
    assert [(it.id, it.state, it.step) for it in app.jobs(waiting=True)] == [(waiting.id, "scheduled", "go")]
    assert {it.id for it in app.jobs(state="scheduled", waiting=False)} == {it.id for it in delayed}
    assert asyncio.run(app.call_admin(lambda tasks: tasks.count_waiting())) == 1
    with pytest.raises(InvalidConfig, match="are scheduled"):
        app.jobs(state="done", waiting=True)


# --- what runs beside a fallback or a new run -----------------------------------------------------------


def test_a_function_that_has_succeeded_late_gets_no_further_try(app):
    ran = []

    @app.task
    def body() -> None:
        with suppress(TimeoutError):
            current().using(retries=[0, 0], timeout=0.01).step("slow", lambda: ran.append(time.sleep(0.02)))

    body.enqueue().result()
    assert len(ran) == 1


def test_a_receiver_that_is_left_behind_takes_no_message_into_a_new_run(app):
    @app.task
    async def first() -> None:
        app.job(current().id).send_message("c", "stop")
        receiver = asyncio.create_task(current().areceive_message("stop", str, channel="c"))
        await asyncio.sleep(0)
        assert not receiver.done()
        await current().acontinue_as(second.later())

    @app.task
    async def second() -> str:
        return await current().areceive_message("stop", str, channel="c", timeout=1)

    assert first.enqueue().result() == "stop"


def test_a_channel_that_nobody_reads_does_not_block_another(app, millpond_tasks, monkeypatch):
    monkeypatch.setattr(channels, "UNREAD_MAX", 1)
    job = app.task(lambda: current().receive_message("answer", channel="chat")).enqueue()
    job.send_message("caht", "lost")
    millpond_tasks.drain()
    job.send_message("chat", "yes")
    assert job.result() == "yes"
