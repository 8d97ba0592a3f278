"""Jobs with an `order` (rules J21, J23 and J30), and a limit of 1 as a lock (rule J22)."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing

import pytest

import millpond
from millpond._jobs.owner.machine import checks_for
from millpond.tasks import App, Deadlock, Fail, JobFailed, JobFilter, TaskAdmin, current, dispatch
from millpond.tasks._steps.stepper import DELIVERIES_MAX
from millpond.tasks.task import Task
from millpond.testing import LocalCluster
from millpond.wire.jobs import FIFO
from tests.support.cluster import healed
from tests.support.waiting import WAIT_SECONDS as WAIT
from tests.support.waiting import until


@pytest.mark.everyday
def test_a_value_keeps_its_order_through_retries_sleeps_batches_and_tasks(world):
    ran = []

    @world.app.task(order="{customer}", retries=[0.2], rate=1000, fair="{customer}")
    def send(customer: str, number: int) -> None:
        if number == 0 and current().attempt == 1:
            raise OSError("503")
        if number == 1:
            current().sleep("nap", 0.2)
        ran.append((customer, number))

    @world.app.task(order="{name}", queue="other", priority="high")
    def close(name: str) -> None:
        ran.append((name, 6))

    send.enqueue("ann", 0)
    send.enqueue_many([(customer, number) for number in range(1, 6) for customer in ("ann", "bob")])
    last = [close.enqueue("ann"), close.enqueue("bob")]
    world.start()
    for job in last:
        job.result(WAIT)
    assert [number for customer, number in ran if customer == "ann"] == [0, 1, 2, 3, 4, 5, 6]
    assert [number for customer, number in ran if customer == "bob"] == [1, 2, 3, 4, 5, 6]


@pytest.fixture
def early_messages(monkeypatch):
    """Lets every body count as quick, and collects how many early messages each end asks for."""
    monkeypatch.setattr(dispatch, "QUICK_BODY_MS", 1000 * WAIT)
    asked, usual = [], dispatch.Dispatch._with_early_messages

    def noting(*given):
        ended = usual(*given)
        asked.append(ended.early_messages)
        return ended

    monkeypatch.setattr(dispatch.Dispatch, "_with_early_messages", noting)
    return asked


def test_a_busy_value_keeps_its_order_and_stops_at_a_failure_among_early_messages(real, early_messages):
    """Rules J28 and J30."""
    ran = []

    @real.app.task(order="all", on_failed="pause")
    async def book(number: int) -> None:
        if number == 20 and current().attempt == 1:
            raise Fail("the ledger is locked")
        ran.append(number)

    jobs = book.enqueue_many([(number,) for number in range(40)]).jobs
    real.start()
    real.until_state(jobs[20], "failed")
    real.until(lambda: real.app.session.call(lambda it: it.port.count("default"))["leased"] == 0)
    assert ran == list(range(20))
    jobs[20].retry()
    jobs[-1].result(WAIT)
    assert ran == list(range(40))
    assert max(early_messages) == 8
    assert {job.info().attempts for job in jobs[21:]} == {1}


@pytest.mark.parametrize("options", [{"limit": 2}, {"retries": 0}], ids=["limit", "no retries"])
def test_a_job_that_would_pay_for_waiting_in_a_worker_gets_no_early_message(real, early_messages, options):
    @real.app.task(order="all", **options)
    async def book() -> None: ...

    batch = book.enqueue_many([()] * 6)
    real.start()
    batch.results(WAIT)
    assert early_messages == [0] * 6


@pytest.mark.proofs
async def test_a_busy_value_keeps_its_order_while_each_broker_is_killed_in_turn(early_messages):
    ran = []
    async with LocalCluster(3) as cluster:
        with closing(App("shop", bootstrap=cluster.bootstrap, timeout=WAIT)) as app:

            @app.task(order="all")
            async def book(number: int) -> None:
                ran.append(number)

            async with app.running():
                for victim in range(3):
                    first = 100 * victim
                    batch = await book.aenqueue_many([(first + number,) for number in range(100)])
                    await until(lambda first=first: first + 15 in ran)
                    cluster.kill(victim)
                    await batch.aresults(WAIT)
                    await cluster.aio.restart(victim)
                    async with millpond.connect(cluster.bootstrap) as client:
                        await healed(client)
    assert ran == sorted(ran)
    assert set(ran) == set(range(300))
    assert max(early_messages) == 8


def test_a_job_that_ends_without_a_result_frees_its_value_and_its_retry_goes_last(world):
    ran = []

    @world.app.task(order="all", retries=0)
    def act(what: str) -> None:
        if what == "fail" and current().attempt == 1:
            raise ValueError(what)
        if what == "wait":
            current().wait("go")
        ran.append(what)

    failed, first, cancelled = act.enqueue("fail"), act.enqueue("wait"), act.enqueue("cancel")
    brief, delayed = act.using(ttl=0.1).enqueue("expire"), act.using(delay=86_400).enqueue("delay")
    last = act.enqueue("last")
    world.start()
    world.until(lambda: first.info().waits_for == "signal")
    assert (last.info().state, last.info().waits_for) == ("scheduled", "order")
    assert first.id in last.info().why
    assert cancelled.cancel() == "cancelled"
    world.until_state(brief, "expired")
    failed.retry()
    first.signal("go")
    failed.result(WAIT)
    assert (ran, delayed.info().waits_for) == (["wait", "last", "fail"], "time")


def test_descendants_with_the_same_value_run_within_their_ancestors_turn(world):
    ran = []

    @world.app.task(order="{account}")
    def post(account: str, text: str) -> None:
        ran.append(text)

    @world.app.task
    def between(account: str) -> None:
        current().call_many("posts", [post.later(account, text) for text in "abc"])

    @world.app.task(order="{account}")
    def transfer(account: str) -> None:
        current().call("direct", post.later(account, "first"))
        current().call("indirect", between.later(account))

    transfer.enqueue("ann")
    last = post.enqueue("ann", "last")
    world.start()
    last.result(WAIT)
    assert ran == ["first", "a", "b", "c", "last"]


def test_a_cancelled_parent_keeps_its_value_until_its_child_has_stopped(millpond_tasks):
    app = App("bank")

    @app.task(order="all")
    def child() -> None:
        try:
            current().wait("never")
        finally:
            if undoes:
                with current().undoing():
                    current().wait("undone")

    @app.task(order="all", graceful_cancel=False)
    def parent() -> None:
        current().call("child", child.later())

    undoes = []
    job, last = parent.enqueue(), app.task(name="last", order="all")(lambda: None).enqueue()
    millpond_tasks.drain()
    (called,) = job.info().children
    undoes.append(True)
    assert job.cancel() == "cancelled"
    millpond_tasks.drain()
    owner = millpond_tasks._session_of(app).port.owner
    for key in owner.keys.names():  # as brokers do now and then, if a FIFO and its job have different owners
        if key.startswith(FIFO):
            owner._perform(key, checks_for(owner.change(), key))
    assert last.info().waits_for == "order"
    app.job(called.id).signal("undone")
    last.result()


@pytest.mark.parametrize(("order", "is_graceful"), [({"order": "all"}, False), ({}, "explicit")])
def test_the_clean_up_of_a_child_comes_before_the_next_job(millpond_tasks, order, is_graceful):
    app, ran, undoes = App("bank"), [], []
    refund = app.task(name="refund", order="all")(lambda: ran.append("refund"))

    @app.task(**order)
    def between() -> None:
        try:
            current().wait("never")
        finally:
            if undoes:
                with current().undoing():
                    current().call("refund", refund.later())

    @app.task(order="all", graceful_cancel=is_graceful)
    def parent() -> None:
        current().call("between", between.later())

    job = parent.enqueue()
    app.task(name="last", order="all")(lambda: ran.append("last")).enqueue()
    millpond_tasks.drain()
    undoes.append(True)
    job.cancel()
    millpond_tasks.drain()
    assert ran == ["refund", "last"]


def test_a_descendant_of_an_ended_job_waits_for_its_own_turn(millpond_tasks):
    app, ran, undoes = App("bank"), [], []
    refund = app.task(name="refund", order="all")(lambda: ran.append("refund"))

    @app.task
    def between() -> None:
        try:
            current().wait("never")
        finally:
            if undoes:
                with current().undoing():
                    current().call("refund", refund.later())

    @app.task(order="all", graceful_cancel=False)
    def parent() -> None:
        current().call("between", between.later())

    @app.task(order="all")
    def following() -> None:
        current().wait("go")
        ran.append("following")

    job, last = parent.enqueue(), following.enqueue()
    millpond_tasks.drain()
    undoes.append(True)
    job.cancel()
    millpond_tasks.drain()
    assert ran == []
    last.signal("go")
    millpond_tasks.drain()
    assert ran == ["following", "refund"]


def test_a_retried_job_lends_its_turn_to_a_descendant_that_was_called_after_its_end(millpond_tasks):
    app, attempts, undoes = App("bank"), [], []

    @app.task(order="all", retries=0)
    def refund() -> None:
        attempts.append(current().attempt)
        if current().attempt == 1:
            raise OSError("503")

    @app.task(retries=0)
    def between() -> None:
        try:
            current().wait("never")
        finally:
            if undoes:
                with current().undoing():
                    current().call("refund", refund.later())

    @app.task(order="all", graceful_cancel=False)
    def parent() -> None:
        current().call("between", between.later())

    job = parent.enqueue()
    millpond_tasks.drain()
    undoes.append(True)
    job.cancel()
    millpond_tasks.drain()
    assert attempts == [1]
    job.retry()
    millpond_tasks.drain()
    assert attempts == [1, 2]


@pytest.mark.parametrize("is_due_first", [False, True])
def test_a_retried_job_lends_its_turn_to_a_late_descendant_behind_it(millpond_tasks, is_due_first):
    app, undoes = App("bank"), []
    refund = app.task(name="refund", order="all")(lambda: None)
    following = app.task(name="following", order="all")(lambda: current().wait("go"))

    @app.task(retries=0)
    def between() -> None:
        try:
            current().wait("never")
        finally:
            if undoes:
                with current().undoing():
                    current().call("refund", refund.using(delay=60).later())

    @app.task(order="all", graceful_cancel=False)
    def parent() -> None:
        current().call("between", between.later())

    job, last = parent.enqueue(), following.enqueue()
    millpond_tasks.drain()
    undoes.append(True)
    job.cancel()
    millpond_tasks.drain()
    job.retry()
    if is_due_first:
        millpond_tasks.advance(60)
    last.signal("go")
    millpond_tasks.drain()
    millpond_tasks.advance(60)
    millpond_tasks.drain()
    assert [(it.state, list(it.errors)) for it in app.jobs(task="refund")] == [("done", [])]
    assert job.info().is_final


def test_jobs_from_before_the_order_run_one_at_a_time(world):
    def hold(customer: str) -> None:
        current().wait("go")

    jobs = [Task(world.app, hold, {}).enqueue("ann") for _ in range(2)]
    world.app.task(order="{customer}")(hold)
    world.start()
    world.until(lambda: {job.info().waits_for for job in jobs} == {"signal", "order"})
    for job in jobs:
        job.signal("go")
    assert [(job.result(WAIT), job.info().attempts) for job in jobs] == [(None, 1)] * 2


async def test_a_caller_without_the_code_joins_the_same_fifo(millpond_cluster, name):
    with closing(App(name, bootstrap=millpond_cluster.bootstrap)) as app:

        @app.task(name="send", order="customer {number}")
        def send(number: float) -> None: ...

        async with app.running():
            pass
        first = await send.aenqueue(7.0)
        async with millpond_cluster.client() as client, TaskAdmin(client, name) as tasks:
            second, other = [await tasks.enqueue("send", {"number": number}) for number in (7, 8)]
            assert first.id in (await tasks.info(second.id)).why
            assert (await tasks.info(other.id)).waits_for != "order"


async def test_cancelling_a_queue_reaches_the_jobs_in_its_fifos(millpond_cluster, name):
    with closing(App(name, bootstrap=millpond_cluster.bootstrap)) as app:
        task = app.task(name="send", order="all")(lambda: None)
        jobs = [await task.aenqueue() for _ in range(4)]
        async with millpond_cluster.client() as client, TaskAdmin(client, name) as tasks:
            assert await tasks.change_matching("cancel", JobFilter(queue="default")) == 4
        assert [(await job.ainfo()).state for job in jobs] == ["cancelled"] * 4


async def test_a_burst_worker_runs_a_whole_fifo(real):
    task = real.app.task(name="quick", order="all")(lambda: None)
    batch = await task.aenqueue_many([()] * 60)
    async with real.app.running(burst=True) as worker:
        await asyncio.wait_for(worker.wait(), WAIT)
    assert (await batch.jobs[-1].ainfo()).state == "done"


# --- deadlocks ------------------------------------------------------------------------------------------


def transfers_of(app, credited, *, count=1, timeout=None):
    """Return a task that holds one account, and after a signal calls children with another."""

    @app.task(order="{account}")
    def credit(account: str) -> None:
        credited.append(account)

    @app.task
    def between(account: str) -> None:
        current().using(timeout=timeout).call_many("credits", [credit.later(account)] * count)

    @app.task(order="{source}")
    def transfer(source: str, target: str, is_direct: bool = True) -> None:
        current().wait("go")
        if is_direct:
            current().using(timeout=timeout).call_many("credits", [credit.later(target)] * count)
        else:
            current().call("between", between.later(target))

    return transfer


@pytest.mark.parametrize(("accounts", "is_direct"), [("ab", True), ("abc", False)])
def test_one_job_of_a_cycle_fails_and_can_be_retried(world, accounts, is_direct):
    credited = []
    transfer = transfers_of(world.app, credited)
    targets = accounts[1:] + accounts[0]
    jobs = [transfer.enqueue(*pair, is_direct) for pair in zip(accounts, targets, strict=True)]
    world.start()
    world.until(lambda: all(job.info().waits_for == "signal" for job in jobs))
    for job in jobs:
        job.signal("go")
    world.until(lambda: all(job.info().is_final for job in jobs))
    (failed,) = [job for job in jobs if job.info().state != "done"]
    (error,) = failed.info().errors
    assert all(word in error.message for word in ("Deadlock", *(job.id for job in jobs)))
    assert sorted(credited) == sorted(set(targets) - {targets[jobs.index(failed)]})
    failed.retry()
    failed.result(WAIT)
    assert sorted(credited) == sorted(targets)


def test_the_children_of_one_step_leave_a_cycle_together(millpond_tasks):
    credited = []
    transfer = transfers_of(App("bank"), credited, count=30)
    first, second = transfer.enqueue("a", "b"), transfer.enqueue("b", "a")
    for job in (first, second):
        job.signal("go")
        millpond_tasks.drain()
    assert sorted(job.info().state for job in (first, second)) == ["done", "failed"]
    assert credited in (["a"] * 30, ["b"] * 30)


def test_a_cycle_that_a_new_run_closes_is_broken(world):
    @world.app.task(order="{account}")
    def credit(account: str) -> None: ...

    @world.app.task
    def prepare(account: str) -> None:
        current().continue_as(credit.later(account))

    @world.app.task(order="{source}")
    def transfer(source: str, target: str) -> None:
        current().wait("go")
        current().call("credit", prepare.later(target))

    jobs = [transfer.enqueue(*pair) for pair in ("ab", "ba")]
    world.start()
    world.until(lambda: all(job.info().waits_for == "signal" for job in jobs))
    for job in jobs:
        job.signal("go")
    world.until(lambda: all(job.info().is_final for job in jobs))
    assert sorted(job.info().state for job in jobs) == ["done", "failed"]


def test_a_chain_of_waits_is_no_deadlock(millpond_tasks):
    credited = []
    transfer = transfers_of(App("bank"), credited)
    jobs = [transfer.enqueue(*pair) for pair in ("ab", "bc", "cd")]
    for job in jobs:
        job.signal("go")
        millpond_tasks.drain()
    assert ([job.result() for job in jobs], credited) == ([None] * 3, ["d", "c", "b"])


def test_a_cycle_with_a_timeout_is_left_to_that_timeout(millpond_tasks):
    transfer = transfers_of(App("bank"), [], timeout=60)
    jobs = [transfer.enqueue(*pair) for pair in ("ab", "ba")]
    for job in jobs:
        job.signal("go")
        millpond_tasks.drain()
    assert [job.info().waits_for for job in jobs] == ["jobs", "jobs"]
    with pytest.raises(JobFailed) as failed:
        jobs[0].result()
    assert failed.value.type == TimeoutError.__name__


@pytest.mark.parametrize("way", ["result", "results", "child", "later"])
def test_a_job_cannot_wait_for_a_result_from_behind_itself(world, way):
    behind = world.app.task(name="behind", order="{account}")(lambda account: account)

    @world.app.task
    def indirect() -> None:
        current().call("behind", behind.later("ann"))

    @world.app.task
    async def child() -> None:
        await (await behind.aenqueue("ann")).aresult(WAIT)

    @world.app.task(order="{account}")
    def holder(account: str) -> None:
        if way == "result":
            assert behind.enqueue("bob").result(WAIT) == "bob"
            behind.enqueue(account).result()
        elif way == "results":
            behind.enqueue_many([(account,), ("bob",)]).results(WAIT)
        elif way == "later":
            indirect.enqueue().result(WAIT)
        else:
            current().call("child", child.later())

    job = holder.enqueue("ann")
    world.start()
    with pytest.raises(JobFailed, match=Deadlock.__name__):
        job.result(WAIT)
    assert len(job.info().errors) == 1
    assert behind.enqueue("ann").result(WAIT) == "ann"


def test_the_fixture_reports_a_wait_for_a_later_job_too(millpond_tasks):
    @App("bank").task(order="all")
    def holder(is_first: bool) -> None:
        if is_first:
            holder.enqueue(False).result()

    with pytest.raises(JobFailed) as failed:
        holder.enqueue(True).result()
    assert failed.value.type == Deadlock.__name__


# --- a limit of 1 ---------------------------------------------------------------------------------------


def test_a_job_keeps_its_lock_while_it_waits(world):
    ran = []

    @world.app.task(limit=(1, "{account}"), retries=0)
    def withdraw(account: str, number: int) -> None:
        current().step("read", ran.append, ("read", number))
        if number == 1:
            current().wait("approved")
        current().step("write", ran.append, ("write", number))

    first = withdraw.enqueue("ann", 1)
    world.start()
    world.until(lambda: first.info().waits_for == "signal")
    second = withdraw.enqueue("ann", 2)
    withdraw.enqueue("bob", 3).result(WAIT)
    world.until_state(second, "scheduled")
    first.signal("approved")
    second.result(WAIT)
    assert ran == [("read", 1), ("read", 3), ("write", 3), ("write", 1), ("read", 2), ("write", 2)]


@pytest.mark.parametrize("change", [{"rate": 1000}, {"queue": "other"}])
def test_a_lock_covers_the_jobs_from_before_a_deploy(real, change):
    lock, may_end = threading.Lock(), threading.Event()

    def post(account: str) -> bool:
        is_alone = lock.acquire(blocking=False)
        may_end.wait(WAIT)
        if is_alone:
            lock.release()
        return is_alone

    earlier = Task(real.app, post, {"limit": (1, "{account}")}).enqueue("ann")
    task = real.app.task(limit=(1, "{account}"), **change)(post)
    later = task.enqueue("ann")
    real.start()
    real.until(lambda: {job.info().waits_for for job in (earlier, later)} == {None, "limit"})
    may_end.set()
    assert [job.result(WAIT) for job in (earlier, later)] == [True, True]


async def test_a_release_that_moves_a_lock_holds_back_only_that_task(millpond_cluster, name):
    def post() -> None: ...

    with (
        closing(App(name, bootstrap=millpond_cluster.bootstrap)) as old,
        closing(App(name, bootstrap=millpond_cluster.bootstrap)) as new,
    ):
        old.task(limit=1)(post)
        task = new.task(limit=1, queue="other", retries=0)(post)
        mail = new.task(name="mail", queue="other")(lambda: None)
        async with old.running(queues=["default"]) as previous, new.running() as worker:
            job = await task.aenqueue()
            await (await mail.aenqueue()).aresult(WAIT)
            async with asyncio.timeout(WAIT):
                while (info := await job.ainfo()).waits_for != "time":
                    assert not info.is_final
            assert worker.troubles() == []
            previous.stop()
            await job.aresult(WAIT)
            assert ((info := await job.ainfo()).attempts, len(info.errors)) == (1, 0)


@pytest.mark.parametrize("end", ["new run", "failure", "cancellation", "forced cancellation"])
def test_a_lock_is_free_when_the_run_that_has_waited_ends(millpond_tasks, end):
    @App("bank").task(limit=1, retries=0)
    def withdraw(waits: bool) -> None:
        if waits:
            current().wait("go")
            if end == "failure":
                raise OSError("503")
            current().continue_as(withdraw.using(delay=86_400).later(False))

    first, second = withdraw.enqueue(True), withdraw.enqueue(False)
    millpond_tasks.drain()
    assert second.info().state == "scheduled"
    if "cancellation" in end:
        first.cancel(force="forced" in end)
    else:
        first.signal("go")
    assert second.result(60) is None


def test_the_retry_of_a_step_releases_a_lock(millpond_tasks):
    @App("bank").task(limit=1)
    def divide(by: int) -> float:
        return current().using(retries=[600]).step("divide", lambda: 1 / by)

    divide.enqueue(0)
    assert divide.enqueue(1).result(60) == 1


def test_a_run_that_has_waited_before_the_lock_goes_on(millpond_tasks):
    app = App("bank")

    @app.task(limit=2)
    def withdraw() -> None:
        current().wait("approved")
        current().sleep("nap", 5)

    job = withdraw.enqueue()
    millpond_tasks.drain()
    withdraw.settings = withdraw.settings._replace(limit=withdraw.settings.limit._replace(slots=1))
    job.signal("approved")
    assert job.result() is None


def test_descendants_run_within_the_lock_of_their_ancestor(millpond_tasks):
    ran = []

    @App("bank").task(limit=1)
    def crawl(depth: int) -> None:
        if depth in (1, 2):
            current().call("deeper", crawl.later(depth + 1))
            current().sleep("nap", 60)
        current().step("note", ran.append, depth)

    crawl.enqueue(1)
    crawl.enqueue(0).result()
    assert ran == [3, 2, 1, 0]


def test_a_job_with_a_lock_may_go_on_with_a_new_message(millpond_tasks):
    app, tried = App("bank"), set()

    def flaky(number: int) -> None:
        if number not in tried:
            tried.add(number)
            raise OSError("503")

    @app.task(limit=1, retries=[0.1])
    def sync() -> None:
        for number in range(DELIVERIES_MAX + 2):
            current().step(f"page {number}", flaky, number)

    assert sync.enqueue().result() is None
