"""What holds on every backend of tasks."""

from __future__ import annotations

import asyncio
import enum
import sys
import uuid
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pydantic
import pytest

from millpond.errors import InvalidConfig, InvalidRequest
from millpond.tasks import (
    Fail,
    InvalidArguments,
    JobFailed,
    Prepared,
    Progress,
    Snooze,
    UnknownJob,
    UnknownTask,
    current,
)
from tests.integration.tasks.conftest import world_of
from tests.support.waiting import WAIT_SECONDS as WAIT

HOUR = timedelta(hours=1)


@pytest.fixture(params=["memory", "cluster", "fast path", "directory"])
def world(request, name, tmp_path):
    yield from world_of(request, name, tmp_path)


class Size(enum.Enum):
    SMALL = "small"


@dataclass
class Photo:
    id: uuid.UUID
    data: bytes
    size: Size


class Order(pydantic.BaseModel):
    price: Decimal
    at: datetime


PHOTO = Photo(uuid.uuid4(), b"\xff\0", Size.SMALL)
ORDER = Order(price=Decimal("1.10"), at=datetime(2030, 1, 1, tzinfo=UTC))


def failure(job):
    with pytest.raises(JobFailed) as caught:
        job.result(WAIT)
    return caught.value


@pytest.mark.everyday
def test_a_job_is_known_at_once_and_its_values_follow_the_annotations(world):
    @world.app.task
    def pair(photo: Photo, /, *orders: Order, width: int = 128) -> tuple[Photo, list[Order], int]:
        return photo, list(orders), width

    job = pair.enqueue(PHOTO, ORDER)
    by_id = world.app.job(job.id)
    assert (job.is_new, by_id.info().state, by_id.info().attempts) == (True, "queued", 0)
    with pytest.raises(TimeoutError):
        job.result(0)
    world.start()
    assert job.result(WAIT) == by_id.result(WAIT) == pair(PHOTO, ORDER) == (PHOTO, [ORDER], 128)
    info = by_id.info()
    assert (info.state, info.attempts, info.task) == ("done", 1, f"{__name__}.pair")
    assert info.arguments["photo"]["size"] == "small"
    assert info.enqueued_at <= info.started_at <= info.finished_at
    assert job.cancel() == "done"
    with pytest.raises(InvalidRequest, match="is done"):
        job.retry()


async def test_coroutines_are_enqueued_and_run_on_the_programs_loop(world):
    @world.app.task
    async def double(number: int) -> int:
        assert asyncio.get_running_loop() is loop
        return 2 * number

    loop = asyncio.get_running_loop()
    async with world.app.running():
        jobs = [await double.aenqueue(1), double.enqueue(2)]
        assert [await job.aresult(WAIT) for job in jobs] == [2, 4]
        assert await (await double.aenqueue_many([(3,), {"number": 4}])).aresults(WAIT) == [6, 8]


@pytest.mark.parametrize("job", ["nothing", "", "a\0b", "x" * 1000])
def test_an_unknown_job_is_an_error(world, job):
    for call in ("info", "result", "cancel", "retry"):
        with pytest.raises(UnknownJob):
            getattr(world.app.job(job), call)()


def test_a_failed_job_has_its_errors_and_can_be_retried(world):
    seen = []

    @world.app.task(retries=[0.01])
    def flaky() -> int:
        seen.append((current().id, current().attempt, current().is_last_attempt))
        if len(seen) == 1:
            sys.exit(3)
        return 1 // (len(seen) > 4)

    world.start()
    job = flaky.enqueue()
    error = failure(job)
    assert (error.state, error.type) == ("failed", "ZeroDivisionError")
    assert "by zero" in error.message
    assert error.traceback.splitlines()[1].endswith("in flaky"), "the frames of the worker are left out"
    assert [(each.attempt, each.type) for each in job.info().errors] == [(1, "SystemExit"), (2, error.type)]
    job.retry()
    failure(job)
    job.retry()
    assert job.result(WAIT) == 1
    assert seen == [(job.id, attempt, attempt % 2 == 0) for attempt in range(1, 6)]
    assert job.info().attempts == 5


def test_some_failures_end_a_job_at_once_and_a_snooze_counts_nothing(world):
    snoozed = []

    @world.app.task(retries=[HOUR], fail_on=(KeyError,))
    def act(how: str):
        if how == "snooze" and len(snoozed) < 3:
            snoozed.append(current().attempt)
            raise Snooze(0.01)
        if error := {"fail": Fail("no"), "key": KeyError("k"), "other": OSError("o")}.get(how):
            raise error
        return {"large": "x" * 1_000_000, "odd": object()}.get(how)

    world.start()
    jobs = {how: act.enqueue(how) for how in ("fail", "key", "large", "odd", "other", "snooze")}
    assert (failure(jobs["fail"]).message, failure(jobs["key"]).type) == ("no", "KeyError")
    assert "too large" in failure(jobs["large"]).message
    assert "cannot be encoded" in failure(jobs["odd"]).message
    assert (jobs["snooze"].result(WAIT), snoozed) == (None, [1, 1, 1])
    info = world.until_state(jobs["other"], "retrying")
    assert info.due_at > info.enqueued_at + HOUR / 2
    assert {job.info().attempts for job in jobs.values()} == {1}
    assert jobs["other"].cancel() == "cancelled"


def test_a_job_that_is_cancelled_or_expires_before_its_start_never_runs(world):
    ran = []

    @world.app.task
    def note(name: str) -> None:
        ran.append(name)

    now, later = note.enqueue("now"), note.using(delay=HOUR).enqueue("later")
    brief = note.using(ttl=0.01).enqueue("brief")
    unseen = note.using(ttl=0.01).enqueue("unseen")
    assert later.info().state == "scheduled"
    assert (now.cancel(), later.cancel(), later.cancel()) == ("cancelled",) * 3
    world.let_pass(0.02)
    assert failure(brief).state == "expired"  # without any worker
    world.start(concurrency=1)
    world.until_state(unseen, "expired")
    note.using(delay=0.05).enqueue("soon").result(WAIT)
    assert (failure(now).state, now.info().attempts, ran) == ("cancelled", 0, ["soon"])
    for job in (later, brief):
        job.retry()
        job.result(WAIT)
    assert ran == ["soon", "later", "brief"]


def test_a_result_is_forgotten_after_keep(world):
    @world.app.task(keep=0.3)
    def brief() -> None: ...

    def is_forgotten():
        try:
            job.info()
        except UnknownJob:
            return True

    job = brief.enqueue()
    world.start()
    world.until(is_forgotten)
    assert world.app.jobs() == []


def test_a_unique_key_has_one_unfinished_job(world):
    ran = []

    @world.app.task(unique="{order.price}", retries=0)
    def bill(order: Order, note: str = "") -> None:
        ran.append(note)
        assert note != "bad"

    first = bill.enqueue(ORDER, "bad")
    again = bill.enqueue(ORDER, note="again")
    assert (again.id, again.is_new) == (first.id, False)
    other = bill.enqueue(Order(price=2, at=ORDER.at), "other")
    assert other.is_new
    world.start()
    failure(first)
    waiting = bill.using(delay=HOUR).enqueue(ORDER, "waiting")
    assert waiting.is_new
    with pytest.raises(InvalidRequest, match="unique key"):
        first.retry()
    waiting.cancel()
    bill.enqueue(ORDER, "last").result(WAIT)
    other.result(WAIT)
    assert sorted(ran) == ["bad", "last", "other"]


def test_an_id_makes_a_repeated_call_harmless(world):
    ran = []

    @world.app.task
    def note(name: str) -> str:
        ran.append(name)
        return name

    prepared = note.prepare("prepared")
    with pytest.raises(UnknownJob):
        world.app.job(prepared.id).info()
    sent = world.app.send_many([prepared, Prepared.from_bytes(bytes(prepared))])
    assert ({job.id for job in sent}, sorted(job.is_new for job in sent)) == ({prepared.id}, [False, True])
    named = note.using(id="order 17")
    assert [named.enqueue("first").is_new for _ in range(2)] == [True, False]
    with pytest.raises(InvalidRequest):
        named.enqueue("second")
    world.start()
    assert (world.app.job("order 17").result(WAIT), sent[0].result(WAIT)) == ("first", "prepared")
    assert not named.using(keep_existing=True).enqueue("third").is_new
    assert not world.app.send(prepared).is_new
    note.enqueue("end").result(WAIT)
    assert sorted(ran) == ["end", "first", "prepared"]


def test_debounce_replaces_the_job_that_waits(world):
    ran = []

    @world.app.task(unique="{page}")
    def index(page: int, version: int) -> int:
        ran.append((page, version))
        return version

    world.start()
    jobs = [index.using(debounce=HOUR).enqueue(1, 1), index.using(debounce=HOUR).enqueue(1, 2)]
    assert jobs[0].info().arguments == {"page": 1, "version": 2}
    assert len(world.app.jobs()) == 1
    jobs.append(index.using(debounce=0.05).enqueue(1, 3))
    assert [job.result(WAIT) for job in jobs] == [3, 3, 3]
    assert index.using(debounce=0.05).enqueue(1, 4).result(WAIT) == 4
    assert ran == [(1, 3), (1, 4)]


@pytest.mark.parametrize("size", [0, 300])
def test_a_batch_continues_once_when_all_are_done(world, size):
    ran, continued = [], []

    @world.app.task
    def square(number: int) -> int:
        ran.append(number)
        return number * number

    @world.app.task
    def total(offset: int) -> int:
        continued.append(len(ran))
        return offset + sum(current().batch().results(WAIT))

    batch = square.enqueue_many([(number,) for number in range(size)], then=total.later(1))
    assert batch.then.info().state == ("scheduled" if size else "queued")
    world.start()
    assert batch.results(WAIT) == [number * number for number in range(size)]
    assert batch.then.result(WAIT) == 1 + sum(batch.results())
    assert continued == [size]


@pytest.mark.parametrize("errors", ["wait", "collect"])
def test_a_failed_member_holds_up_its_batch_unless_errors_are_collected(world, errors):
    broken = {1}

    @world.app.task(retries=0, unique=True)
    def check(number: int) -> int:
        assert number not in broken
        return number

    @world.app.task
    def after() -> None: ...

    earlier = check.enqueue(2)
    batch = check.enqueue_many([(0,), (1,), (2,)], then=after.later(), errors=errors)
    assert batch.jobs[2] == earlier
    world.start()
    if errors == "collect":
        assert [type(each) for each in batch.results(WAIT)] == [int, JobFailed, int]
    else:
        with pytest.raises(JobFailed):
            batch.results(WAIT)
        assert batch.then.info().state == "scheduled"
        broken.clear()
        batch.jobs[1].retry()
    batch.then.result(WAIT)


@pytest.mark.parametrize("is_async", [False, True])
def test_hooks_surround_the_process_and_each_attempt(world, is_async):
    events, tenant = [], ContextVar("tenant")

    @world.app.lifespan
    async def pool():
        events.append("start")
        yield

    @world.app.around
    async def outer(job):
        tenant.set(job.task)
        try:
            yield
        except KeyError:
            events.append("seen")  # and not suppressed

    @world.app.around
    def inner():
        events.append("inner")
        yield

    def plain() -> str:
        assert world.app.job(current().id).info().progress is None  # not that of the last attempt
        current().progress(1, of=2, note="half")
        return {2: tenant.get()}[current().attempt]

    async def coroutine() -> str:
        return plain()

    task = world.app.task(name="it", retries=[0])(coroutine if is_async else plain)
    world.start()
    job = task.enqueue()
    assert job.result(WAIT) == "it"
    assert events == ["start", "inner", "seen", "inner"]
    assert job.info().progress == Progress(1, 2, "half")


def test_a_coroutine_is_cancelled_at_its_time_limit(world):
    @world.app.task(time_limit=0.05, retries=0)
    async def hang() -> None:
        await asyncio.Event().wait()

    world.start()
    assert failure(hang.enqueue()).type == "TimeoutError"


def test_a_job_waits_for_the_release_that_knows_its_task(world):
    @world.app.task(name="old", retries=0)
    def old(number: int) -> int: ...

    jobs = [old.enqueue(1)]
    world.app.tasks.clear()
    world.app._by_any_name.clear()
    world.start()
    info = world.until_state(jobs[0], "retrying")
    assert (info.attempts, [each.type for each in info.errors]) == (0, ["UnknownTask"])

    @world.app.task(name="new", aliases=["old"], retries=0)
    def new(number: int, factor: int = 2) -> int:
        return number * factor

    assert jobs[0].result(WAIT) == 2
    assert jobs[0].info().attempts == 1


def test_a_periodic_task_runs_at_its_planned_times(world):
    dues = []

    @world.app.task(every=1, overlap="skip")
    def beat() -> None:
        dues.append(current().due)

    world.start()
    world.until(lambda: len(dues) >= 2)
    assert dues[0] < dues[1]
    assert {due.microsecond for due in dues} == {0}


def test_jobs_are_listed_counted_and_enqueued_by_name(world):
    @world.app.task(retries=0, queue="low")
    def divide(number: int, by: int = 1) -> float:
        return number / by

    def admin(work):
        return asyncio.run(world.app.call_admin(work))

    world.start()
    done = [divide.enqueue(number) for number in range(3)]
    failed = world.app.job(admin(lambda tasks: tasks.enqueue("divide", {"number": 1, "by": 0})).id)
    later = divide.using(delay=HOUR, priority="high").enqueue(9)
    assert [job.result(WAIT) for job in done] == [0, 1, 2]
    failure(failed)
    assert [each.id for each in world.app.jobs(task=divide, state="failed")] == [failed.id]
    assert [each.id for each in world.app.jobs(task="divide", state="scheduled")] == [later.id]
    assert world.app.jobs(task="other") == world.app.jobs(queue="other") == []
    first = world.app.jobs(limit=2)
    pages = first + world.app.jobs(before=first[-1].id)
    assert [each.id for each in pages] == [job.id for job in (later, failed, *done[::-1])]
    wanted = {"scheduled": 1, "done": 3, "failed": 1}
    world.until(lambda: {state: n for state, n in admin(lambda it: it.counts()).items() if n} == wanted)
    assert not any(admin(lambda it: it.counts(task="other")).values())
    with pytest.raises(InvalidArguments, match="'bye'"):
        admin(lambda tasks: tasks.enqueue(divide.name, {"number": 1, "bye": 0}))
    with pytest.raises(UnknownTask):
        admin(lambda tasks: tasks.enqueue("multiply", {}))
    with pytest.raises(InvalidConfig, match="state"):
        world.app.jobs(state="pending")


def test_tenants_take_turns_however_their_jobs_were_sent(real):
    seen = []

    @real.app.task(fair="{tenant}")
    async def export(tenant: str) -> None:
        seen.append(tenant)

    @real.app.task
    async def plain() -> None: ...

    export.enqueue_many([("big",)] * 150)
    plain.enqueue_many([()] * 150)  # a job that lost its key would wait behind these
    export.enqueue_many([("big",), ("many",)])
    export.enqueue("single")
    real.app.send(Prepared.from_bytes(bytes(export.prepare("stored"))))
    export.using(delay=0.2).enqueue("delayed")
    real.until(lambda: real.app.session.call(lambda jobs: jobs.port.count("default"))["ready"] == 305)
    real.start(concurrency=1)
    real.until(lambda: len(set(seen)) == 5)
    assert max(map(seen.index, set(seen))) < 100


def test_jobs_that_come_again_or_by_a_schedule_do_not_wait_for_a_backlog(real):
    seen = []

    @real.app.task(fair="{tenant}", retries=[0.01])
    async def export(tenant: str) -> None:
        seen.append(tenant)
        if tenant == "small" and seen.count("small") < 3:
            raise ConnectionError

    @real.app.task(fair="{tenant}", every=1)
    async def tidy(tenant: str = "periodic") -> None:
        seen.append(tenant)

    @real.app.task
    async def plain() -> None:
        await asyncio.sleep(0.2)

    plain.enqueue_many([()] * 1500)  # for minutes; a job that lost its key would wait behind these
    failing, cancelled = export.enqueue("small"), export.enqueue("cancelled")
    cancelled.cancel()
    real.start(concurrency=1)
    real.until_state(failing, "failed")
    for job in failing, cancelled:
        job.retry()
        real.until_state(job, "done")
    real.until(lambda: "periodic" in seen)


def test_lists_and_counts_agree_beyond_a_page_of_messages_and_of_dead_letters(world, monkeypatch):
    """Rule J10."""
    monkeypatch.setattr("millpond.tasks.backends.cluster.PAGE_MESSAGES", 1)
    monkeypatch.setattr("millpond.tasks.backends.directory.PAGE", 2)
    monkeypatch.setattr("millpond.tasks._rules.listing.DEAD_LETTERS_READ_MAX", 2)
    broken = world.app.task(name="broken", retries=0)(lambda: 1 / 0)
    idle = world.app.task(name="idle", queue="idle")(lambda: None)
    world.start(queues=["default"])
    failed = [broken.enqueue() for _ in range(5)]
    for job in failed:
        failure(job)
    queued = [idle.using(priority=priority).enqueue() for priority in ("high", "normal") * 4]

    for task, state, jobs in ("broken", "failed", failed), ("idle", "queued", queued):
        assert [each.id for each in world.app.jobs(state=state)] == [job.id for job in jobs[::-1]]
        for name in task, None:
            counts = asyncio.run(world.app.call_admin(lambda it, name=name: it.counts(task=name)))
            assert counts[state] == len(jobs)
