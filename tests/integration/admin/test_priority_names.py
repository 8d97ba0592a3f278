"""A topic's name includes its priorities, in every call and count."""

from __future__ import annotations

import pytest

from millpond import Client, TopicPartition


@pytest.fixture
async def mixed(client: Client, millpond_topic: str) -> tuple[str, str]:
    """The names of a topic with one message, and of its priority topic with two."""
    await client.admin.create_topic(millpond_topic, partitions=1)
    async with client.producer() as producer:
        await producer.send(millpond_topic, b"newsletter")
        for value in (b"code", b"reset"):
            await producer.send(millpond_topic, value, priority="high")
    return millpond_topic, f"{millpond_topic}.high"


async def test_offsets_and_descriptions_include_priorities(client: Client, mixed: tuple[str, str]) -> None:
    topic, high = mixed
    ends = await client.admin.list_offsets(topic, at="end")
    assert ends == {TopicPartition(topic, 0): 1, TopicPartition(high, 0): 2}
    assert await client.admin.list_offsets(topic, at="end", partitions=[0]) == {TopicPartition(topic, 0): 1}
    described = await client.admin.describe_topic(topic)
    assert [each.high_watermark for each in described.priority_partitions[high]] == [2]
    assert described.as_dict()["priority_partitions"][high][0]["high_watermark"] == 2


@pytest.mark.parametrize(
    ("options", "start_of_high"),
    [({"before": "end"}, 2), ({"before": 1}, 0), ({"before": "end", "partition": 0}, 0)],
)
async def test_a_trim_covers_priorities_unless_it_names_an_offset_or_a_partition(
    client: Client, mixed: tuple[str, str], options: dict, start_of_high: int
) -> None:
    topic, high = mixed
    assert await client.admin.trim_topic(topic, **options) == {0: 1}
    assert (await client.admin.list_offsets(topic))[TopicPartition(high, 0)] == start_of_high
