"""Today's code finishes the jobs that a release has begun, and takes over its standby (`fill_jobs.py`)."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from millpond import mirror
from millpond.tasks import App, JobFailed
from millpond.testing import LocalCluster
from tests.integration.mirror.pair import Pair
from tests.integration.stored import shop
from tests.integration.stored.archives import extracted
from tests.integration.stored.make import RELEASES_OF
from tests.support.history import RELEASED
from tests.support.waiting import WAIT_SECONDS

pytestmark = pytest.mark.parametrize("release", RELEASES_OF["jobs"])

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
                assert ran == ["activate", "deliver", "resumed"]


async def finish_jobs_with_sends(app: App) -> None:
    await app.job("sending").asignal("verified", "yes")
    mail, _ = await app.job("sending").aresult(WAIT_SECONDS)
    assert await app.job(mail).aresult(WAIT_SECONDS) == "welcome"
    await app.job("changing").asignal("paid", "yes")
    assert await app.job("changing").aresult(WAIT_SECONDS) == ["fill", "deliver"]
    for job in ("typed", "typed-without-a-set"):
        assert await app.job(job).aresult(WAIT_SECONDS) is True
    await asyncio.to_thread(app.resume, order="closed")
    assert await app.job("paused").aresult(WAIT_SECONDS) == "resumed"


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


async def test_the_jobs_in_a_directory_go_on(tmp_path: Path, release: str) -> None:
    cursors = extracted("jobs", release, tmp_path)
    await finish_jobs(release, directory=tmp_path / "app")
    await check_ended_jobs(cursors["directory"], directory=tmp_path / "app")


async def test_a_standby_is_promoted_without_its_source_and_its_jobs_go_on(
    tmp_path: Path, release: str
) -> None:
    cursors = extracted("jobs", release, tmp_path)
    async with LocalCluster(data_dir=tmp_path / "standby") as standby, standby.client() as client:
        await mirror.promote(client)
        await finish_jobs(release, bootstrap=standby.bootstrap)
        await check_ended_jobs(cursors["cluster"], bootstrap=standby.bootstrap)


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
