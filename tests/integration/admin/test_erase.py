"""`erase` on real disks, with the cleaner's process (rules E1 to E4)."""

from __future__ import annotations

import base64
import json

import pytest

import millpond
from millpond.testing import LocalCluster
from millpond.wire.records.batch import unpacked_body
from millpond_broker.storage.files import OsFiles
from millpond_broker.storage.set_aside import intact_batches
from tests.support.cli import Cli
from tests.support.customers import records
from tests.support.served_broker import serving


def holders(cluster, secret):
    def has_it(path):
        batches = intact_batches(OsFiles(), [path]) if path.suffix == ".log" else ()
        return any(secret in bytes(it) for it in (path.read_bytes(), *map(unpacked_body, batches)))

    return [path for path in cluster.data_dir.rglob("*") if path.is_file() and has_it(path)]


async def read(client, topic):
    async with client.consumer(topic, stop="end") as consumer:
        return [(it.offset, it.timestamp, it.key, it.value, it.headers) async for it in consumer]


@pytest.mark.parametrize(
    "compression", ["none", "gzip", "lz4", pytest.param("zstd", marks=pytest.mark.everyday)]
)
async def test_a_key_leaves_the_disk_and_its_neighbors_stay(millpond_cluster, client, name, compression):
    await client.admin.create_topic(name, partitions=1)
    secret = f"the secret of {name}".encode()
    async with client.producer(compression=compression) as producer:
        headers = [{"number": b"%d" % number} for number in range(200)]
        values, keys = [secret * 5, b"kept" * 20] * 100, [b"ann", b"bob"] * 100
        await producer.send_many(name, values, keys=keys, headers=headers)
        await producer.send(name, secret, key=b"ann")
        before = await read(client, name)
        assert holders(millpond_cluster, secret)
        assert (await client.admin.erase(name, keys=[b"ann"])).records == 101
        assert (holders(millpond_cluster, secret), await read(client, name)) == ([], before[1::2])
        assert (await producer.send(name, b"later", key=b"ann")).offset == 201


async def test_the_command_counts_erases_and_leaves_events_without_the_key(millpond_cluster, client, topic):
    cli = Cli(millpond_cluster.bootstrap)
    async with client.producer() as producer:
        await producer.send_many(topic, [b"v"] * 3, keys=[b"annabel", b"bob", b"annabel"])
        await producer.schedule(topic, b"v", key=b"annabel", delay=3600)
    for options in (["--dry-run"], []):
        # A slow erase reports its progress on standard error.
        erased = json.loads(
            cli.run("topic", "erase", topic, "--key", "annabel", "-o", "json", *options).stdout
        )
        assert (erased["records"], erased["scheduled"], erased["remaining"]) == (2, 1, [])
    assert [row[2] for row in await read(client, topic)] == [b"bob"]
    events = [it for it in await client.admin.events() if it.kind.startswith("erase") and topic in str(it)]
    assert [it.kind for it in events] == ["erase_started", "erase_finished"]
    assert "annabel" not in repr(events)
    cli.refusal("topic", "erase", topic, status=2)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
async def test_the_command_takes_keys_from_a_file_and_names_the_unmatched(
    millpond_cluster, client, topic, encoding
):
    async with client.producer() as producer:
        await producer.send_many(topic, [b"v"] * 3, keys=["zoë".encode(), b"bob", b"cy"])
    done = Cli(millpond_cluster.bootstrap).run(
        *("topic", "erase", topic, "--keys-from", "-", "--key", "cy", "-o", "json"),
        stdin="zoë\r\n\r\nBob\r\n".encode(encoding),
    )
    erased = json.loads(done.stdout)
    assert (erased["by_key"], erased["unmatched"]) == ({"zoë": 1, "Bob": 0, "cy": 1}, ["Bob"])
    assert b"Bob" in done.stderr
    assert [row[2] for row in await read(client, topic)] == [b"bob"]


@pytest.mark.parametrize("brokers", [1, 3])
async def test_a_paused_key_leaves_the_metadata_of_every_voter(brokers):
    paused, resumed, other = keys = b"paused@example.org", b"resumed@example.org", b"other@example.org"
    with LocalCluster(brokers) as cluster:
        async with millpond.connect(cluster.bootstrap) as client:
            await client.admin.create_topic("hooks", partitions=1)
            await client.admin.alter_queue("hooks", "deliver", order="key")
            await client.admin.pause_queue("hooks", "deliver", keys=keys)
            await client.admin.erase("hooks", keys=[b"nobody"])  # now the snapshots have the keys too
            await client.admin.resume_queue("hooks", "deliver", keys=[resumed])
            assert all(holders(cluster, base64.b64encode(key)) for key in keys)
            await client.admin.erase("hooks", keys=[paused, resumed])
            left = [key for key in keys if holders(cluster, key) or holders(cluster, base64.b64encode(key))]
            assert left == [other]


async def test_the_process_of_the_cleaner_counts_thousands_of_keys_in_one_segment(client, name):
    await client.admin.create_topic(name, partitions=1)
    keys = [b"%08d@example.org" % number for number in range(5000)]
    async with client.producer(compression="none") as producer:
        await producer.send_many(name, [b"v" * 100] * len(keys), keys=keys)
    assert (await client.admin.erase(name, keys=keys)).by_key == dict.fromkeys(keys, 1)


async def test_a_broker_that_does_not_count_by_key_leaves_no_key_unmatched(tmp_path, monkeypatch):
    monkeypatch.setattr("millpond_broker.rpc.erasures._by_index", lambda *_: {})  # as the previous release
    async with serving(tmp_path) as broker, millpond.connect(broker.address) as client:
        await client.admin.create_topic("mqtt.messages", partitions=1)
        await client.admin.create_topic("mqtt.retained", partitions=1, config={"cleanup_policy": "compact"})
        async with client.producer() as producer:
            for topic in ("mqtt.messages", "mqtt.retained"):
                await producer.send(topic, b"v", key=b"ann")
            await producer.schedule("mqtt.messages", b"v", key=b"ann", delay=3600)
        for dry_run in (True, False):
            erased = await client.admin.erase("mqtt.messages", keys=[b"ann"], dry_run=dry_run)
            assert (erased.records, erased.scheduled, erased.unmatched) == (2, 1, ())
        assert await records(client, "mqtt.retained") == [(1, b"ann", None)]
