"""Whole simulated brokers whose bounds for idempotency keys are tiny (rule 71)."""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from millpond_broker.core.metadata import topic_config
from millpond_broker.core.storage import idempotency_keys
from millpond_broker.replication import idempotency
from tests.sim.cluster import process
from tests.sim.cluster.script import play, replica, state_of, values_of, within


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
        await asyncio.sleep(3)  # in virtual time, for an upkeep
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
        monkeypatch.setattr(process, "config_of", small)
    with patch.object(idempotency, "event", wraps=idempotency.event) as warned:
        play(story)
