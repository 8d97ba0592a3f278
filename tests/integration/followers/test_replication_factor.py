"""One topic's replication factor changes, and commands say what the cluster then survives."""

from __future__ import annotations

import pytest

from millpond._transport.admin.topics import reassign
from millpond.errors import InvalidConfig, InvalidRequest, UnknownTopic
from millpond.testing import LocalCluster
from tests.integration.cluster import disasters
from tests.support.cluster import millpond_command
from tests.support.load import Load


async def test_one_topic_and_its_companions_get_more_replicas_under_load() -> None:
    load = Load("t", range(6))
    async with LocalCluster(brokers=3) as cluster, cluster.client(timeout=30) as client:
        admin = client.admin
        await admin.create_topic("t", partitions=6, replicas=1)
        other = await admin.create_topic("t.other", replicas=1, config={"catch_up_rate": 1_000_001})
        async with client.producer() as producer:
            await producer.send("t", b"urgent", priority="high")
        async with load.running(client):
            await load.progress()
            await millpond_command(cluster, "topic", "alter", "t", "--replicas", "3", "--throttle", "50")
            await load.progress()
        topics = {topic.name: topic for topic in (await admin.status()).topics}
        for topic in topics["t"], topics["t.high"]:
            assert (topic.replicas, topic.min_insync, topic.config["catch_up_rate"]) == (3, 2, "-1")
            assert [len(each.isr) for each in topic.partitions] == [3] * 6
            assert sorted(each.replicas[0] for each in topic.partitions) == [1, 1, 2, 2, 3, 3]
        assert topics["t.other"] == other
        assert await admin.set_replicas("t", 3) == []
        assert not load.failures
        await load.audit(cluster.bootstrap)


async def test_describe_shows_the_throttle_of_a_running_move_in_mib() -> None:
    async with LocalCluster(brokers=2, voters=1) as cluster, cluster.client(timeout=30) as client:
        await client.admin.create_topic("t", partitions=1, replicas=1, config={"catch_up_rate": 1})
        async with client.producer(compression="none") as producer:
            for _ in range(8):
                await producer.send("t", bytes(500_000))
        await reassign(client.connection, "t", {0: [1, 2]}, client.connection.deadline(None), 37 << 19)
        shown = await disasters.millpond(["millpond", "topic", "describe", "t", "-b", cluster.bootstrap])
        assert "18.5" in shown.stdout.split()


async def test_a_bad_replication_factor_changes_nothing() -> None:
    async with LocalCluster(brokers=2, voters=1) as cluster, cluster.client(timeout=30) as client:
        admin = client.admin
        created = await admin.create_topic("t", replicas=1)
        for error, name, replicas, options in (
            (UnknownTopic, "missing", 1, {}),
            (InvalidRequest, "__groups", 2, {}),
            (InvalidRequest, "t", 3, {}),
            (InvalidConfig, "t", 0, {}),
            (InvalidConfig, "t", 2, {"min_insync": 3}),
            (InvalidConfig, "t", 2, {"throttle": 1}),
        ):
            with pytest.raises(error):
                await admin.set_replicas(name, replicas, **options)
        alter = ["millpond", "topic", "alter", "t", "-b", cluster.bootstrap, "--partitions", "9"]
        assert (await disasters.millpond([*alter, "--replicas", "3"])).returncode == 1
        assert (await disasters.millpond([*alter, "--throttle", "3"])).returncode == 2
        assert len(await admin.set_replicas("t", 2, dry_run=True)) == 3
        assert await admin.list_topics() == [created]


async def test_commands_name_the_topics_that_one_failure_will_stop() -> None:
    async with LocalCluster(brokers=3) as cluster, cluster.client(timeout=30) as client:

        async def named(line: str) -> set[str]:
            done = await disasters.millpond(["millpond", *line.split(), "-b", cluster.bootstrap])
            assert done.returncode == 0, done.stderr
            return {name for name in ("orders", "clicks") if name in done.stderr}

        async def tolerance() -> tuple[int, int, list[str]]:
            (status,) = await millpond_command(cluster, "cluster", "status")
            assert status["healthy"]
            return tuple(status["tolerance"][key] for key in ("writes", "records", "fragile_topics"))

        for name in "orders", "clicks":
            await client.admin.create_topic(name, partitions=1)
        assert await named("cluster wait") == set()
        assert await tolerance() == (1, 2, [])
        assert await named("cluster rebalance --replicas 2 --dry-run") == {"orders", "clicks"}
        assert await named("cluster rebalance --without 3 --dry-run") == {"orders", "clicks"}
        assert await named("topic alter clicks --replicas 2 --min-insync 1") == set()
        assert await tolerance() == (1, 1, [])
        assert await named("topic alter orders --replicas 2") == {"orders"}
        assert await named("cluster wait") == {"orders"}
        assert await tolerance() == (0, 1, ["orders"])
        assert await named("topic alter orders --replicas 3") == set()
        assert await named("topic reassign orders --partition 0 --replicas 1,2") == {"orders"}
