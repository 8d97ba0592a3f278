"""Real brokers lose their disks, and an operator follows the runbook (rules 46, 47 and 77)."""

import asyncio
import re
import shlex
import shutil
from contextlib import contextmanager

import pytest

from millpond.errors import InternalError
from millpond.testing import LocalCluster
from tests.integration.cluster.disasters import VALUES, fill, home, millpond, values
from tests.support.cluster import HEALED_SECONDS, controller_of, healed
from tests.support.recipes import recipe
from tests.support.waiting import until


def wipe(cluster, broker):
    shutil.rmtree(home(cluster, broker) / "data")


@contextmanager
def started_with(cluster, broker, flags):
    process = cluster._broker(broker - 1)
    usual, process._command = process._command, (*process._command, *flags)
    yield
    process._command = usual


def runbook(replacements):
    text = recipe("data-loss.md", "--alone")
    for old, new in replacements.items():
        text = text.replace(old, new)
    return [shlex.split(line, comments=True) for line in text.splitlines()]


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


async def logged(cluster, broker, text):
    await until(lambda: text in cluster.logs(broker - 1), seconds=HEALED_SECONDS)


async def test_each_broker_in_turn_comes_back_with_an_empty_disk_and_votes_again():
    async with LocalCluster(brokers=4, voters=3) as cluster, cluster.client(timeout=60.0) as client:
        await fill(client, replicas=4, min_insync=2)
        for broker in (4, 1, 2, 3):
            cluster.kill(broker - 1)
            wipe(cluster, broker)
            await cluster.aio.restart(broker - 1)
            await healed(client)
        await cluster.aio.restart(0, 1, 2, 3)
        await healed(client)
        cluster.kill(await controller_of(client) - 1)
        await client.admin.create_topic("later")
        assert [each.id for each in await client.admin.brokers() if each.voter] == [1, 2, 3]
        assert await values(client) == VALUES


async def test_an_empty_disk_does_not_replace_the_only_copy_unless_the_operator_says_so():
    async with LocalCluster(brokers=3) as cluster, cluster.client(timeout=60.0) as client:
        await fill(client, "scratch", replicas=1)
        data, aside = home(cluster, 2) / "data", home(cluster, 2) / "unmounted"
        cluster.kill(1)
        data.rename(aside)
        cluster._broker(1).launch()
        await logged(cluster, 2, "has the only copy of records in scratch-")
        cluster.kill(1)
        wipe(cluster, 2)
        shutil.copytree(aside, data)
        await cluster.aio.restart(1)
        assert await values(client, "scratch") == VALUES

        cluster.kill(1)
        wipe(cluster, 2)
        async with asyncio.timeout(HEALED_SECONDS):
            while (await client.admin.brokers())[1].state != "fenced":
                await asyncio.sleep(0.1)
        await client.admin.forget_broker(2, lose_records=True)
        await cluster.aio.restart(1)
        await healed(client)
        assert set() < set(await values(client, "scratch")) < set(VALUES)

        await cluster.aio.stop(1)
        wipe(cluster, 2)
        aside.rename(data)
        cluster._broker(1).launch()
        await logged(cluster, 2, "broker id 2 belongs to data directory")
        cluster.kill(1)


async def test_an_empty_directory_does_not_take_the_id_of_a_broker_that_runs(tmp_path):
    async with LocalCluster(brokers=3) as cluster, cluster.client() as client:
        text = (home(cluster, 2) / "broker.toml").read_text()
        text = re.sub(r'(?m)^("(?:peer_)?listen" = ".*:)\d+"', r'\g<1>0"', text)
        text = re.sub(r'(?m)^"data_dir" = .*', f'"data_dir" = "{tmp_path}/data"', text)
        (home(cluster, 2) / "twin.toml").write_text(text)
        twin = await millpond(["millpond", "broker", "--config", "twin.toml"], home(cluster, 2))
        assert twin.returncode == 1
        assert "needs a new id while that one runs" in twin.stderr.splitlines()[-1]
        await healed(client)


async def test_the_runbook_brings_a_cluster_back_from_its_last_broker():
    dry_run, alone, *regrowing = runbook(
        {"--with /mnt/b4/data /mnt/b5/data": "", "voter 4": "voter 2", "voter 5": "voter 3"}
    )
    async with LocalCluster(brokers=3) as cluster:
        async with cluster.client(timeout=60.0) as client:
            await fill(client)
            await fill(client, "scratch", replicas=1)
            async with client.consumer("orders", group="readers", stop="end") as consumer:
                assert len([record async for record in consumer]) == len(VALUES)
            await healed(client)
        cluster.kill(0)
        refused = await millpond(alone, home(cluster, 1))
        assert (refused.returncode, "of this cluster is running" in refused.stderr) == (1, True)
        cluster.kill(1)
        cluster.kill(2)
        wipe(cluster, 2)

        said = await millpond(dry_run, home(cluster, 1))
        assert said.returncode == 0
        assert len(re.findall(r"scratch-\d will be empty", said.stderr)) == 2
        assert "orders-" not in said.stderr
        assert re.findall(r"(?m)^broker (\d) has a replica of (\d)", said.stderr) == [("2", "1"), ("3", "1")]
        segment = next((home(cluster, 1) / "data" / "partitions").glob("orders-1-*/*.log"))
        segment.rename(home(cluster, 1) / "aside")
        damaged = next((home(cluster, 1) / "data" / "partitions").glob("orders-2-*/*.log"))
        intact = damaged.read_bytes()
        damaged.write_bytes(intact[:-1] + bytes([intact[-1] ^ 1]))
        refused = await millpond(alone, home(cluster, 1))
        (home(cluster, 1) / "aside").rename(segment)
        damaged.write_bytes(intact)
        assert "orders-1 lacks records" in refused.stderr
        assert "orders-2 lacks records: its last write" in refused.stderr
        assert (refused.returncode, "add --lose-records" in refused.stderr) == (1, True)

        with started_with(cluster, 1, [alone[-1], "--lose-records"]):
            await cluster.aio.restart(0)
            with pytest.raises(InternalError, match="has taken its cluster over"):
                await cluster.aio.restart(2)  # it was not lost after all
            wipe(cluster, 3)
            await cluster.aio.restart(1, 2)
            for command in regrowing:
                done = await millpond([*command, "-b", cluster.bootstrap])
                assert done.returncode == 0, done.stderr
            await cluster.aio.restart(0)  # the option was left in its command

        async with cluster.client(timeout=60.0) as client:
            await healed(client)
            cluster.kill(0)
            assert await values(client) == VALUES
            async with client.producer() as producer:
                await producer.send("orders", b"new")
            async with client.consumer("orders", group="readers", stop="end") as consumer:
                assert [record.value async for record in consumer] == [b"new"]


async def test_the_runbook_keeps_the_records_of_the_brokers_that_did_not_vote(tmp_path):
    async with LocalCluster(brokers=5, voters=3) as cluster:
        async with cluster.client(timeout=60.0) as client:
            await fill(client, replicas=3)
            async with client.consumer("orders", group="readers", stop="end") as consumer:
                assert len([record async for record in consumer]) == len(VALUES)
        old = [home(cluster, broker) / "data" for broker in (4, 5)]
        dry_run, alone, *regrowing = runbook({"/mnt/b4/data": str(old[0]), "/mnt/b5/data": str(old[1])})
        for broker in 1, 2, 3, 4:
            cluster.kill(broker - 1)
        shutil.copytree(old[1], tmp_path / "copy")  # a copy is not locked
        rejected = await millpond([*alone[:-1], str(tmp_path / "copy")], home(cluster, 1))
        assert (rejected.returncode, "broker 5 is running" in rejected.stderr) == (1, True)
        cluster.kill(4)
        linked = next((old[0] / "partitions").glob("orders-*"))
        linked.symlink_to(linked.rename(tmp_path / "other-disk"))
        before = [contents(directory) for directory in (*old, linked)]

        twice = await millpond([*alone, str(old[0])], home(cluster, 1))
        assert (twice.returncode, "named twice" in twice.stderr) == (1, True)
        assert (await millpond(dry_run, home(cluster, 1))).returncode == 0
        with started_with(cluster, 1, alone[alone.index("--alone") :]):
            await cluster.aio.restart(0)
        assert [contents(directory) for directory in (*old, linked)] == before
        with pytest.raises(InternalError, match="has taken its cluster over"):
            await cluster.aio.restart(3)
        wipe(cluster, 4)
        wipe(cluster, 5)
        await cluster.aio.restart(3, 4)
        for command in regrowing:
            done = await millpond([*command, "-b", cluster.bootstrap])
            assert done.returncode == 0, done.stderr
        async with cluster.client(timeout=60.0) as client:
            assert await values(client) == VALUES
            async with client.consumer("orders", group="readers", stop="end") as consumer:
                assert [record async for record in consumer] == []
