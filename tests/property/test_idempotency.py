"""Whole simulated brokers whose bounds for idempotency keys are tiny (rule 71)."""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from millpond.wire.errors import BrokerNotReady
from millpond_broker.core.metadata import topic_config
from millpond_broker.core.storage import idempotency_keys, producer_state
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.replication import idempotency
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.producer_state_fetcher import ProducerStateFetcher
from millpond_broker.storage.directory import DataDirectory
from tests.sim.cluster import process
from tests.sim.cluster.script import play, replica, state_of, values_of, within
from tests.sim.disk import SimFiles


@pytest.fixture(autouse=True)
def _tiny_bounds(monkeypatch):
    for name, value in {"KEYS_KEPT": 0, "KEYS_MIN": 3, "BLOCK_KEYS_MIN": 2, "BLOCK_KEYS_MAX": 5}.items():
        monkeypatch.setattr(idempotency_keys, name, value)
    setting = topic_config._FIELDS["idempotency_keys_max"]
    monkeypatch.setattr(setting, "metadata", setting.metadata | {"bounds": (1, 600_000, False)})


async def send(client, numbers, **options):
    async with client.producer(delivery_timeout=60) as producer:
        for number in numbers:
            await producer.send_many(
                "orders", [b"%500d" % number], keys=[b"k"], **options, idempotency_key=str(number)
            )


def log_end(world):
    return replica(world, state_of(world, "orders").leader, "orders").log.log_end


def windows(world):
    return [
        value
        for host in world.hosts.values()
        for name, labels, value in host.broker.metrics.gauges()
        if name == "idempotency_window_seconds" and labels["topic"] == "orders"
    ]


def test_keys_outlast_compaction_a_new_replica_and_a_power_loss():
    async def story(world, client):
        config = {"segment_bytes": 4096, "idempotency_keys_max": 30, "cleanup_policy": "compact"}
        await client.admin.create_topic("orders", partitions=1, replicas=1, config=config)
        await send(client, range(50))
        await client.admin.compact_topic("orders")
        assert len(await values_of(client, "orders")) == 1
        others = sorted(world.hosts.keys() - {state_of(world, "orders").leader})
        await client.admin.reassign("orders", {0: others[:1]}, wait=True)
        await send(client, range(20, 60))
        assert log_end(world) == 60
        world.hosts[others[0]].kill(power=True)
        world.hosts[others[0]].start()
        await send(client, range(30, 60))
        assert log_end(world) == 60
        await send(client, [60, 30])
        assert log_end(world) == 62, "a new key has displaced the oldest"

    play(story)


@pytest.mark.parametrize("bound", ["topic", "broker"])
def test_brokers_tell_when_the_window_shrinks_and_the_next_leader_keeps_it(bound, monkeypatch):
    def small(*arguments, usual=process.config_of):
        config = usual(*arguments)
        return replace(
            config, limits=replace(config.limits, idempotency_bytes_max=20 * idempotency_keys.KEY_BYTES)
        )

    async def story(world, client):
        config = {"idempotency_keys_max": 20} if bound == "topic" else {}
        await client.admin.create_topic("orders", partitions=1, config=config)
        await asyncio.sleep(3)  # in virtual time, for a round of log maintenance
        await send(client, range(20), timestamps=[1])
        await asyncio.sleep(5)
        assert (windows(world), warned.call_count) == ([86_400] * 3, 0)
        await send(client, range(20, 30))
        await asyncio.sleep(2)
        assert [6 <= seconds <= 10 for seconds in windows(world)] == [True] * 3
        assert [call.args[2] for call in warned.call_args_list] == ["idempotency_window_short"] * 3
        world.hosts[state_of(world, "orders").leader].kill(power=True)
        await send(client, range(15, 30))
        assert log_end(world) == 30
        monkeypatch.setattr(idempotency_keys, "MARK_MS", 0)
        monkeypatch.setattr(idempotency_keys, "WINDOW_MS", 1000)
        log = replica(world, state_of(world, "orders").leader, "orders").log
        await within(20, lambda: not log.producers.keys.count)

    if bound == "broker":
        monkeypatch.setattr("tests.sim.cluster.world.config_of", small)
    with patch.object(idempotency, "event", wraps=idempotency.event) as warned:
        play(story)


class KeyFetches:
    """Counts the requests for keys, and loses those beyond `allowed`."""

    asked, allowed = 0, 1000


@pytest.fixture
def key_fetches(monkeypatch):
    async def ask(self, broker_id, question, usual=OtherBrokers.ask):
        if getattr(question, "wants_keys", False) and not question.wants_producers:
            if made.asked >= made.allowed:
                raise BrokerNotReady(reason="the request was lost")
            made.asked += 1
        return await usual(self, broker_id, question)

    made = KeyFetches()
    monkeypatch.setattr(OtherBrokers, "ask", ask)
    return made


async def trimmed(world, client, replicas, before="end", min_insync=None, **config):
    """Leave 30 keys on these brokers, and delete records."""
    config |= {"segment_bytes": 4096}
    await client.admin.create_topic(
        "orders", partitions=1, replicas=len(replicas), min_insync=min_insync, config=config
    )
    await client.admin.reassign("orders", {0: replicas}, wait=True)
    await send(client, range(30))
    await client.admin.trim_topic("orders", before=before)
    await within(10, lambda: all(replica(world, at, "orders").log.first_offset for at in replicas))


async def lose_power(world, broker_id):
    world.hosts[broker_id].kill(power=True)
    world.hosts[broker_id].start()
    await within(30, lambda: world.hosts[broker_id].is_ready)


@pytest.mark.parametrize(("before", "kept"), [("end", 30), (17, 30), (24, 19)])
def test_the_keys_of_deleted_records_and_the_window_move_with_the_only_replica(before, kept):
    async def story(world, client):
        await trimmed(world, client, [1], before, idempotency_keys_max=kept)
        await client.admin.reassign("orders", {0: [2]}, wait=False)
        await within(5, lambda: state_of(world, "orders").replicas == (2,))
        await lose_power(world, 2)
        await send(client, range(30 - kept, 30))
        assert log_end(world) == 30
        assert [seconds == 86_400 for seconds in windows(world)] == [kept == 30]

    play(story)


@pytest.mark.parametrize("disk", ["empty", "outdated"])
def test_a_broker_that_returns_gets_the_keys_that_it_has_missed(disk):
    async def story(world, client):
        await trimmed(world, client, [1, 2, 4])
        (host := world.hosts[4]).kill()
        await send(client, range(30, 40))
        await client.admin.trim_topic("orders", before="end")
        await asyncio.sleep(30)
        if disk == "empty":
            host.disk = SimFiles(host.random)  # with the old id: simulated brokers cannot ask for a new one
            DataDirectory.open(
                host.disk, process.DATA_DIR, role=process.ROLE, new_id=host.directory_id
            ).close()
        host.start()
        await within(25, lambda: 4 in state_of(world, "orders").isr)
        await client.admin.reassign("orders", {0: [4]}, wait=True)
        await send(client, range(40))
        assert log_end(world) == 40

    play(story, brokers=4)


@pytest.mark.parametrize("victim", ["newcomer", "leader"])
def test_a_replica_gets_the_rest_after_a_crash_and_joins_only_then(victim, key_fetches):
    async def story(world, client):
        await trimmed(world, client, [1, 2], min_insync=1)
        key_fetches.allowed = 2
        await client.admin.reassign("orders", {0: [1, 2, 3]}, wait=False)
        await within(5, lambda: key_fetches.asked == 2)
        await send(client, [30])
        if victim == "newcomer":
            await lose_power(world, 3)
        else:
            world.hosts[state_of(world, "orders").leader].kill(power=True)
        await asyncio.sleep(10)
        assert replica(world, 3, "orders").log.log_end == 31
        assert 3 not in state_of(world, "orders").isr
        key_fetches.allowed = 1000
        await within(5, lambda: 3 in state_of(world, "orders").isr)
        await client.admin.reassign("orders", {0: [3]}, wait=True)
        await send(client, range(31))
        assert log_end(world) == 31

    play(story)


def test_a_replica_that_gets_no_keys_says_so_joins_late_and_asks_on_as_the_leader(key_fetches):
    async def story(world, client):
        await trimmed(world, client, [1], min_insync=1)
        key_fetches.allowed = 0
        await client.admin.reassign("orders", {0: [1, 2]}, wait=False)
        await within(35, lambda: 2 in state_of(world, "orders").isr)
        assert [call.kwargs["keys"] for call in warned.call_args_list] == [0]
        world.hosts[1].kill()
        await within(20, lambda: state_of(world, "orders").leader == 2)
        await lose_power(world, 2)
        assert replica(world, 2, "orders").log.producers.keys.is_incomplete
        world.hosts[1].start()
        await within(30, lambda: len(state_of(world, "orders").isr) == 2)
        assert (state_of(world, "orders").leader, 30 <= windows(world)[1] < 120) == (2, True)
        key_fetches.allowed = 1000
        await within(5, lambda: windows(world) == [86_400] * 2)
        await send(client, range(30))
        assert log_end(world) == 30

    with patch.object(idempotency, "event", wraps=idempotency.event) as warned:
        play(story, brokers=5, voters=5)


def test_writes_do_not_wait_long_for_a_replica_that_lacks_keys(key_fetches):
    async def story(world, client):
        await trimmed(world, client, [1, 2], min_insync=2)
        key_fetches.allowed = 0
        await client.admin.reassign("orders", {0: [1, 2, 3]}, wait=False)
        await asyncio.sleep(1)
        leader = replica(world, state_of(world, "orders").leader, "orders").leader
        assert not leader.is_quiet, "only a tick ends the wait"
        world.hosts[3 - state_of(world, "orders").leader].kill()
        async with asyncio.timeout(15):
            await send(client, [30])

    play(story)


def test_the_keys_move_although_too_few_replicas_are_in_sync():
    async def story(world, client):
        await trimmed(world, client, [1, 2], min_insync=2)
        await client.admin.reassign("orders", {0: [1]}, wait=True)
        await client.admin.reassign("orders", {0: [3]}, wait=True)
        await send(client, range(30))
        assert log_end(world) == 30

    play(story)


def test_a_log_without_keys_asks_for_none(key_fetches):
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=1, replicas=1)
        async with client.producer() as producer:
            await producer.send_many("orders", [b"v"])
        await client.admin.trim_topic("orders", before="end")
        await client.admin.reassign("orders", {0: [1, 2, 3]}, wait=True)
        await send(client, [1])
        await asyncio.sleep(3)
        assert (key_fetches.asked, windows(world)) == (0, [86_400] * 3)

    play(story)


@pytest.mark.parametrize("told_by_leader", [True, False])
def test_the_last_batches_of_producers_move_with_the_only_replica(told_by_leader, monkeypatch):
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=1, replicas=1)
        await client.admin.reassign("orders", {0: [1]}, wait=True)
        for batches in (1, 7, 3):
            async with client.producer() as producer:
                for _ in range(batches):
                    await producer.send_many("orders", [b"v"])
        await client.admin.trim_topic("orders", before="end")
        remembered = replica(world, 1, "orders").log.producers.snapshot()
        assert sorted(len(batches) for _, _, batches in remembered) == [1, 3, 5]
        if told_by_leader:
            await client.admin.reassign("orders", {0: [2]}, wait=True)
        else:
            await client.admin.reassign("orders", {0: [2, 1]}, wait=False)
            await within(35, lambda: 2 in state_of(world, "orders").isr)
            await client.admin.elect_leaders("orders")
            await asyncio.sleep(5)  # for a round of log maintenance, at which the new leader asks by itself
        await lose_power(world, 2)
        assert replica(world, 2, "orders").log.producers.snapshot() == remembered

    monkeypatch.setattr(producer_state, "EXPORT_BATCHES_MAX", 2)
    if not told_by_leader:
        monkeypatch.setattr(Partition, "on_fetch_position", reported_without_producers)
        monkeypatch.setattr(ProducerStateFetcher, "served", lambda *_told: None)
    play(story)


def reported_without_producers(partition, report, usual=Partition.on_fetch_position):
    """Let a follower join the ISR without the producers, so that it lacks them when it leads."""
    return usual(partition, replace(report, lacks_producers=False))


def test_a_replica_joins_only_with_the_producers_and_then_also_while_nothing_is_committed(monkeypatch):
    is_serving = asyncio.Event()

    async def ask(self, broker_id, question, usual=OtherBrokers.ask):
        if getattr(question, "wants_producers", False) and not is_serving.is_set():
            raise BrokerNotReady(reason="the request was lost")
        return await usual(self, broker_id, question)

    async def story(world, client):
        await client.admin.create_topic("orders", partitions=1, replicas=2, min_insync=2)
        await client.admin.reassign("orders", {0: [1, 2]}, wait=True)
        async with client.producer(delivery_timeout=300) as producer:
            await producer.send("orders", b"trimmed")
            await client.admin.trim_topic("orders", before="end")
            await client.admin.reassign("orders", {0: [1, 2, 3]}, wait=False)
            leader = state_of(world, "orders").leader
            world.hosts[3 - leader].pause()
            sending = asyncio.ensure_future(producer.send("orders", b"not committed"))
            await asyncio.sleep(60)
            assert (state_of(world, "orders").isr, log_end(world)) == ((leader,), 2)
            is_serving.set()
            await within(15, sending.done)
            await sending
        assert not replica(world, 3, "orders").log.producers.lacks_below

    monkeypatch.setattr(OtherBrokers, "ask", ask)
    play(story, brokers=5, voters=5)


def test_a_leader_asks_for_the_keys_that_it_still_lacks():
    async def story(world, client):
        await trimmed(world, client, [1], min_insync=1)
        await client.admin.reassign("orders", {0: [1, 2]}, wait=False)
        await within(35, lambda: 2 in state_of(world, "orders").isr)
        world.hosts[1].kill()
        await within(20, lambda: state_of(world, "orders").leader == 2)
        await asyncio.sleep(5)  # some upkeeps find the only source replica away
        world.hosts[1].start()
        await within(30, lambda: replica(world, 2, "orders").log.producers.keys.count == 30)
        await send(client, range(30))
        assert log_end(world) == 30

    with patch.object(ProducerStateFetcher, "served"):
        play(story)
