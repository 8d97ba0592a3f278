"""Writes rounds of numbered records for some keys, and reads them back by key."""

from collections import defaultdict

KEYS = [b"key-%d" % number for number in range(24)]


def by_key(records):
    found = defaultdict(list)
    for record in records:
        found[record.key].append(int(record.value))
    return dict(found)


async def read(client, topic="t", **options):
    async with client.consumer(topic, **{"stop": "end"} | options) as consumer:
        return [record async for record in consumer]


async def send_round(producer, number, **options):
    await producer.send_many("t", [b"%d" % number] * len(KEYS), keys=KEYS, **options)
