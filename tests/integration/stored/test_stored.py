"""Today's code opens what releases have stored, and finds all of it (docs/internals/formats.md)."""

from __future__ import annotations

from pathlib import Path

import pytest

from millpond import embedded
from millpond.backup import opened, restore
from millpond.testing import LocalCluster
from tests.integration.stored.archives import check, extracted
from tests.integration.stored.make import EXPECTED, RELEASES_OF
from tests.support.history import RELEASED


@pytest.mark.parametrize("release", RELEASED)
async def test_a_broker_has_all_that_a_release_stored(tmp_path: Path, release: str) -> None:
    expected = extracted("broker", release, tmp_path)
    async with LocalCluster(data_dir=tmp_path) as cluster, cluster.client(timeout=30.0) as client:
        await check(client, expected)


@pytest.mark.parametrize("release", RELEASES_OF["backup"])
async def test_the_backup_of_a_release_restores_all_that_it_stored(tmp_path: Path, release: str) -> None:
    expected = extracted("backup", release, tmp_path)
    async with LocalCluster() as cluster, cluster.client(timeout=30.0) as client:
        async with opened(str(tmp_path / "backup")) as store:
            await restore(client, store)
        await check(client, expected)


@pytest.mark.parametrize("release", RELEASED)
def test_an_embedded_queue_has_all_that_a_release_stored(tmp_path: Path, release: str) -> None:
    expected = extracted("queue", release, tmp_path)
    (tmp_path / EXPECTED).unlink()
    with embedded.open(tmp_path) as queue:
        found = [
            [each.partition, each.offset, each.key.decode(), each.value.decode()]
            for each in queue.consume("new", timeout=0)
        ]
        assert sorted(found) == sorted(expected["records"])
        done = sum(expected["groups"]["billing"].values())
        assert len(list(queue.consume("billing", timeout=0))) == len(found) - done
        for group, values in expected.get("queues", {}).items():
            jobs = sorted(value for *_, value in expected["records"])
            with queue.worker(group) as worker:
                left = []
                while len(left) < len(jobs) - len(values) and (more := worker.poll(len(jobs), timeout=5.0)):
                    left += more
            assert sorted([*(message.value.decode() for message in left), *values]) == jobs
        assert queue.produce(b"k", b"v")[1] > 0
