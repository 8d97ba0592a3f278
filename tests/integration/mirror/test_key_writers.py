"""A promoted standby and a restored topic admit the same kinds of writers as their original (rule 84)."""

from __future__ import annotations

import pytest

from millpond import Client, mirror
from millpond.backup import back_up, opened, restore
from millpond.errors import InvalidRecord
from millpond.gateways import batch_writer, encode_batch, find_topic

KEY = b"key"


async def write_as_sdk(client: Client) -> None:
    async with client.producer() as producer:
        await producer.send("t", b"x", key=KEY)


async def write_as_kafka(client: Client) -> None:
    topic = await find_topic(client, "t")
    batch = bytes(encode_batch([b"x"], 0, keys=[KEY]).data)
    writer = batch_writer(client)
    try:
        await writer.write(topic, 1 - topic.partition_for(KEY), batch, "all", keys=[KEY])
    finally:
        await writer.close()


async def promote(pair, _directory) -> None:
    await pair.mirror_once()
    await mirror.promote(pair.standby)


async def back_up_and_restore(pair, directory) -> None:
    async with opened(str(directory / "backup"), is_new=True) as store:
        await back_up(pair.source, store)
        await restore(pair.standby, store)


@pytest.mark.parametrize("copy", [promote, back_up_and_restore])
@pytest.mark.parametrize(
    ("first", "second"), [(write_as_sdk, write_as_kafka), (write_as_kafka, write_as_sdk)]
)
async def test_a_rejected_writer_cannot_take_over_a_copy(pair, tmp_path, copy, first, second):
    await pair.source.admin.create_topic("t", partitions=2)
    if copy is promote:  # the standby has the topic before its first key
        await pair.mirror_once()
    await first(pair.source)
    await copy(pair, tmp_path)
    with pytest.raises(InvalidRecord):
        await second(pair.standby)
    await first(pair.standby)
