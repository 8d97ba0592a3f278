"""Releases before the previous one: their data opens, and their brokers are shut out (rule 74)."""

import asyncio
import os
import subprocess
import sys
from contextlib import closing

import pytest

from millpond.errors import UnsupportedFormat
from millpond.tasks import App
from millpond.testing import LocalCluster
from millpond.wire.feature_levels import FEATURE_LEVEL
from tests.integration.stored.archives import extracted
from tests.integration.tasks import legacy_shop
from tests.support.history import LEGACY, RELEASED, SOURCES, extract_source
from tests.support.waiting import WAIT_SECONDS, until
from tests.upgrade.cluster import UpgradedCluster

RECORDS = 30
FILL = f"""
import asyncio, sys, millpond

async def main():
    async with millpond.connect(sys.argv[1]) as client, client.producer() as producer:
        await client.admin.create_topic("orders", partitions=3, replicas=3)
        for number in range({RECORDS}):
            await producer.send("orders", b"%d" % number, partition=number % 3)

asyncio.run(main())
"""


async def values_in(client):
    async with client.consumer("orders", stop="end") as consumer:
        return sorted([int(record.value) async for record in consumer])


@pytest.mark.parametrize("release", [RELEASED[0], RELEASED[-2]])
async def test_a_stopped_cluster_opens_without_one_broker_which_joins_only_once_upgraded(tmp_path, release):
    extract_source(release, tmp_path)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(str(tmp_path / it) for it in SOURCES)}
    async with UpgradedCluster(tmp_path) as cluster:
        program = [sys.executable, "-P", "-c", FILL, cluster.bootstrap]
        await asyncio.to_thread(subprocess.run, program, env=environment, check=True, timeout=WAIT_SECONDS)
        with pytest.raises(UnsupportedFormat):
            await cluster.client()
        cluster.kill(0)
        config = cluster.data_dir / "broker-1" / "broker.toml"
        alone = [sys.executable, "-m", "millpond", "broker", "--config", config, "--alone"]
        refused = await asyncio.to_thread(subprocess.run, alone, capture_output=True, timeout=WAIT_SECONDS)
        assert refused.returncode != 0
        assert b"broker 2" in refused.stderr
        cluster.kill(1)
        cluster.kill(2)
        await asyncio.gather(cluster.upgrade(0), cluster.upgrade(1))
        async with cluster.client(timeout=WAIT_SECONDS) as client, client.producer() as producer:
            assert (await client.admin.status()).feature_level == FEATURE_LEVEL
            await producer.send("orders", b"%d" % RECORDS)
            assert await values_in(client) == [*range(RECORDS + 1)]
            returning = asyncio.ensure_future(cluster.go_back(2))
            log = cluster.data_dir / "broker-1" / "log"
            await until(
                lambda: any('"version"' in line and "too old" in line for line in log.read_text().split("\n"))
            )
            assert not returning.done()
            returning.cancel()
            await asyncio.wait([returning])
            cluster.kill(2)
            await cluster.upgrade(2)

            async def is_in_sync():
                return all(
                    len(it.isr) == 3 for it in (await client.admin.describe_topic("orders")).partitions
                )

            await until(is_in_sync)
            assert await values_in(client) == [*range(RECORDS + 1)]


async def finish_unowned_jobs(charged, **place):
    with closing(App("shop", timeout=WAIT_SECONDS, **place)) as app:
        legacy_shop.declare(app, charged.append)
        async with app.running():
            await app.job("signalled").asignal("go")
            assert (*[await app.job(it).aresult(WAIT_SECONDS) for it in legacy_shop.ALL],) == legacy_shop.ALL
    assert sorted(charged) == sorted(legacy_shop.ALL)


async def test_jobs_from_before_job_owners_go_on_and_no_stored_step_runs_again(tmp_path):
    charged = extracted("unowned-jobs", LEGACY, tmp_path)
    await finish_unowned_jobs(charged["directory"], directory=tmp_path / "app")
    async with LocalCluster(data_dir=tmp_path / "cluster") as cluster:
        await finish_unowned_jobs(charged["cluster"], bootstrap=cluster.bootstrap)
