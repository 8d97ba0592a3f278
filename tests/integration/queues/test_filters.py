"""One topic feeds several queues by their filters, on a real broker (rule Q21)."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from millpond.errors import InvalidConfig, OperationTimeout, PartialDelivery, QueueFull, UnknownGroup
from millpond.testing import LocalCluster
from tests.support.waiting import until

WAIT_SECONDS = 60


async def send(client, topic, kinds, **options):
    async with client.producer(**options) as producer:
        await producer.send_many(
            topic,
            [b"%d" % at for at in range(len(kinds))],
            keys=[b"k%d" % (at % 5) for at in range(len(kinds))],
            headers=[{"type": kind} for kind in kinds],
        )


async def final_counts(admin, topic, group):
    """Describe a queue once its filter has judged the whole backlog."""

    async def described():
        found = await admin.describe_queue(topic, group)
        return None if found.unjudged else found

    return await until(described)


async def work(client, topic, group, **options):
    done = []

    async def handle(message):
        done.append(int(message.value))

    async with asyncio.timeout(WAIT_SECONDS):
        async with client.worker(topic, group=group, stop="end", concurrency=20, **options) as worker:
            await worker.run(handle)
    return sorted(done)


@pytest.mark.parametrize("options", [{}, {"order": "key"}, {"order": "strict"}, {"fair": "key"}], ids=str)
async def test_each_queue_gets_and_counts_only_its_matches(client, millpond_topic, options):
    topic, admin = millpond_topic, client.admin
    await admin.create_topic(topic, partitions=2)
    kinds = [(b"order", b"refund", b"ping")[at % 3] for at in range(3000)]
    await send(client, topic, kinds, compression="zstd")
    for name, text, wanted in (
        ("orders", "header:type = order", [*range(0, 3000, 3)]),
        (
            "some",
            "header:type starts with re and key in (k1, k2)",
            [n for n in range(3000) if n % 15 in (1, 7)],
        ),
        ("none", "header:absent exists", []),
    ):
        group = f"{topic}-{name}"
        assert (await admin.alter_queue(topic, group, filter=text)).settings.filter == text
        assert (await final_counts(admin, topic, group)).ready == len(wanted)
        assert await work(client, topic, group, **options) == wanted
        found = await final_counts(admin, topic, group)
        assert (found.ready, found.leased, found.dead, found.expired) == (0, 0, 0, 0)


async def test_only_matches_fill_a_queue_and_are_peeked_and_purged(client, millpond_topic):
    topic, group, admin = millpond_topic, f"{millpond_topic}-g", client.admin
    await admin.create_topic(topic, partitions=1)
    await admin.alter_queue(topic, group, filter="header:type = order", depth=3)
    await admin.describe_queue(topic, group)
    await send(client, topic, [b"ping"] * 50 + [b"order", b"ping"] * 3)
    assert [each.record.value for each in await admin.peek(topic, group)] == [b"50", b"52", b"54"]
    await send(client, topic, [b"ping"] * 50)
    async with client.producer() as producer:
        with pytest.raises(QueueFull):
            await producer.send(topic, b"", headers={"type": b"order"})
    assert await admin.purge(topic, group) == 3


async def test_a_changed_filter_holds_for_the_next_message(client, millpond_topic):
    topic, group, admin = millpond_topic, f"{millpond_topic}-g", client.admin
    await admin.create_topic(topic, partitions=1)
    await admin.alter_queue(topic, group, filter="header:type = a")
    async with client.worker(topic, group=group) as worker:
        for text, wanted in ("header:type = a", b"0"), ("header:type = b", b"1"), (None, b"0"):
            await admin.alter_queue(topic, group, filter=text)
            await send(client, topic, [b"a", b"b"])
            (message,) = await worker.poll(max_messages=1, timeout=WAIT_SECONDS)
            assert message.value == wanted
            await message.ack()
            await final_counts(admin, topic, group)
    with pytest.raises(InvalidConfig, match="in place of key or header:NAME"):
        await admin.alter_queue(topic, group, filter="type = a")


async def test_transactions_and_redrives_go_with_a_filter(client, millpond_topic):
    topic, group, admin = millpond_topic, f"{millpond_topic}-g", client.admin
    await admin.create_topic(topic, partitions=1)
    await admin.alter_queue(topic, group, filter="key = yes")
    async with client.producer(transactional_id=topic) as producer:
        with pytest.raises(ZeroDivisionError):  # noqa: PT012 - the block is the transaction
            async with producer.transaction():
                await producer.send(topic, b"0", key=b"yes")
                raise ZeroDivisionError
        async with producer.transaction():
            await producer.send_many(topic, [b"1", b"2"], keys=[b"no", b"yes"])
    assert (await final_counts(admin, topic, group)).ready == 1
    async with client.worker(topic, group=group) as worker:
        (message,) = await worker.poll(timeout=WAIT_SECONDS)
        await message.reject("no")
    await admin.alter_queue(topic, group, filter="key = other")
    async with asyncio.timeout(WAIT_SECONDS):
        while not await admin.redrive(topic, group):
            await asyncio.sleep(0.05)
    assert await work(client, topic, group) == [2]


async def test_a_queue_that_is_deleted_while_it_is_watched_stays_deleted(client, millpond_topic):
    topic, admin = millpond_topic, client.admin
    await admin.create_topic(topic, partitions=4)
    await send(client, topic, [b"a", b"b"] * 10)
    groups = [f"{topic}-{number}" for number in range(8)]

    async def watch(group):
        with suppress(UnknownGroup):
            for _ in range(5):
                await admin.describe_queue(topic, group)

    for group in groups:
        await admin.alter_queue(topic, group, filter="header:type = a", depth=1000)
        await asyncio.gather(watch(group), admin.delete_queue(topic, group), send(client, topic, [b"c"] * 9))
    assert await admin.list_queues(topic) == []
    await admin.alter_queue(topic, groups[-1], filter="header:type = b")
    assert await work(client, topic, groups[-1]) == [*range(1, 20, 2)]


async def test_a_batch_that_is_too_large_to_judge_fills_no_queue_that_it_is_not_for(client, millpond_topic):
    topic, group, admin = millpond_topic, f"{millpond_topic}-g", client.admin
    await admin.create_topic(topic, partitions=1)
    await admin.alter_queue(topic, group, filter="header:type matches order" + ".#" * 31, depth=3)
    await admin.describe_queue(topic, group)
    await send(client, topic, [b"ping"] * 2000 + [b"order"] * 4)
    assert len(await admin.peek(topic, group)) == 4
    with pytest.raises(PartialDelivery):
        await send(client, topic, [b"ping"] * 2000 + [b"order"])


async def test_a_change_is_not_confirmed_while_a_broker_may_lead_with_the_old_filter(
    client, millpond_topic, monkeypatch
):
    async def stays_behind(*_):
        return False

    await client.admin.create_topic(millpond_topic, partitions=1)
    with monkeypatch.context() as patch:
        patch.setattr("millpond._transport.admin.metadata._wait_for_broker_version", stays_behind)
        with pytest.raises(OperationTimeout):
            await client.admin.alter_queue(millpond_topic, "orders", filter="key = a", timeout=1)
    assert (await client.admin.alter_queue(millpond_topic, "orders", filter="key = a")).settings.filter


async def test_an_open_transaction_holds_back_no_earlier_message_at_a_new_leader():
    async with LocalCluster() as cluster, cluster.client() as client:
        await client.admin.create_topic("jobs", partitions=1)
        await client.admin.alter_queue("jobs", "g", filter="header:type = a")
        await send(client, "jobs", [b"a", b"b"])
        async with client.worker("jobs", group="g") as worker:
            assert await worker.poll(timeout=WAIT_SECONDS)
        async with client.producer(transactional_id="slow") as producer, producer.transaction():
            await producer.send_many("jobs", [b"2", b"3"], headers=[{"type": b"b"}, {"type": b"a"}])
            await cluster.aio.stop(0)
            await cluster.aio.restart(0)
            async with client.worker("jobs", group="g") as worker:
                (message,) = await worker.poll(timeout=WAIT_SECONDS / 3)
                assert message.value == b"0"
                await message.ack()
        assert await work(client, "jobs", "g") == [3]
