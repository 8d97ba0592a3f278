"""Today's brokers and workers take over from those of a release, in the middle of jobs (`kiosk.py`)."""

from __future__ import annotations

import asyncio
import os
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from millpond.tasks import App, JobFailed
from tests.integration.stored import kiosk
from tests.integration.stored.make import RELEASES_OF
from tests.support.history import RELEASED, SOURCES, extract_source
from tests.support.waiting import WAIT_SECONDS, until
from tests.upgrade.cluster import UpgradedCluster

pytestmark = pytest.mark.proofs

RUN_ONCE = ("reserve", "ship", "look", "quote", "estimate", "offer", "debit", "restock", "apologise")
LAST_WITH_GRACEFUL_CANCEL = "596048cbc"


@pytest.mark.parametrize("release", RELEASES_OF["jobs"])
async def test_jobs_that_a_released_worker_left_in_a_timeout_or_a_refund_go_on(
    tmp_path: Path, release: str
) -> None:
    """Only the interrupted steps run again. `quote` would now end in time, but its timeout stays expired."""
    extract_source(release, tmp_path)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(str(tmp_path / it) for it in SOURCES)}
    effects = tmp_path / "effects"
    effects.touch()
    async with UpgradedCluster(tmp_path, brokers=1) as cluster:
        command = [sys.executable, "-P", kiosk.__file__, cluster.bootstrap, str(effects)]
        if RELEASED.index(release) <= RELEASED.index(LAST_WITH_GRACEFUL_CANCEL):
            command.append("graceful")
        worker = await asyncio.create_subprocess_exec(*command, env=environment)
        try:
            await until(lambda: set(kiosk.INTERRUPTED) <= set(effects.read_text().split()))
        finally:
            worker.kill()
            await worker.wait()

        await cluster.upgrade(0)
        with closing(App(kiosk.NAME, bootstrap=cluster.bootstrap, timeout=WAIT_SECONDS)) as app:
            kiosk.declare(app, effects)
            in_time, expired, cancelled = map(app.job, ("in_time", "expired", "cancelled"))
            assert await app.job("ordered").aresult(WAIT_SECONDS) == "Order(item='tea', count=1, note=None)"
            async with app.running():
                assert await in_time.aresult(WAIT_SECONDS) == ["reserve", "confirm", "ship"]
                assert await expired.aresult(WAIT_SECONDS) == ["look", "estimate", "guess", "offer"]
                with pytest.raises(JobFailed) as raised:
                    await cancelled.aresult(WAIT_SECONDS)
    assert raised.value.state == "cancelled"
    assert Counter(effects.read_text().split()) == Counter(RUN_ONCE + 2 * kiosk.INTERRUPTED)
