"""What operators are told about queues that fail or drop messages, on whole simulated brokers."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from millpond.cli import readers
from millpond_gateway.http.attention import findings, findings_of_bound_queues
from millpond_gateway.http.bound_queues import bound_queue_depths
from tests.sim.cluster.script import play


async def work_for(client, seconds, handle):
    async with client.worker("mail", group="g", concurrency=2) as worker:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await worker.run(handle)


def test_an_outage_with_slow_failures_is_reported_within_a_minute_until_attempts_succeed(capsys):
    async def time_out(message):
        if message.value == b"late":
            await asyncio.sleep(5)
            raise ConnectionError("no route")

    async def succeed(_message):
        pass

    async def reported(world, client):
        figures = await client.admin.measure()
        readers.print_failing(figures.queues)
        (host,) = world.hosts.values()
        gauges = {name: value for name, _, value in host.broker.queues().gauges()}
        found = [it for it in findings(await client.admin.status(), figures) if it.kind == "queue_failing"]
        assert (gauges["queue_streak_failed"] > gauges["queue_streak_done"]) == bool(found)
        assert len(readers.as_json(figures)["failing_queues"]) == len(found)
        return found

    async def scenario(world, client):
        await client.admin.create_topic("mail", partitions=1)
        async with client.producer() as producer:
            await producer.send_many("mail", [b"early"] * 100 + [b"late"] * 100, priority="high")
        await work_for(client, 40, time_out)
        (finding,) = await reported(world, client)
        assert finding.cause.endswith("ConnectionError: no route")
        assert "no route\n    fix the cause, then: millpond queue retry mail" in capsys.readouterr().out
        await work_for(client, 2, succeed)
        assert await reported(world, client) == []

    play(scenario, brokers=1, voters=1)


@pytest.mark.parametrize("has_group", [True, False])
def test_a_full_queue_is_said_to_drop_copies_only_if_it_binds_topics(has_group):
    async def dropping(client):
        figures = await client.admin.measure()
        return [
            it.topic for it in findings_of_bound_queues(await bound_queue_depths(client, figures), figures)
        ]

    async def scenario(_world, client):
        await client.admin.create_topic("mqtt.queues", partitions=1, config={"cleanup_policy": "compact"})
        async with client.producer() as producer:
            for topic, stored in ("plain", b'{"depth": 1}'), ("bound", b'{"depth": 1, "binds": ["#"]}'):
                await client.admin.create_topic(topic, partitions=1)
                await producer.send("mqtt.queues", stored, key=topic.encode())
                if has_group:
                    await client.admin.alter_queue(topic, "g", depth=1)
                assert await dropping(client) == []
                await producer.send(topic, b"21.5")
        assert await dropping(client) == ["bound"]

    play(scenario, brokers=1, voters=1)


def test_blocked_keys_are_reported_once_they_are_stuck_and_paused_keys_at_once():
    async def fail(message):
        message.nack(delay=3600, reason="503")

    async def reported(client):
        figures = await client.admin.measure()
        found = findings(await client.admin.status(), figures)
        counts = {it.kind: it.count for it in found if it.kind.startswith("keys_")}
        assert len(readers.as_json(figures)["queues_with_stuck_keys"]) == ("keys_blocked" in counts)
        return counts

    async def scenario(world, client):
        await client.admin.create_topic("mail", partitions=2)
        await client.admin.alter_queue("mail", "g", order="key")
        await client.admin.pause_queue("mail", "g", keys=[b"held"])
        async with client.producer() as producer:
            for key in [b"a", b"b", b"c", b"held"] * 2:
                await producer.send("mail", b"", key=key)
        working = asyncio.create_task(work_for(client, 320, fail))
        await asyncio.sleep(10)
        (host,) = world.hosts.values()
        gauges = {name: value for name, _, value in host.broker.queues().gauges()}
        assert (gauges["queue_blocked_keys"], gauges["queue_paused_keys"]) == (3, 1)
        assert await reported(client) == {"keys_paused": 1}
        await asyncio.sleep(300)
        assert await reported(client) == {"keys_blocked": 3, "keys_paused": 1}
        await working

    play(scenario, brokers=1, voters=1)
