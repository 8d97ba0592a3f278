"""Whole simulated brokers that judge long backlogs by a queue's filter (rule Q21)."""

import asyncio

from millpond.wire.filters import Filter, parse_filter
from millpond_broker.queues.filter_reader import WORK_MAX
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
