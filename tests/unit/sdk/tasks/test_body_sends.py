"""A body makes each send once, and each pass gets the same answer (rule J11)."""

from __future__ import annotations

import asyncio
from concurrent import futures
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count
from random import Random
from uuid import uuid4

import pytest

from millpond.errors import ClusterUnavailable, InvalidRequest
from millpond.tasks import App, Fail, JobCancelled, JobFailed, current
from millpond.tasks._raised import Suspended
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._steps.sending import sends
from millpond.tasks.backends.memory import MemoryPort
from tests.sim.bodies.threads import seeded_threads


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


def pass_weeks(tasks, weeks):
    for _ in range(weeks):
        tasks.drain()
        tasks.advance(days=7)
    tasks.drain()


def test_a_retry_from_a_step_repeats_only_the_sends_after_that_step(app, millpond_tasks):
    shown, stock = [], [0]
    show = app.task(name="show")(lambda text: shown.extend([text]))

    @app.task
    def take_stock():
        current().step("open", int)
        show.using(id="banner", debounce=1).enqueue("counting")
        left = current().step("count", stock.pop)
        show.using(id="stock", debounce=2).enqueue(left)
        current().sleep("settle", 60)
        if not left:
            raise Fail("miscounted")

    job = take_stock.enqueue()
    with pytest.raises(JobFailed):
        job.result()
    stock.append(5)
    job.retry(from_step="count")
    job.result()
    assert shown == ["counting", 0, 5]


def test_each_pass_gets_the_same_handle_and_the_same_rejection(app):
    seen = []
    index = app.task(name="index", unique="{shelf}")(lambda shelf: current().sleep("slow", 600))

    @app.task
    def flow():
        with suppress(InvalidRequest):
            seen.append(index.using(id="taken").enqueue(3))
        found, new = index.using(id="again").enqueue(1), index.using(id="fresh").enqueue(2)
        seen.append((found.id, found.is_new, new.id, new.is_new))
        current().sleep("pause", 5)

    index.using(id="taken").enqueue(1)
    flow.enqueue().result()
    assert seen == [("taken", False, "fresh", True)] * 2


def test_signals_keyed_messages_and_prepared_jobs_are_not_sent_again_after_keep(app, millpond_tasks):
    added, printed = [], []
    listen = app.task(name="listen", keep=60)(
        lambda: [current().wait("go"), current().receive_message("first", channel="news")]
    )
    label = app.task(name="label", keep=60)(lambda: printed.append(True))

    @app.task
    def flow(listener: str):
        added.append(app.job(listener).signal("go", 1))
        added.append(app.job(listener).send_message("news", 1, idempotency_key="once"))
        app.send(label.using(id="label").prepare())
        current().sleep("long", timedelta(days=45))

    job = flow.enqueue(listen.enqueue().id)
    pass_weeks(millpond_tasks, 7)
    assert (job.info().state, set(added), printed) == ("done", {True}, [True])


# --- sends without an ID ------------------------------------------------------------------------------------


@pytest.fixture
def mailed():
    return []


@pytest.fixture
def mail(app, mailed):
    return app.task(name="mail", keep=60)(lambda number: mailed.extend([number]))


@pytest.fixture
def senders(app, mail, mailed):
    """Each way to send a number. It returns what identifies the send."""
    unique = app.task(name="unique", unique=True, keep=60)(lambda number: mailed.extend([number]))

    @app.task
    def inbox() -> None:
        for turn in count():
            current().step(
                f"mail {turn}", mailed.append, current().receive_message(f"{turn}", channel="post")
            )

    listener = inbox.enqueue()
    return {
        "job": lambda number=7: mail.enqueue(number).id,
        "unique": lambda number=7: unique.enqueue(number).id,
        "debounce": lambda number=7: mail.using(debounce=1).enqueue(number).id,
        "batch": lambda number=7: [job.id for job in mail.enqueue_many([(number,)])],
        "unique batch": lambda number=7: [job.id for job in unique.enqueue_many([(number,), (number,)])],
        "callback": lambda number=7: mail.enqueue_many([], then=mail.later(number)).then.id,
        "prepared": lambda number=7: [(prepared := mail.prepare(number)).id, app.send(prepared).id],
        "message": lambda number=7: listener.send_message("post", number),
    }


WAYS = ["job", "unique", "debounce", "batch", "unique batch", "callback", "prepared", "message"]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("place", ["before the first step", "between steps"])
def test_a_send_happens_once_through_errors_and_long_waits(
    app, millpond_tasks, senders, mailed, *, way, place
):
    seen, numbers = [], ["x", "1"]

    @app.task(retries=[60])
    def order() -> None:
        if place == "between steps":
            current().step("charge", int)
        seen.append(senders[way]())
        current().step("ship", lambda: int(numbers.pop(0)))
        current().sleep("guarantee", timedelta(days=45))

    job = order.enqueue()
    millpond_tasks.drain()
    millpond_tasks.advance(60)
    pass_weeks(millpond_tasks, 7)
    assert (job.info().state, mailed, len(seen)) == ("done", [7], 4)
    assert seen[0] == seen[1] == seen[2]
    assert seen[0] == seen[3] or way == "unique batch"  # its owners have forgotten the jobs


@pytest.mark.parametrize("way", WAYS)
def test_a_send_happens_once_although_its_pass_dies_right_after_it(app, millpond_tasks, senders, mailed, way):
    seen = []

    @app.task
    def order() -> None:
        current().step("charge", int)
        seen.append(senders[way]())
        if len(seen) == 1:
            die()

    job = order.enqueue()
    millpond_tasks.drain()
    job.result()
    millpond_tasks.advance(60)
    millpond_tasks.drain()
    assert (mailed, seen) == ([7], seen[:1] * 2)


def test_equal_sends_count_and_a_new_run_or_a_retry_from_a_step_sends_again(
    app, millpond_tasks, mail, mailed
):
    failures = [Fail()]

    @app.task
    def remind(run: int) -> None:
        mail.enqueue(run)
        for week in range(2):
            current().sleep(f"week {week}", 60)
            mail.enqueue(10 * week + 10)
            mail.enqueue(10 * week + 10)
        if failures:
            raise failures.pop()
        if not run:
            current().continue_as(remind.later(1))

    job = remind.enqueue(0)
    with pytest.raises(JobFailed):
        job.result()
    job.retry(from_step="week 1")
    job.result()
    millpond_tasks.drain()
    assert mailed == [0, 10, 10, 20, 20, 20, 20, 1, 10, 10, 20, 20]


def test_a_plain_task_sends_in_each_attempt(app, millpond_tasks, mail, mailed):
    @app.task(retries=[1])
    def plain() -> None:
        mail.enqueue(1)
        if current().attempt == 1:
            raise OSError

    plain.enqueue().result()
    millpond_tasks.drain()
    assert mailed == [1, 1]


@pytest.mark.parametrize("change", ["arguments of two", "batch size", "added", "too many"])
def test_a_send_that_may_be_a_repeat_stops_the_job_first(
    app, millpond_tasks, mail, mailed, *, monkeypatch, change
):
    millpond_tasks.replay = False  # the body differs by its pass
    passes = count()
    if change == "too many":
        monkeypatch.setattr(sends, "EARLY_BYTES_MAX", 0)

    @app.task
    def order() -> None:
        number = next(passes)
        if change != "too many":
            current().step("charge", int)
        if change == "batch size":
            mail.enqueue_many([(0,)] * (number + 1))
        elif change == "arguments of two":
            mail.enqueue(number)
            mail.enqueue(number)
        elif number or change != "added":
            mail.enqueue(0)
        current().sleep("nap", 60)

    job = order.enqueue()
    for _ in range(2):
        millpond_tasks.drain()
        millpond_tasks.advance(60)
    sent = {"added": [], "arguments of two": [0, 0]}.get(change, [0])
    assert (job.info().waits_for, mailed) == ("release", sent)


def die():
    """End the pass as a crash does, so that nothing more is stored."""
    current().stepper.note_error(OSError())
    raise Suspended


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("end", ["wait", "wait, before the first step", "crash"])
def test_a_single_send_is_known_by_its_place(app, millpond_tasks, senders, mailed, *, way, end):
    seen = []

    @app.task
    def order() -> None:
        if "before" not in end:
            current().step("charge", int)
        seen.append(senders[way](7 + len(seen)))
        if end == "crash" and len(seen) == 1:
            die()
        current().sleep("nap", 5)

    job = order.enqueue()
    millpond_tasks.drain()
    job.result()
    millpond_tasks.drain()
    assert (mailed, len(seen) > 1, seen) == ([7], True, seen[:1] * len(seen))


@pytest.mark.parametrize("is_first_sent", [True, False])
def test_a_loop_in_another_order_stops_the_job_and_doubles_nothing(
    app, millpond_tasks, mail, mailed, *, monkeypatch, is_first_sent
):
    """Once either number may have been sent under the stored ID, the first order is no way out."""
    orders, enqueue = [[1], [2, 1]], Jobs.enqueue

    @app.task(retries=[1])
    def notify() -> None:
        current().step("charge", int)
        for number in orders.pop(0) if orders else [1, 2]:
            with suppress(ClusterUnavailable):
                mail.enqueue(number)
        die()

    async def unavailable(*_args, **_options):
        monkeypatch.setattr(Jobs, "enqueue", enqueue)
        raise ClusterUnavailable(tried={})

    job = notify.enqueue()
    if not is_first_sent:
        monkeypatch.setattr(Jobs, "enqueue", unavailable)
    for _ in range(5):
        millpond_tasks.drain()
        millpond_tasks.advance(60)
    assert (job.info().waits_for, orders, mailed) == ("release", [], [1 if is_first_sent else 2])


@pytest.mark.parametrize("has_step_before", [True, False])
def test_each_branch_and_each_step_has_its_own_place(app, millpond_tasks, mail, mailed, has_step_before):
    millpond_tasks.replay = False  # the body differs by its pass
    passes = count()

    async def notify(number, extra):
        await mail.aenqueue(number + extra())
        await current().astep(f"note {number}", int)
        await mail.aenqueue(number + 10 + extra())

    @app.task
    async def order() -> None:
        extra = 100 * next(passes)
        if has_step_before:
            await current().astep("charge", int)
        await asyncio.gather(*(notify(it, lambda: extra) for it in ([2, 1] if extra else [1, 2])))
        await current().asleep("nap", 5)

    order.enqueue().result()
    millpond_tasks.drain()
    assert sorted(mailed) == [1, 2, 11, 12]


@pytest.mark.parametrize("texts", ["abbbbb", "aabbbb", "abcbab"])
def test_a_deploy_may_reword_a_send_that_a_loop_repeats(app, mail, mailed, texts):
    """Each pass runs another release, which has one text for all rounds."""
    releases, seen = iter(texts), set()

    @app.task
    def remind() -> None:
        text = next(releases)
        for day in range(5):
            seen.add((day, mail.enqueue(text).id))
            current().sleep(f"day {day}", 60)

    remind.enqueue().result()
    assert ("".join(mailed), len(seen)) == (texts[:5], 5)


@pytest.mark.parametrize(
    ("before", "after", "end"), [("a", "ba", "release"), ("ab", "bc", "release"), ("ab", "ba", "done")]
)
def test_a_send_that_has_moved_past_a_step_is_not_doubled(
    app, millpond_tasks, mail, mailed, *, before, after, end
):
    releases = [before]

    @app.task(retries=[1])
    def order() -> None:
        texts = releases.pop() if releases else after
        mail.enqueue(texts[0])
        current().sleep("nap", 0)
        for text in texts[1:]:
            mail.enqueue(text)
        if texts is before:
            raise OSError

    job = order.enqueue()
    pass_weeks(millpond_tasks, 1)
    info = job.info()
    assert (info.waits_for or info.state, "".join(mailed)) == (end, before)


def test_a_send_keeps_its_place_if_a_deploy_removes_the_step_before_it(app, millpond_tasks, mail, mailed):
    millpond_tasks.replay = False  # the body differs by its pass
    passes = count()

    @app.task(retries=[1])
    def order() -> None:
        current().step("charge", int)
        if number := next(passes):
            current().patched(old="check")
        else:
            current().step("check", int)
        mail.enqueue(number)
        if not number:
            raise OSError

    order.enqueue().result()
    millpond_tasks.drain()
    assert mailed == [0]


@pytest.mark.parametrize("case", ["constant", "varying", "declared"])
def test_a_branch_does_not_send_again_after_the_removal_of_a_step(app, millpond_tasks, mail, mailed, case):
    deployed = asyncio.Event()

    async def notify(event):
        if not deployed.is_set():
            await current().astep("check", int)
        elif case == "declared":
            current().patched(old="check")
        await mail.aenqueue(1 + deployed.is_set())

    @app.task(retries=[1])
    async def order() -> None:
        await current().astep("charge", int)
        await asyncio.gather(notify(None if case == "constant" else uuid4()))
        deployed.set()
        raise OSError

    job = order.enqueue()
    for _ in range(2):
        millpond_tasks.drain()
        millpond_tasks.advance(1)
    assert (job.info().waits_for, mailed) == ("release", [1])


def test_branches_may_send_in_another_order_and_beyond_an_earlier_pass(app, millpond_tasks, mail, mailed):
    passes = count()

    async def notify(number):
        await asyncio.sleep(0.02 * (2 - number))
        await mail.aenqueue(number)

    @app.task(retries=[1])
    async def order() -> None:
        await current().astep("charge", int)
        if not next(passes):
            await asyncio.gather(notify(0))
            raise OSError
        await asyncio.gather(*map(notify, range(3)))

    order.enqueue().result()
    millpond_tasks.drain()
    assert sorted(mailed) == [0, 1, 2]


@pytest.mark.parametrize(
    ("beside", "stored", "sent"),
    [("step", [], []), ("send", [1], [1, 3]), ("send", [1, 2], [1, 2, 3]), ("wait", [], [])],
)
def test_a_thread_waits_for_another_whose_sends_are_known_by_their_places(
    app, millpond_tasks, mail, mailed, *, beside, stored, sent
):
    """Two such sends take twice as long as the other thread's own patience."""
    passes, announced, ends = count(), [], []
    announcers = [app.task(name=name)(lambda number: announced.extend([number])) for name in "ab"]
    others = {
        "step": lambda: current().step("bill", int),
        "send": lambda: mail.enqueue(3),
        "wait": lambda: current().wait("paid"),
    }

    def announce(number):
        for announcer in announcers:
            announcer.enqueue(number)
        for it in stored:
            mail.enqueue(it)
        current().step("ship", int)
        ends.append(number)

    @app.task(retries=[1])
    def order() -> None:
        current().step("charge", int)
        if not (number := next(passes)):  # this pass ends before the other thread has begun
            threads.run([partial(announce, number)])
            raise OSError
        for future in threads.run([partial(announce, number), others[beside]]):
            future.result()

    job = order.enqueue()
    with seeded_threads(Random(0)) as threads:
        for _ in range(2):
            millpond_tasks.drain()
            millpond_tasks.advance(1)
    info = job.info()
    assert (info.state == "done", info.waits_for) == ((False, "signal") if beside == "wait" else (True, None))
    assert (ends[:2], announced, sorted(mailed)) == ([0, 1], [0, 0], sent)


def test_a_thread_may_enqueue_while_the_owner_in_memory_works_for_another(
    millpond_tasks, mail, mailed, monkeypatch
):
    append, sending = MemoryPort.append, []

    async def append_beside_another_thread(port, messages):
        monkeypatch.setattr(MemoryPort, "append", append)
        sending.append(pool.submit(mail.using(id="second").enqueue, 2))
        futures.wait(sending, timeout=0.1)  # it cannot end before this command has
        await append(port, messages)

    monkeypatch.setattr(MemoryPort, "append", append_beside_another_thread)
    with futures.ThreadPoolExecutor(1) as pool:
        mail.using(id="first").enqueue(1)
    assert sending[0].result().is_new
    millpond_tasks.drain()
    assert mailed == [1, 2]


@pytest.mark.parametrize(("varies", "waits_for", "sent"), [(False, "signal", [0, 1]), (True, "signal", [0])])
def test_an_added_step_that_delays_a_send_does_not_stop_that_of_another_branch(
    app, millpond_tasks, mail, mailed, *, varies, waits_for, sent
):
    deployed = asyncio.Event()

    async def notify(number):
        if deployed.is_set() and not number:
            current().patched(new="check")
            await current().astep("check", int)
        mail.enqueue(number + 10 * (varies and deployed.is_set()))

    @app.task(retries=[1])
    async def order() -> None:
        await current().astep("charge", int)
        await asyncio.gather(*map(notify, range(2 if deployed.is_set() and not varies else 1)))
        if not deployed.is_set():
            deployed.set()
            raise OSError
        await current().await_signal("go")

    job = order.enqueue()
    for _ in range(2):
        millpond_tasks.drain()
        millpond_tasks.advance(1)
    assert (job.info().waits_for, sorted(mailed)) == (waits_for, sent)


@pytest.mark.parametrize(("job_id", "state"), [(None, "failed"), ("alert", "done")])
def test_a_send_after_an_error_makes_it_permanent_unless_it_has_an_id(
    app, millpond_tasks, mail, mailed, *, job_id, state
):
    numbers = ["x", "1"]

    @app.task(retries=[1])
    def render() -> None:
        try:
            current().step("use", lambda: int(numbers.pop(0)))
        finally:
            mail.using(id=job_id).enqueue(1)

    job = render.enqueue()
    with suppress(JobFailed):
        job.result()
    millpond_tasks.drain()
    assert (job.info().state, mailed, len(numbers)) == (state, [1], int(job_id is None))


def test_a_finally_block_sends_when_its_wait_is_over_or_cancelled(app, millpond_tasks, mail, mailed):
    @app.task
    def render(number: int) -> None:
        current().step("use", int)
        try:
            with suppress(JobCancelled):
                current().wait("rendered")
        finally:
            mail.enqueue(number)

    first, second = render.enqueue(1), render.enqueue(2)
    millpond_tasks.drain()
    assert mailed == []
    first.signal("rendered")
    second.cancel()
    millpond_tasks.drain()
    assert (sorted(mailed), second.info().state) == ([1, 2], "cancelled")


def test_a_send_that_the_body_tries_again_after_a_lost_answer_happens_once(
    app, millpond_tasks, mail, mailed, monkeypatch
):
    @app.task
    def order() -> None:
        current().step("charge", int)
        for _ in range(2):
            with suppress(ClusterUnavailable):
                mail.enqueue(1)
                break
        current().sleep("nap", 5)

    job, enqueue, outages = order.enqueue(), Jobs.enqueue, [ClusterUnavailable(tried={})]

    async def losing_answer(*args, **options):
        answer = await enqueue(*args, **options)
        if outages:
            raise outages.pop()
        return answer

    monkeypatch.setattr(Jobs, "enqueue", losing_answer)
    job.result()
    millpond_tasks.drain()
    assert (mailed, outages) == ([1], [])
