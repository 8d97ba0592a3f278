"""Going back to the last release: possible while the feature level is held, and refused after it rises."""

import asyncio
import os
import subprocess
import sys

import pytest

from millpond.cli.definitions import state
from millpond.errors import UnsupportedFormat
from millpond.testing import LocalCluster
from millpond.wire.feature_levels import FEATURE_LEVEL, PREVIOUS_LEVEL
from millpond_broker.core.metadata.commands import HOLD_VARIABLE
from millpond_broker.rpc.convert import DEFINITIONS_LEVEL
from tests.integration.stored.archives import check, extracted
from tests.support.history import RELEASED, SOURCES, extract_source
from tests.support.waiting import until
from tests.upgrade.cluster import UpgradedCluster

RELEASE, LEVEL = RELEASED[-1], PREVIOUS_LEVEL


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    directory = tmp_path_factory.mktemp("released")
    extract_source(RELEASE, directory)
    return directory


async def command(*arguments, code=None, **environment):
    if code:
        environment["PYTHONPATH"] = os.pathsep.join(str(code / source) for source in SOURCES)
    words = [sys.executable, "-P", "-m", "millpond", *map(str, arguments)]
    return await asyncio.to_thread(
        subprocess.run, words, env=os.environ | environment, capture_output=True, text=True, timeout=120
    )


async def assert_refused(home, reason, **options):
    def contents():
        return {path: path.read_bytes() for path in (home / "data").rglob("*") if path.is_file()}

    before = contents()
    done = await command("broker", "--config", home / "broker.toml", **options)
    assert done.returncode != 0
    assert reason in done.stderr
    assert contents() == before


@pytest.mark.gate
async def test_a_single_broker_goes_back_only_while_it_is_held(released, tmp_path):
    expected = extracted("broker", RELEASE, tmp_path)
    home = tmp_path / "broker-1"
    async with UpgradedCluster(released, 1, tmp_path) as cluster, cluster.client(timeout=60) as client:
        await cluster.aio.stop(0)
        too_high = await command(
            "broker", "--config", home / "broker.toml", **{HOLD_VARIABLE: str(LEVEL + 1)}
        )
        assert (too_high.returncode, f"the current level, {LEVEL}" in too_high.stderr) == (2, True)
        cluster.hold = LEVEL
        await cluster.upgrade(0)
        await client.admin.create_topic("while-held")
        status = await command("cluster", "status", "-b", cluster.bootstrap)
        assert f"{LEVEL}, held by broker 1\n" in status.stdout
        cluster.kill(0)
        await cluster.go_back(0)
        await client.admin.create_topic("rolled-back")
        cluster.hold = None
        await cluster.upgrade(0)
        await until(lambda: "feature_level_raised" in (home / "log").read_text())
        cluster.kill(0)
        await assert_refused(home, "use a newer millpond", code=released)
        await assert_refused(home, "cannot go back", **{HOLD_VARIABLE: str(LEVEL)})
        await cluster.upgrade(0)
        assert {"while-held", "rolled-back"} <= {topic.name for topic in (await client.admin.status()).topics}
        await check(client, expected)


async def test_every_release_refuses_the_directories_of_a_new_cluster(tmp_path):
    async with LocalCluster(brokers=4, voters=3) as cluster:
        homes = sorted(cluster.data_dir.glob("broker-*"))
        await until(lambda: have_recorded(cluster) == 4)
        await cluster.aio.stop(0)
        for broker in 1, 2, 3:
            cluster.kill(broker)
        for number, release in enumerate(RELEASED):
            extract_source(release, tmp_path / release)
            reason = "layout 4" if number < RELEASED.index("b2b714877") else f"feature level {FEATURE_LEVEL}"
            await assert_refused(homes[number % 4], reason, code=tmp_path / release)


@pytest.mark.parametrize("brokers", [1, 3])
async def test_voters_record_the_level_even_if_they_never_react_to_the_rise(released, brokers):
    program = (
        "import asyncio, sys; from millpond_broker import app, broker; assert broker.record_rises;"
        "broker.record_rises = lambda *_: asyncio.sleep(0); sys.exit(app.main())"
    )
    cluster = UpgradedCluster(released, brokers)
    cluster._commands = [(sys.executable, "-c", program)] * brokers
    async with cluster:
        await until(lambda: have_recorded(cluster) == brokers)


def have_recorded(cluster):
    identities = cluster.data_dir.glob("broker-*/data/identity")
    return sum(f'"feature_level":{FEATURE_LEVEL}' in path.read_text() for path in identities)


async def test_after_the_rise_a_backup_leads_back(released, tmp_path):
    expected = extracted("broker", RELEASE, tmp_path / "upgraded")
    async with LocalCluster(data_dir=tmp_path / "upgraded") as cluster, cluster.client() as client:
        assert (await client.admin.status()).feature_level == FEATURE_LEVEL
        done = await command("backup", tmp_path / "backup", "-b", cluster.bootstrap, code=released)
        assert done.returncode == 0, done.stderr
    async with UpgradedCluster(released, 1) as cluster, cluster.client(timeout=60) as client:
        done = await command("restore", tmp_path / "backup", "-b", cluster.bootstrap, code=released)
        assert done.returncode == 0, done.stderr
        await check(client, expected)


async def test_the_released_commands_export_and_apply_after_the_rise(released, tmp_path):
    async with LocalCluster() as cluster, cluster.client() as client:
        await client.admin.create_topic("orders", partitions=5)
        exported = await command("export", "-b", cluster.bootstrap, code=released)
        assert exported.returncode == 0, exported.stderr
        (tmp_path / "topics.yaml").write_text(exported.stdout.replace("orders", "invoices"))
        applied = await command("apply", tmp_path / "topics.yaml", "-b", cluster.bootstrap, code=released)
        assert applied.returncode == 0, applied.stderr
        assert len((await client.admin.describe_topic("invoices")).partitions) == 5


async def test_export_rejects_a_later_level_only_for_its_settings(monkeypatch):
    async with LocalCluster() as cluster, cluster.client() as client:
        await until(lambda: client.connection.view.feature_level == FEATURE_LEVEL)
        monkeypatch.setattr(state, "FEATURE_LEVEL", DEFINITIONS_LEVEL)
        assert (await state.fetch(client)).image.feature_level == DEFINITIONS_LEVEL
        monkeypatch.setattr(state, "FEATURE_LEVEL", DEFINITIONS_LEVEL - 1)
        with pytest.raises(UnsupportedFormat):
            await state.fetch(client)
