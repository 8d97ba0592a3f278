"""No request ends the gateway, fills its memory, or keeps it from serving others."""

from __future__ import annotations

import asyncio
import gzip
import json
import random
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import lz4.frame
import pytest
import zstandard
from kio.schema.errors import ErrorCode

import millpond
from millpond.gateways import (
    Codec,
    Headers,
    batch_writer,
    decode_batch,
    decode_batch_parts,
    encode_batch,
    find_topic,
)
from millpond_gateway.kafka.large import ITEMS_MAX
from millpond_gateway.kafka.protocol.batch_limits import LARGEST
from millpond_gateway.kafka.protocol.compression import BLOCKS_MAX, GZIP, LZ4, ZSTD
from millpond_gateway.kafka.protocol.messages import header_of, types_of
from millpond_gateway.kafka.protocol.records import HEADER, LENGTH_END, Header
from tests.integration.kafka.raw import RawClient, part
from tests.integration.kafka.raw_records import METADATA, OK, read, write
from tests.integration.kafka.samples import NOW_MS, frame_of, record, request_classes, sample, sealed, varint
from tests.support.gateway import running
from tests.support.waiting import block_until

CHART_MIB = 512
"""The memory that the Helm chart gives a gateway."""
UNKNOWN_TAG = b"\x01\x63\x02xy"


def decoded(frame: bytes):
    header = header_of(frame)
    return types_of(header.key, header.version).read(frame, header.end, ITEMS_MAX)[0]


@pytest.mark.proofs
def test_every_request_is_read_as_it_was_written():
    chance = random.Random(1)
    for key, version, kind in request_classes():
        request = sample(kind, chance, lambda _: chance.randrange(3))
        assert decoded(frame_of(key, version, request)) == request


def test_unknown_tagged_fields_are_skipped_in_the_header_the_request_and_its_parts():
    header = struct.pack(">hhih", METADATA, 9, 1, -1)
    plain, tagged = (
        header + tags + b"\x02\x02t" + tags + b"\x01\0\0" + tags for tags in (b"\0", UNKNOWN_TAG)
    )
    assert decoded(tagged) == decoded(plain)
    assert decoded(tagged).topics[0].name == "t"


@pytest.mark.proofs
def test_damaged_requests_and_batches_are_refused_without_a_crash():
    command = (sys.executable, "-m", "tests.integration.kafka.fuzz", "1", "10000")
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout)
    assert len(seen) == 4
    assert min(seen.values()) > 100


@pytest.mark.parametrize(("codec", "pack"), [(GZIP, gzip.compress), (LZ4, lz4.frame.compress)])
def test_a_batch_may_be_compressed_in_several_pieces(gateways, topic, codec, pack):
    large = random.Random(1).randbytes(100_000)
    with RawClient(gateways[0]) as client:
        pieces = pack(record(0, large)) + pack(record(1, b"second"))
        assert write(client, topic, sealed(pieces, 2, codec)).error_code is OK
        assert read(client, topic, 0).high_watermark == 2
        too_many = pack(record(0, b"a")) + pack(b"") * BLOCKS_MAX
        assert write(client, topic, sealed(too_many, 1, codec)).error_code is ErrorCode.message_too_large


def test_a_record_without_a_time_gets_the_time_of_its_arrival(gateways, topic, sync_client):
    rest = b"\0" + varint(-1 - NOW_MS) + b"\0\x01\x01\0"
    with RawClient(gateways[0]) as raw:
        assert write(raw, topic, sealed(varint(len(rest)) + rest, 1)).error_code is OK
    with sync_client.consumer(topic) as consumer:
        assert next(iter(consumer)).timestamp > NOW_MS


def peak_mib(gateway) -> int:
    status = Path(f"/proc/{gateway.process.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) >> 10


def packed(count: int, value: bytes, headers: int) -> bytes:
    body = record(0, value, headers) * count
    return sealed(zstandard.compress(body, 1), count, ZSTD)


@pytest.mark.proofs
def test_the_largest_requests_of_several_clients_stay_within_the_memory_of_the_chart(kafka_cluster, topic):
    too_large = ErrorCode.message_too_large
    with_header, without = record(0, bytes(115), 1, b"\x04ab\x04cd"), record(0, bytes(115))
    body = with_header * LARGEST.headers + without * (LARGEST.records - LARGEST.headers)
    fullest = sealed(zstandard.compress(body, 1), LARGEST.records, ZSTD)
    batches = [
        (packed(1, b"x", 3_000_000), too_large),
        (packed(60, bytes(10**6), 0), too_large),
        (packed(LARGEST.records + 1, b"", 0), too_large),
        *[(fullest, OK)] * 2,
        *[(sealed(record(0, bytes(15 << 20)), 1), too_large)] * 8,
    ]
    names = tuple(part(METADATA, 4, "MetadataRequestTopic", name=topic) for _ in range(ITEMS_MAX + 1))
    with (
        running(kafka_cluster.bootstrap, "--kafka", "127.0.0.1:0") as gateway,
        ThreadPoolExecutor(20) as pool,
    ):

        def produce(batch: bytes) -> ErrorCode:
            with RawClient(gateway.ready["kafka"]) as client:
                return write(client, topic, batch).error_code

        def describe(count: int) -> list[str]:
            with RawClient(gateway.ready["kafka"]) as client:
                return [
                    each.name for each in client.ask(METADATA, 4, "Metadata", topics=names[:count]).topics
                ]

        codes = pool.map(produce, [batch for batch, _ in batches])
        assert list(pool.map(describe, [ITEMS_MAX] * 3)) == [[topic]] * 3
        assert list(codes) == [code for _, code in batches]
        with pytest.raises(AssertionError, match="the connection has ended"):
            describe(ITEMS_MAX + 1)
        assert describe(1) == [topic]
        assert peak_mib(gateway) < CHART_MIB


@pytest.mark.proofs
def test_several_readers_of_the_largest_batches_stay_within_the_memory_of_the_chart(kafka_cluster, topic):
    headers = Headers.from_items((("ab", b"cd"),) * 1000)
    batches = [
        encode_batch([b""] * 2500, NOW_MS, headers=[headers] * 2500, codec=Codec.ZSTD),
        encode_batch([bytes(1 << 20)] * 60, NOW_MS, codec=Codec.ZSTD),
        *[encode_batch([b""] * (1 << 20), NOW_MS, codec=Codec.LZ4)] * 3,
    ]

    async def store() -> list[int]:
        async with millpond.connect(kafka_cluster.bootstrap) as client:
            writer, view = batch_writer(client), await find_topic(client, topic, 10)
            return [(await writer.write(view, 0, bytes(each.data), "all")).offset for each in batches]

    offsets = asyncio.run(store())
    with (
        running(kafka_cluster.bootstrap, "--kafka", "127.0.0.1:0") as gateway,
        ThreadPoolExecutor(8) as pool,
    ):

        def fetch(offset: int) -> list[int]:
            with RawClient(gateway.ready["kafka"]) as client:
                data, counts = block_until(lambda: read(client, topic, offset).records), []
            while data:
                header = Header._make(HEADER.unpack_from(data))
                counts.append(header.record_count)
                data = data[LENGTH_END + header.batch_length :]
            return counts

        first, *large, many = pool.map(fetch, [offsets[0], *[offsets[1]] * 6, offsets[2]])
        assert first[0] == 2500
        assert large == [[60]] * 6
        assert many in ([1 << 20], [1 << 20] * 2)
        assert peak_mib(gateway) < CHART_MIB


def test_a_batch_has_the_same_records_whether_it_is_decoded_whole_or_in_parts():
    chance, count = random.Random(1), 30_000
    values, keys = ([chance.choice((None, b"", chance.randbytes(500))) for _ in range(count)] for _ in "vk")
    headers = [Headers.from_items((("n", b"%d" % index),) * chance.randrange(4)) for index in range(count)]
    times = [chance.randrange(NOW_MS) for _ in range(count)]
    for batch in (encode_batch(values, times, keys=keys, headers=headers), encode_batch(values, NOW_MS)):
        parts = [each.records("t", 0) for each in decode_batch_parts(batch)]
        assert len(parts) > 1
        assert [record for each in parts for record in each] == decode_batch(batch).records("t", 0)


def test_a_fetch_tells_the_ends_of_all_partitions_although_one_fills_what_is_read_ahead(
    gateways, sync_client, name
):
    sync_client.admin.create_topic(name, partitions=3)
    with sync_client.producer() as producer:
        for number in range(3):
            for _ in range(12):
                producer.send(name, random.Random(1).randbytes(500_000), partition=number)
    wanted = tuple(
        part(1, 4, "FetchPartition", partition=number, fetch_offset=0, partition_max_bytes=1 << 20)
        for number in range(3)
    )
    topics = (part(1, 4, "FetchTopic", topic=name, partitions=wanted),)
    limits = {"max_wait": timedelta(seconds=5), "min_bytes": 1, "max_bytes": 1 << 20}
    with RawClient(gateways[0]) as raw:
        named = (part(METADATA, 1, "MetadataRequestTopic", name=name),)
        block_until(lambda: raw.ask(METADATA, 1, "Metadata", topics=named).topics[0].error_code is OK)
        answer = raw.ask(1, 4, "Fetch", replica_id=-1, isolation_level=1, topics=topics, **limits)
    ends = [(each.error_code, each.last_stable_offset) for each in answer.responses[0].partitions]
    assert ends == [(OK, 12)] * 3
