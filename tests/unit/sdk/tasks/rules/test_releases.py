"""Which schedules run, and which types callers may send, while workers of several releases come and go."""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import pytest
from msgspec import Raw

from millpond._jobs.call import decode_call, encode
from millpond._jobs.status import JOB, status_in
from millpond.errors import InvalidArguments
from millpond.tasks._rules.declared import declared_tasks
from millpond.tasks._rules.deploys import GONE_MS, SPEAKERS
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.releases import DECLARE_INTERVAL_MS, Declarer, declared_task
from millpond.tasks._rules.schemas import LIST_BYTES_MAX, Declaration, Schema, check_types
from millpond.tasks._rules.ticks import enqueue_run
from millpond.tasks.backends.memory import Clock, MemoryPort

MIDNIGHT_MS = 20_000 * 86_400_000


def task(name, queue="q", **options):
    return Declaration(name=name, queue=queue, keep=86_400, **options)


def typed(name, kind, *, fields=0):
    """A task whose parameters have this type: `n`, and so many others."""
    properties = dict.fromkeys(["n", *map(str, range(fields))], Schema((kind,)))
    return task(name, schemas=(Raw(encode(Schema(properties=properties))),))


class Shop:
    def __init__(self):
        self.clock = Clock(MIDNIGHT_MS)
        self.port = MemoryPort(self.clock, None)
        self.workers, self.log = [], []

    async def start(self, *tasks, queues=None):
        self.workers.append(Declarer(self.port, str(hash(encode(tasks))), tasks, queues, self.log.append))
        await self.workers[-1].declare()
        return self.workers[-1]

    async def stop(self, worker):
        self.workers.remove(worker)
        await worker.leave()

    async def wait(self, seconds):
        for _ in range(seconds * 1000 // DECLARE_INTERVAL_MS):
            self.clock.now_ms += DECLARE_INTERVAL_MS
            for message, due_ms in self.port.ticks():
                tick = decode_call(message.sent.value)
                await enqueue_run(Jobs(self.port), tick, tick.task, due_ms)
            for worker in self.workers:
                await worker.declare()

    async def takes(self, name):
        """The values that a caller may give for the parameter `n`, out of three."""
        declared, taken = await declared_task(self.port, name), []
        for value in (1, "one", None):
            with suppress(InvalidArguments):
                check_types(declared, encode({"n": value}))
                taken.append(value)
        return taken

    def runs(self, name):
        """The seconds after midnight for which the task has jobs."""
        keys = self.port.owner.keys
        calls = [status_in(keys.get(key)).call for key in keys.names() if key.startswith(JOB)]
        return sorted((call.due_ms - MIDNIGHT_MS) // 1000 for call in calls if call.task == name)


@pytest.fixture
def shop():
    return Shop()


@pytest.mark.parametrize(("queue", "queues"), [("images", ["images"]), ("images", None), ("q", None)])
async def test_a_second_kind_of_worker_leaves_the_first_its_tasks_and_schedules(shop, queue, queues):
    await shop.start(task("bill", every=200))
    await shop.start(task("sweep", queue, every=200), queues=queues)
    await shop.wait(600)
    assert (shop.runs("bill"), shop.runs("sweep"), shop.log) == ([200, 400, 600], [200, 400, 600], [])
    assert [each.name for each in await declared_tasks(shop.port)] == ["bill", "sweep"]


async def test_a_queue_without_workers_keeps_its_tasks_and_schedules(shop):
    await shop.stop(await shop.start(task("bill", every=200)))
    await shop.start(task("sweep", "images"), queues=["images"])
    await shop.wait(400)
    assert shop.runs("bill") == [200, 400]
    assert [each.name for each in await declared_tasks(shop.port)] == ["bill", "sweep"]


@pytest.mark.parametrize("is_killed", [False, True])
async def test_a_schedule_goes_with_its_last_worker_and_that_is_logged(shop, is_killed):
    *others, last = [await shop.start(task("bill", every=50)) for _ in range(SPEAKERS + 2)][::-1]
    await shop.start(task("other"))
    for worker in others:
        await shop.stop(worker)
    await shop.wait(60)
    shop.workers.remove(last) if is_killed else await shop.stop(last)
    await shop.wait(600)
    assert shop.runs("bill") == ([50, 100, 150] if is_killed else [50])
    assert ["bill" in line for line in shop.log] == [True]
    assert [each.name for each in await declared_tasks(shop.port)] == ["other"]


@pytest.mark.parametrize(
    ("new", "runs"),
    [
        (task("bill"), []),
        (task("bill", every=300), [300]),
        (task("bill", "other", every=300), [300]),
        (task("charge", aliases=("bill",), every=10), []),
    ],
)
async def test_an_old_worker_that_restarts_during_a_deploy_changes_nothing(shop, new, runs):
    old = await shop.start(task("bill", every=10))
    await shop.start(new, queues=[new.queue])
    await shop.stop(old)
    await shop.start(task("bill", every=10))
    await shop.wait(400)
    assert (shop.runs("bill"), await declared_task(shop.port, new.name)) == (runs, new)
    assert len(await declared_tasks(shop.port)) == 1


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("new", [task("other"), task("bill"), task("bill", cron="0 5 * * *")])
@pytest.mark.parametrize(
    ("old", "seconds", "runs"),
    [(task("bill", cron="1 0 * * *"), 900, [60]), (task("bill", every=20), 40, list(range(20, 161, 20)))],
)
async def test_a_rollback_misses_no_run(shop, *, old, seconds, runs, new, is_killed):
    await shop.stop(await shop.start(old))
    worker = await shop.start(new)
    await shop.wait(seconds)
    shop.workers.remove(worker) if is_killed else await shop.stop(worker)
    await shop.start(old)
    await shop.wait(GONE_MS // 1000)
    assert shop.runs("bill") == runs


async def test_a_rollback_does_not_repeat_what_ran_at_another_time(shop):
    await shop.start(task("bill", cron="1 0 * * *"))
    new = await shop.start(task("bill", cron="2 0 * * *"))
    await shop.wait(180)
    await shop.stop(new)
    await shop.wait(60)
    assert shop.runs("bill") == [120]


async def test_neither_fewer_workers_nor_an_outage_is_taken_for_a_rollback(shop):
    await shop.start(task("bill", every=10))
    _, *speakers = [await shop.start(task("bill")) for _ in range(SPEAKERS + 1)]
    for worker in speakers:
        await shop.stop(worker)
    await shop.wait(60)
    shop.clock.now_ms += 2 * GONE_MS
    await shop.wait(60)
    assert shop.runs("bill") == []


async def test_a_queue_for_each_host_makes_no_further_releases(shop):
    for host in range(50):
        await shop.start(task("bill", every=10), queues=["q", f"host-{host}"])
    assert len((await shop.port.get(["deploys"]))[0].value) < 1000


async def test_callers_may_send_the_types_of_each_living_release(shop):
    old = await shop.start(typed("bill", "integer"))
    assert await shop.takes("bill") == [1]
    new = await shop.start(typed("bill", "string"))
    assert await shop.takes("bill") == [1, "one"]
    await shop.wait(600)
    assert await shop.takes("bill") == [1, "one"]
    await shop.stop(old)
    await shop.wait(60)
    assert await shop.takes("bill") == ["one"]
    await shop.stop(new)
    assert await shop.takes("bill") == ["one"]


@pytest.mark.parametrize("order", [1, -1])
async def test_no_type_is_refused_while_a_release_without_schemas_lives(shop, order):
    workers = [await shop.start(each) for each in [task("bill"), typed("bill", "integer")][::order]]
    assert await shop.takes("bill") == [1, "one", None]
    await shop.stop(workers[::order][0])
    await shop.wait(60)
    assert await shop.takes("bill") == [1]


async def test_a_list_that_is_too_large_loses_only_its_largest_schemas_and_the_worker_says_so(shop):
    await shop.start(typed("small", "integer"), typed("huge", "integer", fields=50_000))
    await shop.wait(600)
    assert (await shop.takes("small"), await shop.takes("huge")) == ([1], [1, "one", None])
    assert [line.endswith("types of huge") for line in shop.log] == [True]
    assert max(len(shop.port.stored(key).value) for key in shop.port.owner.keys.names()) < LIST_BYTES_MAX


@pytest.mark.parametrize("reads", range(1, 6))
async def test_a_stalled_worker_does_not_remove_the_types_of_a_release_that_starts_meanwhile(shop, reads):
    get, numbers = shop.port.get, count(1)

    async def stalling_get(keys):
        found = await get(keys)
        if next(numbers) == reads:
            await shop.start(typed("bill", "string"))
        return found

    await shop.start(typed("bill", "integer"))
    shop.port.get = stalling_get
    await shop.start(typed("bill", "integer"), task("other"))
    assert await shop.takes("bill") == [1, "one"]


async def test_a_release_that_died_while_the_clock_was_ahead_does_not_live_on(shop):
    shop.clock.now_ms += 30 * 86_400_000
    shop.workers.remove(await shop.start(task("bill", every=50)))
    shop.clock.now_ms = MIDNIGHT_MS
    await shop.start(task("other"))
    await shop.wait(600)
    assert ["bill" in line for line in shop.log] == [True]


async def test_the_job_of_a_tick_from_a_clock_that_was_ahead_is_due_at_once(shop):
    await shop.start(task("bill", every=50))
    shop.clock.now_ms += 50_000
    ((message, due_ms),) = shop.port.ticks()
    await enqueue_run(Jobs(shop.port), decode_call(message.sent.value), "bill", due_ms + 30 * 86_400_000)
    assert shop.runs("bill") == [50]


async def test_only_the_later_release_holds_back_a_lock_that_has_moved(shop):
    """Rule J22."""
    others = task("mail", "mail", has_lock=False), task("bill", has_lock=True)
    old = await shop.start(task("post", has_lock=True), *others)
    new = await shop.start(task("post", has_lock=True, rate=5), *others)
    await shop.wait(300)
    assert (old.held_back, new.held_back) == (set(), {"post"})
    await shop.stop(old)
    await shop.wait(5)
    assert new.held_back == set()


@pytest.mark.parametrize(("old", "new"), [(["mail"], None), (None, ["mail"])])
async def test_workers_that_never_run_a_task_do_not_split_its_lock(shop, old, new):
    mail = task("mail", "mail", has_lock=False)
    await shop.start(task("post", has_lock=True), mail, queues=old)
    assert (await shop.start(task("post", has_lock=True, rate=5), mail, queues=new)).held_back == set()
