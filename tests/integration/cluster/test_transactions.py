"""Transactions on three real brokers: what readers get, who is fenced, what a death leaves, and exactly-once
copies while brokers and the copier die.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from millpond.client import Client
from millpond.errors import InvalidRequest, MillpondError, ProducerFenced, TransactionAborted
from millpond.testing import LocalCluster
from millpond.worker import Message
from tests.integration.cluster import copier
from tests.integration.cluster.records import PARTITIONS, read, write
from tests.support.awake import awake
from tests.support.cluster import controller_of, healed, led_by

PORTION = 300
"""Records that are copied between two kills, at least."""
STANDSTILL_SECONDS = 60.0
"""For so long a copy may make no progress at all."""


async def test_readers_get_committed_transactions_whole_and_nothing_of_aborted_ones(
    client: Client, topic: str, name: str
) -> None:
    """Rules 20 and 21."""
    async with client.producer(transactional_id=name) as producer:
        async with producer.transaction():
            await write(producer, topic, [b"a", b"b", b"c", b"d"])
        with suppress(ZeroDivisionError):
            async with producer.transaction():
                await write(producer, topic, [b"x", b"y", b"z"])
                await producer.flush()
                assert await read(client, topic) == [b"a", b"b", b"c", b"d"]
                assert len(await read(client, topic, "uncommitted")) == 7
                raise ZeroDivisionError
        async with producer.transaction():
            await write(producer, topic, [b"e"])
    assert await read(client, topic) == [b"a", b"b", b"c", b"d", b"e"]


async def test_a_second_producer_ends_what_the_first_has_begun(client: Client, topic: str, name: str) -> None:
    """Rule 18."""
    first = await client.producer(transactional_id=name)
    async with first.transaction() as transaction:
        await write(first, topic, [b"x", b"y"])
        await first.flush()
        async with client.producer(transactional_id=name) as second, second.transaction():
            await write(second, topic, [b"a"])
        assert await read(client, topic) == [b"a"], "nobody waits for the first one"
        with pytest.raises(ProducerFenced):
            await transaction.commit()
    with suppress(MillpondError):
        await first.close()
    assert await read(client, topic) == [b"a"]


async def test_a_transaction_that_takes_too_long_is_aborted(client: Client, topic: str, name: str) -> None:
    """Rule 22."""
    async with client.producer(transactional_id=name, transaction_timeout=1.0) as producer:
        async with producer.transaction() as transaction:
            await write(producer, topic, [b"x"])
            await producer.flush()
            async with client.producer() as other, client.consumer(topic, partitions=[0]) as consumer:
                await other.send(topic, b"after", partition=0)
                (record,) = await consumer.poll(timeout=20)
                assert record.value == b"after"
            with pytest.raises(TransactionAborted, match="1 s"):
                await transaction.commit()
        async with producer.transaction():
            await write(producer, topic, [b"a"])
    assert await read(client, topic) == [b"a", b"after"]


async def test_administrators_see_who_holds_up_readers_and_end_it(
    client: Client, topic: str, name: str
) -> None:
    async with client.producer(transactional_id=name) as producer, producer.transaction() as transaction:
        await write(producer, topic, [b"x", b"y"])
        await producer.flush()
        found = {each.transactional_id: each for each in await client.admin.list_transactions()}[name]
        assert found.state == "open"
        assert [(place.partition, place.offset) for place in found.partitions] == [(0, 0), (1, 0)]
        await client.admin.abort_transaction(name)
        async with asyncio.timeout(20):
            while any(each.state == "open" for each in await client.admin.list_transactions()):
                await asyncio.sleep(0.05)
        with pytest.raises(TransactionAborted, match="administrator"):
            await transaction.commit()
    with pytest.raises(InvalidRequest):
        await client.admin.abort_transaction("nobody")


class Copy:
    """A copier in a process of its own, and the numbers that it is given to copy."""

    def __init__(self, cluster: LocalCluster, client: Client, target: str, name: str) -> None:
        self.source = f"{target}-source"
        self.written = 0
        self.kills = 0
        self._client = client
        self._target = target
        self._command = [sys.executable, "-m", copier.__name__, cluster.bootstrap, self.source, target, name]
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        self._process = await asyncio.create_subprocess_exec(*self._command, cwd=Path(__file__).parents[3])

    async def kill(self) -> None:
        """With SIGKILL."""
        if self._process is not None and self._process.returncode is None:
            self._process.kill()
            await self._process.wait()
            self.kills += 1

    async def goes_on(self) -> None:
        """Wait until it has copied another portion. There is more for it to copy when this returns."""
        wanted = len(await read(self._client, self._target)) + PORTION
        await self._give(wanted + PORTION)
        await self._give(await self.reaches(wanted) + PORTION)

    async def _give(self, count: int) -> None:
        async with self._client.producer() as producer:
            await write(producer, self.source, [b"%d" % number for number in range(self.written, count)])
        self.written = max(self.written, count)

    async def reaches(self, count: int) -> int:
        """How many records are copied, once they are so many. It may take any time while they become more."""
        before, moved_at = 0, awake()
        while (copied := len(await read(self._client, self._target))) < count:
            if copied > before:
                before, moved_at = copied, awake()
            assert self._process is not None
            assert self._process.returncode is None, "the copier has ended by itself"
            assert awake() - moved_at < STANDSTILL_SECONDS, f"the copy stands still at {copied} of {count}"
            await asyncio.sleep(0.05)
        return copied


@pytest.mark.timeout(600)  # it notices by itself when nothing moves
async def test_a_copy_counts_everything_once_while_brokers_die(
    three: LocalCluster, client: Client, topic: str, name: str
) -> None:
    """Rule 23: offsets and records of a transaction count together. Each broker is killed once, so every
    coordinator, leader and controller is, and the copier as often: each time while records are being copied.
    `pytest -s` shows the counts.
    """
    copy, victims = Copy(three, client, topic, name), range(3)
    await client.admin.create_topic(copy.source, partitions=3)
    try:
        await copy.start()
        for victim in victims:
            await copy.goes_on()
            three.kill(victim)
            await copy.goes_on()  # the others go on without it
            await copy.kill()
            await copy.start()
            await three.aio.restart(victim)
            await healed(client, elect=False)
        await copy.reaches(copy.written)
        async with asyncio.timeout(
            STANDSTILL_SECONDS
        ):  # the group may hear of the last commit after the readers
            while any(each.lag_records for each in (await client.admin.describe_group(name)).offsets):
                await asyncio.sleep(0.05)
        kills = copy.kills
    finally:
        await copy.kill()
    copied = await read(client, topic)
    print(f"{len(copied)} of {copy.written} records, {len(victims)} kills of brokers, {kills} of the copier")
    assert copied == sorted([b"%d" % number for number in range(copy.written)], key=str)
    assert kills == len(victims)
    await client.admin.delete_topic(copy.source)


@pytest.mark.gate
async def test_a_transaction_outlives_its_coordinator_and_its_leaders(
    three: LocalCluster, client: Client, topic: str, name: str
) -> None:
    """Rule 20: whoever of them dies in the middle, it is committed once and whole."""
    async with client.producer(transactional_id=name) as producer:
        for victim in (await controller_of(client), 1 + await controller_of(client) % 3):
            async with producer.transaction():
                await write(producer, topic, [b"%d-%d" % (victim, number) for number in range(6)])
                await producer.flush()
                assert await led_by(client, topic, victim) in PARTITIONS
                three.kill(victim - 1)
                await write(producer, topic, [b"%d-%d" % (victim, number) for number in range(6, 9)])
            assert len(await read(client, topic)) % 9 == 0
            await three.aio.restart(victim - 1)
            await healed(client)
    assert len(await read(client, topic)) == 18


async def test_messages_of_a_queue_are_done_with_what_was_made_of_them(
    client: Client, topic: str, name: str
) -> None:
    """Rule 23: if the handler fails, the message comes again, and nothing of it is there."""
    jobs = f"{topic}-jobs"
    await client.admin.create_topic(jobs, partitions=3)
    async with client.producer() as producer:
        await write(producer, jobs, [b"%d" % number for number in range(20)])
    failed: set[str] = set()
    async with (
        client.producer(transactional_id=name) as producer,
        client.worker(jobs, group=name, retries=[0.0], stop="end") as worker,
    ):

        async def handle(message: Message[bytes | None, bytes | None]) -> None:
            async with producer.transaction() as transaction:
                await producer.enqueue(topic, message.value, partition=message.partition)
                transaction.ack(message)
                if message.id not in failed:
                    failed.add(message.id)
                    raise ZeroDivisionError

        async with asyncio.timeout(60):
            await worker.run(handle)
            while len(await read(client, topic)) < 20:  # what waited for its next attempt
                async with client.worker(jobs, group=name, retries=[0.0]) as other:
                    for message in await other.poll(timeout=2.0):
                        await handle(message)
    assert await read(client, topic) == sorted([b"%d" % number for number in range(20)], key=str)
    described = await client.admin.describe_queue(jobs, name)
    assert (described.ready, described.leased, described.waiting) == (0, 0, 0)
    await client.admin.delete_topic(jobs)
