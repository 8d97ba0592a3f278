"""An order value is paused by an operator, or by a failed job with `on_failed="pause"` (rule J28)."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

import millpond.sync
from millpond import mirror
from millpond._jobs.owner import pausing
from millpond.backup import back_up, opened, restore
from millpond.errors import InvalidConfig, InvalidRequest
from millpond.tasks import App, Fail, JobFailed, PausedOrder, current
from millpond.testing import LocalCluster
from tests.integration.mirror.pair import Pair
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS as WAIT
from tests.support.waiting import block_until, until

DAY_SECONDS = 86_400


def paused(app):
    return asyncio.run(app.call_admin(lambda tasks: tasks.paused_orders()))


def ledger(app, **options):
    """Return a task, the entries that it has booked, and the entries that fail."""
    booked, failing = [], set()

    @app.task(name="book", order="{account}", **options)
    def book(account: str, entry: int) -> None:
        if entry in failing:
            raise Fail("the account is closed")
        booked.append(entry)

    return book, booked, failing


@pytest.mark.parametrize("options", [{"on_failed": "pause"}, {"on_failed": "stop", "order": "all"}])
def test_on_failed_needs_an_order_and_a_known_value(options):
    with pytest.raises(InvalidConfig) as raised:
        App("shop").task(name="sync", **options)(lambda: None)
    assert raised.value.key == "on_failed"


@pytest.mark.parametrize("jobs_before", [0, 2])
def test_a_paused_value_waits_while_others_run(world, jobs_before):
    book, booked, _ = ledger(world.app)
    jobs = [book.enqueue("ann", entry) for entry in range(jobs_before)]
    world.app.pause(order="ann")
    jobs += [book.enqueue("ann", entry) for entry in range(jobs_before, 3)]
    other = book.enqueue("bob", 9)
    world.start()
    world.until_state(other, "done")
    first, last = world.until_state(jobs[0], "scheduled"), jobs[-1].info()
    assert (first.waits_for, first.order, first.is_order_paused, first.blocked_by) == (
        "order",
        "ann",
        True,
        None,
    )
    assert (first.attempts, last.blocked_by, booked) == (0, first.id, [9])
    pause = PausedOrder(order="ann", failed_job=None, is_requested=True)
    assert paused(world.app) == [pause]
    assert [world.app.resume(order="ann"), world.app.resume(order="ann")] == [pause, None]
    world.until_state(jobs[-1], "done")
    assert (booked, paused(world.app)) == ([9, 0, 1, 2], [])


@pytest.mark.parametrize(("action", "entries"), [("retry", [1, 2, 3]), ("skip", [1, 3])])
def test_a_failed_job_keeps_its_place_until_a_retry_or_a_skip(world, action, entries):
    book, booked, failing = ledger(world.app, on_failed="pause")
    failing.add(2)
    _, second, third = (book.enqueue("ann", entry) for entry in (1, 2, 3))
    world.start()
    world.until(
        lambda: paused(world.app) == [PausedOrder(order="ann", failed_job=second.id, is_requested=False)]
    )
    asyncio.run(world.app.call_admin(lambda tasks: tasks.purge_failed()))
    assert (second.info().state, third.info().blocked_by, booked) == ("failed", second.id, [1])
    failing.clear()
    world.app.pause(order="ann")
    assert world.app.resume(order="ann") == PausedOrder(order="ann", failed_job=second.id, is_requested=True)
    held = world.app.resume(order="ann")
    assert (held.is_requested, held.failure_id) == (False, second.info().failure_id)
    second.retry() if action == "retry" else world.app.skip(held.failure_id)
    world.until_state(third, "done")
    assert (booked, paused(world.app)) == (entries, [])


def test_a_skip_acts_only_on_the_failure_that_it_names(world):
    book, booked, failing = ledger(app := world.app, on_failed="pause")
    failing.update((1, 2))
    first, second, third = (book.enqueue("ann", entry) for entry in (1, 2, 3))
    world.start()
    before_retry = world.until_state(first, "failed").failure_id
    first.retry()
    seen = world.until_state(first, "failed").failure_id
    assert (app.skip(before_retry), first.info().failure_id) == (False, seen)
    assert app.skip(seen)
    world.until_state(second, "failed")
    assert (app.skip(seen), app.resume(order="ann").failed_job) == (False, second.id)
    assert (third.info().blocked_by, booked) == (second.id, [])
    with pytest.raises(InvalidConfig):
        app.skip(second.id)


def test_a_skipped_parent_leaves_the_failure_of_its_child(millpond_tasks):
    book, booked, failing = ledger(app := App("shop"), on_failed="pause")

    @app.task(name="transfer", order="{account}", on_failed="pause", retries=0)
    def transfer(account: str) -> None:
        current().call("entry", book.later(account, 1))

    failing.add(1)
    parent = transfer.enqueue("ann")
    book.enqueue("ann", 2)
    millpond_tasks.drain()
    assert app.skip(parent.info().failure_id)
    millpond_tasks.drain()
    (child,) = (it for it in paused(app) if it.failure_id)
    assert (child.failed_job != parent.id, booked) == (True, [])
    assert app.skip(child.failure_id)
    millpond_tasks.drain()
    assert (booked, paused(app)) == ([2], [])


def test_a_retry_does_not_lift_a_requested_pause(millpond_tasks):
    book, booked, failing = ledger(app := App("shop"), on_failed="pause")
    failing.add(1)
    first, _ = book.enqueue("ann", 1), book.enqueue("ann", 2)
    millpond_tasks.drain()
    app.pause(order="ann")
    failing.clear()
    first.retry()
    millpond_tasks.drain()
    assert (booked, paused(app)) == ([], [PausedOrder(order="ann", failed_job=None, is_requested=True)])
    app.resume(order="ann")
    millpond_tasks.drain()
    assert booked == [1, 2]


def test_failed_and_expired_jobs_keep_their_places_beyond_their_retention(millpond_tasks):
    book, booked, failing = ledger(app := App("shop"), on_failed="pause")
    failing.add(1)
    first, second, _ = book.enqueue("ann", 1), book.using(ttl=60).enqueue("ann", 2), book.enqueue("ann", 3)
    millpond_tasks.drain()
    millpond_tasks.advance(100)
    millpond_tasks.advance(90 * DAY_SECONDS)
    failing.clear()
    first.retry()
    millpond_tasks.drain()
    assert (booked, second.info().state, paused(app)[0].failed_job) == ([1], "expired", second.id)
    second.retry()
    millpond_tasks.drain()
    assert booked == [1, 2, 3]


def test_a_worker_adds_the_option_that_a_caller_lacks(real):
    unaware, _, _ = ledger(real.another() if real.app.directory is None else real.app)
    first, second = unaware.enqueue("ann", 1), unaware.enqueue("ann", 2)
    if real.app.directory is not None:
        real.app.close()
        real.app = real.another()
    _, booked, failing = ledger(real.app, on_failed="pause")
    failing.add(1)
    real.start()
    real.until(lambda: [it.failed_job for it in paused(real.app)] == [first.id])
    assert (real.app.job(second.id).info().state, booked) == ("scheduled", [])


@pytest.mark.parametrize(("action", "entries"), [("retry", [1, 2, 3]), ("skip", [2, 3])])
def test_a_failed_child_keeps_its_place_within_the_turn_of_its_parent(millpond_tasks, action, entries):
    book, booked, failing = ledger(app := App("shop"), on_failed="pause")

    @app.task(name="transfer", order="{account}")
    def transfer(account: str) -> None:
        try:
            current().call_many("entries", [book.later(account, entry) for entry in (1, 2)])
        except JobFailed:
            return

    failing.add(1)
    transfer.enqueue("ann")
    book.enqueue("ann", 3)
    millpond_tasks.drain()
    (pause,) = paused(app)
    assert (pause.order, booked) == ("ann", [])
    failing.clear()
    app.job(pause.failed_job).retry() if action == "retry" else app.skip(pause.failure_id)
    millpond_tasks.drain()
    assert (booked, paused(app)) == (entries, [])


def test_a_debounced_call_replaces_a_failed_job(millpond_tasks):
    book, booked, failing = ledger(app := App("shop"), on_failed="pause")
    failing.add(1)
    for entry in (1, 2):
        book.using(id="latest", debounce=1).enqueue("ann", entry)
        millpond_tasks.advance(5)
        millpond_tasks.drain()
    assert (booked, paused(app)) == ([2], [])


def test_paused_values_are_listed_across_pages(millpond_tasks, monkeypatch):
    monkeypatch.setattr(pausing, "LISTED_MAX", 2)
    app = App("shop")
    for value in ("", *"abcdef"):
        app.pause(order=value)
    for value in "cf":
        app.resume(order=value)
    assert [it.order for it in paused(app)] == ["", *"abde"]


def test_pauses_survive_a_restart(name):
    with LocalCluster(1) as cluster, closing(App(name, bootstrap=cluster.bootstrap, timeout=WAIT)) as app:
        book, booked, failing = ledger(app, on_failed="pause")
        failing.add(1)
        app.pause(order="bob")
        first, second, _ = book.enqueue("ann", 1), book.enqueue("ann", 2), book.enqueue("bob", 3)
        with working(app):
            block_until(lambda: len(paused(app)) == 2)
        cluster.kill(0)
        cluster.restart(0)
        assert [(it.order, it.failed_job) for it in paused(app)] == [("ann", first.id), ("bob", None)]
        failing.clear()
        first.retry()
        with working(app):
            second.result(WAIT)
        assert booked == [1, 2]


async def test_pauses_survive_a_failover_a_backup_and_a_standby(tmp_path):
    async def paused_in(app):
        return [(it.order, it.failed_job) for it in await app.call_admin(lambda tasks: tasks.paused_orders())]

    async def has_both_pauses():
        return len(await paused_in(app)) == 2

    async with (
        LocalCluster(brokers=3) as cluster,
        LocalCluster(brokers=1) as second,
        LocalCluster(brokers=1) as third,
        cluster.client() as source,
        second.client() as restored,
        third.client() as standby,
    ):
        with closing(App("shop", bootstrap=cluster.bootstrap, timeout=WAIT)) as app:
            book, _, failing = ledger(app, on_failed="pause")
            failing.add(1)
            await app.apause(order="bob")
            ids = [(await book.aenqueue(*entry)).id for entry in (("ann", 1), ("ann", 2), ("bob", 3))]
            async with app.running():
                await until(has_both_pauses)
        async with opened(str(tmp_path / "backup"), is_new=True) as store:
            await back_up(source, store)
            await restore(restored, store)
        await Pair(source, standby).mirror_once()
        await mirror.promote(standby)
        cluster.kill(0)

        for each in (cluster, second, third):
            with closing(App("shop", bootstrap=each.bootstrap, timeout=WAIT)) as app:
                _, booked, _ = ledger(app, on_failed="pause")
                async with app.running():
                    assert await paused_in(app) == [("ann", ids[0]), ("bob", None)]
                    await app.job(ids[0]).aretry()
                    await app.job(ids[1]).aresult(WAIT)
                    assert booked == [1, 2]
                    await app.aresume(order="bob")
                    await app.job(ids[2]).aresult(WAIT)


def test_a_purge_or_redrive_is_rejected_only_if_it_would_break_an_order(millpond_cluster, name):
    topic = f"tasks.{name}.queue-default"
    with (
        closing(App(name, bootstrap=millpond_cluster.bootstrap, timeout=WAIT)) as app,
        millpond.sync.connect(millpond_cluster.bootstrap) as client,
    ):
        admin = client.admin
        book, _, failing = ledger(app)
        unordered = app.task(name="plain")(lambda: None)
        unordered.enqueue()
        book.enqueue("bob", 0)
        assert admin.purge(topic, topic) == 2
        plain = unordered.enqueue()
        jobs = [book.enqueue("ann", entry) for entry in (1, 2)]
        block_until(lambda: admin.describe_queue(topic, topic).ready == 2)
        with pytest.raises(InvalidRequest):
            admin.purge(topic, topic)
        with pytest.raises(InvalidRequest):
            admin.change_messages(topic, [it.record for it in admin.peek(topic, topic)], "purge")
        assert admin.purge(topic, topic, keys=[plain.id.encode()]) == 1

        failing.update((1, 2))
        with working(app):
            block_until(lambda: all(job.info().state == "failed" for job in jobs))
        block_until(lambda: admin.describe_queue(topic, topic).dead == 2)
        with pytest.raises(InvalidRequest):
            admin.redrive(topic, topic)
        assert admin.redrive(topic, topic, limit=1) == 1
        assert admin.purge(topic, topic, state="dead") == 1
