"""A replay stops before it does anything different (rule J11), with the fixture's clock."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from itertools import count

import anyio
import pytest

from millpond.tasks import App, JobCancelled, JobFailed, Prepared, current
from millpond.tasks._steps import call
from millpond.tasks._steps.concurrency import turns

DAY = 86_400


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


@pytest.fixture
def ran():
    return []


@pytest.fixture
def deployed(app, millpond_tasks, ran):
    """Returns a job that has waited for `go` with the steps `before`, and then met those `after`. A step's
    function is named by the first letter of the step.
    """

    def function_of(name):
        def function():
            ran.append(name)

        function.__qualname__ = name[0]
        return function

    def run(before, after, *patches, is_cancelled=False):
        names, declared = before.split(), []

        @app.task
        def order() -> None:
            for patch in declared:
                current().patched(**patch)
            try:
                for name in names:
                    if name == "go":
                        current().wait("go")
                    else:
                        current().step(name, function_of(name))
            except JobCancelled:
                with current().undoing():
                    current().step("undo", function_of("undo"))

        job = order.enqueue()
        millpond_tasks.drain()
        names[:], declared[:] = after.split(), patches
        job.cancel() if is_cancelled else job.signal("go")
        millpond_tasks.drain()
        return job.info()

    return run


@pytest.mark.parametrize(
    "after", ["a pay go", "a new b go", "new a b go", "a b new go", "a b new", "a go b2", "b a2 go"]
)
def test_an_undeclared_change_stops_the_job_before_any_new_step(deployed, ran, after):
    assert (deployed("a b go", after).waits_for, ran) == ("release", ["a", "b"])


def test_the_error_shows_the_declaration(deployed):
    assert "patched(old='b', new='pay')" in deployed("a b go", "a pay go").errors[-1].message


@pytest.mark.parametrize(
    ("after", "patches", "new"),
    [
        ("b a go z", [], ["z"]),
        ("a go b z", [], ["z"]),
        ("a go z", [], ["z"]),
        ("a pay go z", [{"old": "b", "new": "pay"}], ["z"]),
        ("x-a x-b go", [{"old": "*", "new": "x-*"}], []),
        ("n1 n2 a b go", [{"new": "n*"}], ["n1", "n2"]),
        ("a b z", [{"old": "go"}], ["z"]),
        ("a go b2", [{"old": "b"}], ["b2"]),
    ],
)
def test_a_declared_or_harmless_change_lets_the_job_finish(deployed, ran, after, patches, new):
    assert (deployed("a b go", after, *patches).state, ran) == ("done", ["a", "b", *new])


def test_an_added_step_hides_no_rename_behind_it(deployed, ran):
    assert (deployed("a go", "new pay go", {"new": "new"}).waits_for, ran) == ("release", ["a", "new"])


def test_a_cancelled_job_passes_an_added_step_to_undo_the_stored_ones(deployed, ran):
    info = deployed("a go", "new a go", {"new": "new"}, is_cancelled=True)
    assert (info.state, ran) == ("cancelled", ["a", "new", "undo"])


@pytest.mark.parametrize("has_begun", [False, True])
@pytest.mark.parametrize("kind", ["sleep", "signal", "message", "child"])
def test_a_cancelled_job_passes_an_added_wait_to_undo_the_stored_steps(
    app, millpond_tasks, ran, kind, has_begun
):
    is_deployed = False

    @app.task
    def check() -> None:
        current().sleep("work", 600)

    @app.task
    def order() -> None:
        job = current()
        if is_deployed:
            job.patched(new="new")
            {
                "sleep": lambda: job.sleep("new", 600),
                "signal": lambda: job.wait("new"),
                "message": lambda: job.receive_message("new", channel="new"),
                "child": lambda: job.call("new", check.later()),
            }[kind]()
        try:
            job.step("charge", ran.append, "charge")
            job.sleep("nap", 60)
            job.wait("go")
        except JobCancelled:
            with job.undoing():
                job.step("refund", ran.append, "refund")

    job = order.enqueue()
    millpond_tasks.drain()
    is_deployed = True
    millpond_tasks.advance(60 * has_begun)
    millpond_tasks.drain()
    job.cancel()
    millpond_tasks.drain()
    if kind in ("signal", "message"):
        (job.signal if kind == "signal" else job.send_message)("new", None)
    if kind == "child" and has_begun:  # the child is cancelled with its parent
        assert (job.info().state, job.info().errors[-1].type) == ("failed", "JobFailed")
        job.retry()
        millpond_tasks.drain()
    millpond_tasks.advance(600)
    millpond_tasks.drain()
    assert (job.info().state, ran) == ("cancelled", ["charge", "refund"])


@pytest.mark.parametrize("how", ["tasks", "nested tasks", "threads"])
def test_a_retried_branch_goes_on_although_it_keeps_stored_ones_waiting(app, ran, how):
    faults = [OSError()]

    def first(item):
        if item == 0 and faults:
            raise faults.pop()

    async def in_task(item, turns):
        async with turns:
            call = current().astep(f"first {item}", first, item)
            await (call if how == "tasks" else asyncio.gather(call))
            await current().astep(f"second {item}", ran.append, item)

    async def tasks() -> None:
        turns = asyncio.Semaphore(1)
        for end in await asyncio.gather(*(in_task(item, turns) for item in range(3)), return_exceptions=True):
            if end is not None:
                raise end

    def in_thread(job, item):
        job.step(f"first {item}", first, item)
        job.step(f"second {item}", ran.append, item)

    def threads() -> None:
        with ThreadPoolExecutor(1) as pool:
            futures = [pool.submit(in_thread, current(), item) for item in range(3)]
        for future in futures:
            future.result()

    job = app.task(retries=[1])(threads if how == "threads" else tasks).enqueue()
    job.result()
    assert (ran, [error.type for error in job.info().errors]) == ([1, 2, 0], ["OSError"])


# --- sends outside steps ------------------------------------------------------------------------------------


@pytest.fixture
def voucher(app, ran):
    return app.task(name="voucher", keep=60)(lambda number=0: ran.append(number))


def test_sends_in_steps_in_plain_tasks_and_after_the_last_wait_are_allowed(app, millpond_tasks, voucher, ran):
    @app.task(retries=0)
    def onboard() -> None:
        current().step("send", lambda: voucher.enqueue(1).id)
        app.send(Prepared.from_bytes(current().step("prepare", lambda: bytes(voucher.prepare(2)))))
        current().sleep("nap", 5)
        voucher.enqueue(3)
        current().step("last", int)
        current().continue_as(plain.later())

    plain = app.task(name="plain")(lambda: voucher.enqueue(4).id)
    onboard.enqueue().result()
    millpond_tasks.drain()
    assert ran == [1, 2, 3, 4]


def test_a_job_with_an_id_is_sent_once_although_the_wait_outlasts_its_id(app, millpond_tasks, voucher, ran):
    passes = count()

    @app.task(retries=0)
    def onboard() -> None:
        voucher.using(id="welcome").enqueue(next(passes))
        for week in range(2):
            voucher.using(id="digest", debounce=1).enqueue(10 + week)
            current().sleep(f"week {week}", 7 * DAY)

    onboard.enqueue().result()
    millpond_tasks.advance(DAY)
    millpond_tasks.drain()
    assert ran == [0, 10, 11]


# --- timeouts and numbered names ----------------------------------------------------------------------------


async def within_timeout(wait):
    async with asyncio.timeout(60):
        await wait


async def within_scope(wait):
    with anyio.fail_after(60):
        await wait


TIMEOUTS = {
    "timeout": within_timeout,
    "around gather": lambda wait: within_timeout(asyncio.gather(wait)),
    "wait_for": lambda wait: asyncio.wait_for(wait, 60),
    "wait": lambda wait: asyncio.wait([asyncio.create_task(wait)], timeout=60),
    "anyio": within_scope,
}


@pytest.mark.parametrize("limited", TIMEOUTS.values(), ids=TIMEOUTS)
def test_a_timeout_of_the_event_loop_around_a_wait_fails_the_job(app, limited):
    @app.task
    async def order() -> None:
        with suppress(Exception):
            await limited(current().await_signal("approved"))

    with pytest.raises(JobFailed, match="timeout=") as caught:
        order.enqueue().result()
    assert caught.value.state == "failed"


def test_a_timeout_around_a_step_with_retries_and_another_timer_beside_a_wait_are_allowed(app):
    numbers = ["x", "7"]

    @app.task(retries=0)
    async def order() -> int:
        async with asyncio.timeout(60):
            number = await current().using(retries=[1]).astep("parse", lambda: int(numbers.pop(0)))
        keepalive = asyncio.get_running_loop().call_later(60, print)
        try:
            await current().asleep("nap", 5)
        finally:
            keepalive.cancel()
        return number

    assert order.enqueue().result() == 7


@pytest.mark.parametrize("how", ["in turn", "own names", "one branch", "at once", "one is late"])
def test_concurrent_branches_cannot_share_a_numbered_name(app, how):
    async def ask(name="model", after_s=0.0):
        await asyncio.sleep(after_s)
        await current().astep(current().numbered(name), int)

    async def in_turn():
        await asyncio.create_task(ask())
        await ask()
        await asyncio.gather(ask(), asyncio.sleep(0))

    async def as_one():
        with current().as_one_branch():
            await in_turn()

    @app.task
    async def answer() -> None:
        ways = {
            "in turn": in_turn,
            "own names": lambda: asyncio.gather(ask("ann"), ask("bob")),
            "one branch": lambda: asyncio.gather(as_one()),
            "at once": lambda: asyncio.gather(ask(), ask()),
            "one is late": lambda: asyncio.gather(ask(), ask(after_s=0.05)),
        }
        await ways[how]()

    job = answer.enqueue()
    with suppress(JobFailed):
        job.result()
    assert job.info().state == ("failed" if how in ("at once", "one is late") else "done")


@dataclass
class Letter:
    number: int


async def in_task_group(*coroutines):
    async with asyncio.TaskGroup() as group:
        for coroutine in coroutines:
            group.create_task(coroutine)


async def as_they_complete(*coroutines):
    for future in asyncio.as_completed(coroutines):
        await future


@pytest.fixture
def mail_all(app, millpond_tasks, ran, monkeypatch):
    """Runs six branches under a semaphore of two. Each pass starts them in another order."""
    monkeypatch.setattr(turns, "GAP_SECONDS", 0.02)

    def run(run_all, verb_in_pass=lambda _: "mail"):
        passes, running = [], []

        async def mail(number):
            running.append(number)
            await asyncio.sleep(0)
            ran.append((number, len(running)))
            running.remove(number)

        async def limited(permits, letter):
            async with permits:
                name = f"{verb_in_pass(len(passes))} {letter.number}"
                await asyncio.create_task(current().astep(name, mail, letter.number))
            await current().asleep(f"rest {letter.number}", 60)

        async def holding(permits, letter):
            async with permits:
                await limited(nullcontext(), letter)

        @app.task
        async def body() -> None:
            passes.append(1)
            permits = asyncio.BoundedSemaphore(2)
            numbers = range(6)[:: 1 if len(passes) % 2 else -1]
            await run_all(*(holding(permits, Letter(number)) for number in numbers))

        job = body.enqueue()
        for _ in range(8):
            millpond_tasks.drain()
            if job.info().state != "scheduled":
                break
            millpond_tasks.advance(60)
        assert max(at_once for _, at_once in ran) == 2
        return job.info().state, sorted(number for number, _ in ran)

    return run


@pytest.mark.parametrize("run_all", [asyncio.gather, in_task_group, as_they_complete])
def test_branches_may_reach_a_semaphore_in_another_order(mail_all, run_all):
    assert mail_all(run_all) == ("done", list(range(6)))


@pytest.mark.parametrize("first_renamed", [2, 3])
def test_a_renamed_step_under_a_semaphore_does_not_run_again(mail_all, monkeypatch, first_renamed):
    monkeypatch.setattr(call, "BRANCH_SECONDS", 0.5)
    state, mailed = mail_all(asyncio.gather, lambda number: "mail" if number < first_renamed else "send")
    assert (state, mailed) == ("retrying", sorted(set(mailed)))


def test_one_branch_may_number_steps_within_wait_for(app):
    async def ask():
        return await current().astep(current().numbered("ask"), int)

    async def branch():
        return [await asyncio.wait_for(ask(), 10) for _ in range(2)]

    @app.task
    async def body() -> list[list[int]]:
        return await asyncio.gather(branch())

    assert body.enqueue().result() == [[0, 0]]
