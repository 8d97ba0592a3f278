"""Consumer groups on three real brokers: what members notice of each other and of lost brokers, and what
commits cost.

Most members are processes that write down what they read, and when (`deploy/demo/read.py`). Brokers, members
and this process share the machine's cores.
"""

from __future__ import annotations

import asyncio
import random
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Collection, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from itertools import count, islice
from pathlib import Path
from typing import Any, NamedTuple

import millpond
from bench.failover import settled
from bench.metadata import Row, at, row, section
from bench.replicated import brokers_cpu_seconds
from bench.writer import writing
from millpond.client import Client
from millpond.errors import ClientClosed
from millpond.testing import LocalCluster
from millpond.wire.records.record import TopicPartition

sys.path.append(str(Path(__file__).parents[1] / "deploy" / "demo"))  # its group of processes, and its judge

from evidence import rows
from group import Group, coordinator
from read import GROUP
from verify import check_commits, check_processed

TOPIC = "written"
PARTITIONS = 12
INTERVAL_SECONDS = 0.1
"""Between two records of a partition."""
POLL_SECONDS = 0.01
WAIT_SECONDS_MAX = 120.0

CHANGES = 100
CHANGES_A_TURN = 10
REST_SECONDS = 0.2
"""Between two changes."""
DEATHS = 20
DEATH_SESSION_SECONDS = 3.0
KILLS = 30
MEMBERS = 300
COMMITS_SECONDS = 30.0
CROWD = 20
CROWD_SECONDS = 60.0
CROWD_SEED = 7


class Stage(NamedTuple):
    """Three brokers, and a group of processes that reads a topic there once they are started."""

    cluster: LocalCluster
    client: Client
    group: Group
    acknowledged: Path
    """Of what is written there."""


@asynccontextmanager
async def stage(*, partitions: int = PARTITIONS, session_seconds: float = 10.0) -> AsyncIterator[Stage]:
    """All of it, until the block ends."""
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as name:
        directory = Path(name)
        async with LocalCluster(brokers=3) as cluster, cluster.client(timeout=WAIT_SECONDS_MAX) as client:
            await client.admin.create_topic(TOPIC, partitions=partitions)
            async with Group(
                client, cluster.bootstrap, TOPIC, directory, session_seconds=session_seconds
            ) as group:
                yield Stage(cluster, client, group, directory / "acknowledged")


async def stable(client: Client, members: int) -> None:
    """Wait until the group has so many members, and no partition is on its way to one of them."""
    async with asyncio.timeout(WAIT_SECONDS_MAX):
        while [(each.state, each.members) for each in await client.admin.list_groups()] != [
            ("stable", members)
        ]:
            await asyncio.sleep(POLL_SECONDS)


async def balanced(client: Client) -> None:
    """Wait until each partition is led by its preferred leader: after that, no leader changes by itself."""
    async with asyncio.timeout(WAIT_SECONDS_MAX):
        while not all(
            partition.leader == partition.replicas[0]
            for topic in await client.admin.list_topics(internal=True)
            for partition in topic.partitions
        ):
            await asyncio.sleep(POLL_SECONDS)


# --- members come and go ---------------------------------------------------------------------------------


async def _joins() -> list[Row]:
    """Three members read on, in turns with joins and leaves of a fourth, and in turns without."""
    joins: list[float] = []
    leaves: list[float] = []
    sends: list[float] = []
    turns: dict[str, list[tuple[float, float]]] = {"without joins": [], "with joins": []}
    async with (
        stage() as (cluster, client, group, acknowledged),
        writing(cluster.bootstrap, TOPIC, acknowledged, partitions=PARTITIONS, interval=INTERVAL_SECONDS),
    ):
        await group.start("one", "two", "three")
        await stable(client, 3)
        while len(joins) + len(leaves) < CHANGES:
            began = time.monotonic()
            for _ in range(CHANGES_A_TURN // 2):
                await join_and_leave(client, 3, joins, leaves)
            ended = time.monotonic()
            async with client.producer() as producer:
                while time.monotonic() < 2 * ended - began:
                    sent_at = time.monotonic()
                    await producer.send(TOPIC, b"x")
                    sends.append(time.monotonic() - sent_at)
                    await asyncio.sleep(INTERVAL_SECONDS)
            turns["with joins"].append((began, ended))
            turns["without joins"].append((ended, time.monotonic()))
        found = list(rows(group.processed))
    gaps = {name: sorted(gaps_within(spans, found)) for name, spans in turns.items()}
    calm, busy = (at(each, 0.99) for each in gaps.values())
    both = joins + leaves
    return [
        row("one record with acks=all, to compare", "s", sends, p99=at(sorted(sends), 0.99)),
        row("a join, until the assignment is stable", "s", joins, p99=at(sorted(joins), 0.99)),
        row("a clean leave, until the assignment is stable", "s", leaves, p99=at(sorted(leaves), 0.99)),
        row(f"all {len(both)} changes", "s", both, p99=at(sorted(both), 0.99)),
        row("between records of the others, without joins", "ms", gaps["without joins"], p99=calm),
        row(
            "between records of the others, with joins", "ms", gaps["with joins"], p99=busy, ratio=busy / calm
        ),
    ]


async def join_and_leave(client: Client, others: int, joins: list[float], leaves: list[float]) -> None:
    """One more member reads for a moment. Notes how long both changes take."""

    async def read(consumer: millpond.Consumer[Any, Any]) -> None:
        with suppress(ClientClosed):
            async for _ in consumer.batches():
                pass

    began = time.monotonic()
    consumer = await client.consumer(TOPIC, group=GROUP)
    reading = asyncio.create_task(read(consumer))
    await stable(client, others + 1)
    joins.append(time.monotonic() - began)
    await asyncio.sleep(REST_SECONDS)
    began = time.monotonic()
    await consumer.close()
    await stable(client, others)
    leaves.append(time.monotonic() - began)
    await reading
    await asyncio.sleep(REST_SECONDS)


def gaps_within(spans: Collection[tuple[float, float]], found: Iterable[list[Any]]) -> Iterator[float]:
    """Milliseconds between batches that one member read one after the other in one partition."""
    last: dict[int, tuple[str, int, float]] = {}
    for name, partition, first, end, _, read_at in found:
        *place, before = last.get(partition, ("", 0, 0.0))
        if place == [name, first] and any(began <= before and read_at < ended for began, ended in spans):
            yield 1000 * (read_at - before)
        last[partition] = (name, end, read_at)


# --- members die -----------------------------------------------------------------------------------------


async def _deaths() -> list[Row]:
    """SIGKILL to one of three members, again and again."""
    names = (f"member-{number}" for number in count())
    took = []
    async with (
        stage(session_seconds=DEATH_SESSION_SECONDS) as (cluster, client, group, acknowledged),
        writing(cluster.bootstrap, TOPIC, acknowledged, partitions=PARTITIONS, interval=INTERVAL_SECONDS),
    ):
        await group.start(*islice(names, 2))
        await balanced(client)  # a coordinator that has just taken over gives members 5 s more (rule G3)
        for _ in range(DEATHS):
            await group.start(next(names))
            await stable(client, 3)
            victim = group.names[0]
            members = (await client.admin.describe_group(GROUP)).members
            (held,) = [member.partitions for member in members if member.client_id == victim]
            killed_at = time.monotonic()
            await group.kill(victim)
            await stable(client, 2)
            again: dict[int, float] = {}
            while not {each.partition for each in held} <= again.keys():
                await asyncio.sleep(REST_SECONDS)
                again = read_after(rows(group.processed), killed_at, but=victim)
            took.append(max(again[each.partition] for each in held) - killed_at)
    late = [seconds - DEATH_SESSION_SECONDS for seconds in took]
    return [
        row(f"a death, until its partitions are read, session {DEATH_SESSION_SECONDS:g} s", "s", took),
        row("of which after the session", "s", late),
    ]


def read_after(found: Iterable[list[Any]], since: float, but: str) -> dict[int, float]:
    """When another member read something of each partition."""
    first: dict[int, float] = {}
    for name, partition, _, _, _, read_at in found:
        if name != but and read_at > since:
            first.setdefault(partition, read_at)
    return first


# --- the coordinator is lost -----------------------------------------------------------------------------


async def _coordinator() -> list[Row]:
    """SIGKILL to the coordinator: until a commit that began afterwards is stored."""
    took = []
    async with (
        stage() as (cluster, client, _, _),
        client.consumer(TOPIC, group=GROUP, commit="manual") as consumer,
    ):
        await stable(client, 1)
        for number in range(KILLS):
            await settled(client)
            await consumer.commit({TopicPartition(TOPIC, 0): number})
            victim = await coordinator(client)
            killed_at = time.monotonic()
            cluster.kill(victim - 1)
            await consumer.commit({TopicPartition(TOPIC, 0): number})
            took.append(time.monotonic() - killed_at)
            await cluster.aio.restart(victim - 1)
    return [row(f"{KILLS} coordinators killed, until the next commit", "s", took, p99=at(sorted(took), 0.99))]


# --- what commits cost -----------------------------------------------------------------------------------


async def _commits() -> list[Row]:
    """Each member has a client and a partition of its own, and finishes a record every second."""

    async def read(bootstrap: str) -> None:
        async with (
            millpond.connect(bootstrap, timeout=WAIT_SECONDS_MAX) as own,
            own.consumer(TOPIC, group=GROUP) as consumer,
        ):
            while True:
                await consumer.poll(1)
                await asyncio.sleep(1.0)

    async def committed(client: Client) -> int:
        return sum(each.committed or 0 for each in (await client.admin.describe_group(GROUP)).offsets)

    async with stage(partitions=MEMBERS) as (cluster, client, _, _):
        async with client.producer() as producer:
            # Enough for as long as the last members need to join, and for the measurement.
            values = [b"x"] * int(WAIT_SECONDS_MAX + 2 * COMMITS_SECONDS)
            for partition in range(MEMBERS):
                await producer.send_many(TOPIC, values, partition=partition)
        idle = await brokers_cores()
        members = [asyncio.create_task(read(cluster.bootstrap)) for _ in range(MEMBERS)]
        await stable(client, MEMBERS)
        before = await committed(client)
        used = await brokers_cores()
        commits = (await committed(client) - before) / COMMITS_SECONDS
        for member in members:
            member.cancel()
        await asyncio.wait(members)
    return [
        row(f"three brokers with {MEMBERS} partitions and no members", "cores", [idle]),
        row(
            f"{MEMBERS} members that commit every second",
            "cores",
            [used],
            more=used - idle,
            commits_per_s=commits,
        ),
    ]


async def brokers_cores() -> float:
    """What all brokers use of the processors."""
    before = sum(brokers_cpu_seconds().values())
    await asyncio.sleep(COMMITS_SECONDS)
    return (sum(brokers_cpu_seconds().values()) - before) / COMMITS_SECONDS


# --- a crowd ---------------------------------------------------------------------------------------------


async def _crowd() -> list[Row]:
    """Members join, are killed and leave under load; then every record is accounted for."""
    names = (f"member-{number}" for number in count())
    killed: set[str] = set()
    async with (
        stage(partitions=2 * CROWD) as (
            cluster,
            client,
            group,
            acknowledged,
        ),
        asyncio.TaskGroup() as tasks,
    ):
        watching = tasks.create_task(group.watch())
        await group.start(*islice(names, CROWD))
        async with writing(
            cluster.bootstrap, TOPIC, acknowledged, partitions=2 * CROWD, records=10, interval=0.1
        ):
            left = await disturb(group, names, killed)
        async with asyncio.timeout(WAIT_SECONDS_MAX):
            await group.until(lambda found: not any(each.lag_records for each in found.offsets))
            await group.leave(*group.names)
        watching.cancel()
        lines: dict[int, dict[int, bytes]] = {partition: {} for partition in range(2 * CROWD)}
        for partition, offset, value in rows(acknowledged):
            lines[partition][offset] = value.encode()
        written = sum(map(len, lines.values()))
        found = check_processed(group.processed, lines) | await check_commits(client, TOPIC, group.committed)
        account = {
            "never": written - found["processed"],
            "wrong": found["processed_wrong"],
            "again after a death": found["processed_again"],
            "again for no such reason": unexplained(rows(group.processed), killed),
            "commits that went back": found["went_back"],
            "uncommitted": found["uncommitted"],
        }
    name = f"processed by {CROWD} members; {len(killed)} killed, {left} left"
    return [row(name, "records", [found["processed"]], **{each: float(of) for each, of in account.items()})]


async def disturb(group: Group, names: Iterator[str], killed: set[str]) -> int:
    """Members are killed, or leave, and others take their places. How many left."""
    draw = random.Random(CROWD_SEED)
    left = 0
    until = time.monotonic() + CROWD_SECONDS
    while time.monotonic() < until:
        victim = draw.choice(group.names)
        if draw.random() < 0.5:
            killed.add(victim)
            await group.kill(victim)
        else:
            left += 1
            await group.leave(victim)
        await asyncio.sleep(draw.uniform(0.0, 2.0))
        await group.start(next(names))
    return left


def unexplained(found: Iterable[list[Any]], killed: Collection[str]) -> int:
    """How many records were processed again, although the member that had processed them was not killed."""
    by: dict[tuple[int, int], str] = {}
    again = 0
    for name, partition, first, end, *_ in found:
        for offset in range(first, end):
            again += by.get((partition, offset), "") not in {"", *killed}
            by[partition, offset] = name
    return again


LONG_SECTIONS = {
    "group-joins": section("Members join and leave a group that reads.", _joins),
    "group-deaths": section("Members of a group are killed.", _deaths),
    "group-coordinator": section("The broker that coordinates a group is killed.", _coordinator),
    "group-commits": section("What members that commit cost the brokers.", _commits),
    "group-crowd": section("Members join, leave and are killed under load, and no record is lost.", _crowd),
}
