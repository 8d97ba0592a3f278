"""`millpond backup --data-dir`, as docs/operate/backup.md describes it."""

import asyncio
import os
import re
import shlex
import shutil
import socket
import time
from dataclasses import replace

import pytest

from millpond.admin.queues import new_webhook_secret
from millpond.client import connect
from millpond.errors import InvalidRequest, Unauthenticated
from millpond.testing import LocalCluster
from millpond_broker import stopped
from millpond_broker.storage.cluster_record import DirectoryRole, read_cluster_record, write_cluster_record
from millpond_broker.storage.files import OsFiles
from tests.integration.backup import everything
from tests.integration.cluster import disasters
from tests.integration.cluster.disasters import millpond
from tests.support.cluster import healed
from tests.support.recipes import recipe


def data_of(cluster, broker=1):
    return disasters.home(cluster, broker) / "data"


def commands(target, data):
    """The commands of the manual, with these places."""
    block = recipe("backup.md", "--data-dir")
    places = {"/mnt/backups": str(target), "/var/lib/millpond": str(data)}
    return [
        [places.get(word, word) for word in shlex.split(line, comments=True)] for line in block.splitlines()
    ]


def files_in(path):
    return {each: (each.stat().st_mtime_ns, each.is_file() and each.read_bytes()) for each in path.rglob("*")}


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    """TMPDIR of the commands, in which they leave no copy."""
    (path := tmp_path / "scratch").mkdir()
    monkeypatch.setenv("TMPDIR", str(path))
    yield path
    assert not list(path.glob("millpond-backup-*"))


@pytest.mark.proofs
async def test_the_manual_brings_everything_of_a_killed_broker_to_a_new_cluster(tmp_path, scratch):
    async with LocalCluster() as old, LocalCluster() as new:
        backup, restore = commands(tmp_path / "backups", data_of(old))
        async with old.client() as client:
            await everything.fill(client)
            await client.admin.create_token("ann")
            expected, tokens = await everything.contents(client), await client.admin.list_tokens()
        refused = await millpond(backup)
        assert (refused.returncode, "is in use by a broker" in refused.stderr) == (1, True)
        old.kill(0)
        before = files_in(data_of(old))
        done = await millpond(backup)
        assert (done.returncode, f"bytes to {scratch}/" in done.stderr) == (0, True), done.stderr
        assert files_in(data_of(old)) == before

        done = await millpond([*restore, "-b", new.bootstrap])
        assert done.returncode == 0, done.stderr
        async with new.client() as client:
            assert await everything.contents(client) == expected
            assert [each.id for each in await client.admin.list_tokens()] == [each.id for each in tokens]

        await old.aio.restart(0)  # its own cluster knows the snapshot, and does not build on it
        async with old.client() as client:
            await client.admin.delete_topic("empty")
        done = await millpond(["millpond", "backup", restore[2], "-b", old.bootstrap])
        assert (done.returncode, " 0 new records" in done.stdout) == (0, False), done.stderr


@pytest.mark.proofs
async def test_a_superseded_voter_gives_what_it_has_and_names_what_it_lacks(tmp_path):
    async with LocalCluster(brokers=3) as old:
        async with old.client(timeout=60.0) as client:
            await disasters.fill(client)
            await disasters.fill(client, "scratch", replicas=1)
            await healed(client)
        for broker in range(3):
            old.kill(broker)
        record = read_cluster_record(OsFiles(), data := data_of(old, 2))
        write_cluster_record(OsFiles(), data, replace(record, part=DirectoryRole.SUPERSEDED))
        backup, restore = commands(tmp_path / "backups", data)
        done = await millpond(backup)
    assert done.returncode == 3, done.stderr
    assert len(re.findall(r"incomplete: scratch-\d is not in the directory", done.stderr)) == 2
    assert "orders-" not in done.stderr
    async with LocalCluster() as new, new.client() as client:
        done = await millpond([*restore, "-b", new.bootstrap])
        assert (done.returncode, "orders has 1 replicas instead of 3" in done.stderr) == (3, True), (
            done.stderr
        )
        assert await disasters.values(client) == disasters.VALUES
        assert set() < set(await disasters.values(client, "scratch")) < set(disasters.VALUES)


@pytest.mark.proofs
async def test_an_open_transaction_holds_nothing_up(tmp_path):
    async with LocalCluster() as old, LocalCluster() as new:
        async with old.client() as client:
            await client.admin.create_topic("orders", partitions=1)
            async with client.producer(transactional_id="slow") as slow, client.producer() as producer:
                with pytest.raises(LookupError):  # noqa: PT012 - it leaves the transaction
                    async with slow.transaction():
                        await slow.enqueue("orders", b"open")
                        await slow.flush()
                        await producer.send("orders", b"behind it")
                        old.pause(0)
                        shutil.copytree(data_of(old), tmp_path / "data")
                        old.resume(0)
                        raise LookupError
        backup, restore = commands(tmp_path / "backups", tmp_path / "data")
        for command in ([*backup, "--timeout", "20"], [*restore, "-b", new.bootstrap]):
            done = await millpond(command)
            assert done.returncode == 0, done.stderr
        async with new.client() as client:
            assert await disasters.values(client) == [b"behind it"]


@pytest.mark.proofs
async def test_the_copy_is_private_and_does_nothing_by_itself(monkeypatch):
    def eager(path, environ, settings):
        more = {"limits.upkeep_ms": "100", "queues.webhook_networks": "127.0.0.1"}
        return load(path, environ, settings | more)

    load = stopped.load
    monkeypatch.setattr(stopped, "load", eager)
    with socket.create_server(("127.0.0.1", 0)) as endpoint:
        endpoint.setblocking(False)
        config = {"limits.upkeep_ms": 3_600_000, "queues.webhook_networks": ["127.0.0.1"]}
        async with LocalCluster(config=config) as old:
            async with old.client() as client, client.producer() as producer:
                await client.admin.create_topic("old", partitions=1, config={"retention_ms": 1000})
                await client.admin.create_topic("jobs", partitions=1)
                url = f"http://127.0.0.1:{endpoint.getsockname()[1]}/"
                await client.admin.alter_queue("jobs", "g", webhook=url, webhook_secret=new_webhook_secret())
                await producer.send("old", b"old")
                await producer.send("jobs", b"fails")
                await producer.schedule("old", b"due", delay=3.0)
                due = time.monotonic() + 3.0
            old.kill(0)
            async with stopped.served_copy(data_of(old), print, 30.0) as copy:
                with pytest.raises(Unauthenticated):
                    await connect(copy.address)
                async with connect(copy.address, token=copy.token) as client:
                    async with client.worker("jobs", group="g") as worker:
                        (message,) = await worker.poll(max_messages=1, timeout=20.0)
                        await message.reject("for good")
                    calling = asyncio.get_running_loop().sock_accept(endpoint)
                    with pytest.raises(TimeoutError):
                        await asyncio.wait_for(calling, max(due - time.monotonic(), 0) + 3.0)
                    assert await disasters.values(client, "old") == [b"old"]
                    assert len(await client.admin.list_scheduled("old")) == 1


async def test_what_cannot_work_is_refused(tmp_path, monkeypatch):
    async with LocalCluster() as old:
        await old.aio.stop(0)
        backup, _ = commands(tmp_path / "backups", data := data_of(old))
        for command, status, text in (
            ([*backup, "-b", old.bootstrap], 2, "cannot be combined with --bootstrap"),
            (commands(data / "backups", data)[0], 2, "cannot be inside the data directory"),
            (commands(tmp_path / "backups", data.parent)[0], 1, "it has no metadata"),
        ):
            done = await millpond(command)
            assert (done.returncode, text in done.stderr) == (status, True), done.stderr
        monkeypatch.setattr(stopped, "SPARE_BYTES", 1 << 60)
        with pytest.raises(InvalidRequest, match="set TMPDIR"):
            async with stopped.served_copy(data, print, 30.0):
                pass


async def test_a_broker_that_was_stopped_in_order_lacks_nothing(tmp_path):
    async with LocalCluster(secure=True) as old:
        async with old.client() as client:
            await disasters.fill(client)
        await old.aio.stop(0)
        done = await millpond(commands(tmp_path / "backups", data_of(old))[0])
    assert (done.returncode, "1 topic with 300 records" in done.stdout) == (0, True), done.stderr


@pytest.mark.proofs
async def test_a_missing_segment_in_the_middle_makes_the_snapshot_incomplete(tmp_path):
    async with LocalCluster() as old:
        async with old.client() as client, client.producer() as producer:
            await client.admin.create_topic("orders", partitions=1, config={"segment_bytes": 4096})
            for _ in range(3):
                await producer.send("orders", os.urandom(5000))
        await old.aio.stop(0)
        sorted((data_of(old) / "partitions").glob("orders-0-*/*.log"))[1].unlink()
        done = await millpond(commands(tmp_path / "backups", data_of(old))[0])
    assert done.returncode == 3, done.stderr
    assert "orders-0 lacks records: it has a gap from offset 1, and goes on at 2" in done.stderr
