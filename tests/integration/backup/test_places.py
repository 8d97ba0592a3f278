"""The place of backups is shared with other programs, and with other backups, and loses data."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

import millpond
from millpond.backup import back_up, opened, restore
from millpond.client import Client
from millpond.errors import UnknownTopic
from tests.support.served_broker import serving


@pytest_asyncio.fixture(scope="module")
async def filled(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Client]:
    """Of a broker with a record in each of the topics `a` and `b`."""
    async with (
        serving(tmp_path_factory.mktemp("broker")) as broker,
        millpond.connect(broker.address) as client,
    ):
        async with client.producer() as producer:
            for topic in "ab":
                await client.admin.create_topic(topic, partitions=1)
                await producer.send(topic, b"record")
        yield client


async def test_files_of_others_are_neither_in_the_way_nor_removed(filled: Client, tmp_path: Path) -> None:
    """framps/raspiBackup#530: a directory that network storage makes by itself stopped all backups."""
    for directory in ("@eaDir", "files/@eaDir"):
        (tmp_path / directory).mkdir(parents=True)
    letter = tmp_path / "files" / "letter.txt"
    letter.touch()
    async with opened(str(tmp_path), is_new=True) as store:
        await back_up(filled, store, keep=1)
    assert letter.exists()
    (tmp_path / "how-to-restore.txt").touch()
    async with opened(str(tmp_path)) as store:
        assert (await restore(filled, store, dry_run=True)).records == 2


async def test_what_a_killed_run_was_writing_goes_with_the_next(tmp_path: Path) -> None:
    (tmp_path / "files").mkdir()
    half = tmp_path / "files" / "20260101T000000Z-0a1b2c-00000.new"
    half.touch()
    async with opened(str(tmp_path), is_new=True, is_dry=True):
        assert half.exists()
    async with opened(str(tmp_path), is_new=True):
        assert not half.exists()


async def test_a_file_that_was_cut_short_is_not_relied_on(filled: Client, tmp_path: Path) -> None:
    """restic/restic#21953: a store had truncated files, and each later snapshot used them again."""
    async with opened(str(tmp_path), is_new=True) as store:
        await back_up(filled, store)
        file, _ = await store.names("files")  # one for each topic
        await store.write(file, (await store.read(file))[:-1])
        (note,) = (await back_up(filled, store)).notes
        assert file in note
        assert (await restore(filled, store, dry_run=True)).records == 2
        healed = await back_up(filled, store)
        assert (healed.new_records, healed.notes) == (0, ())


async def test_a_topic_comes_from_the_last_snapshot_that_has_it(filled: Client, tmp_path: Path) -> None:
    """k8up-io/k8up#867: the last snapshot of all was taken, which was one of something else."""
    async with opened(str(tmp_path), is_new=True) as store:
        _, wanted, last = [await back_up(filled, store, topics=topics) for topics in ([], ["a"], ["b"])]
        restored = await restore(filled, store, topics=["a"], dry_run=True)
        assert restored.id == wanted.id
        assert wanted.id in restored.notes[0]
        assert "only of b" in (await restore(filled, store, dry_run=True)).notes[0]
        with pytest.raises(UnknownTopic):
            await restore(filled, store, snapshot=last.id, topics=["a"], dry_run=True)
