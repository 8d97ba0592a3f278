"""A cluster that works is backed up; an empty one gets all of it back, and nothing else."""

from __future__ import annotations

import asyncio
import errno
import math
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

import millpond
from millpond.backup import back_up, list_snapshots, opened, restore
from millpond.backup._concurrency import AT_ONCE
from millpond.backup.store import DirectoryStore, ObjectStore
from millpond.backup.writing import read_snapshot
from millpond.client import Client
from millpond.errors import CorruptBatch, GroupNotEmpty, InvalidRequest, TopicExists, UnsupportedFormat
from tests.integration.backup.everything import contents, fill, taken, write
from tests.integration.backup.object_store import bucket_served
from tests.support.served_broker import serving


@pytest_asyncio.fixture(scope="module")
async def source(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Client]:
    async with (
        serving(tmp_path_factory.mktemp("source")) as broker,
        millpond.connect(broker.address) as client,
    ):
        await fill(client)
        yield client


@pytest_asyncio.fixture
async def empty(tmp_path: Path) -> AsyncIterator[Client]:
    async with serving(tmp_path / "empty") as broker, millpond.connect(broker.address) as client:
        yield client


@pytest.fixture(scope="module")
def bucket() -> Iterator[str]:
    """The URL of a bucket of a server that speaks S3."""
    pytest.importorskip("obstore")
    pytest.importorskip("moto")
    with bucket_served() as url:
        yield url


@pytest.mark.parametrize("place", ["directory", "object store"])
async def test_a_restored_cluster_has_what_the_other_one_had(
    source: Client, empty: Client, tmp_path: Path, place: str, request: pytest.FixtureRequest
) -> None:
    """Records at their offsets, positions, jobs with their failures, schedules, settings, rights."""
    where = str(tmp_path / "backup")
    if place == "object store":
        where = f"{request.getfixturevalue('bucket')}/of/a/cluster"
    async with opened(where, is_new=True) as store:
        first = await back_up(source, store)
        assert first.notes == ()
        await write(source, 300, 50)
        second = await back_up(source, store)
        assert (second.new_records, second.records) == (50, first.records + 50)
        assert [each.records for each in await list_snapshots(store)] == [first.records, second.records]
    expected = await contents(source)
    async with opened(where) as store:
        restored = await restore(empty, store)
        assert (restored.records, restored.notes) == (second.records, ())
        found = await contents(empty)
        for part, value in expected.items():
            assert found[part] == value, part
        with pytest.raises(InvalidRequest, match="exist already: emails, "):
            await restore(empty, store)
        assert "exist already" in (await restore(empty, store, dry_run=True)).notes[0]
        with pytest.raises(TopicExists):
            await restore(empty, store, topics=["orders"])
    await goes_on(empty, expected)


async def goes_on(client: Client, expected: dict[str, Any]) -> None:
    """The group reads what it had not read, workers get what was not done, and producers write behind it."""
    read = {(topic, number): committed or 0 for topic, number, committed in expected["groups"]["billing"]}
    left = [record for record in expected["records"] if record[2] >= read.get(record[:2], math.inf)]
    async with client.consumer("orders", group="billing", stop="end") as consumer:
        assert sorted([tuple(record) async for record in consumer]) == left
    async with client.worker("emails", group="mailers", stop="end", concurrency=20) as worker:
        values = set()
        async for message in worker:
            async with message:
                values.add(message.value)
        assert values == {b"%d" % number for number in range(4, 10)}
    async with client.producer() as producer:
        end = (await client.admin.list_offsets("orders", at="end"))[millpond.TopicPartition("orders", 0)]
        assert (await producer.send("orders", b"new", partition=0)).offset == end


async def test_a_topic_is_closed_until_all_of_it_is_there(
    source: Client, empty: Client, tmp_path: Path
) -> None:
    """A restore that ends half-way leaves nothing that anybody could take for whole; the next one goes on."""
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(source, store, topics=["orders"])
        broken = Failing(store, reads=2)
        with pytest.raises(ExceptionGroup) as raised:
            await restore(empty, broken)
        assert raised.group_contains(OSError)
        topic = await empty.admin.describe_topic("orders", timeout=1)
        assert topic.config["restoring"] != "0"
        assert "is being restored" in await refused(empty, "orders")
        await restore(empty, store)
    expected = await contents(source, ["orders"])
    assert await contents(empty, ["orders"]) == expected


async def refused(client: Client, topic: str) -> str:
    """Why a record is not taken. A broker on a busy machine gets more time until it has answered."""
    seconds = 0.3
    while True:
        async with client.producer(delivery_timeout=seconds) as producer:
            with pytest.raises(millpond.errors.DeliveryTimeout) as raised:
                await producer.send(topic, b"too early")
        if "the leader of" not in str(raised.value):
            return str(raised.value)
        seconds *= 2


async def test_a_run_that_was_interrupted_is_continued(
    source: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A disk that fills in the middle costs only what had not been written."""
    monkeypatch.setattr("millpond.backup._pieces.FILE_BYTES", 2000)
    monkeypatch.setattr("millpond.backup._copying.PIECE_BYTES", 1000)
    monkeypatch.setattr("millpond.backup._copying.SAVE_SECONDS", 0.0)
    files_written = []

    class Filling(DirectoryStore):
        async def write(self, name: str, data: bytes) -> None:
            async with one_at_a_time:
                if name.startswith("files"):
                    if files_written:
                        raise OSError(errno.ENOSPC, "No space left on device", name)
                    files_written.append(name)
                await super().write(name, data)

    one_at_a_time = asyncio.Lock()
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        with pytest.raises(ExceptionGroup) as raised:
            await back_up(source, Filling(Path(store.where)), topics=["orders"])
        assert raised.group_contains(OSError, match="No space left")
        assert await list_snapshots(store) == [], "a half one is no snapshot"
        saved = await back_up(source, store, topics=["orders"])
        assert 0 < saved.new_records < saved.records
        files = await store.names("files")
        await write(source, 1000, 10)
        await back_up(source, store, topics=["orders"], keep=1)
        assert len(await list_snapshots(store)) == 1
        assert len(await store.names("files")) <= len(files) + 1


class Failing(DirectoryStore):
    """A store that fails after so many reads of files."""

    def __init__(self, store: Any, *, reads: int) -> None:
        super().__init__(Path(store.where))
        self.reads = reads

    async def read(self, name: str, at: int = 0, size: int | None = None) -> bytes:
        if name.startswith("files"):
            self.reads -= 1
            if self.reads == 0:
                raise OSError(errno.EIO, "Input/output error", name)
        return await super().read(name, at, size)


async def test_a_snapshot_without_new_records_has_new_positions_and_is_restored_again_and_again(
    source: Client, empty: Client, tmp_path: Path
) -> None:
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(source, store)
        async with source.consumer("orders", group="billing", commit="manual") as consumer:
            await taken(consumer, 10)
            await consumer.commit()
        assert (await back_up(source, store)).new_records == 0
        expected = await contents(source)
        for _ in range(2):
            await restore(empty, store)
            found = await contents(empty)
            assert (found["groups"], found["scheduled"]) == (expected["groups"], expected["scheduled"])
            for topic in ("orders", "emails", "prices", "empty"):  # and their companions
                await empty.admin.delete_topic(topic)


async def test_old_snapshots_and_what_only_they_had_leave_an_object_store(
    source: Client, bucket: str
) -> None:
    store = ObjectStore(f"{bucket}/kept")
    await back_up(source, store, topics=["prices"])
    before = await store.names("files")
    await back_up(source, store, topics=["orders"])
    await back_up(source, store, topics=["orders"], keep=1)
    assert len(await list_snapshots(store)) == 2
    for _ in range(2):  # what is gone may be removed again
        for name in before:
            await store.remove(name)
    assert not {*before} & {*await store.names("files")}
    with pytest.raises(FileNotFoundError, match="key does not exist"):
        await store.read("files/none", 0, 1)
    with pytest.raises(OSError, match="bucket does not exist"):
        await ObjectStore("s3://another/kept").names("files")


async def test_a_damaged_backup_is_recognised(source: Client, empty: Client, tmp_path: Path) -> None:
    """A wrong byte, a file that is missing, half a snapshot, and one of a later version."""
    root = tmp_path / "backup"
    async with opened(str(root), is_new=True) as store:
        saved = await back_up(source, store)
        orders = (await read_snapshot(store, saved.id)).topics["orders"].partitions
        snapshot, file = root / "snapshots" / saved.id, root / orders[0].pieces[0].file
        whole, data = snapshot.read_bytes(), file.read_bytes()

        async def refusal(kind: type[Exception]) -> str:
            with pytest.raises((kind, ExceptionGroup)) as raised:
                await restore(empty, store, dry_run=True)
            error: BaseException = raised.value
            while isinstance(error, ExceptionGroup):
                error = error.exceptions[0]
            assert isinstance(error, kind)
            return str(error)

        assert (await restore(empty, store, dry_run=True)).records == saved.records
        file.write_bytes(data[:100] + bytes([data[100] ^ 1]) + data[101:])
        assert "is damaged" in await refusal(CorruptBatch)
        file.unlink()
        assert "has lost its file" in await refusal(CorruptBatch)
        assert (await back_up(source, store)).new_records == sum(it.end - it.log_start for it in orders), (
            "what is lost is copied again"
        )
        file.write_bytes(data)
        for each in (root / "snapshots").iterdir():
            each.write_bytes(whole[:-10])
        assert "checksum" in await refusal(CorruptBatch)
        assert [each.records for each in await list_snapshots(store)] == [None, None]
        assert "is damaged" in (await back_up(source, store, keep=1)).notes[0]
        for each in (root / "snapshots").iterdir():
            each.write_bytes(whole.replace(b"millpond-backup 1 ", b"millpond-backup 2 ", 1))
        assert "newer" in await refusal(UnsupportedFormat)
    assert await empty.admin.list_topics() == []


async def test_schemas_that_others_have_here_are_in_the_way(
    source: Client, empty: Client, tmp_path: Path
) -> None:
    """Restored records would be read with them."""
    await empty.admin.register_schema("other", {"type": "array"})
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(source, store)
        with pytest.raises(InvalidRequest, match="schema id 1 of orders-value belongs to"):
            await restore(empty, store)
        assert await empty.admin.list_topics() == []


async def test_a_group_that_reads_is_in_the_way(source: Client, empty: Client, tmp_path: Path) -> None:
    """Its positions could not be restored."""
    await empty.admin.create_topic("other", partitions=1)
    async with (
        opened(str(tmp_path / "backup"), is_new=True) as store,
        empty.consumer("other", group="billing") as consumer,
    ):
        await back_up(source, store, topics=["orders"])
        await consumer.poll(timeout=0.1)
        with pytest.raises(GroupNotEmpty, match="billing"):
            await restore(empty, store)


async def test_records_that_are_written_meanwhile_are_in_it_or_not(
    source: Client, empty: Client, tmp_path: Path
) -> None:
    """What a group has committed is never past the records."""
    await source.admin.create_topic("busy", partitions=2)
    stopping = asyncio.Event()

    async def produce() -> None:
        async with source.producer() as producer:
            while not stopping.is_set():
                await producer.send_many("busy", [b"x"] * 20)

    async def consume() -> None:
        async with source.consumer("busy", group="fast", commit="manual") as consumer:
            while not stopping.is_set():
                await taken(consumer, 1)
                await consumer.commit()

    async with opened(str(tmp_path / "backup"), is_new=True) as store, asyncio.TaskGroup() as tasks:
        tasks.create_task(produce())
        tasks.create_task(consume())
        for _ in range(5):
            await back_up(source, store, topics=["busy"])
        stopping.set()
    async with opened(str(tmp_path / "backup")) as store:
        await restore(empty, store)
    group = await empty.admin.describe_group("fast")
    ends = await empty.admin.list_offsets("busy", at="end")
    committed = {each.partition: each.committed for each in group.offsets if each.committed is not None}
    assert any(committed.values()), "in one partition, or in both; elsewhere it has where it began"
    for partition, offset in committed.items():
        assert offset <= ends[millpond.TopicPartition("busy", partition)]
    await source.admin.delete_topic("busy")


async def test_a_topic_that_was_made_again_is_another_one(
    source: Client, empty: Client, tmp_path: Path
) -> None:
    """Its copy has nothing of the records that the first one had."""
    async with opened(str(tmp_path / "backup"), is_new=True) as store, source.producer() as producer:
        for value in (b"old", b"new"):
            await source.admin.create_topic("again", partitions=1)
            await producer.send_many("again", [value] * (2 if value == b"old" else 1))
            await back_up(source, store, topics=["again"])
            await source.admin.delete_topic("again")
        await restore(empty, store)
    async with empty.consumer("again", stop="end") as consumer:
        assert [(record.offset, record.value) async for record in consumer] == [(0, b"new")]


async def test_groups_at_the_very_beginning_and_at_the_end_of_emptied_partitions_go_on_there(
    source: Client, empty: Client, tmp_path: Path
) -> None:
    topic, group = "edges", "careful"
    first, second = millpond.TopicPartition(topic, 0), millpond.TopicPartition(topic, 1)
    await source.admin.create_topic(topic, partitions=2)
    async with source.producer() as producer:
        for partition in (0, 1):
            await producer.send_many(topic, [b"1", b"2"], partition=partition)
    async with source.consumer(topic, group=group, commit="manual") as consumer:
        await taken(consumer, 4)
        await consumer.commit({first: 0, second: 2})
    await source.admin.trim_topic(topic, before=2, partition=1)
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(source, store, topics=[topic])
        await restore(empty, store)
    await source.admin.delete_topic(topic)
    async with empty.producer() as producer:
        await producer.send(topic, b"3", partition=1)
    async with empty.consumer(topic, group=group, start="end") as consumer:
        found = await taken(consumer, 3)
    assert sorted((record.partition, record.offset) for record in found) == [(0, 0), (0, 1), (1, 2)]


async def test_a_restored_cluster_is_backed_up_to_the_same_place(
    source: Client, empty: Client, tmp_path: Path
) -> None:
    """The next snapshot there has what was restored and what came later."""
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(source, store, topics=["orders"])
        await restore(empty, store)
        await write(empty, 2000, 10)
        await empty.admin.create_topic("later", partitions=1)
        await back_up(empty, store)
        async with serving(tmp_path / "third") as broker, millpond.connect(broker.address) as third:
            await restore(third, store)
            assert await contents(third) == await contents(empty)


async def test_topics_that_are_deleted_while_they_are_copied_are_left_out(
    source: Client, empty: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Temporary ones come and go; a backup of all others does not fail for that."""
    monkeypatch.setattr("millpond.backup._pieces.FILE_BYTES", 1)
    await source.admin.create_topic("a-temporary-one", partitions=2 * AT_ONCE)
    async with source.producer() as producer:
        for partition in range(2 * AT_ONCE):
            await producer.send("a-temporary-one", b"x", partition=partition)

    one_at_a_time = asyncio.Lock()

    class Deleting(DirectoryStore):
        async def write(self, name: str, data: bytes) -> None:
            async with one_at_a_time:
                if name.startswith("files") and "a-temporary-one" in source.connection.view.topics:
                    await source.admin.delete_topic("a-temporary-one")
            await super().write(name, data)

    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        saved = await back_up(source, Deleting(Path(store.where)))
        assert saved.notes == ("left out, because they were deleted meanwhile: a-temporary-one",)
        assert (await restore(empty, store)).records == saved.records
    expected, found = await contents(source), await contents(empty)
    assert (found["topics"], found["records"]) == (expected["topics"], expected["records"])


async def test_a_topic_that_becomes_compacted_while_it_is_copied_is_restored_as_compacted(
    source: Client, empty: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its copy may have gaps, which a topic that was never compacted cannot have."""
    monkeypatch.setattr("millpond.backup._pieces.FILE_BYTES", 1)
    await source.admin.create_topic("tariffs", partitions=1)
    async with source.producer() as producer:
        await producer.send("tariffs", b"1", key=b"tea")

    class Altering(DirectoryStore):
        async def write(self, name: str, data: bytes) -> None:
            if name.startswith("files"):
                await source.admin.alter_topic("tariffs", config={"cleanup_policy": "compact"})
            await super().write(name, data)

    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(source, Altering(Path(store.where)), topics=["tariffs"])
        await restore(empty, store)
    assert (await empty.admin.describe_topic("tariffs")).config["cleanup_policy"] == "compact"


async def test_on_a_full_disk_fewer_snapshots_make_room_for_the_next(source: Client, tmp_path: Path) -> None:
    await source.admin.create_topic("large", partitions=1)
    async with opened(str(tmp_path / "backup"), is_new=True) as store, source.producer() as producer:
        await producer.send("large", os.urandom(30_000))
        await back_up(source, store, topics=["large"])
        await source.admin.trim_topic("large", before=1, partition=0)
        await back_up(source, store, topics=["large"])
        disk = Full(store)
        await producer.send("large", os.urandom(10_000))
        for _ in range(2):
            with pytest.raises(OSError, match="No space left"):
                await back_up(source, disk, topics=["large"], keep=2)
        assert (await back_up(source, disk, topics=["large"], keep=1)).records == 1
        assert len(await list_snapshots(store)) == 1
    await source.admin.delete_topic("large")


class Full(DirectoryStore):
    """A disk without more room than there is now, but for some small files."""

    def __init__(self, store: Any) -> None:
        super().__init__(Path(store.where))
        self.room_bytes = self._used_bytes + 5000

    @property
    def _used_bytes(self) -> int:
        return sum(path.stat().st_size for path in self._root.rglob("*") if path.is_file())

    async def write(self, name: str, data: bytes) -> None:
        if self._used_bytes + len(data) > self.room_bytes:
            raise OSError(errno.ENOSPC, "No space left on device", name)
        await super().write(name, data)
