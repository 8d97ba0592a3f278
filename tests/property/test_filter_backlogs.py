"""Whole simulated brokers that judge long backlogs by a queue's filter (rule Q21)."""

import asyncio

import pytest

from millpond.errors import BrokerNotReady, OperationTimeout
from millpond.wire.filters import Filter, parse_filter
from millpond_broker.queues import dispatchers
from millpond_broker.queues.filter_reader import WORK_MAX, FilterTurns
from tests.sim.cluster.script import play, within

COSTLY = "key matches order" + ".#" * 31
PARTITIONS, RECORDS = 12, 600


def test_backlogs_in_many_partitions_hold_up_neither_the_loop_nor_a_short_one(monkeypatch):
    accepts, rounds, judged = Filter.accepts, [0], []

    def counting(self, keys, headers):
        rounds[-1] += len(keys) * self.cost
        judged.extend(keys)
        return accepts(self, keys, headers)

    async def story(world, client):
        await client.admin.create_topic("events", partitions=PARTITIONS + 1)
        async with client.producer() as producer:
            for number in range(PARTITIONS):
                await producer.send_many("events", [b""] * RECORDS, keys=[b"a"] * RECORDS, partition=number)
            await producer.send_many("events", [b""] * 200, keys=[b"order"] * 200, partition=PARTITIONS)
        world.on_round.append(lambda: rounds.append(0))
        await client.admin.alter_queue("events", "g", filter=COSTLY)
        async with client.worker("events", group="g") as worker, asyncio.timeout(60):
            assert await worker.poll()
            await within(60, lambda: len(judged) == PARTITIONS * RECORDS + 200)

    monkeypatch.setattr(Filter, "accepts", counting)
    play(story, brokers=1, voters=1)
    assert max(rounds) <= 2 * WORK_MAX < RECORDS * parse_filter(COSTLY).cost
    assert judged[: len(judged) // 4].count(b"order") == 200


async def fill_a_slow_disk(world, client, partitions):
    """Give each partition a backlog that takes seconds to read, and whose last record matches."""
    # On the slow disk, creating the coordinators' logs would take most of the second that a count waits.
    await client.admin.create_topic("first", partitions=1)
    async with client.worker("first", group="first"):
        await asyncio.sleep(1)
    await client.admin.delete_topic("first")
    await client.admin.create_topic("events", partitions=partitions)
    async with client.producer(compression="none") as producer:
        for number in range(partitions):
            for _ in range(50):
                await producer.send_many("events", [bytes(200)] * 50, partition=number)
            await producer.send("events", b"last", key=b"order", partition=number)
    await asyncio.sleep(5)
    host = world.hosts[1]
    host.disk.is_cold, host.speed.least, host.speed.most = True, 0.1, 0.1
    await client.admin.alter_queue("events", "g", filter="key = order")


def test_a_listing_does_not_end_where_the_filter_has_got_to():
    async def story(world, client):
        await fill_a_slow_disk(world, client, 4)
        peeked, to_purge = await asyncio.gather(
            client.admin.peek("events", "g"), client.admin.purge("events", "g", state="ready", dry_run=True)
        )
        assert ([each.record.value for each in peeked], to_purge) == ([b"last"] * 4, 4)

    play(story, brokers=1, voters=1)


def test_a_count_says_that_it_is_not_final_until_the_filter_has_read_the_backlog():
    async def story(world, client):
        await fill_a_slow_disk(world, client, 4)
        counted, overview = await asyncio.gather(
            client.admin.describe_queue("events", "g"), client.admin.measure()
        )
        for each in counted, overview.queues[0]:
            assert each.ready > 4 >= each.ready - each.unjudged
        async with asyncio.timeout(60):
            while counted.unjudged:
                counted = await client.admin.describe_queue("events", "g")
        assert counted.ready == 4

    play(story, brokers=1, voters=1)


def test_messages_that_wait_behind_a_strict_order_are_unjudged_too(monkeypatch):
    async def story(world, client):
        await client.admin.create_topic("events", partitions=1)
        await client.admin.alter_queue("events", "g", filter="key = order", order="strict", depth=50)
        async with client.producer() as producer, client.worker("events", group="g", retries=[600]) as worker:
            await producer.send("events", b"", key=b"order")
            (message,) = await worker.poll()
            await message.nack()
            monkeypatch.setattr(FilterTurns, "ask", lambda *_, **__: None)  # the filter stays behind
            await producer.send_many("events", [b""] * 400, keys=[b"other"] * 400)
            (counted,) = (await client.admin.measure()).queues
        assert (counted.ready, counted.waiting, counted.unjudged) == (0, 401, 400)
        assert not counted.is_at_depth

    play(story, brokers=1, voters=1)


def test_counting_does_not_wait_for_each_long_backlog_in_turn(monkeypatch):
    async def story(world, client):
        await fill_a_slow_disk(world, client, 8)
        began = world.loop.time()
        _, is_complete = await world.hosts[1].broker.queues().census.count(world.image, lambda *_: True)
        assert is_complete
        assert world.loop.time() - began < 8 * dispatchers.VERDICTS_SECONDS

    monkeypatch.setattr(dispatchers, "AWAITED_RECORDS_MAX", 10_000)
    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("dry_run", [False, True])
def test_a_whole_purge_counts_only_matches(dry_run):
    async def story(world, client):
        await fill_a_slow_disk(world, client, 4)
        assert await client.admin.purge("events", "g", dry_run=dry_run) == 4
        assert len(await client.admin.peek("events", "g")) == (4 if dry_run else 0)

    play(story, brokers=1, voters=1)


def test_a_message_is_found_as_the_filter_will_judge_it(monkeypatch):
    async def story(world, client):
        await client.admin.create_topic("events", partitions=1)
        async with client.producer() as producer:
            await producer.send_many("events", [b""] * 200, keys=[b"other", b"order"] * 100)
        await client.admin.alter_queue("events", "g", filter="key = order")
        found = [await client.admin.find_message("events", "g", key=key) for key in (b"other", b"order")]
        assert [each.state for each in found] == ["settled", "ready"]

    monkeypatch.setattr(FilterTurns, "ask", lambda *_, **__: None)  # the filter stays behind
    play(story, brokers=1, voters=1)


def test_a_listing_of_what_waits_behind_a_retry_does_not_end_where_the_filter_has_got_to():
    async def story(world, client):
        await client.admin.create_topic("events", partitions=1)
        await client.admin.alter_queue("events", "g", filter="key = order", order="strict")
        async with client.producer() as producer, client.worker("events", group="g") as worker:
            await producer.send("events", b"first", key=b"order")
            await (await anext(aiter(worker))).nack(600)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(FilterTurns, "ask", lambda *_, **__: None)
                await producer.send_many("events", [b""] * 200, keys=[b"order"] * 200)
                with pytest.raises((BrokerNotReady, OperationTimeout)):
                    await client.admin.peek("events", "g", state="waiting", timeout=3)
            assert len(await client.admin.peek("events", "g", state="waiting")) == 100

    play(story, brokers=1, voters=1)
