"""Produce, Fetch and offsets request by request, and what no client would send."""

from __future__ import annotations

import random
import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import timedelta
from typing import Any

import pytest
from aiokafka.record.default_records import DefaultRecordBatch, DefaultRecordBatchBuilder
from kio.schema.errors import ErrorCode

import millpond.sync
from millpond.testing import LocalCluster
from millpond_gateway.kafka.connection import UNANSWERED_MAX
from millpond_gateway.kafka.framing import REQUEST_BYTES_MAX
from millpond_gateway.kafka.handlers.produce import NAMED_RECORDS_MAX
from millpond_gateway.shared.budget import BUDGET_BYTES, TURN_BYTES
from tests.integration.kafka.raw import RawClient, part
from tests.integration.kafka.raw_records import (
    EPOCHS,
    FETCH,
    LIST,
    METADATA,
    NOW_MS,
    OK,
    PRODUCE,
    VERSIONS,
    batch,
    begin_to_read,
    finish_reading,
    read,
    write,
)
from tests.support.waiting import block_until

LONG_MS = 20_000
"""Longer than anything takes here, and shorter than a socket waits."""


@pytest.fixture
def raw(gateways: tuple[str, str]) -> Iterator[RawClient]:
    with RawClient(gateways[0]) as made:
        yield made


def test_a_retry_through_another_gateway_duplicates_nothing(gateways: tuple[str, str], topic: str):
    first, second = batch(b"a", b"b", producer=(77, 0, 0)), batch(b"c", producer=(77, 0, 2))
    with RawClient(gateways[0]) as one, RawClient(gateways[1]) as other:
        assert [write(each, topic, first).base_offset for each in (one, other, one)] == [0, 0, 0]
        assert [write(each, topic, second).base_offset for each in (other, one)] == [2, 2]
        skipping = write(one, topic, batch(b"x", producer=(77, 0, 9)))
        assert skipping.error_code is ErrorCode.out_of_order_sequence_number
        assert write(one, topic, batch(b"d", producer=(77, 1, 0))).base_offset == 3
        fenced = write(other, topic, batch(b"e", producer=(77, 0, 3)))
        assert fenced.error_code is ErrorCode.invalid_producer_epoch
        assert read(other, topic, 0).high_watermark == 4


def test_what_was_sent_without_acknowledgement_is_written_after_its_client_has_left(
    gateways: tuple[str, str], raw: RawClient, topic: str
):
    count = 3 * UNANSWERED_MAX
    data = part(PRODUCE, 9, "PartitionProduceData", index=0, records=batch(b"a"))
    topics = (part(PRODUCE, 9, "TopicProduceData", name=topic, partition_data=(data,)),)
    request = {"transactional_id": None, "acks": 0, "timeout": timedelta(seconds=10), "topic_data": topics}
    with RawClient(gateways[0]) as leaving:
        for _ in range(count):
            leaving.send(PRODUCE, 9, "ProduceRequest", **request)
    block_until(lambda: read(raw, topic, 0).high_watermark == count, "all records are written")


def test_a_producer_is_told_the_time_that_its_records_get(
    kafka_cluster: LocalCluster, raw: RawClient, topic: str, name: str
):
    assert write(raw, topic, batch(b"a")).log_append_time is None
    timed = f"{name}-timed"
    with millpond.sync.connect(kafka_cluster.bootstrap) as admin:
        admin.admin.create_topic(timed, partitions=1, config={"timestamp_type": "append"})
        told = write(raw, timed, batch(b"a")).log_append_time
        with admin.consumer(timed) as consumer:
            assert next(iter(consumer)).timestamp == round(told.timestamp() * 1000)


def test_a_fetch_waits_for_what_comes(gateways: tuple[str, str], topic: str):
    with RawClient(gateways[0]) as reader, RawClient(gateways[1]) as writer:
        found = read(reader, topic, 0, wait_ms=50)
        assert (found.error_code, found.high_watermark, found.records) == (OK, 0, b"")
        begin_to_read(reader, topic, 0, wait_ms=LONG_MS)
        write(writer, topic, batch(b"news"))
        assert b"news" in finish_reading(reader).records


def test_in_a_session_a_client_is_told_only_of_partitions_with_something_new(
    raw: RawClient, kafka_cluster: LocalCluster, topic: str
):
    with millpond.sync.connect(kafka_cluster.bootstrap) as admin:
        admin.admin.alter_topic(topic, partitions=3)

    def ask(session_id: int, epoch: int, *wanted: tuple[int, int], wait_ms: int = 0) -> Any:
        parts = tuple(
            part(
                FETCH, 7, "FetchPartition", partition=number, fetch_offset=offset, partition_max_bytes=1 << 20
            )
            for number, offset in wanted
        )
        topics = (part(FETCH, 7, "FetchTopic", topic=topic, partitions=parts),) if parts else ()
        answer = raw.ask(
            FETCH,
            7,
            "Fetch",
            replica_id=-1,
            max_wait=timedelta(milliseconds=wait_ms),
            min_bytes=1,
            max_bytes=1 << 20,
            isolation_level=1,
            session_id=session_id,
            session_epoch=epoch,
            topics=topics,
            forgotten_topics_data=(),
        )
        told = {each.partition_index: each.records for row in answer.responses for each in row.partitions}
        return answer, told

    begun: list[tuple[Any, dict[int, bytes]]] = []

    def knows_ends() -> bool:
        """A gateway on a busy machine may answer before leaders have told it where their logs end."""
        begun.append(ask(0, 0, (0, 0), (1, 0), (2, 0)))
        return all(each.high_watermark >= 0 for each in begun[-1][0].responses[0].partitions)

    block_until(knows_ends, "the ends of the logs are known")
    first, told = begun[-1]
    assert (first.error_code, told) == (OK, {0: b"", 1: b"", 2: b""})
    write(raw, topic, batch(b"news"))
    answer, told = ask(first.session_id, 1, wait_ms=LONG_MS)
    assert (answer.session_id, list(told)) == (first.session_id, [0])
    assert b"news" in told[0]
    assert ask(first.session_id, 2, (0, 1))[1] == {}
    assert ask(first.session_id, 9)[0].error_code is ErrorCode.invalid_fetch_session_epoch
    assert ask(1 + first.session_id % 1000, 3)[0].error_code is ErrorCode.fetch_session_id_not_found


def test_an_offset_that_is_not_there_is_out_of_range(raw: RawClient, topic: str):
    write(raw, topic, batch(b"a"))
    assert read(raw, topic, 5, wait_ms=LONG_MS).error_code is ErrorCode.offset_out_of_range
    found = read(raw, topic, 0, wait_ms=LONG_MS)
    assert (found.error_code, found.high_watermark) == (OK, 1)


def test_offsets_belong_to_times(raw: RawClient, topic: str):

    def ask(timestamp: int) -> tuple[int, int]:
        version = 7
        wanted = part(LIST, version, "ListOffsetsPartition", partition_index=0, timestamp=timestamp)
        topics = (part(LIST, version, "ListOffsetsTopic", name=topic, partitions=(wanted,)),)
        answer = raw.ask(LIST, version, "ListOffsets", replica_id=-1, isolation_level=1, topics=topics)
        (found,) = answer.topics[0].partitions
        assert found.error_code is OK
        return found.offset, found.timestamp

    newest = -3
    assert ask(newest) == (-1, -1)
    write(raw, topic, batch(b"a", b"b", b"c"))
    assert ask(newest) == (2, NOW_MS + 2)
    assert ask(-2) == (0, -1)
    assert ask(-1) == (3, -1)
    assert ask(NOW_MS + 1) == (1, NOW_MS + 1)
    assert ask(5) == (0, NOW_MS)
    assert ask(NOW_MS + 10) == (-1, -1)
    write(raw, topic, batch(b"d", first_ms=NOW_MS + 90_000))
    write(raw, topic, batch(b"e", first_ms=NOW_MS + 60_000))
    assert ask(newest) == (3, NOW_MS + 90_000)


@pytest.mark.parametrize(
    ("times", "code"),
    [((NOW_MS, NOW_MS + 2), ErrorCode.invalid_request), ((-4,), ErrorCode.unsupported_version)],
)
def test_a_question_for_offsets_that_has_no_clear_answer_is_refused(
    raw: RawClient, topic: str, times: tuple[int, ...], code: ErrorCode
):
    wanted = tuple(part(LIST, 7, "ListOffsetsPartition", partition_index=0, timestamp=at) for at in times)
    topics = (part(LIST, 7, "ListOffsetsTopic", name=topic, partitions=wanted),)
    answer = raw.ask(LIST, 7, "ListOffsets", replica_id=-1, isolation_level=0, topics=topics)
    assert {each.error_code for each in answer.topics[0].partitions} == {code}


def test_the_records_of_a_leader_end_where_the_next_one_began(raw: RawClient, topic: str):
    write(raw, topic, batch(b"a", b"b", b"c"))
    told = raw.ask(METADATA, 7, "Metadata", topics=(part(METADATA, 7, "MetadataRequestTopic", name=topic),))
    epoch = told.topics[0].partitions[0].leader_epoch

    def ask(topic: str, leader_epoch: int) -> tuple[ErrorCode, int]:
        wanted = part(EPOCHS, 2, "OffsetForLeaderPartition", partition=0, leader_epoch=leader_epoch)
        topics = (part(EPOCHS, 2, "OffsetForLeaderTopic", topic=topic, partitions=(wanted,)),)
        answer = raw.ask(EPOCHS, 2, "OffsetForLeaderEpoch", topics=topics)
        (found,) = answer.topics[0].partitions
        return found.error_code, found.end_offset

    assert ask(topic, epoch) == (OK, 3)
    assert ask(f"{topic}-not", epoch) == (ErrorCode.unknown_topic_or_partition, -1)


def test_the_gateways_together_list_each_partition_once_with_its_size(gateways, raw: RawClient, topic: str):
    def sizes(topics: Any) -> list[int]:
        found = []
        for address in gateways:
            with RawClient(address) as one:
                (directory,) = one.ask(35, 4, "DescribeLogDirs", topics=topics).results
            found += [
                each.partition_size
                for row in directory.topics
                if row.name == topic
                for each in row.partitions
            ]
        return found

    write(raw, topic, batch(b"a"))
    (before,) = sizes(None)
    write(raw, topic, batch(bytes(50_000)))
    (after,) = sizes((part(35, 4, "DescribableLogDirTopic", topic=topic, partitions=(0, 7, -1)),))
    assert 50_000 < after - before < 50_200
    assert sizes(()) == []


# --- what no client would send ---------------------------------------------------------------------------


def damaged(data: bytes) -> bytes:
    return data[:-1] + bytes([data[-1] ^ 1])


@pytest.mark.parametrize(
    ("records", "code"),
    [
        (b"", ErrorCode.invalid_record),
        (bytes(70), ErrorCode.unsupported_for_message_format),
        (damaged(batch(b"a")), ErrorCode.corrupt_message),
        (batch(b"a")[:-1], ErrorCode.invalid_record),
        (batch(b"a") + batch(b"b"), ErrorCode.invalid_record),
        (batch(b"a", first_ms=1 << 45), ErrorCode.invalid_timestamp),
        (batch(bytes(5 << 20)), ErrorCode.message_too_large),
    ],
    ids=["empty", "old", "checksum", "short", "two", "future", "large"],
)
def test_records_that_cannot_be_stored_have_an_error(
    raw: RawClient, topic: str, records: bytes, code: ErrorCode
):
    assert write(raw, topic, records).error_code is code
    assert write(raw, topic, batch(b"good")).base_offset == 0


def test_other_errors_have_their_codes(raw: RawClient, topic: str, name: str):
    assert write(raw, topic, batch(b"a"), acks=7).error_code is ErrorCode.invalid_required_acks
    assert write(raw, f"{name}-not", batch(b"a")).error_code is ErrorCode.unknown_topic_or_partition
    assert read(raw, f"{name}-not", 0).error_code is ErrorCode.unknown_topic_or_partition


def test_old_releases_of_librdkafka_learn_where_a_log_begins_and_ends(raw: RawClient, topic: str):
    """They use version 0 of ListOffsets, which has a list of offsets for each partition."""
    write(raw, topic, batch(b"a", b"b"))
    named = struct.pack(">ih", 1, len(topic)) + topic.encode() + struct.pack(">ii", 1, 0)
    for timestamp, told in (
        (-2, struct.pack(">hiq", OK, 1, 0)),
        (-1, struct.pack(">hiq", OK, 1, 2)),
        (NOW_MS, struct.pack(">hi", ErrorCode.unsupported_version, 0)),
    ):
        request = struct.pack(">hhihi", LIST, 0, 7, -1, -1) + named + struct.pack(">qi", timestamp, 1)
        raw._socket.sendall(len(request).to_bytes(4) + request)
        assert raw._read(int.from_bytes(raw._read(4))) == (7).to_bytes(4) + named + told


def test_old_releases_of_librdkafka_commit_offsets(raw: RawClient, topic: str):
    """They use version 1 of OffsetCommit, which has a time beside each offset."""
    text = struct.pack(">h", len(topic)) + topic.encode()
    header, nobody = struct.pack(">hhih", 8, 1, 7, -1), struct.pack(">ih", -1, 0)
    request = header + text + nobody + (1).to_bytes(4) + text + struct.pack(">iiqqh", 1, 0, 5, -1, -1)
    found = raw.ask(10, 0, "FindCoordinator", key=topic)
    with RawClient(f"{found.host}:{found.port}") as coordinator:

        def is_committed() -> bool:
            coordinator._socket.sendall(len(request).to_bytes(4) + request)
            answer = coordinator.receive(8, 2, "OffsetCommitResponse")
            return answer.topics[0].partitions[0].error_code is OK

        block_until(is_committed, "the offset is committed")
        told = coordinator.ask(9, 2, "OffsetFetch", group_id=topic, topics=None)
    assert told.topics[0].partitions[0].committed_offset == 5


def test_a_gateway_that_does_not_coordinate_a_group_tells_its_offsets_too(gateways, sync_client, topic):
    with sync_client.producer() as producer:
        producer.send(topic, b"first", partition=0)
    with sync_client.consumer(topic, group=topic) as consumer:
        next(iter(consumer))
        consumer.commit()
    for address in gateways:
        with RawClient(address) as raw:
            told = raw.ask(9, 2, "OffsetFetch", group_id=topic, topics=None)
        assert told.error_code is OK
        assert max(each.committed_offset for each in told.topics[0].partitions) == 1


def test_a_version_of_apiversions_that_is_not_known_is_answered_with_the_first(raw: RawClient):
    raw._socket.sendall(struct.pack(">ihhih", 10, VERSIONS, 99, 5, -1))
    answer = raw.receive(VERSIONS, 0, "ApiVersionsResponse")
    assert answer.error_code is ErrorCode.unsupported_version
    assert {key.api_key for key in answer.api_keys} >= {PRODUCE, FETCH, METADATA, VERSIONS}
    answer = raw.ask(VERSIONS, 3, "ApiVersions", client_software_name="x", client_software_version="1")
    assert answer.error_code is OK


@pytest.mark.parametrize(
    "data",
    [
        struct.pack(">ihhih", 10, 999, 0, 1, -1),
        struct.pack(">ihhih", 10, METADATA, 99, 1, -1),
        struct.pack(">i", -1),
        struct.pack(">ih", REQUEST_BYTES_MAX + 1, METADATA),
        struct.pack(">i", 3) + b"abc",
        struct.pack(">ihhih", 10, METADATA, 1, 1, 500),
        struct.pack(">ihhihi", 14, METADATA, 1, 1, -1, 2_000_000_000),
        struct.pack(">ihhih", 16, METADATA, 9, 1, -1) + b"\0\xff\xff\xff\xff\x0f",
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    ],
    ids=["key", "version", "negative", "large", "short", "client id", "count", "compact count", "http"],
)
def test_what_is_no_request_ends_its_connection_and_nothing_else(
    gateways: tuple[str, str], raw: RawClient, data: bytes
):
    host, _, port = gateways[0].rpartition(":")
    with socket.create_connection((host, int(port)), timeout=20) as stranger:
        stranger.sendall(data)
        assert stranger.recv(100) == b""
    assert raw.ask(METADATA, 1, "Metadata", topics=()).brokers


def test_a_fetch_tells_the_ends_of_a_new_partition_although_another_has_records(
    kafka_cluster, raw: RawClient, topic: str
):
    """Faust takes the last stable offset of a changelog from such an answer."""
    write(raw, topic, batch(b"a"))
    write(raw, topic, batch(b"b"))
    with kafka_cluster.sync_client() as ours:
        ours.admin.create_topic(empty := f"{topic}-empty", partitions=1)
    block_until(
        lambda: (
            not raw.ask(3, 1, "Metadata", topics=(part(3, 1, "MetadataRequestTopic", name=empty),))
            .topics[0]
            .error_code
        )
    )

    def fetch(offsets):
        topics = tuple(
            part(
                FETCH,
                4,
                "FetchTopic",
                topic=name,
                partitions=(
                    part(FETCH, 4, "FetchPartition", partition=0, fetch_offset=offset, partition_max_bytes=1),
                ),
            )
            for name, offset in offsets.items()
        )
        fields = {"replica_id": -1, "max_wait": timedelta(seconds=5), "min_bytes": 1, "max_bytes": 1 << 20}
        return raw.ask(FETCH, 4, "Fetch", isolation_level=1, topics=topics, **fields).responses

    fetch({topic: 0})  # the second batch is read ahead
    (found,) = fetch({topic: 1, empty: 0})[1].partitions
    assert (found.error_code, found.last_stable_offset) in (
        (ErrorCode.none, 0),
        (ErrorCode.not_leader_or_follower, -1),
    )


@pytest.mark.parametrize(
    ("key", "at_ms", "code"),
    [(None, NOW_MS, ErrorCode.invalid_record), (b"k", 9 * NOW_MS, ErrorCode.invalid_timestamp)],
)
@pytest.mark.parametrize(
    "bad", [[0], [2, 5], list(range(NAMED_RECORDS_MAX + 1))], ids=["one", "some", "too many"]
)
def test_the_records_for_which_a_batch_is_refused_are_named(
    raw, kafka_cluster, name, *, key, at_ms, code, bad
):
    with millpond.sync.connect(kafka_cluster.bootstrap) as own:
        own.admin.create_topic(name, partitions=1, config={"cleanup_policy": "compact"})
    builder, wrong = DefaultRecordBatchBuilder(2, 0, 0, -1, -1, -1, 1 << 30), set(bad)
    for index in range(bad[-1] + 2):
        builder.append(index, *((at_ms, key) if index in wrong else (NOW_MS, b"k")), b"v", [])
    refused = write(raw, name, bytes(builder.build()))
    assert refused.error_code is code
    named = [each.batch_index for each in refused.record_errors]
    assert named == (bad if len(bad) <= NAMED_RECORDS_MAX else [])


def test_a_new_producers_second_batch_does_not_overtake_its_refused_first(raw, kafka_cluster, name):
    first, second = (batch(b"v", producer=(77, 0, sequence)) for sequence in (0, 1))
    assert write(raw, name, first).error_code is ErrorCode.unknown_topic_or_partition
    with millpond.sync.connect(kafka_cluster.bootstrap) as own:
        own.admin.create_topic(name, partitions=1)
    assert write(raw, name, second).error_code is ErrorCode.not_leader_or_follower, "librdkafka retries that"
    assert [write(raw, name, each).base_offset for each in (first, second)] == [0, 1]


def test_stored_lz4_is_fetched_in_kafkas_frames_without_checksums(raw, kafka_cluster, topic):
    """The library that kafka-go names reads no others."""
    value = bytes(100_000) + random.Random(1).randbytes(200_000)
    with millpond.sync.connect(kafka_cluster.bootstrap) as own, own.producer(compression="lz4") as producer:
        producer.send(topic, value)
    block_until(lambda: read(raw, topic, 0, wait_ms=LONG_MS).records)
    data = read(raw, topic, 0, wait_ms=LONG_MS).records
    assert data[61:68].hex() == "04224d18604082"
    assert [record.value for record in DefaultRecordBatch(data)] == [value]


def test_consumers_that_wait_for_more_bytes_keep_no_other_from_its_records(raw, gateways, topic):
    write(raw, topic, batch(b"first"))
    with ExitStack() as stack:
        waiting = [stack.enter_context(RawClient(gateways[0])) for _ in range(BUDGET_BYTES // TURN_BYTES)]
        for each in waiting:
            begin_to_read(each, topic, 0, wait_ms=30_000, min_bytes=10_000)
        for _ in range(3):
            with RawClient(gateways[0]) as other:
                assert b"first" in read(other, topic, 0, wait_ms=30_000).records
        write(raw, topic, batch(bytes(10_000) + b"second"))
        assert all(b"second" in finish_reading(each).records for each in waiting), "they were still waiting"
