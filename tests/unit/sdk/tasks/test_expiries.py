"""A timer of the body that has fired beside a step fires at the same place in later passes (rule J11)."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from contextvars import Context
from functools import partial
from itertools import chain, repeat

import anyio
import pytest
from msgspec.structs import replace

from millpond.tasks import App, JobFailed, current
from millpond.tasks._rules.passes import Pass
from millpond.tasks._steps.concurrency.timers import check_loop
from tests.sim.bodies.outside import VirtualLoop
from tests.sim.bodies.world import _Clock

LONG_SECONDS = 3600


@pytest.fixture
def app(millpond_tasks):
    millpond_tasks.replay = False  # these tests give each pass its own timing
    return App("shop")


@pytest.fixture
def limits():
    """Only the first pass has a short timeout, so a later one has to repeat the expiry."""
    return chain([0.5], repeat(LONG_SECONDS))


def finish(job):
    """The loop's clock stands still while anything can run, so no timeout depends on the machine's speed."""
    with closing(VirtualLoop()) as loop:
        loop.run_until_complete(job.aresult(2 * LONG_SECONDS))
        assert loop.now < LONG_SECONDS


async def by_wait(branch, seconds):
    done, _ = await asyncio.wait([branch], timeout=seconds)
    return bool(done)


async def by_shield(branch, seconds):
    try:
        await asyncio.wait_for(asyncio.shield(branch), seconds)
    except TimeoutError:
        return False
    return True


async def by_as_completed(branch, seconds):
    try:
        for completed in asyncio.as_completed([branch], timeout=seconds):
            await completed
    except TimeoutError:
        return False
    return True


async def by_anyio(branch, seconds):
    with anyio.move_on_after(seconds) as scope:
        await asyncio.shield(branch)
    return not scope.cancelled_caught


@asynccontextmanager
async def limited(seconds):
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(asyncio.timeout(seconds))
        yield


async def by_manager(branch, seconds):
    with suppress(TimeoutError):
        async with limited(seconds):
            return await asyncio.shield(branch)
    return False


async def by_generator(branch, seconds):
    async def looks():
        yield await by_wait(branch, seconds)

    (is_in_time,) = [each async for each in looks()]
    return is_in_time


async def by_second_waiter(branch, seconds):
    first = asyncio.create_task(asyncio.wait([branch]))
    await asyncio.sleep(0)
    try:
        return await by_wait(branch, seconds)
    finally:
        first.cancel()


async def by_late_wait(branch, seconds):
    await asyncio.sleep(50)
    return await by_wait(branch, seconds)


WAYS = by_wait, by_shield, by_as_completed, by_anyio, by_manager, by_generator, by_second_waiter, by_late_wait


@pytest.mark.parametrize("is_in_time", WAYS)
def test_a_step_that_was_late_is_late_in_every_pass(app, limits, is_in_time):
    seen = []

    @app.task
    async def order() -> None:
        may_end = asyncio.Event()
        charging = asyncio.create_task(current().astep("charge", may_end.wait))
        seen.append(await is_in_time(charging, next(limits)))
        may_end.set()
        await charging
        await current().asleep("second pass", 60)
        await current().asleep("third pass", 60)

    finish(order.enqueue())
    assert seen == [False] * 3


def test_a_loop_looks_at_a_running_step_as_often_in_every_pass(app):
    looks = []

    @app.task
    async def order() -> None:
        may_end, count = asyncio.Event(), 0
        charging = asyncio.create_task(current().astep("charge", may_end.wait))
        while not await by_wait(charging, LONG_SECONDS if looks or may_end.is_set() else 0.01):
            if (count := count + 1) == 5:
                may_end.set()
        looks.append(count)
        await current().asleep("another pass", 60)

    finish(order.enqueue())
    assert looks == [5, 5]


def order_with_work_after_its_step(app, close):
    """Its timeout expires in the first pass, just after the step."""
    effects = []

    @app.task(retries=0)
    async def order() -> None:
        try:
            async with asyncio.timeout(LONG_SECONDS if effects else 5):
                await current().astep("charge", asyncio.sleep, 0)
                await close(is_first=not effects)
        except TimeoutError:
            await current().astep("release", effects.append, "release")
        else:
            await current().astep("ship", effects.append, "ship")
        await current().asleep("another pass", 60)

    return order.enqueue(), effects


def test_a_timeout_that_has_expired_after_its_step_expires_again(app):
    job, effects = order_with_work_after_its_step(app, lambda is_first: asyncio.sleep(LONG_SECONDS))
    finish(job)
    assert effects == ["release"]


def test_a_job_stops_if_the_work_after_its_step_is_now_in_time(app):
    job, effects = order_with_work_after_its_step(
        app, lambda is_first: asyncio.sleep(LONG_SECONDS * is_first)
    )
    with pytest.raises(JobFailed, match="a timeout around its step 'charge' has expired in an earlier pass"):
        finish(job)
    assert effects == ["release"]

    job.retry(from_step="charge")
    finish(job)
    assert effects == ["release", "ship"]


def test_a_job_goes_on_if_its_timeout_is_gone_and_it_takes_the_same_path(app):
    ways = iter([partial(by_wait, seconds=0.5), asyncio.ensure_future])

    @app.task(retries=0)
    async def order() -> None:
        charging = asyncio.create_task(current().astep("charge", asyncio.sleep, 1))
        await next(ways)(charging)
        await charging
        await current().asleep("the next release", 60)

    finish(order.enqueue())


@pytest.mark.parametrize("seconds", [(2, 0), (0.8, 0.4)], ids=["in its step", "after its step"])
def test_a_timeout_that_the_body_has_not_caught_does_not_fail_the_next_attempt(app, seconds):
    ran = []

    def charge() -> None:
        ran.append(1)
        loop.thread_seconds = seconds[0]

    async def limited() -> None:
        async with asyncio.timeout(1):
            await current().astep("charge", charge)
            await asyncio.sleep(seconds[1])

    async def other() -> None:
        await current().astep("first", asyncio.sleep, 1.5)
        await current().astep("second", asyncio.sleep, 0)

    @app.task(retries=[1])
    async def order() -> None:
        for outcome in await asyncio.gather(limited(), other(), return_exceptions=True):
            if outcome is not None:
                raise outcome

    with closing(VirtualLoop()) as loop:
        loop.run_until_complete(order.enqueue().aresult())
    assert ran == [1]


async def after(seconds, word):
    return await asyncio.sleep(seconds, word)


async def race_with_sleeps(branch):
    rivals = [branch, after(0.3, "slow"), after(1.5, "late"), after(2.5, "lost")]
    return [await completed for completed in asyncio.as_completed(rivals)]


async def poll(branch):
    looks = 0
    while not branch.done():
        await asyncio.sleep(0.3)
        looks += 1
    return looks


async def poll_until_late(branch):
    with suppress(TimeoutError):
        async with asyncio.timeout(0.7):
            return await poll(branch)
    return "late", await branch


async def look_at_once(branch):
    return bool((await asyncio.wait([branch], timeout=0))[0]), await branch


@pytest.mark.parametrize(
    ("way", "expected"),
    [
        (race_with_sleeps, ["slow", "answer", "late", "lost"]),
        (poll, 4),
        (poll_until_late, ("late", "answer")),
        (look_at_once, (False, "answer")),
    ],
)
def test_a_sleep_that_races_a_step_ends_at_the_same_place_in_each_pass(app, way, expected):
    seen = []

    @app.task
    async def body() -> None:
        seen.append(await way(asyncio.create_task(current().astep("ask", after, 1, "answer"))))
        for number in range(6):
            await current().asleep(f"pass {number}", 60)

    finish(body.enqueue())
    assert seen == [expected] * 7


def test_a_deploy_may_remove_a_pause_that_decides_nothing_and_add_a_step(app):
    passes = []

    @app.task
    async def body() -> None:
        passes.append(is_first := not passes)
        current().patched(new="new *")
        branches = []
        for number in range(3):
            branches.append(asyncio.create_task(current().astep(f"{number}", after, 1, "answer")))
            await (asyncio.sleep(0.2) if is_first else current().astep(f"new {number}", int))
        await asyncio.gather(*branches)
        await current().asleep("deploy", 60)

    finish(body.enqueue())
    assert len(passes) == 2


def now():
    return asyncio.get_running_loop().time()


def step(name, seconds=0):
    return current().astep(name, asyncio.sleep, seconds)


def start(name, seconds):
    return asyncio.create_task(step(name, seconds))


@pytest.fixture
def three_passes(app, millpond_tasks):
    """Return what a function of the pass's number returns in each pass, and the seconds that it takes."""

    def run(function):
        seen, seconds = [], []

        @app.task(retries=0)
        async def body() -> None:
            began_at = now()
            seen.append(await function(len(seen)))
            seconds.append(round(now() - began_at))
            await current().asleep("second pass", 60)
            await current().asleep("third pass", 60)

        with closing(VirtualLoop()) as loop:
            millpond_tasks._clock = _Clock(loop)
            job = body.enqueue()
            while not job.info().is_final and loop.now < LONG_SECONDS:
                loop.run_until_complete(millpond_tasks.adrain())
                loop.now += 61
        assert job.info().state == "done"
        return seen, seconds

    return run


def test_a_check_in_a_helper_function_sees_the_same_in_every_pass(three_passes):
    def is_ready(task):
        return task.done()

    async def body(_number):
        quoting = start("quote", 6)
        await asyncio.sleep(2)
        return is_ready(quoting), await quoting

    assert three_passes(body) == ([(False, None)] * 3, [6, 0, 0])


def test_a_callback_that_has_run_during_a_step_does_so_in_every_pass(three_passes):
    async def body(_number):
        calls = []
        asyncio.get_running_loop().call_later(20, calls.append, "late")
        await step("charge", 40)
        return calls

    assert three_passes(body) == ([["late"]] * 3, [40, 0, 0])


def test_later_passes_do_not_wait_for_the_timeouts_that_have_cancelled_steps(three_passes):
    async def body(_number):
        for index in range(3):
            with suppress(TimeoutError):
                await asyncio.wait_for(step(f"ask {index}", 100), 30)

    assert three_passes(body)[1] == [90, 0, 0]


@pytest.mark.parametrize("depth", [0, 3])
@pytest.mark.parametrize(("stalled", "step_seconds"), [(0, 4), (1, 1)], ids=["first pass", "later pass"])
def test_a_stall_of_the_loop_changes_no_decision(three_passes, stalled, step_seconds, depth):
    async def charge(levels):
        await (asyncio.create_task(charge(levels - 1)) if levels else step("charge", step_seconds))

    async def body(number):
        loop = asyncio.get_running_loop()
        if number == stalled:
            loop.call_soon(setattr, loop, "now", now() + 3)
        charging = asyncio.create_task(charge(depth))
        return await by_wait(charging, 2), await charging

    assert three_passes(body)[0] == [(step_seconds < 2, None)] * 3


def test_a_fallback_that_has_won_against_a_step_by_outside_work_wins_again(three_passes):
    async def body(_number):
        loop = asyncio.get_running_loop()
        answer = loop.create_future()
        loop.call_later(2, answer.set_result, None, context=Context())  # as a socket would
        charging = start("charge", 4)
        done, _ = await asyncio.wait([charging, answer], return_when=asyncio.FIRST_COMPLETED)
        await step("ship" if charging in done else "release", 5)
        return charging in done

    assert three_passes(body)[0] == [False] * 3


@pytest.mark.parametrize(("has_heartbeat", "seconds"), [(False, 0), (True, 0)])
def test_a_step_that_a_deploy_adds_before_a_gather_does_not_slow_later_passes(
    three_passes, has_heartbeat, seconds
):
    async def beat():
        while has_heartbeat:
            await asyncio.sleep(0.3)

    async def body(number):
        await step("long", 60)
        beating = asyncio.create_task(beat())
        if number:
            current().patched(new="added")
            await step("added")
        beating.cancel()
        return [await it for it in asyncio.as_completed([named("slow", 30), named("quick", 1)])]

    async def named(name, length):
        await step(name, length)
        return name

    assert three_passes(body) == ([["quick", "slow"]] * 3, [90, seconds, seconds])


def test_a_deploy_may_remove_a_heartbeat_beside_a_step(three_passes):
    async def beat():
        while True:
            await asyncio.sleep(5)

    async def body(number):
        beating = None if number else asyncio.create_task(beat())
        await step("render", 602)
        if beating is not None:
            beating.cancel()
            await step("tidy up")

    results, _ = three_passes(body)
    assert results == [None] * 3


def test_a_job_stops_if_a_deploy_removes_the_sleep_that_has_won_a_race(app):
    effects = []

    @app.task(retries=0)
    async def order() -> None:
        charging = start("charge", 4)
        rivals = [] if effects else [asyncio.create_task(asyncio.sleep(2))]
        done, _ = await asyncio.wait([charging, *rivals], return_when=asyncio.FIRST_COMPLETED)
        name = "ship" if charging in done else "release"
        await current().astep(name, effects.append, name)
        await current().asleep("deploy", 60)

    with pytest.raises(JobFailed, match="has expired in an earlier pass"):
        finish(order.enqueue())
    assert effects == ["release"]


def test_an_expiry_that_is_named_by_its_frame_is_repeated(three_passes, monkeypatch):
    add_expiry = Pass.add_expiry

    def as_before(rules, entry):
        expiry = replace(entry.expiry, timer="1/by_wait/1", after_ms=2000, next_step="second pass")
        add_expiry(rules, replace(entry, expiry=expiry))

    async def both():
        await step("pick", 18)
        await step("pack", 3)

    async def body(_number):
        packing = asyncio.create_task(both())
        return await by_wait(packing, 20), await packing

    monkeypatch.setattr(Pass, "add_expiry", as_before)
    assert three_passes(body) == ([(False, None)] * 3, [21, 20, 20])


def test_the_later_timers_of_a_body_with_a_loop_of_its_own_are_recorded(app):
    seen = []

    async def main():
        await step("begin")
        charging = start("charge", 4)
        seen.append((await by_wait(charging, 2), await charging))
        await current().asleep("another pass", 60)

    @app.task
    def order() -> None:
        with closing(VirtualLoop()) as loop:
            loop.run_until_complete(main())

    order.enqueue().result(LONG_SECONDS)
    assert seen == [(False, None)] * 2


class SealedLoop(VirtualLoop):
    def __setattr__(self, name, value):
        if name == "call_at":
            raise AttributeError(name)
        super().__setattr__(name, value)


@pytest.mark.parametrize("kind", [VirtualLoop, SealedLoop])
def test_a_worker_says_if_it_cannot_see_the_timers_of_its_loop(kind, caplog):
    async def check():
        check_loop()
        await asyncio.sleep(1)

    with closing(kind()) as loop:
        loop.run_until_complete(check())
    assert ("cannot be seen" in caplog.text) == (kind is SealedLoop)


def test_after_a_stall_the_work_behind_a_step_does_not_overtake_its_stored_timeout(three_passes):
    async def body(number):
        loop = asyncio.get_running_loop()
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                await step("charge")
                if number:
                    loop.call_later(0.5, setattr, loop, "now", now() + 6)
                await asyncio.sleep(3)
                return "in time"
        return "late"

    assert three_passes(body)[0] == ["late"] * 3


def test_the_timeout_of_a_later_step_does_not_stand_in_for_a_timer_that_is_gone(app):
    clients = []

    async def warm_up():
        with suppress(TimeoutError):
            async with asyncio.timeout(0.1):
                await asyncio.Event().wait()

    @app.task(retries=0)
    async def order() -> str:
        job = current()
        if not clients:
            clients.append(asyncio.create_task(warm_up()))
            await asyncio.sleep(0)
        await job.astep("reserve", asyncio.sleep, 0.02)
        await asyncio.sleep(0.15)
        async with asyncio.timeout(60):
            await job.astep("charge", asyncio.sleep, 0.01)
        await job.asleep("pack", 60)
        return "shipped"

    job = order.enqueue()
    finish(job)
    assert job.result() == "shipped"


def test_a_later_pass_waits_for_the_timer_that_has_started_a_fallback(app, monkeypatch):
    monkeypatch.setattr("millpond.tasks._steps.concurrency.turns.GAP_SECONDS", 0.02)

    @app.task(retries=0)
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

    job = order.enqueue()
    finish(job)
    assert job.result() == "released"


def test_a_later_pass_does_not_wait_for_a_timeout_of_anyio_again(app):
    limits = iter([0.01, LONG_SECONDS])

    @app.task(retries=0)
    async def body() -> bool:
        with anyio.move_on_after(next(limits)) as scope:
            await current().astep("slow", asyncio.sleep, LONG_SECONDS)
        await current().asleep("another pass", 60)
        return scope.cancelled_caught

    job = body.enqueue()
    finish(job)
    assert job.result()
