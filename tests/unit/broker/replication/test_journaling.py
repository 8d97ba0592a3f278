"""A log that the journal holds is truncated, compacted, closed and deleted (rule 72)."""

from __future__ import annotations

import pytest

from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.cluster.survivors import logs_in, losses_of
from millpond_broker.core.metadata.commands import DeleteTopic
from millpond_broker.core.replication.leader import Acks
from millpond_broker.replication import group_sync
from millpond_broker.storage.document import read_document
from millpond_broker.storage.journal import journal_files
from tests.support.fakes.brokers import TOPIC, brokers
from tests.support.waiting import until
from tests.unit.broker.replication.cleaning import clean, put, table

pytestmark = pytest.mark.virtual_time


@pytest.fixture(autouse=True)
def every_write_goes_to_the_journal(monkeypatch):
    monkeypatch.setattr(group_sync, "OWN_SYNCS_MAX", 0)
    monkeypatch.setattr(group_sync, "JOURNAL_LOGS_MIN", 1)


def has_journal(node):
    return bool(journal_files(node.files, node.directory.path))


async def after_a_power_loss(node):
    """Open its log, with nobody to repair it from."""
    await node.crash()
    await node._recover()
    assert node.log().corruption is None


async def test_records_that_were_truncated_do_not_return_from_the_journal():
    async with brokers(FEATURE_LEVEL) as cluster:
        await cluster.create()
        await cluster.send(b"first")
        old = cluster.leader()
        old.hold_streams()
        await cluster.send(b"only here, and longer than what follows" * 9, Acks.LEADER)
        assert has_journal(old)
        old.close_streams()
        old.partitions.give_up(old.partition(), leaves=True)
        await until(lambda: cluster.state().leader not in (None, old.broker_id))
        await cluster.led()
        await cluster.send(b"second")
        await cluster.settled()
        await after_a_power_loss(old)
        assert cluster.values(old) == [b"first", b"second"]


async def test_a_compacted_segment_is_not_overwritten_from_the_journal():
    async with brokers(FEATURE_LEVEL) as cluster:
        await cluster.create(config=(("cleanup_policy", "compact"),))
        for number in range(20):
            put(cluster, b"key %d" % (number % 2), b"%d" % number)
        await cluster.settled()
        node = cluster.leader()
        assert has_journal(node)
        assert (await clean(node)).records_removed == 18
        await after_a_power_loss(node)
        assert table(node) == {b"key 0": b"18", b"key 1": b"19"}
        assert len(cluster.values(node)) == 2


@pytest.mark.parametrize("when", ["after a while", "at a stop", "with its topic"])
async def test_the_copies_go(when):
    async with brokers(FEATURE_LEVEL) as cluster:
        await cluster.create()
        await cluster.send(b"secret")
        node = cluster.leader()
        assert has_journal(node)
        if when == "after a while":
            await until(lambda: not has_journal(node), seconds=group_sync.WRITE_BACK_SECONDS + 1)
        elif when == "at a stop":
            await node._end()
            await node.partitions.close(node.epoch)
            assert read_document(node.files, node.directory.path / "identity", "identity")["layout"] == 1
        else:
            directory = node.log().directory
            cluster.propose(DeleteTopic(TOPIC))
            await until(lambda: not node.files.exists(directory))
        assert not has_journal(node)


async def test_a_full_journal_is_written_back_at_once(monkeypatch):
    monkeypatch.setattr("millpond_broker.storage.journal.FILE_BYTES", 1000)
    async with brokers(FEATURE_LEVEL) as cluster:
        await cluster.create()
        await cluster.send(bytes(1000))
        journal = cluster.leader().partitions.syncer.journal
        await until(lambda: journal._written_back, seconds=group_sync.WRITE_BACK_SECONDS / 2)


@pytest.mark.parametrize("fault", [None, "journal", "segment"])
async def test_a_takeover_or_a_backup_reads_the_journal_and_reports_what_it_cannot_restore(fault):
    async with brokers(FEATURE_LEVEL) as cluster:
        await cluster.create()
        for value in b"first", b"second":
            await cluster.send(value)
        node = cluster.leader()
        image, segment = node.partitions._view.image, node.log().directory / f"{0:020d}.log"
        await node.crash()
        files, directory = node.files, node.directory
        files.cut(segment, 0)
        if fault == "journal":
            files.flip_bit(min(journal_files(files, directory.path)), 8 * 40)
        elif fault == "segment":
            files.fail_writes(segment)
        for _ in ("a dry run", "the real one"):
            gaps = await losses_of(
                files, directory, node.partitions._work._disk, image, logs_in(files, directory)
            )
            assert any("journal" in gap.reason for gap in gaps) == bool(fault)
        assert fault or (not gaps and b"second" in files.open(segment).read_at(0, 1000))
