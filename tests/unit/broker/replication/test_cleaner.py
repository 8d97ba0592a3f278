"""Compaction of replicated logs: each replica cleans its own, and all have the same values (rules 34, 43)."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from millpond.wire.errors import BrokerNotReady, CorruptBatch, InvalidRecord, InvalidRequest
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond.wire.records.batch import decode_batch, encode_batch
from millpond_broker.core.metadata.commands import Election, ElectionKind, ElectLeaders
from millpond_broker.core.metadata.stored_levels import TOPIC_SETTINGS_LEVEL
from millpond_broker.core.replication.follower_progress import Followers
from millpond_broker.core.replication.leader import Acks, Leader
from millpond_broker.core.storage import compaction
from millpond_broker.core.storage.retention import nothing_needed
from millpond_broker.storage.cleaning import CleaningJob
from millpond_broker.storage.segment import segment_path
from tests.support.fakes.brokers import TOPIC, Brokers, Node, brokers
from tests.support.waiting import until
from tests.unit.broker.replication.cleaning import clean, put, table

pytestmark = pytest.mark.virtual_time

CONFIG = (("cleanup_policy", "compact"), ("delete_retention_ms", "0"), ("segment_bytes", "4096"))


def fill(cluster: Brokers, records: int = 200) -> None:
    """Write ten keys again and again."""
    for number in range(records):
        put(cluster, b"key %d" % (number % 10), b"%d" % number)


async def test_each_replica_cleans_its_own_log_and_keeps_the_same_values() -> None:
    async with brokers(TOPIC_SETTINGS_LEVEL) as cluster:
        await cluster.create(config=CONFIG)
        fill(cluster)
        end = await cluster.settled()
        before = table(cluster.leader())
        leader = cluster.leader()
        followers = [node for node in cluster.nodes.values() if node is not leader]
        for node in (leader, *followers):
            size_bytes = node.log().size_bytes
            result = await clean(node)
            assert result.size_bytes == size_bytes
            assert node.log().size_bytes == size_bytes - result.removed_bytes < size_bytes / 4
            assert table(node) == before
            assert node.log().log_end == end
        fill(cluster)
        await cluster.settled()
        assert table(followers[0]) == table(leader)


async def test_a_replica_that_is_away_holds_up_tombstones_but_not_compaction() -> None:
    """Rule 43: it still has the value, and has to learn that it was deleted."""
    async with brokers(TOPIC_SETTINGS_LEVEL) as cluster:
        await cluster.create(config=CONFIG)
        fill(cluster)
        await cluster.settled()
        away = next(node for node in cluster.nodes.values() if node is not cluster.leader())
        await away.crash()
        put(cluster, b"key 3", None)
        fill(cluster, 3)
        await until(lambda: cluster.leader().partition().high_watermark == 204)
        leader = cluster.leader()
        for _ in range(2):
            assert (await clean(leader)).size_bytes
        assert leader.log().size_bytes < 4096
        assert any(value is None for value in (record for record in _values(leader)))
        await away.up()
        await cluster.settled()
        assert b"key 3" not in table(away)
        assert table(away) == table(leader)
        fill(cluster, 1)
        await cluster.settled()
        for _ in range(2):
            await clean(leader)
        assert all(value is not None for value in _values(leader)), "now every replica knows"


def _values(node: Node) -> list[bytes | None]:
    log = node.log()
    found: list[bytes | None] = []
    position = log.log_start
    while stored := log.read(position, 1 << 20, log.log_end):
        for item in stored:
            found += decode_batch(item.batch).values
        position = stored[-1].batch.header.next_offset
    return found


async def _brings_an_old_disk(cluster: Brokers) -> Node:
    """A replica comes back with an old copy of its disk, from before a key was deleted everywhere."""
    await cluster.create(config=CONFIG)
    fill(cluster)
    await cluster.settled()
    away = next(node for node in cluster.nodes.values() if node is not cluster.leader())
    copy = away.files.clone(Random(9))
    put(cluster, b"key 3", None)
    fill(cluster, 3)
    await cluster.settled()
    for _ in range(2):
        await clean(cluster.leader())
    assert all(value is not None for value in _values(cluster.leader()))
    fill(cluster, 1)
    await cluster.settled()
    await away.crash()
    away.files = copy
    copy.crash()
    await away.up()
    await until(lambda: away.partition().log is not None and away.log().log_end == 205)
    await cluster.settled()
    return away


async def test_a_replica_that_missed_a_tombstone_begins_anew() -> None:
    """Rule 43: otherwise it would bring the key back, and might lead one day."""
    async with brokers(TOPIC_SETTINGS_LEVEL) as cluster:
        away = await _brings_an_old_disk(cluster)
        assert table(away) == table(cluster.leader())
        assert b"key 3" not in table(away)


async def test_the_story_above_finds_a_leader_that_does_not_look(monkeypatch: pytest.MonkeyPatch) -> None:
    """The planted bug of rule 43: a key comes back."""
    monkeypatch.setattr(Followers, "settle", lambda *_: None)
    monkeypatch.setattr(Leader, "settle", lambda *_: None)
    monkeypatch.setattr(compaction, "JOINED_BYTES_MAX", 0)  # it would ask for the middle of a batch for ever
    async with brokers(TOPIC_SETTINGS_LEVEL) as cluster:
        away = await _brings_an_old_disk(cluster)
        assert b"key 3" in table(away)


async def test_after_an_unclean_election_nothing_is_missing_that_the_leader_has() -> None:
    """A replica had removed values for newer ones, which the new leader does not have."""
    async with brokers(TOPIC_SETTINGS_LEVEL) as cluster:
        await cluster.create(config=CONFIG, min_insync=1)
        fill(cluster)
        await cluster.settled()
        behind, cleaned = (node for node in cluster.nodes.values() if node is not cluster.leader())
        await behind.crash()
        fill(cluster, 100)
        await until(lambda: cleaned.partition().high_watermark == 300)
        await clean(cleaned)
        others = [node for node in cluster.nodes.values() if node is not behind]
        for node in others:
            await node.crash()
        await behind.up()
        epoch = cluster.state().partition_epoch
        election = Election(TOPIC, 0, behind.broker_id, epoch, ElectionKind.UNCLEAN)
        cluster.propose(ElectLeaders((election,)))
        await cluster.led()
        for node in others:
            await node.up()
        assert await cluster.settled() == 200
        assert len(table(behind)) == 10
        assert table(cleaned) == table(behind)


async def test_a_segment_that_was_removed_while_it_is_open_is_repaired_and_cleaned() -> None:
    async with brokers(FEATURE_LEVEL) as cluster:
        await cluster.create(config=CONFIG)
        fill(cluster)
        await cluster.settled()
        node = cluster.leader()
        before, log = table(node), node.log()
        node.files.unlink(segment_path(log.directory, log.segments()[1].base_offset))
        with pytest.raises(CorruptBatch, match="missing"):
            await clean(node)
        await node.partitions.maintain_logs(nothing_needed)
        await until(lambda: node.partition().log is not None and node.log().corruption is None)
        await cluster.settled()
        await clean(node)
        assert table(node) == before


async def test_a_pass_ends_when_its_log_is_worked_on() -> None:
    """A truncation, a new leader or the end of the broker does not wait for it, and nothing of it is left."""
    async with brokers(TOPIC_SETTINGS_LEVEL) as cluster:
        await cluster.create(config=CONFIG)
        fill(cluster)
        await cluster.settled()
        node = cluster.leader()
        cleaner, begun = node.partitions.cleaner, asyncio.Event()

        class Endless:
            async def run(self, job: CleaningJob, _take: object) -> None:
                node.files.make_directory(job.output)
                begun.set()
                await asyncio.Event().wait()

        cleaner._cleaning = Endless()  # type: ignore[assignment]  # it never gets that far

        async def interrupt() -> None:
            await begun.wait()
            await cleaner.forget(node.partition())

        cleaning = cleaner.clean(node.partition(), is_forced=True)
        ended, _ = await asyncio.gather(cleaning, interrupt(), return_exceptions=True)
        assert isinstance(ended, BrokerNotReady)
        assert not [name for name in node.files.list(node.log().directory) if name.startswith("cleaning")]


async def test_records_without_a_key_are_refused_by_name() -> None:
    async with brokers(TOPIC_SETTINGS_LEVEL) as cluster:
        await cluster.create(config=CONFIG)
        for keys in (None, [b"k", None]):
            batch = encode_batch([b"v"] * (1 if keys is None else 2), 1000, keys=keys)
            with pytest.raises(
                InvalidRecord, match="'t' is compacted, so every record needs a key"
            ) as refused:
                cluster.leader().partition().produce(bytes(batch.data), Acks.ALL, None)
            assert refused.value.keyless_in == "t"


async def test_other_topics_are_not_compacted() -> None:
    async with brokers() as cluster:
        await cluster.create()
        await cluster.settled()
        with pytest.raises(InvalidRequest, match="not compacted"):
            await clean(cluster.leader())
