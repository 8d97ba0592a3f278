"""Simulated brokers store key indexes, and new leaders begin with them (rule K1)."""

from __future__ import annotations

import asyncio
import errno

import pytest

from millpond import Write
from millpond_broker.replication import cleaner, stored_indexes
from millpond_broker.storage.key_index_file import FILE_NAME
from tests.sim.cluster.script import play, replica, state_of, within
from tests.sim.disk import SimFiles

KEYS = [b"%d" % number for number in range(2000)]
CONFIG = {"cleanup_policy": "compact", "key_index": "true", "delete_retention_ms": "1000"}


@pytest.fixture(autouse=True)
def _small(monkeypatch):
    monkeypatch.setattr(stored_indexes, "LOG_BYTES_MIN", 1)
    monkeypatch.setattr(stored_indexes, "TAIL_OFFSETS_MIN", len(KEYS))


def file_count(world):
    paths = {host: replica(world, key, "t").log.directory / FILE_NAME for key, host in world.hosts.items()}
    return sum(host.disk.exists(path) for host, path in paths.items())


async def stored_table(world, client):
    """Return a table whose first key was deleted after all replicas had stored their indexes."""
    await client.admin.create_topic("t", partitions=1, config=CONFIG)
    table = client.table("t", lazy=True)
    await asyncio.gather(*(table.set(key, key) for key in KEYS))
    await within(30, lambda: file_count(world) == 3)
    await table.delete(KEYS[0])
    return table


async def remove_tombstones(client):
    for _ in range(2):
        await asyncio.sleep(2)
        await client.admin.compact_topic("t")


@pytest.mark.parametrize("is_stale", [False, True])
def test_a_follower_that_takes_over_uses_its_file_unless_that_has_missed_a_tombstone(is_stale, monkeypatch):
    async def scenario(world, client):
        table = await stored_table(world, client)
        if is_stale:  # as under a version that does not know the file
            monkeypatch.setattr(stored_indexes, "TAIL_OFFSETS_MIN", 1 << 60)
            await remove_tombstones(client)
        assert file_count(world) == 3
        world.hosts[state_of(world, "t").leader].kill()
        assert await table.get(KEYS[0]) is None
        assert (await table.get(KEYS[1])).value == KEYS[1]
        assert any("key_index_loaded" in line for line in world.told()) != is_stale

    play(scenario)


def test_the_files_are_made_anew_after_compaction_and_go_with_the_index():
    async def scenario(world, client):
        await stored_table(world, client)
        await remove_tombstones(client)
        await within(30, lambda: file_count(world) == 0)
        await within(30, lambda: file_count(world) == 3)
        await client.admin.alter_topic("t", config={"key_index": "false"})
        await within(30, lambda: file_count(world) == 0)

    play(scenario)


@pytest.mark.parametrize(("first_bytes", "is_bulk"), [(1, True), (2000, False)])
def test_writes_defer_the_files_only_while_they_are_about_to_double_the_log(
    first_bytes, is_bulk, monkeypatch
):
    monkeypatch.setattr(stored_indexes, "POLL_SECONDS", 1.0)
    monkeypatch.setattr(cleaner, "POLL_SECONDS", 3600.0)

    async def scenario(world, client):
        await client.admin.create_topic("t", partitions=1, config=CONFIG)
        table = client.table("t", lazy=True)
        await table.set_many(Write(key, bytes(first_bytes)) for key in KEYS)
        for _ in range(20):
            await table.set(b"busy", bytes(5000))
            await asyncio.sleep(0.25)
        assert file_count(world) == (0 if is_bulk else 3)
        await within(3, lambda: file_count(world) == 3)

    play(scenario)


def test_brokers_go_on_if_their_disks_cannot_tell_whether_the_file_exists(monkeypatch):
    exists = SimFiles.exists
    refusing = set()

    def exists_or_fail(disk, path):
        if path.name == FILE_NAME and disk not in refusing:
            refusing.add(disk)
            raise OSError(errno.EIO, "Input/output error")
        return exists(disk, path)

    async def scenario(world, client):
        await client.admin.create_topic("t", partitions=1, config=CONFIG)
        table = client.table("t", lazy=True)
        await asyncio.gather(*(table.set(key, key) for key in KEYS))
        await within(30, lambda: len(refusing) == 3)
        await within(30, lambda: file_count(world) == 3)
        assert (await table.get(KEYS[1])).value == KEYS[1]

    monkeypatch.setattr(SimFiles, "exists", exists_or_fail)
    play(scenario)
