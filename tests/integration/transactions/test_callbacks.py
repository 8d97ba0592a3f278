"""`on_assign`, `on_revoke` and `on_lost`."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress

import pytest

import millpond.sync
from millpond import TopicPartition
from millpond.errors import InvalidConfig, UnknownTopic
from tests.integration.transactions.conftest import committed, fill, take


async def test_on_assign_comes_before_the_first_record_until_it_has_returned(client, names) -> None:
    await fill(client, names.source, 5)
    calls = []

    async def on_assign(partitions) -> None:
        calls.append(partitions)
        if len(calls) == 1:
            raise ConnectionError
        await consumer.seek(*partitions[0], offset=3)

    async with client.consumer(names.source, group=names.name, on_assign=on_assign) as consumer:
        with pytest.raises(ConnectionError):
            await anext(consumer)
        assert (await anext(consumer)).offset == 3
    assert calls == [[TopicPartition(names.source, 0)]] * 2
    with pytest.raises(InvalidConfig, match="group"):
        client.consumer(names.source, on_assign=on_assign)


@pytest.mark.parametrize("fails", [False, True])
async def test_on_revoke_is_called_at_close_and_commits_only_what_is_finished(client, names, fails) -> None:
    await fill(client, names.source, 5)
    revoked = []

    async def on_revoke(partitions) -> None:
        revoked.append(partitions)
        await consumer.commit()

    consumer = client.consumer(names.source, group=names.name, commit="manual", on_revoke=on_revoke)
    with suppress(ConnectionError):
        async with consumer:
            for _ in range(3):
                await anext(consumer)
            if fails:
                raise ConnectionError
    await consumer.close()
    assert revoked == [[TopicPartition(names.source, 0)]]
    assert await committed(client, names.name) == 2


async def test_on_lost_hears_of_partitions_that_go_without_on_revoke(client, names) -> None:
    await fill(client, names.source, 1)
    lost, revoked = [], []
    async with client.consumer(
        names.source, group=names.name, on_lost=lost.append, on_revoke=revoked.append
    ) as consumer:
        await take(consumer, 1)
        await client.admin.delete_topic(names.source)
        while not lost:
            with suppress(UnknownTopic):
                await consumer.poll(timeout=0.05)
            await asyncio.sleep(0.01)
    assert (lost, revoked) == ([[TopicPartition(names.source, 0)]], [])


async def test_a_synchronous_consumer_calls_on_assign_in_its_own_thread(
    millpond_cluster, client, names
) -> None:
    await fill(client, names.source, 5)

    def program() -> None:
        threads = []

        def on_assign(partitions) -> None:
            threads.append(threading.current_thread())
            consumer.seek(*partitions[0], offset=3)

        with (
            millpond.sync.connect(millpond_cluster.bootstrap) as sync,
            sync.consumer(names.source, group=names.name, on_assign=on_assign) as consumer,
        ):
            assert next(consumer).offset == 3
        assert threads == [threading.current_thread()]

    await asyncio.to_thread(program)
