"""Sends one record and reads it back with generated gRPC stubs: send_and_read.py HOST:PORT TOPIC VALUE.

docs/internals/formats.md specifies the record batch.
"""

import struct
import sys
import time
from queue import SimpleQueue

import grpc
from millpond.v1.fetch_pb2_grpc import FetchServiceStub
from millpond.v1.metadata_pb2_grpc import MetadataServiceStub
from millpond.v1.produce_pb2_grpc import ProduceServiceStub

from millpond.v1.fetch_pb2 import FetchRequest, FetchStart
from millpond.v1.metadata_pb2 import DescribeRequest
from millpond.v1.produce_pb2 import ACKS_ALL, ProduceBatch, ProduceRequest

HEADER_BYTES = 61
VALUES_ONLY = 0x80  # batch attributes: no compression, keys or headers
TIMEOUT_SECONDS = 10


def crc32c(data: bytes) -> int:
    """The Castagnoli checksum, which differs from `zlib.crc32`."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def encode(value: bytes) -> bytes:
    """Build a batch of one record. The header is big-endian, and the rest little-endian."""
    now_ms = time.time_ns() // 1_000_000
    body = struct.pack("<I", len(value)) + value
    checked = struct.pack(">Hiqq", VALUES_ONLY, 0, now_ms, now_ms)  # attributes, offset delta, timestamps
    checked += struct.pack(">qhii", -1, -1, -1, 1)  # no producer id, epoch or sequence; one record
    checked += struct.pack("<I", len(body)) + body
    rest = struct.pack(">ibI", -1, 3, crc32c(checked)) + checked  # leader epoch, magic, checksum
    return struct.pack(">qi", 0, len(rest)) + rest  # base offset, length


def decode(batch: bytes) -> bytes:
    """Return the value in a batch that `encode` built."""
    _body_bytes, value_bytes = struct.unpack_from("<II", batch, HEADER_BYTES)
    start = HEADER_BYTES + 8
    return batch[start : start + value_bytes]


def find_leader(bootstrap: str, name: str) -> tuple[bytes, str]:
    """Return the topic's id and the address of partition 0's leader."""
    with grpc.insecure_channel(bootstrap) as channel:
        request = DescribeRequest(topics=[name])
        cluster = MetadataServiceStub(channel).Describe(request, timeout=TIMEOUT_SECONDS)
    if not cluster.topics:
        sys.exit(f"topic {name!r} does not exist")
    topic = cluster.topics[0]
    for broker in cluster.brokers:
        if broker.id == topic.partitions[0].leader:
            return topic.topic_id, broker.address
    sys.exit("partition 0 has no leader")


def send(channel: grpc.Channel, topic_id: bytes, value: bytes) -> int:
    """Append a record to partition 0 and return its offset."""
    batch = ProduceBatch(id=1, topic_id=topic_id, partition=0, batch=encode(value))
    request = ProduceRequest(acks=ACKS_ALL, batches=[batch])
    responses = ProduceServiceStub(channel).Produce(iter([request]), timeout=TIMEOUT_SECONDS)
    [result] = [result for response in responses for result in response.results]
    if result.HasField("error"):
        sys.exit(result.error.message)
    return result.base_offset


def read(channel: grpc.Channel, topic_id: bytes, offset: int) -> bytes:
    """Return the value that `send` wrote at this offset."""
    start = FetchStart(handle=1, topic_id=topic_id, partition=0, offset=offset)
    requests = SimpleQueue()  # keeps the stream open until it gets None
    requests.put(FetchRequest(credit_bytes=1, start=[start]))  # any credit admits one batch
    batches = b""
    for response in FetchServiceStub(channel).Fetch(iter(requests.get, None), timeout=TIMEOUT_SECONDS):
        for fetched in response.fetched:
            if fetched.HasField("error"):
                sys.exit(fetched.error.message)
            batches += fetched.batches
        if batches:
            requests.put(None)
    return decode(batches)


if __name__ == "__main__":
    bootstrap, name, value = sys.argv[1:]
    topic_id, leader = find_leader(bootstrap, name)
    with grpc.insecure_channel(leader) as channel:
        offset = send(channel, topic_id, value.encode())
        print(f"offset {offset}: {read(channel, topic_id, offset).decode()}")
