"""Writes, cleans and reads a compacted replica."""

from __future__ import annotations

from millpond.wire.records.batch import decode_batch, encode_batch
from millpond_broker.core.replication.leader import Acks
from millpond_broker.replication.cleaner import PassResult
from tests.support.fakes.brokers import Brokers, Node


def put(cluster: Brokers, key: bytes | None, value: bytes | None) -> None:
    """Write a record."""
    data = encode_batch([value], 1000, keys=None if key is None else [key]).data
    cluster.leader().partition().produce(bytes(data), Acks.ALL, None)


def table(node: Node) -> dict[bytes | None, bytes | None]:
    """What a reader of this replica's log makes of it."""
    log, found = node.log(), dict[bytes | None, bytes | None]()
    position = log.log_start
    while stored := log.read(position, 1 << 20, log.log_end):
        for item in stored:
            decoded = decode_batch(item.batch)
            found.update(zip(decoded.keys or (), decoded.values, strict=False))
        position = stored[-1].batch.header.next_offset
    return {key: value for key, value in found.items() if value is not None}


async def clean(node: Node) -> PassResult:
    """Have its log cleaned whatever is in it."""
    result = await node.partitions.cleaner.clean(node.partition(), is_forced=True)
    assert result is not None
    return result
