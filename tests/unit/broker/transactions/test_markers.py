"""Markers that other brokers send."""

import asyncio
from types import SimpleNamespace

from millpond_broker.core.transactions.log import Transaction
from millpond_broker.transactions.markers import Marker, Markers


async def test_a_starting_broker_leaves_the_marker_of_a_queue_to_be_sent_again():
    ended = asyncio.Queue()
    markers = Markers(None, None, None, broker_id=1, end_messages=ended.put)
    marker = Marker(bytes(16), 0, Transaction(16, 0), is_committed=True, group="workers")
    assert await markers.mark([marker]) == [False]
    assert ended.empty()
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(markers.run())
        await asyncio.sleep(0)
        assert await markers.mark([marker]) == [True]
        running.cancel()
    assert ended.get_nowait() == marker


async def test_a_stopped_broker_leaves_markers_to_be_sent_again():
    """A peer's request can still be in progress when the broker cancels its features."""
    topic = SimpleNamespace(partitions=[SimpleNamespace(leader=2)])
    metadata = SimpleNamespace(image=SimpleNamespace(topics={bytes(16): topic}))
    markers = Markers(metadata, None, None, broker_id=1, end_messages=asyncio.Queue().put)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(markers.run())
        await asyncio.sleep(0)
        running.cancel()
    marker = Marker(bytes(16), 0, Transaction(16, 0), is_committed=True, group="workers")
    assert await markers.write([marker], metadata_version=0) == [marker]
    assert await markers.mark([marker]) == [False]
