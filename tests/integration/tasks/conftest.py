"""A world for each backend of tasks, so that one test runs on a cluster, on a directory and in memory."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import ExitStack, contextmanager

import pytest

from millpond.tasks import App
from tests.support.fast_path import warm_app
from tests.support.waiting import WAIT_SECONDS, block_until


@contextmanager
def working(app, **options):
    """Run a worker of the app in a thread."""
    worker, started, errors = app.running(**{"grace": 1} | options), threading.Event(), []

    async def work():
        try:
            async with worker:
                started.set()
                await worker.wait()
        except BaseException as error:  # raised in the test
            errors.append(error)
            started.set()

    thread = threading.Thread(target=asyncio.run, args=(work(),))
    thread.start()
    try:
        assert started.wait(WAIT_SECONDS)
        block_until(
            lambda: not (thread.is_alive() and any("takes no jobs" in it for it in worker.troubles()))
        )
        if errors:
            raise errors.pop()
        yield worker
    finally:
        worker.stop()
        thread.join()
    if errors:
        raise errors.pop()


class World:
    """An app, and ways to let its jobs run and its time pass."""

    def __init__(self, make, memory):
        self.memory = memory
        self.stack = ExitStack()
        self._make = make
        self.app = self.another()

    def another(self):
        """The same app as another process or release has it, without tasks."""
        app = self._make()
        self.stack.callback(app.close)
        return app

    def start(self, **options):
        """From now on, jobs run."""
        if self.memory is None:
            return self.stack.enter_context(working(self.app, **options))
        return None

    def until(self, condition):
        def holds():
            if self.memory is not None and not condition():
                self.memory.drain()
                if not condition():
                    self.memory.advance(1)
            return condition()

        return block_until(holds)

    def until_state(self, job, state):
        self.until(lambda: job.info().state == state)
        return job.info()

    def let_pass(self, seconds):
        time.sleep(seconds) if self.memory is None else self.memory.advance(seconds)


def world_of(request, name, tmp_path):
    memory, where = None, {}
    if request.param in ("cluster", "fast path"):
        where = {"bootstrap": request.getfixturevalue("millpond_cluster").bootstrap}
    elif request.param == "directory":
        where = {"directory": tmp_path / "jobs"}
    else:
        memory = request.getfixturevalue("millpond_tasks")
    world = World(lambda: App(name, timeout=WAIT_SECONDS, **where), memory)
    with world.stack:
        if request.param == "fast path":
            warm_app(world.app)
        yield world


@pytest.fixture(params=["memory", "cluster", "directory"])
def world(request, name, tmp_path):
    yield from world_of(request, name, tmp_path)


@pytest.fixture(params=["cluster", "directory"])
def real(request, name, tmp_path):
    """A world in which jobs run beside the test."""
    yield from world_of(request, name, tmp_path)
