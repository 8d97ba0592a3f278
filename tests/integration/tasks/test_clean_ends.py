"""A workflow ends cleanly after its `ttl`, a rename, a cycle or a cancellation (rules J24 and J25)."""

from __future__ import annotations

import threading

import pytest

from millpond._jobs.history import digest_of, run_of
from millpond._jobs.owner import running
from millpond._jobs.owner.records import with_owned
from millpond.tasks import App, Deadlock, JobCancelled, Snooze, current
from millpond.testing.tasks import TasksInMemory
from tests.support.waiting import WAIT_SECONDS as WAIT


@pytest.mark.parametrize("graceful", ["explicit", False])
def test_a_ttl_does_not_end_a_job_that_has_begun_its_steps(millpond_tasks, graceful):
    tries = []

    def charge() -> None:
        tries.append(current().step_id)
        if len(tries) == 1:
            raise Snooze(60)

    @App("shop").task(graceful_cancel=graceful)
    def fulfil() -> None:
        current().step("charge", charge)

    begun = fulfil.using(ttl=10).enqueue()
    millpond_tasks.drain()
    unbegun = fulfil.using(ttl=10).enqueue()
    millpond_tasks.advance(60)
    millpond_tasks.drain()
    assert (begun.info().state, unbegun.info().state, len(tries)) == ("done", "expired", 2)


def test_a_retry_after_the_ttl_goes_on(world):
    effects = []

    @world.app.task(retries=[2.5])
    def fulfil() -> None:
        current().step("charge", effects.append, "charged")
        current().step("ship", lambda: 1 / (current().attempt - 1))

    world.start()
    fulfil.using(ttl=2).enqueue().result(WAIT)
    assert effects == ["charged"]


# --- renamed steps --------------------------------------------------------------------------------------


def ids_through(releases, before_pass=lambda _: None, snooze=0.5):
    """Interrupt a step once in each release, which is its former name or "", and its name. Returns for each
    try the name from which its ID is derived.
    """
    seen = []

    def charge() -> None:
        ids = {digest_of(run_of(current().message), 0, name): name for name in "abc"}
        seen.append(ids[current().step_id])
        before_pass(len(seen))
        if len(seen) < len(releases):
            raise Snooze(snooze)

    @App("shop").task
    def fulfil() -> None:
        old, name = releases[len(seen)]
        if old:
            current().patched(old=old, new=name)
        current().step(name, charge)

    with TasksInMemory(replay=False):  # each pass is another release
        fulfil.enqueue().result()
    return "".join(seen)


@pytest.mark.parametrize(
    ("releases", "expected"),
    [
        ([("", "a"), ("a", "b"), ("a", "b"), ("", "b")], "aaaa"),
        ([("a", "b"), ("a", "b"), ("", "b")], "bbb"),
        ([("", "a"), ("a", "b"), ("b", "c")], "aaa"),
        ([("", "a"), ("a", "b"), ("", "a")], "aaa"),
    ],
)
@pytest.mark.parametrize("snooze", [0.5, 60])
def test_an_interrupted_step_keeps_its_id_through_declared_renames(releases, expected, snooze):
    assert ids_through(releases, snooze=snooze) == expected


def test_a_step_that_a_record_without_noted_renames_has_begun_keeps_its_id(monkeypatch):
    """Before feature level 28, nothing was stored for a declaration, so the step had its new name."""

    def as_stored_then(status, **fields):
        return with_owned(status, **fields | {"notes_renames": False})

    with monkeypatch.context() as earlier:
        earlier.setattr(running, "with_owned", as_stored_then)
        assert ids_through([("", "b"), ("a", "b")], lambda _: earlier.undo()) == "bb"


# --- cycles of results ----------------------------------------------------------------------------------


@pytest.mark.parametrize(("accounts", "is_cancelled"), [("ab", False), ("abc", False), ("ab", True)])
def test_one_of_the_jobs_that_wait_for_each_others_values_fails(real, accounts, is_cancelled):
    have_begun, may_wait = threading.Barrier(len(accounts) + 1), threading.Event()
    credit = real.app.task(name="credit", order="{account}")(lambda account: account)

    @real.app.task(order="{source}")
    def transfer(source: str, target: str) -> None:
        def pay() -> None:
            have_begun.wait(WAIT)
            may_wait.wait(WAIT)
            credit.enqueue(target).result()

        current().step("pay", pay)

    jobs = [transfer.enqueue(*pair) for pair in zip(accounts, accounts[1:] + accounts[0], strict=True)]
    real.start(concurrency=8)
    have_begun.wait(WAIT)
    for job in jobs if is_cancelled else ():
        job.cancel()
    may_wait.set()
    real.until(lambda: all(job.info().is_final for job in jobs))
    assert [error.type for job in jobs for error in job.info().errors] == [Deadlock.__name__]
    assert [credit.enqueue(account).result(WAIT) for account in accounts] == list(accounts)


def test_the_fixture_breaks_a_cycle_of_values_too(millpond_tasks):
    app = App("bank")
    credit = app.task(name="credit", order="{account}")(lambda account: account)
    transfer = app.task(name="transfer", order="{source}")(lambda source, to: credit.enqueue(to).result())
    jobs = [transfer.enqueue(*pair) for pair in ("ab", "ba")]
    millpond_tasks.drain()
    assert [job.info().state for job in jobs] == ["done", "failed"]
    assert jobs[1].info().errors[0].type == Deadlock.__name__


def test_plain_jobs_that_wait_for_each_other_end(world):
    @world.app.task(retries=[0.1])
    def follow(other: str) -> str:
        try:
            return world.app.job(other).result()
        except Deadlock:
            return other

    jobs = [follow.using(id=own).enqueue(other) for own, other in ("ab", "ba")]
    world.start(concurrency=4)
    assert len({job.result(WAIT) for job in jobs}) == 1


def test_one_of_the_children_that_wait_for_each_others_locks_fails(world):
    @world.app.task(limit=(1, "{account}"))
    def move(account: str, target: str = "") -> None:
        if target:
            current().wait("go")
            current().call("credit", move.later(target))

    jobs = [move.enqueue(*pair) for pair in ("ab", "ba")]
    world.start()
    world.until(lambda: all(job.info().step == "go" for job in jobs))
    for job in jobs:
        job.signal("go")
    world.until(lambda: all(job.info().is_final for job in jobs))
    assert sorted(job.info().state for job in jobs) == ["done", "failed"]


# --- clean-up -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("option", ["unique", "order"])
def test_the_next_job_runs_after_the_clean_up(world, option):
    ran = []

    @world.app.task(**{option: "{room}"})
    def book(room: int, guest: str) -> None:
        try:
            current().step("book", ran.append, guest)
            if guest == "ann":
                current().wait("never")
        except JobCancelled:
            with current().undoing():
                current().wait("refunded")
                current().step("release", ran.append, "released")

    first = book.enqueue(7, "ann")
    world.start()
    world.until(lambda: first.info().step == "never")
    first.cancel()
    assert book.enqueue(7, "bob").cancel() == "cancelled"
    last = book.enqueue(7, "eve")
    world.until(lambda: first.info().step == "refunded")
    world.until_state(last, "scheduled")
    first.signal("refunded")
    last.result(WAIT)
    assert (last.is_new, ran) == (True, ["ann", "released", "eve"])


def test_a_clean_up_gets_the_result_of_a_job_with_its_own_key(world):
    ran = []

    @world.app.task(unique="{host}")
    def deploy(host: str, version: str) -> None:
        try:
            current().step("install", ran.append, version)
            if version == "new":
                current().wait("never")
        except JobCancelled:
            with current().undoing():
                current().step("back", lambda: deploy.enqueue(host, "old").result())

    job = deploy.enqueue("a", "new")
    world.start(concurrency=2)
    world.until(lambda: job.info().step == "never")
    job.cancel()
    world.until(lambda: job.info().is_final)
    assert ran == ["new", "old"]


def test_two_clean_ups_with_one_key_do_not_wait_for_each_other(world):
    @world.app.task(unique="{room}")
    def book(room: int) -> None:
        try:
            current().step("book", int)
            current().wait("never")
        except JobCancelled:
            with current().undoing():
                current().wait("refunded")

    def cancel(job):
        world.until(lambda: job.info().step == "never")
        job.cancel()
        world.until(lambda: job.info().step == "refunded")

    world.start()
    cancel(first := book.enqueue(7))
    second = book.enqueue(7)
    first.signal("refunded")
    cancel(second)
    first.retry()
    first.cancel()
    second.signal("refunded")
    world.until(lambda: second.info().is_final)
