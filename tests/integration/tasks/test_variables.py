"""The local variables of a failed job are freed once its failure is reported."""

import asyncio
from contextlib import suppress
from traceback import walk_tb

import pytest

from millpond._runner.variables import free_variables
from millpond.tasks import current
from tests.integration.tasks.conftest import working
from tests.support.variables import without_collector
from tests.support.waiting import block_until, until


@pytest.fixture
def loader():
    with without_collector() as made:
        yield made


@pytest.mark.parametrize("real", ["directory"], indirect=True)
def test_no_kind_of_failure_keeps_variables_beyond_its_report(real, loader):
    app, seen = real.app, {}

    @app.on_failure
    def look(failure):
        cause = failure.exception.__cause__
        frames = walk_tb(cause and cause.__traceback__)
        seen[failure.task] = any("large" in frame.f_locals for frame, _ in frames)

    @app.task(name="plain", retries=0)
    def plain() -> None:
        loader.fail()

    @app.task(name="coroutine", retries=0)
    async def coroutine() -> None:
        loader.fail()

    @app.task(name="step", retries=0)
    def step() -> None:
        current().step("load", loader.fail)

    @app.task(name="late", retries=0, time_limit=0.2)
    async def late() -> None:
        try:
            loader.fail()
        finally:
            await asyncio.Event().wait()

    @app.task
    def catches() -> int:
        for number in range(3):
            with suppress(ConnectionError):
                current().step(f"load-{number}", loader.fail)
        return len(loader.alive)

    with working(app):
        assert catches.enqueue().result(30) <= 1
        for task in (plain, coroutine, step, late):
            task.enqueue()
        block_until(lambda: len(seen) == 4 and not loader.alive)
    assert seen == {"plain": True, "coroutine": True, "step": True, "late": False}


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_handler_loses_its_variables(client, millpond_topic, loader, is_async):
    async def coroutine(_message):
        loader.fail()

    await client.admin.create_topic(millpond_topic, partitions=1)
    async with client.producer() as producer:
        await producer.send(millpond_topic, b"job")
    async with client.worker(millpond_topic, group=millpond_topic) as worker:
        running = asyncio.create_task(worker.run(coroutine if is_async else lambda _message: loader.fail()))
        try:
            await until(lambda: loader.calls and not loader.alive)
        finally:
            running.cancel()
            await asyncio.wait([running])


async def test_a_coroutine_that_has_passed_its_exception_on_is_left_running(loader):
    failed, go_on = asyncio.Future(), asyncio.Event()

    async def serve():
        try:
            loader.fail()
        except ConnectionError as error:
            failed.set_result(error)
        await go_on.wait()
        return "served"

    serving = asyncio.create_task(serve())
    free_variables(await failed)
    assert not loader.alive
    go_on.set()
    assert await serving == "served"
