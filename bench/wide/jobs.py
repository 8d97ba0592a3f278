"""Rows for tasks, in a cluster and in a directory."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable, Coroutine, Iterator
from contextlib import closing, contextmanager
from typing import Any, TypeVar

import millpond
from bench.wide.stage import WAIT_SECONDS, Stage
from millpond.tasks import App, Fail, JobFilter, State, TaskAdmin, current

T = TypeVar("T")


class Shop:
    """An app with a task of each kind."""

    def __init__(self, **storage: Any) -> None:
        self._bootstrap = storage.get("bootstrap")
        self.app = app = App("shop", timeout=WAIT_SECONDS, **storage)

        async def echo(number: int) -> int:
            return number

        async def refuse(number: int) -> int:
            raise Fail(f"no customer {number}")

        async def flaky(number: int) -> int:
            raise OSError(number)

        def workflow(number: int) -> int:
            return current().step("ship", int, current().step("charge", int, number))

        def parent(number: int) -> int:
            return int(current().call("child", self.echo.later(number)))

        self.echo = app.task(name="echo")(echo)
        self.refuse = app.task(name="refuse")(refuse)
        self.others = {
            "await a retry": app.task(name="flaky", retries=[3600], queue="flaky")(flaky),
            "ordered": app.task(name="ordered", order="{number}")(echo),
            "unique": app.task(name="unique", unique="{number}")(echo),
            "two steps": app.task(name="workflow")(workflow),
            "a child": app.task(name="parent")(parent),
        }
        self.echo.enqueue(0)
        self.run()

    def run(self) -> None:
        """Run the jobs that are ready."""

        async def work() -> None:
            async with self.app.running(burst=True) as worker:
                await worker.wait()

        asyncio.run(work())

    def administer(self, work: Callable[[Any], Coroutine[Any, Any, T]]) -> T:
        """Use the app's admin API, as the command line does."""

        async def in_cluster() -> T:
            async with (
                millpond.connect(self._bootstrap, timeout=WAIT_SECONDS) as client,
                TaskAdmin(client, "shop") as admin,
            ):
                return await work(admin)

        return asyncio.run(in_cluster() if self._bootstrap else self.app.call_admin(work))

    def change(self, action: str, state: State) -> int:
        """Cancel or retry jobs in bulk."""
        return int(self.administer(lambda admin: admin.change_matching(action, JobFilter(state=state))))

    def close(self) -> None:
        self.app.close()


@contextmanager
def shop_in(stage: Stage, *, is_embedded: bool) -> Iterator[Shop]:
    with tempfile.TemporaryDirectory() as directory:
        storage = {"directory": directory} if is_embedded else {"bootstrap": stage.cluster.bootstrap}
        with closing(Shop(**storage)) as shop:
            yield shop


def numbers(count: int) -> list[tuple[int]]:
    return [(number,) for number in range(count)]


def jobs(stage: Stage, size: int, *, is_embedded: bool = False) -> None:
    """Jobs of each kind are enqueued and run, and failed ones are collected and retried."""
    with shop_in(stage, is_embedded=is_embedded) as shop:
        for row, task in (("succeed", shop.echo), ("fail", shop.refuse)):
            with stage.timed(row, size):
                batch = task.enqueue_many(numbers(size), errors="collect")
                shop.run()
            with stage.timed(f"results of jobs that {row}", size):
                assert len(batch.results(timeout=WAIT_SECONDS)) == size
        stage.repeat("list failed jobs", lambda: shop.app.jobs(state="failed"))
        with stage.timed("retry failed jobs", size):
            assert shop.change("retry", state="failed") == size
        shop.run()
        for row, task in shop.others.items():
            with stage.timed(row, size):
                task.enqueue_many(numbers(size))
                shop.run()
        stage.repeat("list jobs that await a retry", lambda: shop.app.jobs(state="retrying"))
        with stage.timed("retry them now", size):
            assert shop.change("retry", state="retrying") == size


def job_backlogs(stage: Stage, size: int, *, is_embedded: bool = False) -> None:
    """Jobs pile up, and an operator looks at them and cancels them."""
    with shop_in(stage, is_embedded=is_embedded) as shop:
        app, count = shop.app, 10 * size
        for state, task in (("queued", shop.echo), ("scheduled", shop.echo.using(delay=3600))):
            with stage.timed(f"enqueue {state} jobs", count):
                task.enqueue_many(numbers(count))
            stage.repeat(f"list {state} jobs", lambda state=state: app.jobs(state=state))
            stage.repeat(f"info of a {state} job", task.enqueue(0).info)
        stage.repeat("count", lambda: shop.administer(lambda admin: admin.counts()))
        if not is_embedded:
            stage.repeat("HTTP, list", lambda: stage.gateway.ok("GET", "/v1/apps/shop/jobs"))
            job = {"task": "echo", "arguments": {"number": 1}}
            stage.repeat("HTTP, enqueue", lambda: stage.gateway.ok("POST", "/v1/apps/shop/jobs", job))
        for state in ("queued", "scheduled"):
            with stage.timed(f"cancel {state} jobs", count):
                assert shop.change("cancel", state=state) > count


def embedded_jobs(stage: Stage, size: int) -> None:
    """As `jobs`, in a directory."""
    jobs(stage, size, is_embedded=True)


def embedded_job_backlogs(stage: Stage, size: int) -> None:
    """As `job_backlogs`, in a directory."""
    job_backlogs(stage, size, is_embedded=True)
