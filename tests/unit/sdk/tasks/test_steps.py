"""The rules of steps, with the fixture's clock."""

from __future__ import annotations

import asyncio
import gc
import sysconfig
from contextlib import contextmanager, suppress
from datetime import timedelta
from types import FunctionType

import pytest

from millpond._jobs.owner import running
from millpond._jobs.status import JOB
from millpond.errors import Forbidden, InvalidRequest
from millpond.tasks import App, JobFailed, SignalTimeout, Snooze, current
from millpond.tasks._rules.owner_client import read_history
from millpond.tasks._steps.concurrency import suspension


class Declined(Exception):
    def __init__(self, code, *, card):
        super().__init__(f"declined with {code}")
        self.card = card


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


def history_keys(app):
    port = app.session.port
    kinds = ("steps:", "slot:", "signals:", "group:")
    return [key for key in port.owner.keys.names() if key.startswith(kinds) and port.stored(key).value]


def before_command(port, name, work):
    """Run a coroutine function once, just before the next command of this name reaches its owner."""

    async def ask(commands):
        if not any(b'"command":"%s"' % name.encode() in command for _, command in commands):
            return await real(commands)
        del port.ask
        await work()
        return await real(commands)

    real, port.ask = port.ask, ask


def test_the_clock_skips_sleeps_and_timeouts_and_the_steps_go_with_the_job(app, millpond_tasks):
    ran, began = [], millpond_tasks.now

    @app.task
    def child() -> None:
        current().sleep("nap", timedelta(days=1))

    @app.task(keep=7200)
    def remind() -> str:
        current().step("first", ran.append, current().due)
        current().sleep("years", timedelta(days=1000))
        current().call("child", child.later())
        with suppress(SignalTimeout):
            return current().wait("answer", str, timeout=timedelta(days=3))
        assert ran == [current().due]
        return "no answer"

    assert remind.using(delay=5, ttl=60).enqueue().result() == "no answer"
    assert (millpond_tasks.now - began).days == 1004


@pytest.mark.parametrize(("size", "has_keys"), [(100, False), (5000, True)])
def test_only_a_large_history_has_keys_while_its_job_waits_and_they_go_with_the_job(
    app, millpond_tasks, size, has_keys
):
    @app.task
    def order() -> int:
        text = current().step("load", "x".__mul__, size)
        current().wait("go")
        return len(text)

    job = order.enqueue()
    millpond_tasks.drain()
    assert bool(history_keys(app)) == has_keys
    job.signal("go")
    assert job.result() == size
    assert [step.name for step in job.info().steps] == ["load", "go"]
    assert bool(history_keys(app)) == has_keys
    millpond_tasks.advance(days=31)
    millpond_tasks.drain()
    assert not history_keys(app)


def test_a_failure_that_was_compensated_is_raised_again_in_later_passes(millpond_tasks, app):
    millpond_tasks.replay = False  # the test counts passes
    ran, seen = [], []

    def charge() -> None:
        ran.append("charge")
        raise Declined(51, card="visa")

    @app.task
    def order() -> None:
        try:
            current().step("charge", charge)
        except Declined as error:
            seen.append((str(error), error.card))
            current().step("apologize", ran.append, "apologize")
        current().sleep("nap", 60)

    job = order.enqueue()
    job.result()
    assert (ran, seen) == (["charge", "apologize"], [("declined with 51", "visa")] * 2)
    assert job.info().steps[0].error == "Declined: declined with 51"


@pytest.mark.parametrize("steps", [3, pytest.param(250, marks=pytest.mark.proofs)])
def test_the_count_of_attempts_starts_again_after_each_new_step(app, steps):
    tries = []

    def flaky(number: int) -> None:
        tries.append(number)
        if tries.count(number) == 1 or number == steps - 1:
            raise OSError("try again")

    @app.task(retries=[0.1])
    def long() -> None:
        for number in range(steps):
            current().step(f"item {number}", flaky, number)

    job = long.enqueue()
    with pytest.raises(JobFailed, match="try again"):
        job.result()
    assert tries == [number for number in range(steps) for _ in range(2)]
    assert [step.state for step in job.info().steps[-2:]] == ["done", "failed"]
    tries.clear()
    job.retry(from_step=f"item {steps - 2}")
    with pytest.raises(JobFailed):
        job.result()
    assert set(tries) == {steps - 2, steps - 1}


def test_a_sibling_that_ends_later_does_not_make_a_failure_final(app):
    tries = []

    async def flaky() -> None:
        tries.append("flaky")
        assert len(tries) > 2

    async def slow() -> None:
        tries.append("slow")
        await asyncio.sleep(0.01)

    @app.task(retries=[1])
    async def both() -> None:
        await asyncio.gather(current().astep("flaky", flaky), current().astep("slow", slow))

    both.enqueue().result()
    assert tries == ["flaky", "slow", "flaky"]


def test_a_release_can_add_remove_and_reorder_steps_and_a_misfit_waits_for_another(app, millpond_tasks):
    names, ran, kinds = ["a", "b", "c"], [], [int]

    @app.task
    def order() -> None:
        current().patched(new="new")
        for name in names:
            current().step(name, ran.append, name)
        current().wait("go", kinds[0])

    job = order.enqueue()
    millpond_tasks.drain()
    names[:] = ["c", "new", "a"]
    job.signal("go", "text")
    millpond_tasks.drain()
    assert (job.info().state, job.info().errors[-1].type) == ("retrying", "WorkflowStopped")
    kinds[0] = str
    job.result()
    assert ran == ["a", "b", "c", "new"]


def test_a_suspension_is_no_failure_and_cannot_be_swallowed(app, millpond_tasks):
    millpond_tasks.replay = False  # the test counts passes
    events = []

    @app.around
    @contextmanager
    def hook(_job):
        yield
        events.append("no error")

    app.on_failure(events.append)

    @app.task
    def greedy() -> int:
        with suppress(BaseException):
            current().sleep("nap", 60)
        with suppress(BaseException):
            current().step("after", events.append, "step")
        return 7

    job = greedy.enqueue()
    millpond_tasks.drain()
    assert (job.info().state, job.info().attempts, events) == ("scheduled", 0, ["no error"])
    assert job.info().why == "It sleeps for another 1 minute, in its step 'nap'."
    assert (job.result(), events) == (7, ["no error", "step", "no error"])


async def coroutine() -> None: ...


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (lambda job: [job.step("same", int) for _ in range(2)], "add the item's id"),
        (lambda job: job.step("outer", lambda: job.sleep("inner", 1)), "do not nest"),
        (lambda job: job.step("", int), "printable characters"),
        (lambda job: job.step("odd", lambda: {1: object()})[1], "the result of step 'odd'"),
        (lambda job: len(job.step("large", lambda: "x" * 900_000)), "the result of step 'large'"),
        (lambda job: job.step("async", coroutine), "use `await astep`"),
        (lambda job: job.call("child", "mail"), "takes `task.later"),
        (lambda job: [job.step(str(at), int) for at in range(10_001)], "at most 10000 steps"),
        (lambda job: [job.step(str(at), str, "x" * 800_000) for at in range(100)], "64 MiB in all"),
    ],
)
def test_a_mistake_or_a_bound_fails_the_job_at_once_however_it_is_caught(app, body, reason):
    @app.task
    def wrong() -> None:
        with suppress(Exception):
            body(current())

    job = wrong.enqueue()
    with pytest.raises(JobFailed, match=reason):
        job.result()
    assert job.info().attempts == 1


def test_signals_have_a_bound_and_only_an_ended_job_goes_back(app, monkeypatch):
    monkeypatch.setattr(running, "STEPS_MAX", 2)
    job = app.task(coroutine).enqueue()
    assert all(job.signal(name) for name in "aba")
    with pytest.raises(InvalidRequest, match="as many signals"):
        job.signal("c")
    with pytest.raises(InvalidRequest, match="is queued"):
        job.retry(from_step="a")
    job.cancel()
    with pytest.raises(InvalidRequest, match="has no step"):
        job.retry(from_step="z")


def test_an_id_that_is_used_again_has_no_steps(app, millpond_tasks):
    ids = []

    @app.task(keep=1)
    def once() -> None:
        current().step("note", lambda: ids.append(current().step_id))

    for _ in range(2):
        once.using(id="same").enqueue().result()
        millpond_tasks.advance(2)
    assert len(set(ids)) == 2


def test_a_childs_failure_is_an_outcome_and_its_result_outlasts_its_keep(app, millpond_tasks):
    failing = [True]

    @app.task(retries=0, keep=1)
    def child(days: int) -> int:
        assert days or not failing
        current().sleep("nap", timedelta(days=days))
        return days

    @app.task(keep=timedelta(days=7))
    def parent() -> list[int]:
        with suppress(JobFailed):
            return [current().call("first", child.later(0))]
        return current().call_many("both", [child.later(1), child.later(70)])

    job = parent.enqueue()
    millpond_tasks.drain()
    failing.clear()
    (first,) = app.batch(job.info().steps[0].batch)
    first.retry()
    for _ in range(72):
        millpond_tasks.drain()
        millpond_tasks.advance(days=1)
    assert job.result() == [1, 70]


def test_a_step_is_one_command_and_a_task_without_steps_has_none(millpond_tasks, app, monkeypatch):
    millpond_tasks.replay = False  # the test counts passes

    @app.task
    def work(steps: int) -> None:
        for at in range(steps):
            current().step(str(at), int)

    port, asked = app.session.port, []
    real = port.ask
    monkeypatch.setattr(port, "ask", lambda commands: (asked.append(commands), real(commands))[1])
    counts = []
    for steps in (0, 10, 11):
        asked.clear()
        work.enqueue(steps).result()
        counts.append(len(asked))
    assert counts == [0, 12, 13]


@pytest.mark.parametrize("sibling", ["sleep", "step", "signal"])
def test_a_failure_that_ends_the_body_is_retried_whatever_its_siblings_do(app, sibling):
    tries = []

    async def ask() -> None:
        if sibling == "signal":
            await asyncio.sleep(0)
        tries.append("ask")
        assert len(tries) > 1
        await app.job(current().id).asignal("answer")

    @app.task(retries=[1])
    async def both() -> None:
        job = current()
        others = {
            "sleep": lambda: job.asleep("nap", 5),
            "step": lambda: job.astep("quick", coroutine),
            "signal": lambda: job.await_signal("answer"),
        }
        try:
            await asyncio.gather(job.astep("ask", ask), others[sibling]())
        finally:
            await asyncio.sleep(0.01 * (sibling == "signal"))  # as when a connection is closed

    both.enqueue().result()
    assert len(tries) == 2


def test_a_branch_that_never_ends_does_not_keep_a_job_from_sleeping(app, monkeypatch, caplog):
    monkeypatch.setattr(suspension, "BRANCH_SECONDS", 0.02)
    monkeypatch.setattr(suspension, "LIBRARY_SECONDS", 0.0)

    async def heartbeat() -> None:
        await asyncio.Event().wait()

    @app.task
    async def beating() -> None:
        async with asyncio.TaskGroup() as group:
            beat = group.create_task(heartbeat())
            await current().asleep("nap", 60)
            beat.cancel()

    beating.enqueue().result()
    assert "cuts off a branch" in caplog.text


@pytest.mark.parametrize("directory", ["/srv/shop", sysconfig.get_path("purelib")])
@pytest.mark.parametrize(
    ("module", "is_awaited", "counts"),
    [(__name__, False, True), ("mail", True, True), ("mail", False, False)],
)
def test_a_busy_branch_counts_as_the_programs_wherever_that_is_installed(
    app, millpond_tasks, monkeypatch, caplog, *, directory, module, is_awaited, counts
):
    monkeypatch.setattr(suspension, "BRANCH_SECONDS", 0.02)
    monkeypatch.setattr(suspension, "LIBRARY_SECONDS", 0.0)

    async def read(event):
        await event.wait()

    installed = FunctionType(read.__code__.replace(co_filename=f"{directory}/mail.py"), {"__name__": module})

    @app.task
    async def asking() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(installed(asyncio.Event()))
            answer = group.create_task(current().await_signal("answer"))
            if not is_awaited:
                await answer

    asking.enqueue()
    millpond_tasks.drain()
    assert any(record.levelname == "WARNING" for record in caplog.records) == counts


def test_branches_that_only_wait_for_each_other_are_not_waited_for(app, monkeypatch, caplog):
    monkeypatch.setattr(suspension, "BRANCH_SECONDS", 5)

    async def nap(name, turn):
        async with turn:
            await asyncio.gather(current().asleep(name, 60))

    @app.task
    async def many() -> None:
        turn = asyncio.Semaphore(2)
        async with asyncio.TaskGroup() as group:
            naps = [group.create_task(nap(name, turn)) for name in "abc"]
            group.create_task(asyncio.wait(naps))

    many.enqueue().result()
    assert "cuts off" not in caplog.text


def test_an_early_signal_of_the_wrong_type_can_be_dropped_and_sent_again(app):
    job = app.task(lambda: current().wait("number", int)).enqueue()
    job.signal("number", "seven")
    with pytest.raises(JobFailed, match="Expected `int`"):
        job.result(timeout=7200)
    job.retry(from_step="number")
    assert (job.signal("number", 7), job.result()) == (True, 7)


def test_a_signal_lasts_until_its_job_is_due(app, millpond_tasks):
    job = app.task(lambda: current().wait("number")).using(delay=timedelta(days=3000)).enqueue()
    job.signal("number", 7)
    millpond_tasks.drain()
    millpond_tasks.advance(days=3000)
    assert job.result() == 7


def test_of_two_retries_from_a_step_at_once_the_second_is_refused(app):
    job = app.task(retries=0)(lambda: current().step("broken", int, "x")).enqueue()
    with pytest.raises(JobFailed):
        job.result()

    before_command(app.session.port, "retry", lambda: job.aretry(from_step="broken"))
    with pytest.raises(InvalidRequest, match="somebody else"):
        job.retry(from_step="broken")


def test_a_step_that_snoozes_does_not_fill_the_history(app, millpond_tasks):
    began = millpond_tasks.now

    def poll() -> None:
        polls.append((millpond_tasks.now - began).seconds)
        if len(polls) < 100:
            raise Snooze(2)

    polls = []
    job = app.task(lambda: current().step("poll", poll)).enqueue()
    job.result()
    history = app.session.call(lambda jobs: read_history(jobs.port, jobs.port.statuses()[0].call))
    assert (polls, 0 < history.chunks < 25) == (list(range(0, 200, 2)), True)


def test_a_worker_that_has_missed_the_end_of_its_job_starts_no_child(app, millpond_tasks):
    ran = []
    child = app.task(name="child")(lambda: ran.append("child"))

    @app.task
    def parent() -> None:
        message = app.session.port.messages["default", job.id]
        message.nack(0, "its lease is over")
        assert job.cancel() == "cancelled"
        message.is_cancelled = False  # nobody tells this worker
        current().call("child", child.later())

    job = parent.enqueue()
    millpond_tasks.drain()
    assert (job.info().state, job.info().steps, ran) == ("cancelled", (), [])


@pytest.mark.parametrize("has_waited", [False, True])
def test_a_cancellation_reaches_the_children_without_a_worker(app, millpond_tasks, has_waited):
    child = app.task(name="child", graceful_cancel=False)(lambda: current().wait("never"))

    @app.task(retries=[3600], graceful_cancel=False)
    def parent() -> None:
        try:
            current().call("child", child.later())
        finally:
            if not has_waited:
                current().stepper.stop = None
                raise OSError  # as another branch may

    job = parent.enqueue()
    millpond_tasks.drain()
    job.cancel()
    assert [it.info().state for it in (*app.batch(job.info().steps[0].batch), job)] == ["cancelled"] * 2


def test_a_child_that_is_sent_after_its_parent_was_cancelled_runs_only_if_it_is_retried(app, millpond_tasks):
    ran, port = [], app.session.port
    child = app.task(name="child")(lambda: ran.append("child"))
    job = app.task(lambda: current().call("child", child.later())).enqueue()

    async def cancel():
        port.messages["default", job.id].nack(0, "its lease is over")
        assert await job.acancel() == "cancelled"

    before_command(port, "enqueue", cancel)
    millpond_tasks.drain()
    (sent,) = app.batch(job.info().steps[0].batch)
    assert (sent.info().state, ran) == ("cancelled", [])
    sent.retry()
    sent.result()
    assert ran == ["child"]


def test_a_first_delivery_that_begins_after_its_successor_runs_no_step(app, millpond_tasks):
    ran, port = [], app.session.port

    @app.task(retries=[0, 0])
    def order() -> None:
        if current().attempt == 1:  # its worker is paused, and nobody tells it of the lost lease
            port.messages["default", job.id].nack(0, "its lease is over")
            millpond_tasks.drain()
        current().step("charge", charge)

    def charge() -> None:
        ran.append(current().attempt)
        raise Snooze(60)

    job = order.enqueue()
    millpond_tasks.drain()
    assert ran == [2]


@pytest.mark.parametrize("paused", ["before its steps", "in a step"])
def test_a_worker_that_has_missed_a_cancel_and_a_retry_gives_way(app, millpond_tasks, paused):
    ran, port = [], app.session.port

    def pause(where):
        if where == paused and not current().message.token:
            message = port.messages["default", job.id]
            message.nack(0, "its lease is over")
            job.cancel(force=True)
            job.retry()
            message.is_cancelled = False  # nobody tells this worker
            millpond_tasks.drain()

    def charge() -> None:
        if current().message.token:
            raise Snooze(60)
        pause("in a step")

    @app.task
    def order() -> None:
        pause("before its steps")
        current().step("charge", charge)
        ran.append("the rest")

    job = order.enqueue()
    millpond_tasks.drain()
    assert (ran, job.info().steps) == ([], ())


def test_a_signal_that_a_retry_from_a_step_overtakes_wakes_the_job(app, millpond_tasks):
    job = app.task(lambda: current().wait("number")).enqueue()
    millpond_tasks.drain()

    async def go_back():
        await job.acancel(force=True)
        await job.aretry(from_step="number")
        await port.work(lambda: False)

    before_command(port := app.session.port, "signal", go_back)
    assert (job.signal("number", 7), job.result(timeout=60)) == (True, 7)


def purge(app):
    while (message := app.session.port.take()) is not None:
        message.ack()


def test_a_purge_expires_a_signalled_job_as_any_that_is_queued_and_a_retry_has_the_signal(
    app, millpond_tasks
):
    job = app.task(lambda: current().wait("number")).enqueue()
    millpond_tasks.drain()
    job.signal("number", 7)
    assert job.info().state == "queued", "no worker was needed for that"
    millpond_tasks.advance(60)
    purge(app)
    assert (job.info().state, job.retry(), job.result(timeout=60)) == ("expired", "queued", 7)


def test_a_signal_costs_one_pass_and_no_search_and_leaves_no_timer(app, millpond_tasks, monkeypatch):
    passes, port = [], app.session.port
    job = app.task(lambda: (passes.append(1), current().wait("first"), current().wait("second"))).enqueue()
    millpond_tasks.drain()
    monkeypatch.setattr(type(app.session.jobs), "inspect", None)
    for _ in range(3):
        app.job(job.id).signal("first")
        millpond_tasks.drain()
        millpond_tasks.advance(60)
        millpond_tasks.drain()
    assert (len(passes), sum(it.place == "scheduled" for it in port.messages.values())) == (2, 0)


def test_a_slow_retry_from_a_step_drops_nothing_of_a_job_that_has_gone_on(app, millpond_tasks):
    ran = []
    job = app.task(lambda: (current().step("charge", ran.append, 1), current().wait("go"))).enqueue()
    millpond_tasks.drain()
    job.cancel(force=True)

    async def go_on():
        await job.aretry()
        await port.work(lambda: False)

    before_command(port := app.session.port, "retry", go_on)
    with pytest.raises(InvalidRequest, match="somebody else"):
        job.retry(from_step="charge")
    job.signal("go")
    job.result()
    assert ran == [1]


def test_the_handle_from_enqueue_signals_without_looking_into_queues(app, millpond_tasks, monkeypatch):
    async def refuses(*_given):
        raise Forbidden(principal="web", operation="view", resource="topic:tasks.shop.default")

    task = app.task(keep=3600)(lambda: current().wait("number"))
    forgotten = task.enqueue()
    forgotten.signal("number", 1)
    forgotten.result()
    millpond_tasks.advance(days=1)
    job = task.enqueue()
    with monkeypatch.context() as patched:
        patched.setattr(app.session.port, "find", refuses)
        assert job.signal("number", 7)
        with pytest.raises(Forbidden):
            forgotten.signal("number", 7)
    assert job.result() == 7


@pytest.mark.parametrize("way", ["event", "wait_for", "gather", "wait"])
def test_a_wait_for_a_signal_cuts_off_a_busy_branch_and_no_attempt_fails(
    app, millpond_tasks, monkeypatch, way
):
    monkeypatch.setattr(suspension, "BRANCH_SECONDS", 0.02)

    async def ask() -> None:
        reply = asyncio.get_running_loop().create_future()
        await {
            "event": asyncio.Event().wait,
            "wait_for": lambda: asyncio.wait_for(reply, 60),
            "gather": lambda: asyncio.gather(reply),
            "wait": lambda: asyncio.wait([reply]),
        }[way]()

    @app.task(retries=[1])
    async def asking() -> None:
        async with asyncio.TaskGroup() as group:
            branch = group.create_task(ask())
            group.create_task(current().await_signal("answer")).add_done_callback(lambda _: branch.cancel())

    job = asking.enqueue()
    millpond_tasks.drain()
    assert job.info().waits_for == "signal"
    job.signal("answer")
    job.result(timeout=60)
    assert job.info().errors == ()


def test_branches_at_a_semaphore_of_their_job_wait_for_the_signal_of_its_holder(
    app, millpond_tasks, monkeypatch
):
    monkeypatch.setattr(suspension, "BRANCH_SECONDS", 0.02)

    @app.task(retries=0)
    async def in_turn() -> list[int]:
        async def one(name):
            async with turns:
                return await current().await_signal(name)

        turns = asyncio.Semaphore(1)
        return await asyncio.gather(*map(one, "abc"))

    job = in_turn.enqueue()
    for number, name in enumerate("abc"):
        millpond_tasks.drain()
        job.signal(name, number)
    assert job.result() == [0, 1, 2]


def test_a_branch_at_a_pool_that_others_hold_asks_for_the_signal_in_a_later_pass(app, monkeypatch):
    monkeypatch.setattr(suspension, "BRANCH_SECONDS", 0.02)
    free = iter([0, 0, 1, 1])

    async def ask() -> None:
        async with asyncio.Semaphore(next(free)):
            await current().astep("ask", app.job(current().id).asignal, "answer", 7)

    @app.task(retries=0)
    async def asking() -> int:
        return (await asyncio.gather(current().await_signal("answer"), ask()))[0]

    assert asking.enqueue().result(timeout=60) == 7


def test_waits_for_signals_are_not_held_up_by_each_other_or_by_what_a_step_has_left(app, millpond_tasks):
    readers = []

    async def connect() -> None:
        readers.append(asyncio.create_task(asyncio.Event().wait()))

    @app.task(retries=0)
    async def both() -> list[int]:
        await current().astep("connect", connect)
        waits = [current().await_signal(name, timeout=60) for name in "ab"]
        try:
            return await next(iter(asyncio.as_completed([asyncio.gather(*waits)])))
        finally:
            readers[0].cancel()

    job = both.enqueue()
    for number, name in enumerate("ab"):
        millpond_tasks.drain()
        job.signal(name, number)
    assert job.result() == [0, 1]


@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_failure_that_gather_holds_is_final_only_when_the_body_goes_on(app, is_nested, goes_on):
    tries = []

    async def flaky() -> None:
        tries.append("flaky")
        assert len(tries) > 1

    async def first() -> None:
        step = current().astep("flaky", flaky)
        await (asyncio.gather(step) if is_nested else step)

    async def sibling() -> None:
        for name in "abc":
            await current().astep(name, coroutine)

    @app.task(retries=[1])
    async def both() -> None:
        error, _ = await asyncio.gather(first(), sibling(), return_exceptions=True)
        if error and not goes_on:
            raise error
        await current().asleep("nap", 60)

    both.enqueue().result()
    assert len(tries) == (1 if goes_on else 2)


def test_a_failure_is_final_if_its_compensation_ends_after_the_body(app):
    ran, refunding = [], asyncio.Event()

    async def charge() -> None:
        ran.append("charge")
        assert len(ran) > 1

    async def refund() -> None:
        refunding.set()
        while not current().stepper.is_over:
            await asyncio.sleep(0)
        ran.append("refund")

    async def pay() -> None:
        try:
            await current().astep("charge", charge)
        except AssertionError:
            await current().astep("refund", refund)

    async def other() -> None:
        await refunding.wait()
        assert current().attempt > 1

    @app.task(retries=[1])
    async def both() -> None:
        await asyncio.gather(pay(), other())

    both.enqueue().result()
    assert ran == ["charge", "refund"]


def test_a_parent_finds_out_that_its_children_were_purged(app, millpond_tasks):
    """Rules J6 and J7. Nobody looks at the children."""
    child = app.task(name="child")(coroutine)
    job = app.task(lambda: current().call_many("both", [child.using(delay=60).later()] * 2)).enqueue()
    millpond_tasks.drain()
    millpond_tasks.advance(60)
    purge(app)
    with pytest.raises(JobFailed, match=r"child.*expired"):
        job.result(timeout=60)


def test_a_continuation_has_the_results_of_its_batch_however_long_it_sleeps(app, millpond_tasks):
    @app.task(keep=1)
    def double(number: int) -> int:
        return 2 * number

    @app.task
    def total() -> int:
        current().sleep("nap", timedelta(days=500))
        assert current().batch().counts()["done"] == 130
        return sum(current().batch().results())

    assert double.enqueue_many([(1,)] * 130, then=total.later()).then.result() == 260
    millpond_tasks.advance(days=31)
    assert not [
        key
        for key in app.session.port.owner.keys.names()
        if key.startswith(JOB) and app.session.port.stored(key).value
    ]


def test_asyncio_logs_no_suspension_of_a_branch_that_nobody_awaits(app, caplog):
    async def nested() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(current().asleep("inner", 60))

    async def broken() -> None:
        raise KeyError("of the program")

    @app.task
    async def race() -> None:
        branches = [asyncio.create_task(it) for it in (current().asleep("nap", 60), nested(), broken())]
        await asyncio.wait(branches)

    race.enqueue().result()
    gc.collect()
    assert {it.exc_info[0] for it in caplog.records if it.name == "asyncio"} == {KeyError}


def test_a_plain_job_does_not_refer_to_itself(app):
    """It would keep its arguments until the next collection, and those cost a worker a tenth of its time."""
    task = app.task(lambda: any(each is current() for each in gc.get_referents(current())))
    assert task.enqueue().result() is False


def test_a_signal_after_its_deadline_is_refused_although_no_worker_has_looked(app, millpond_tasks):
    job = app.task(lambda: current().wait("go", timeout=60)).enqueue()
    millpond_tasks.drain()
    millpond_tasks.advance(60)
    with pytest.raises(InvalidRequest, match="timed out"):
        job.signal("go")


def test_a_late_copy_of_a_start_does_not_end_a_cancelled_job_whose_body_runs(app):
    starts, phases = [], []
    port = app.session.port

    async def ask(commands):
        starts.extend(it for it in commands if b'"command":"begin"' in it[1])
        return await real(commands)

    real, port.ask = port.ask, ask

    @app.task(unique=True)
    def report() -> None:
        app.job(current().id).cancel()
        app.session.call(lambda _: real(starts))
        phases.append(app.session.call(lambda jobs: jobs.read(current().id)).phase)

    with pytest.raises(JobFailed, match="cancelled"):
        report.enqueue().result()
    assert (len(starts), phases) == (1, ["open"])


@pytest.mark.parametrize("is_async", [False, True])
def test_a_call_in_place_of_a_steps_function_is_not_retried(app, is_async):
    charges = []

    @app.task
    def in_thread():
        current().step("charge", charges.append(7))

    @app.task
    async def on_loop():
        await current().astep("charge", charges.append(7))

    with pytest.raises(JobFailed, match="the step 'charge' needs a function"):
        (on_loop if is_async else in_thread).enqueue().result()
    assert charges == [7]
