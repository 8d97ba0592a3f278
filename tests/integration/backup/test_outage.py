"""A backup goes on without what is down, and says so."""

from __future__ import annotations

import asyncio

import pytest

import millpond
from millpond._transport.backup.records import RecordReader
from millpond.backup import back_up, list_snapshots, opened, restore
from millpond.errors import CorruptBatch
from millpond.testing import LocalCluster
from tests.integration.backup.everything import fill
from tests.support.cli import Cli
from tests.support.served_broker import serving


async def values(client, topic):
    async with client.consumer(topic, stop="end") as consumer:
        return sorted([record.value async for record in consumer])


@pytest.mark.proofs
async def test_a_backup_saves_all_but_a_partition_that_is_down_and_keeps_what_it_had_of_that(tmp_path):
    where = str(tmp_path / "backup")
    with LocalCluster(brokers=3) as cluster:
        async with cluster.client() as client, client.producer() as producer:
            await client.admin.create_topic("orders", partitions=1)
            await client.admin.create_topic("scratch", partitions=3, replicas=1)
            for number in range(3):
                await producer.send("scratch", b"old %d" % number, partition=number)
            async with client.worker("scratch", group="workers", stop="end") as worker:
                async for message in worker:
                    await message.ack()
            async with opened(where, is_new=True) as store:
                await back_up(client, store)
            for number in range(3):
                await producer.send("scratch", b"new %d" % number, partition=number)
            await producer.send("orders", b"paid")
            async with client.consumer("scratch", group="readers", stop="end") as consumer:
                assert len([record async for record in consumer]) == 6
            (lost,) = (await client.admin.describe_topic("scratch")).partitions[1].replicas
            cluster.kill(lost - 1)
            connection = client.connection
            await connection.until(
                lambda view: not view.leader("scratch", 1), connection.deadline(60), "fenced"
            )
        cli = Cli(cluster.bootstrap)
        done = await asyncio.to_thread(cli.run, "backup", where, "--keep", "1", "--timeout", "5", status=3)
    assert b"incomplete: scratch-1 has no leader: its records from offset 1 on are missing" in done.stderr
    async with (
        opened(where) as store,
        serving(tmp_path / "new") as broker,
        millpond.connect(broker.address) as new,
    ):
        assert [bool(each.missing) for each in await list_snapshots(store)] == [False, True]
        assert "scratch-1" in (await restore(new, store)).missing[0]
        assert await values(new, "orders") == [b"paid"]
        assert await values(new, "scratch") == [b"new 0", b"new 2", b"old 0", b"old 1", b"old 2"]
        assert [each.committed for each in (await new.admin.describe_group("readers")).offsets] == [2, 1, 2]
        assert (await new.admin.describe_queue("scratch", "workers")).ready == 2


async def test_a_damaged_partition_makes_a_snapshot_incomplete_until_it_can_be_read(tmp_path, monkeypatch):
    take = RecordReader._read_response

    async def damaged(reader):
        if reader._topic.name == "prices":
            raise CorruptBatch(reason="a wrong checksum")
        return await take(reader)

    async with (
        serving(tmp_path / "broker") as broker,
        millpond.connect(broker.address) as client,
        opened(str(tmp_path / "backup"), is_new=True) as store,
    ):
        await fill(client)
        with monkeypatch.context() as patched:
            patched.setattr(RecordReader, "_read_response", damaged)
            first = await back_up(client, store)
        (text,) = first.missing
        assert text.startswith("prices-0 is damaged")
        assert first.new_records == first.records
        assert (await restore(client, store, topics=["orders"], dry_run=True)).missing == ()
        second = await back_up(client, store, keep=1)
        assert (second.missing, second.records) == ((), first.records + second.new_records)
        assert [each.snapshot for each in await list_snapshots(store)] == [second.id]
