"""A topic that was written in transactions, after a restore."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from millpond.backup import _copying, back_up, opened, restore, writing
from millpond.testing import LocalCluster


@pytest.mark.everyday
async def test_the_lag_in_a_restored_topic_counts_neither_markers_nor_what_was_aborted(
    millpond_cluster: LocalCluster, millpond_topic: str, tmp_path: Path
) -> None:
    topic = millpond_topic
    async with millpond_cluster.client() as client:
        await client.admin.create_topic(topic, partitions=1)
        async with client.producer(transactional_id=topic) as producer:
            for value in (b"a", b"aborted", b"b"):
                with suppress(ZeroDivisionError):
                    async with producer.transaction():
                        await producer.enqueue(topic, value)
                        await producer.send(topic, value)
                        if value == b"aborted":
                            raise ZeroDivisionError
        async with client.consumer(topic, group=topic, stop="end") as consumer:
            assert len([record async for record in consumer]) == 4
        async with opened(str(tmp_path / "backup"), is_new=True) as store:
            await back_up(client, store, topics=[topic])
            await client.admin.delete_topic(topic)
            await restore(client, store, topics=[topic])
        for offset, records in ((8, 0), (2, 2), (0, 4)):
            await client.admin.reset_offsets(topic, topic, to=offset)
            (found,) = (await client.admin.describe_group(topic)).offsets
            assert (found.committed, found.log_end, found.lag_records) == (offset, 9, records)


async def test_a_transaction_is_whole_in_a_backup_during_which_its_topic_grows(
    millpond_cluster: LocalCluster, millpond_topic: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic, find_cut = millpond_topic, _copying.find_cut
    async with millpond_cluster.client() as client:
        await client.admin.create_topic(topic, partitions=1)

        async def after_growth(*arguments):
            monkeypatch.setattr(_copying, "find_cut", find_cut)
            await client.admin.alter_topic(topic, partitions=2)
            async with client.producer(transactional_id=topic) as producer, producer.transaction():
                await producer.send(topic, b"Ann -5", partition=0)
                await producer.send(topic, b"Bob +5", partition=1)
            return await find_cut(*arguments)

        monkeypatch.setattr(_copying, "find_cut", after_growth)
        async with opened(str(tmp_path / "backup"), is_new=True) as store:
            await back_up(client, store, topics=[topic])
            await client.admin.delete_topic(topic)
            await restore(client, store, topics=[topic])
        async with client.consumer(topic, stop="end") as consumer:
            assert sorted([record.value async for record in consumer]) == [b"Ann -5", b"Bob +5"]


@pytest.fixture
def own_cluster() -> Iterator[LocalCluster]:
    """One without what other tests have left."""
    with LocalCluster() as cluster:
        yield cluster


@pytest.mark.parametrize("is_all", [True, False])
async def test_a_transaction_is_whole_in_a_backup_during_which_one_of_its_topics_is_created(
    own_cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_all: bool
) -> None:
    """A backup of some topics gets their new priority topics."""
    topic, find_cut = "payments", _copying.find_cut
    async with own_cluster.client() as client:
        await client.admin.create_topic(topic, partitions=1)

        async def after_creation(*arguments):
            monkeypatch.setattr(_copying, "find_cut", find_cut)
            await client.admin.create_topic(f"{topic}-new", partitions=1)
            async with client.producer(transactional_id=topic) as producer, producer.transaction():
                await producer.send(topic, b"Ann -5")
                await producer.send(topic, b"Cy +2", priority="high")
                await producer.send(f"{topic}-new", b"Bob +3")
            return await find_cut(*arguments)

        monkeypatch.setattr(_copying, "find_cut", after_creation)
        async with opened(str(tmp_path / "backup"), is_new=True) as store:
            saved = await back_up(client, store, topics=[] if is_all else [topic])
            snapshot = await writing.read_snapshot(store, saved.id)
    copied = {name for name, copy in snapshot.topics.items() if any(each.pieces for each in copy.partitions)}
    assert {topic, f"{topic}.high"} <= copied
    assert (f"{topic}-new" in copied) == is_all
