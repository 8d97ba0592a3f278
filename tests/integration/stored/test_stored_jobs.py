"""Today's code finishes the jobs that a release has begun, and takes over its standby (`fill_jobs.py`)."""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from millpond import mirror
from millpond.tasks import App, Job, JobFailed, current
from millpond.testing import LocalCluster
from tests.integration.mirror.pair import Pair
from tests.integration.stored import shop
from tests.integration.stored.archives import extracted
from tests.integration.stored.make import RELEASES_OF
from tests.support.history import RELEASED, SOURCES, extract_source
from tests.support.waiting import WAIT_SECONDS, until

each_release = pytest.mark.parametrize("release", RELEASES_OF["jobs"])

RESULTS = {
    "done": "greet",
    "queued": "remind",
    "sleeping": ["doze", "wake"],
    "signalled": ["Decimal('49.00')", "sales", "ship"],
    "chatting": ["read", "unread", "new"],
    "parent": ["label", "pick", "pack", "bill"],
    "hurried": ["guess", "late", "reserve", "confirm"],
}
OUTPUTS = {
    "done": ["greet"],
    "signalled": ["charge", "ship"],
    "hurried": ["guess", "late", "survey", "reserve", "confirm"],
    "cancelled": ["debit", "restock", "refund", "apologise"],
}
STEPS_LEFT = ["apologise", "bill", "confirm", "pack", "refund", "remind", "ship", "wake"]
FIRST_WITH_ORDER = "a773475ad"
FIRST_WITH_SENDS = "f68a6bf9a"


async def finish_jobs(release: str, **place: Any) -> None:
    """Only the steps without a stored outcome run, each once."""
    ran: list[str] = []
    line = shop.LINE if RELEASED.index(release) >= RELEASED.index(FIRST_WITH_ORDER) else ()
    with closing(App(shop.NAME, timeout=WAIT_SECONDS, **place)) as app:
        shop.declare(app, ran.append, slow_seconds=0)
        async with app.running():
            await app.job("signalled").asignal("approved", "sales")
            await app.job("chatting").asend_message("chat", "new")
            await app.job("chatting").asignal("go on", "yes")
            await check_results(app)
            if line:
                await app.job(line[0]).asignal("open", "yes")
                await app.job(line[-1]).aresult(WAIT_SECONDS)
            assert sorted(ran) == sorted([*STEPS_LEFT, *line])
            assert tuple(name for name in ran if name in line) == line
            if RELEASED.index(release) >= RELEASED.index(FIRST_WITH_SENDS):
                ran.clear()
                await finish_jobs_with_sends(app)
                assert ran == ["activate", "resumed"]


async def finish_jobs_with_sends(app: App) -> None:
    await app.job("sending").asignal("verified", "yes")
    mail, _ = await app.job("sending").aresult(WAIT_SECONDS)
    assert await app.job(mail).aresult(WAIT_SECONDS) == "welcome"
    await app.job("changing").asignal("paid", "yes")
    await until_stopped(app.job("changing"))
    for job in ("typed", "typed-without-a-set"):
        assert await app.job(job).aresult(WAIT_SECONDS) is True
    await asyncio.to_thread(app.resume, order="closed")
    assert await app.job("paused").aresult(WAIT_SECONDS) == "resumed"


async def until_stopped(job: Job[Any]) -> None:
    async def has_stopped() -> bool:
        return (await job.ainfo()).waits_for == "release"

    await until(has_stopped)
    assert [error.type for error in (await job.ainfo()).errors][-1:] == ["WorkflowStopped"]


async def check_results(app: App) -> None:
    assert {job: await app.job(job).aresult(WAIT_SECONDS) for job in RESULTS} == RESULTS
    with pytest.raises(JobFailed) as raised:
        await app.job("cancelled").aresult(WAIT_SECONDS)
    assert raised.value.state == "cancelled"


async def output_of(app: App, job: str, after: str | None = None) -> list[str]:
    shown: list[Any] = []
    async for item in app.job(job).aoutput(after=after, timeout=WAIT_SECONDS):
        if item.is_restart:
            shown = [old for old in shown if old.part not in item.withdrawn]
        else:
            shown.append(item)
    return [item.value for item in shown]


async def check_ended_jobs(cursor: str, **place: Any) -> None:
    with closing(App(shop.NAME, timeout=WAIT_SECONDS, **place)) as app:
        await check_results(app)
        assert {job: await output_of(app, job) for job in OUTPUTS} == OUTPUTS
        assert await output_of(app, "signalled", after=cursor) == ["ship"]


@each_release
async def test_the_jobs_in_a_directory_go_on(tmp_path: Path, release: str) -> None:
    cursors = extracted("jobs", release, tmp_path)
    await finish_jobs(release, directory=tmp_path / "app")
    await check_ended_jobs(cursors["directory"], directory=tmp_path / "app")


@each_release
async def test_a_standby_is_promoted_without_its_source_and_its_jobs_go_on(
    tmp_path: Path, release: str
) -> None:
    cursors = extracted("jobs", release, tmp_path)
    async with LocalCluster(data_dir=tmp_path / "standby") as standby, standby.client() as client:
        await mirror.promote(client)
        await finish_jobs(release, bootstrap=standby.bootstrap)
        await check_ended_jobs(cursors["cluster"], bootstrap=standby.bootstrap)


@each_release
async def test_the_jobs_of_a_cluster_go_on_and_so_does_its_mirror(tmp_path: Path, release: str) -> None:
    cursors = extracted("jobs", release, tmp_path)
    async with (
        LocalCluster(data_dir=tmp_path / "source") as source,
        LocalCluster(data_dir=tmp_path / "standby") as standby,
        source.client() as east,
        standby.client() as west,
    ):
        await finish_jobs(release, bootstrap=source.bootstrap)
        await check_ended_jobs(cursors["cluster"], bootstrap=source.bootstrap)

        copied = await west.admin.describe_topic("tasks.shop.state")
        await Pair(east, west).mirror_once()
        await mirror.promote(west)
        assert (await west.admin.describe_topic("tasks.shop.state")).id == copied.id, "it was copied anew"
        await check_ended_jobs(cursors["cluster"], bootstrap=standby.bootstrap)


async def stop_for_stored_change(tmp_path: Path) -> None:
    extracted("jobs", FIRST_WITH_SENDS, tmp_path)
    with closing(App(shop.NAME, timeout=WAIT_SECONDS, directory=tmp_path / "app")) as app:
        shop.declare(app, lambda _: None, slow_seconds=0)
        async with app.running():
            job = app.job("changing")
            await job.asignal("paid", "yes")
            await until_stopped(job)
            assert [step.name for step in (await job.ainfo()).steps] == ["fill", "paid"]


FINISH_CHANGING = """
import asyncio, runpy, sys
from millpond.tasks import App

async def finish():
    shop = runpy.run_path(sys.argv[1])
    app = App(shop["NAME"], directory=sys.argv[2])
    shop["declare"](app, lambda _: None, slow_seconds=0)
    async with app.running():
        print(*await app.job("changing").aresult(float(sys.argv[3])))

asyncio.run(finish())
"""


async def test_the_release_that_has_stored_a_change_finishes_the_stopped_job(tmp_path: Path) -> None:
    extract_source(FIRST_WITH_SENDS, tmp_path)
    await stop_for_stored_change(tmp_path)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(str(tmp_path / it) for it in SOURCES)}
    arguments = ["-P", "-c", FINISH_CHANGING, shop.__file__, str(tmp_path / "app"), str(WAIT_SECONDS)]
    worker = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, env=environment, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await worker.communicate()
    assert output.split() == [b"fill", b"deliver"]


@pytest.mark.parametrize("remedy", ["declare", "retry"])
async def test_a_job_that_has_stopped_for_a_stored_change_goes_on_as_its_error_says(
    tmp_path: Path, remedy: str
) -> None:
    await stop_for_stored_change(tmp_path)
    ran: list[str] = []

    def act(name: str) -> list[str]:
        ran.append(name)
        return [name]

    with closing(App(shop.NAME, timeout=WAIT_SECONDS, directory=tmp_path / "app")) as app:

        @app.task(name="changing")
        def changing() -> list[str]:
            if remedy == "declare":
                current().patched(old="fill", new="fill")
            basket = current().step("fill", lambda: act("fill")) or []
            current().wait("paid", str)
            return basket + current().step("deliver", act, "deliver")

        job = app.job("changing")
        if remedy == "retry":
            await job.acancel(force=True)
            await job.aretry(from_step="fill")
            await job.asignal("paid", "yes")
        async with app.running():
            result = await job.aresult(WAIT_SECONDS)
    assert result == ran == (["deliver"] if remedy == "declare" else ["fill", "deliver"])
