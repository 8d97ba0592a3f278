"""A timeout of the event loop that has expired around a step expires in later passes too (rule J11).

Only the first pass of these bodies has a short timeout, so a later one has to repeat the expiry.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from itertools import chain, repeat

import anyio
import pytest

from millpond.tasks import App, JobFailed, current
from tests.sim.bodies.outside import VirtualLoop

LONG_SECONDS = 3600


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


@pytest.fixture
def limits():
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
        branches = []
        for number in range(3):
            branches.append(asyncio.create_task(current().astep(f"{number}", after, 1, "answer")))
            await (asyncio.sleep(0.2) if is_first else current().astep(f"new {number}", int))
        await asyncio.gather(*branches)
        await current().asleep("deploy", 60)

    finish(body.enqueue())
    assert len(passes) == 2
