"""Options of steps, children, channels, graceful cancellations and new runs, with the fixture's clock."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import copy_context
from dataclasses import dataclass, field, make_dataclass
from datetime import timedelta

import anyio
import pytest

from millpond._core.tasks.owner import channels, steps
from millpond.errors import InvalidConfig, InvalidRequest, OperationTimeout
from millpond.tasks import (
    App,
    Fail,
    InvalidMessage,
    JobCancelled,
    JobFailed,
    SignalTimeout,
    Snooze,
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
    assert (step.state, step.error) == ("done", "its result is not stored: object has no JSON form")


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
    monkeypatch.setattr(steps, "CHUNK", 2)

    @app.task(retries=0)
    def row(number: int) -> int:
        row.ran.append(number)
        assert number not in row.broken
        return number

    row.ran, row.broken = [], {2, 4}
    return row


def test_a_retry_runs_only_the_children_without_a_result(app, rows):
    job = app.task(lambda: current().call_many("rows", map(rows.later, range(6)))).enqueue()
    for mended in (2, 4):
        with pytest.raises(JobFailed, match="AssertionError"):
            job.result()
        assert states(job) == [("rows", "failed")]
        rows.broken.remove(mended)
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


# --- graceful cancellations (rule J13) ------------------------------------------------------------------


@pytest.fixture
def trip(app):
    """A task that charges, is held up as its argument says, and refunds after a cancellation."""
    child = app.task(name="child")(lambda: current().wait("never"))

    def hold_up(how):
        if how == "in a step":
            app.job(current().id).cancel()
        raise {"backoff": OSError(), "snooze": Snooze(86_400)}.get(how, Fail("last"))

    @app.task(graceful_cancel=True, retries=[86_400])
    def trip(how: str) -> None:
        job = current()
        job.step("charge", trip.events.append, "charge")
        try:
            if how == "signal":
                job.wait("approved")
            elif how == "child":
                job.call("child", child.later())
            else:
                job.step("book", hold_up, how)
        except JobCancelled:
            job.sleep("cool off", 60)
            job.step("refund", trip.events.append, "refund")
            raise

    trip.events = []
    return trip


@pytest.mark.parametrize("how", ["signal", "child", "backoff", "snooze", "in a step"])
def test_a_cancelled_job_undoes_its_steps_wherever_it_is(app, millpond_tasks, trip, how):
    job = trip.enqueue(how)
    millpond_tasks.drain()
    assert job.cancel() in ("queued", "scheduled")
    assert job.info().why.startswith("It is cancelled, and undoes its steps. ")
    with pytest.raises(JobFailed, match="cancelled"):
        job.result(timeout=120)
    assert trip.events == ["charge", "refund"]
    assert {it.state for it in app.jobs()} == {"cancelled"}


def test_force_or_a_cancellation_before_the_start_undoes_nothing(millpond_tasks, trip):
    assert trip.enqueue("signal").cancel() == "cancelled"
    job = trip.enqueue("signal")
    millpond_tasks.drain()
    assert job.cancel(force=True) == "cancelled"
    millpond_tasks.drain()
    assert trip.events == ["charge"]


def test_each_branch_gets_the_cancellation_and_a_job_that_undid_nothing_can_be_retried(app, millpond_tasks):
    seen = []

    @app.task(graceful_cancel=True)
    async def both() -> None:
        waits = current().await_signal("go"), current().asleep("nap", 60)
        seen.append([type(it).__name__ for it in await asyncio.gather(*waits, return_exceptions=True)])

    job = both.enqueue()
    millpond_tasks.drain()
    job.cancel()
    millpond_tasks.drain()
    assert (job.info().state, seen[-1]) == ("cancelled", ["JobCancelled"] * 2)
    job.retry()
    job.signal("go")
    job.result()


def test_a_job_whose_undoing_fails_for_good_has_failed(app, millpond_tasks):
    @app.task(graceful_cancel=True, retries=[1])
    def order() -> None:
        with suppress(JobCancelled):
            current().wait("never")
        current().step("refund", int, "x")

    job = order.enqueue()
    millpond_tasks.drain()
    job.cancel()
    with pytest.raises(JobFailed, match="ValueError"):
        job.result()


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


# --- what runs beside a fallback, an undoing or a new run -----------------------------------------------


def test_a_function_that_has_succeeded_late_gets_no_further_try(app):
    ran = []

    @app.task
    def body() -> None:
        with suppress(TimeoutError):
            current().using(retries=[0, 0], timeout=0.01).step("slow", lambda: ran.append(time.sleep(0.02)))

    body.enqueue().result()
    assert len(ran) == 1


@pytest.mark.parametrize("how", ["timeout", "cancellation"])
def test_a_parent_undoes_nothing_until_its_child_has_stopped(app, millpond_tasks, how):
    events = []

    @app.task(graceful_cancel=True)
    def child() -> None:
        with suppress(JobCancelled):
            current().wait("never")
        current().sleep("slow to stop", 600)
        current().step("last", events.append, "child")

    @app.task(graceful_cancel=True)
    def parent() -> None:
        try:
            current().using(timeout=60).call("child", child.later())
        except (TimeoutError, JobCancelled) as error:
            current().step("refund", events.append, type(error).__name__)

    job = parent.enqueue()
    millpond_tasks.drain()
    if how == "cancellation":
        job.cancel()
    with suppress(JobFailed):
        job.result()
    assert events == ["child", "TimeoutError" if how == "timeout" else "JobCancelled"]


@pytest.mark.parametrize("is_in_group", [False, True])
def test_no_branch_is_cut_off_in_silence_while_it_undoes_its_steps(app, millpond_tasks, is_in_group):
    undone = []

    async def book(name: str, seconds: float) -> None:
        try:
            await current().await_signal(f"confirm {name}")
        except JobCancelled:
            await current().asleep(f"unbook {name}", seconds)
            await current().astep(f"refund {name}", undone.append, name)
            raise

    @app.task(graceful_cancel=True)
    async def trip() -> None:
        if not is_in_group:
            await asyncio.gather(book("car", 1), book("hotel", 60))
        async with asyncio.TaskGroup() as group:
            group.create_task(book("car", 1))
            group.create_task(book("hotel", 60))

    job = trip.enqueue()
    millpond_tasks.drain()
    job.cancel()
    with pytest.raises(JobFailed, match="'confirm hotel' was cancelled" if is_in_group else "is cancelled"):
        job.result()
    assert undone == (["car"] if is_in_group else ["car", "hotel"])


def cancelled_while_waiting(task, fixture):
    """Return how a job ends that is cancelled at its first wait."""
    job = task.enqueue()
    fixture.drain()
    job.cancel()
    with pytest.raises(JobFailed) as caught:
        job.result()
    return caught.value.state


@pytest.mark.parametrize("refund_fails", [False, True])
def test_each_branch_undoes_its_steps_although_another_has_ended_the_body(app, millpond_tasks, refund_fails):
    refunds = []

    def refund() -> None:
        refunds.append("b")
        if refund_fails:
            raise ConnectionError

    async def second() -> None:
        try:
            await current().await_signal("b")
        except JobCancelled:
            await current().astep("refund", refund)
            raise

    @app.task(graceful_cancel=True, retries=[1])
    async def both() -> None:
        await asyncio.gather(current().await_signal("a"), second())

    state = cancelled_while_waiting(both, millpond_tasks)
    assert (state, len(refunds)) == (("failed", 2) if refund_fails else ("cancelled", 1))


def test_a_branch_that_has_waited_for_its_turn_begins_no_work_in_a_cancelled_job(app, millpond_tasks):
    events = []

    async def book(number: int, turns: asyncio.Semaphore) -> None:
        async with turns:
            await current().astep(f"book {number}", events.append, number)
            try:
                await current().await_signal(f"confirm {number}")
            except JobCancelled:
                await current().astep(f"unbook {number}", events.remove, number)
                raise

    async def book_all() -> None:
        turns = asyncio.Semaphore(2)
        await asyncio.gather(*(book(number, turns) for number in range(4)), return_exceptions=True)
        with current().undoing():
            await current().astep("apologise", events.append, "sorry")

    @app.task(graceful_cancel=True, time_limit=1)
    async def trip() -> None:
        await asyncio.create_task(book_all())

    assert (cancelled_while_waiting(trip, millpond_tasks), events) == ("cancelled", ["sorry"])


def test_a_refund_after_a_group_waits_for_the_children_of_all_branches(app, millpond_tasks):
    events = []

    @app.task(graceful_cancel=True)
    def child(seconds: int) -> None:
        with suppress(JobCancelled):
            current().wait("never")
        current().sleep("slow to stop", seconds)
        current().step("last", events.append, seconds)

    async def branch(seconds: int) -> None:
        try:
            await current().acall(f"child {seconds}", child.later(seconds))
        finally:
            await asyncio.sleep(0.01 * (seconds > 1))  # it closes something

    @app.task(graceful_cancel=True)
    async def parent() -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(current().await_signal("go"))
                for seconds in (1, 600):
                    group.create_task(branch(seconds))
        except* JobCancelled:
            await current().astep("refund", events.append, "refund")

    assert (cancelled_while_waiting(parent, millpond_tasks), events) == ("cancelled", [1, 600, "refund"])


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


def test_a_job_between_two_runs_is_cancelled_gracefully_and_leaves_no_child(app, millpond_tasks):
    events = []
    child = app.task(name="child")(lambda: current().wait("never"))

    @app.task
    async def monthly() -> None:
        slow = asyncio.create_task(current().acall("child", child.later()))
        await current().asleep("short", 1)
        slow.cancel()
        await current().acontinue_as(monthly.using(delay=3600).later())

    @app.task(graceful_cancel=True)
    def plain() -> None:
        try:
            current().step("bill", events.append, "billed")
        except JobCancelled:
            current().step("close", events.append, "closed")
            raise
        current().continue_as(plain.using(delay=3600).later())

    job, _ = plain.enqueue(), monthly.enqueue()
    for _ in range(2):
        millpond_tasks.drain()
        millpond_tasks.advance(2)
    assert [it.state for it in app.jobs(task="child")] == ["cancelled"]
    job.cancel()
    millpond_tasks.drain()
    assert (events, job.info().state) == (["billed", "closed"], "cancelled")


def test_a_channel_that_nobody_reads_does_not_block_another(app, millpond_tasks, monkeypatch):
    monkeypatch.setattr(channels, "UNREAD_MAX", 1)
    job = app.task(lambda: current().receive_message("answer", channel="chat")).enqueue()
    job.send_message("caht", "lost")
    millpond_tasks.drain()
    job.send_message("chat", "yes")
    assert job.result() == "yes"


def test_a_later_pass_waits_for_the_timer_that_has_started_a_fallback(app, monkeypatch):
    monkeypatch.setattr("millpond.tasks._steps.turns.GAP_SECONDS", 0.02)

    @app.task
    async def order() -> str:
        released = asyncio.Event()

        async def charge() -> None:
            await released.wait()
            await asyncio.sleep(0.05)

        async def release() -> None:
            released.set()

        done, _ = await asyncio.wait([asyncio.create_task(current().astep("charge", charge))], timeout=0.2)
        if not done:
            await current().astep("release", release)
        await current().asleep("another pass", 60)
        return "shipped" if done else "released"

    assert order.enqueue().result() == "released"


def test_a_later_pass_does_not_wait_for_a_timeout_of_anyio_again(app):
    limits = iter([0.01, 3600])

    @app.task
    async def body() -> bool:
        with anyio.move_on_after(next(limits)) as scope:
            await current().astep("slow", asyncio.sleep, 3600)
        await current().asleep("another pass", 60)
        return scope.cancelled_caught

    assert body.enqueue().result()


def test_a_thread_beside_the_body_does_not_take_its_cancellation(app):
    events = []

    @app.task(graceful_cancel=True)
    def order() -> None:
        job, is_charging, was_told = current(), threading.Event(), threading.Event()

        def beat() -> None:
            is_charging.wait(30)
            with suppress(JobCancelled):
                for number in range(10):
                    job.step(f"beat {number}", int)
            was_told.set()

        def charge() -> None:
            app.job(job.id).cancel()
            is_charging.set()
            was_told.wait(30)

        threading.Thread(target=beat).start()
        try:
            job.step("charge", charge)
            job.step("ship", events.append, "ship")
        except JobCancelled:
            job.step("refund", events.append, "refund")
            raise

    with pytest.raises(JobFailed, match="cancelled"):
        order.enqueue().result()
    assert events == ["refund"]


@pytest.mark.parametrize(("is_idle", "state"), [(True, "cancelled"), (False, "failed")])
async def test_a_cancelled_job_does_not_leave_a_busy_branch_in_silence(
    app, millpond_tasks, monkeypatch, is_idle, state
):
    monkeypatch.setattr("millpond.tasks._steps.coroutines.BRANCH_SECONDS", 0.01)
    left = []

    @app.task(graceful_cancel=True, retries=0)
    async def order() -> None:
        async def branch() -> None:
            left.append(asyncio.current_task())
            with suppress(JobCancelled):
                await current().await_signal("paid")
            await (asyncio.Queue().get() if is_idle else asyncio.sleep(3600))

        await asyncio.gather(current().await_signal("approved"), branch())

    job = await order.aenqueue()
    await millpond_tasks.adrain()
    await job.acancel()
    await millpond_tasks.adrain()
    left[-1].cancel()
    assert (await job.ainfo()).state == state


async def in_anyio_group(work):
    async with anyio.create_task_group() as group:
        group.start_soon(lambda: work)


@pytest.mark.parametrize("wrap", [lambda work: work, asyncio.shield, in_anyio_group])
@pytest.mark.parametrize(
    "fails", [False, True], ids=["told by another task", "in the except block of a failure"]
)
def test_a_refund_runs_wherever_it_is_called(app, wrap, fails):
    events = []

    @app.task(graceful_cancel=True, retries=0)
    async def order() -> None:
        job = current()
        approval = asyncio.create_task(job.await_signal("approved"))

        async def charge() -> None:
            await cancel_own_job(app)
            if fails:
                raise OSError("declined")

        try:
            await job.astep("charge", charge)
            await approval
        except (OSError, JobCancelled):
            await wrap(job.astep("refund", events.append, "refund"))
        await asyncio.gather(approval, return_exceptions=True)

    with pytest.raises(JobFailed, match="cancelled"):
        order.enqueue().result()
    assert events == ["refund"]


async def cancel_own_job(app):
    job = current()
    await app.job(job.id).acancel()
    await job.stepper.aask(job.stepper.rules.refresh)  # as the pass does once a second


async def collect_exceptions(work):
    await asyncio.gather(work, return_exceptions=True)


async def only_watch(work):
    await asyncio.wait([task := asyncio.create_task(work)])
    task.exception()


async def catch_in_branch(work):
    async def branch():
        with suppress(JobCancelled):
            await work

    await asyncio.create_task(branch())


async def catch_after_its_end(work):
    task = asyncio.create_task(work)
    await asyncio.sleep(0.01)
    with suppress(JobCancelled):
        await task


@pytest.mark.parametrize("drop", [collect_exceptions, only_watch, catch_in_branch, catch_after_its_end])
@pytest.mark.parametrize(
    ("refunds", "expected"),
    [
        ("in an except block", ("cancelled", ["refund"])),
        ("in a block of undoing()", ("cancelled", ["refund"])),
        ("without a block", ("failed", [])),
        ("in branches whose errors it drops", ("failed", [])),
    ],
)
def test_a_body_that_drops_the_cancellation_of_a_branch_neither_goes_forward_nor_skips_a_refund_in_silence(
    app, drop, refunds, expected
):
    events = []

    @app.task(graceful_cancel=True, retries=0)
    async def order() -> None:
        job = current()

        def step(name):
            return job.astep(name, events.append, name)

        await job.astep("charge", cancel_own_job, app)
        await drop(step("mail"))
        if refunds == "in an except block":
            try:
                await step("ship")
            except JobCancelled:
                await step("refund")
        elif refunds == "in a block of undoing()":
            with job.undoing():
                await asyncio.gather(step("refund"))
        else:
            await (step("refund") if refunds == "without a block" else collect_exceptions(step("refund")))

    with pytest.raises(JobFailed, match=r"is cancelled|'refund' has not run") as caught:
        order.enqueue().result()
    assert (caught.value.state, events) == expected


def test_a_body_that_returns_is_done_if_only_a_listener_has_got_the_cancellation(app):
    @app.task(graceful_cancel=True)
    async def order() -> str:
        job = current()
        listener = asyncio.create_task(job.await_signal("note"))

        async def ship() -> None:
            await cancel_own_job(app)
            while not listener.done():  # no task may wait for it
                await asyncio.sleep(0.001)

        await asyncio.sleep(0)
        await job.astep("ship", ship)
        left.append(listener)
        return "shipped"

    left = []
    assert order.enqueue().result() == "shipped"
    assert isinstance(left[-1].exception(), JobCancelled)


@pytest.mark.parametrize("copies_context", [False, True])
@pytest.mark.parametrize("has_block", [False, True])
def test_no_item_of_a_thread_pool_goes_forward_and_no_refund_in_one_is_skipped_in_silence(
    app, copies_context, has_block
):
    events = []

    @app.task(graceful_cancel=True, retries=0)
    def order() -> None:
        job = current()

        def refund() -> None:
            with job.undoing() if has_block else nullcontext():
                job.step("refund", events.append, "refund")

        def submit(*call):
            return pool.submit(copy_context().run, *call) if copies_context else pool.submit(*call)

        job.step("charge", lambda: app.job(job.id).cancel())
        with ThreadPoolExecutor(1) as pool:
            try:
                for booking in [submit(job.step, name, events.append, name) for name in "abc"]:
                    booking.result()
            except JobCancelled:
                submit(refund).result()

    with pytest.raises(JobFailed, match="is cancelled" if has_block else "'refund' has raised JobCancelled"):
        order.enqueue().result()
    assert events == ["refund"] * has_block


def test_a_refund_in_a_child_is_not_cancelled_in_silence(app, millpond_tasks):
    refund = app.task(name="refund")(lambda: current().wait("bank"))

    @app.task(graceful_cancel=True)
    def order() -> None:
        try:
            current().step("ship", int, "no number")
        except ValueError:
            current().call("refund", refund.later())

    assert cancelled_while_waiting(order, millpond_tasks) == "failed"


def test_a_branch_does_not_go_forward_because_the_body_awaits_it_in_an_except_block(app):
    events = []

    @app.task(graceful_cancel=True, retries=0)
    async def order() -> None:
        job, has_failed = current(), asyncio.Event()

        async def branch() -> None:
            await has_failed.wait()
            await job.astep("charge", cancel_own_job, app)
            await job.astep("ship", events.append, "ship")

        shipping = asyncio.create_task(branch())
        try:
            await job.astep("mail", int, "no number")
        except ValueError:
            has_failed.set()
            await shipping

    with pytest.raises(JobFailed, match="is cancelled"):
        order.enqueue().result()
    assert events == []


def test_a_refund_in_a_thread_whose_error_the_body_drops_is_not_skipped_in_silence(app):
    @app.task(graceful_cancel=True, retries=0)
    async def order() -> None:
        job = current()
        await job.astep("charge", cancel_own_job, app)
        try:
            await asyncio.gather(job.astep("ship", int))
        except JobCancelled:
            await asyncio.gather(asyncio.to_thread(job.step, "refund", int), return_exceptions=True)

    with pytest.raises(JobFailed, match="'refund' has raised JobCancelled in a thread"):
        order.enqueue().result()


@pytest.mark.parametrize("fails_in_step", [False, True])
def test_a_retry_of_a_job_whose_undoing_has_failed_only_undoes(app, millpond_tasks, fails_in_step):
    events, faults = [], [OSError()]
    ship = app.task(name="ship")(lambda: events.append(current().wait("packed")))

    def refund() -> None:
        if faults:
            raise Fail("the bank is down")
        events.append("refund")

    @app.task(graceful_cancel=True, retries=0)
    async def order() -> None:
        try:
            await asyncio.gather(current().acall("ship", ship.later()), current().await_signal("paid"))
        except JobCancelled:
            if faults and not fails_in_step:
                raise Fail("a bug") from None
            await current().astep("refund", refund)
            raise

    job = order.enqueue()
    millpond_tasks.drain()
    job.cancel()
    millpond_tasks.drain()
    assert job.info().state == "failed"
    faults.clear()
    job.retry()
    millpond_tasks.drain()
    assert (events, {it.state for it in app.jobs()}) == (["refund"], {"cancelled"})


def test_an_except_block_around_the_worker_is_none_of_the_body(app):
    events = []

    @app.task(graceful_cancel=True)
    def order() -> None:
        current().step("charge", lambda: app.job(current().id).cancel())
        current().step("ship", events.append, "ship")

    try:
        int("no number")
    except ValueError:
        with pytest.raises(JobFailed, match="is cancelled"):
            order.enqueue().result()
    assert events == []


def test_a_cancelled_job_does_not_drop_a_new_run_of_another_task_in_silence(app, millpond_tasks):
    unwind = app.task(name="unwind")(lambda: None)

    @app.task(graceful_cancel=True)
    def order() -> None:
        try:
            current().wait("paid")
        except JobCancelled:
            current().continue_as(unwind.later())

    assert cancelled_while_waiting(order, millpond_tasks) == "failed"
