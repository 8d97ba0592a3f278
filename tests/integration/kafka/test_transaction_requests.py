"""The requests of transactions, one by one. Each goes to another gateway than the one before."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from itertools import cycle

import pytest
from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.memory_records import MemoryRecords
from kio.schema.errors import ErrorCode

from tests.integration.kafka.raw import RawClient, part
from tests.support.waiting import block_until

pytestmark = pytest.mark.real

OK = ErrorCode.none
COMMIT, ABORT = b"\0\0\0\1", b"\0\0\0\0"
"""The keys of markers."""


class Transactor:
    """A transactional producer of partition 0 of a topic, which is also its transactional id."""

    def __init__(self, connections, topic, identity=(-1, -1)):
        self._connections = cycle(connections)
        self.topic = topic
        self.identity = identity

    def ask(self, *request, **fields):
        producer_id, epoch = self.identity
        known = {"transactional_id": self.topic, "producer_id": producer_id, "producer_epoch": epoch}
        known |= {f"v3_and_below_{name}": value for name, value in known.items()}
        return next(self._connections).ask(*request, **known | fields)

    def init(self, timeout_s=60):
        answer = self.ask(22, 4, "InitProducerId", transaction_timeout=timedelta(seconds=timeout_s))
        if answer.error_code is OK:
            self.identity = answer.producer_id, answer.producer_epoch
        return answer.error_code

    def add(self, partitions=(0,)):
        topics = (part(24, 3, "AddPartitionsToTxnTopic", name=self.topic, partitions=partitions),)
        answer = self.ask(24, 3, "AddPartitionsToTxn", v3_and_below_topics=topics)
        return answer.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code

    def produce(self, sequence, value, partition=0):
        """The fields of a Produce request."""
        builder = DefaultRecordBatchBuilder(2, 0, 1, *self.identity, sequence, 1 << 20)
        builder.append(0, 1_700_000_000_000, None, value, [])
        data = part(0, 9, "PartitionProduceData", index=partition, records=bytes(builder.build()))
        topics = (part(0, 9, "TopicProduceData", name=self.topic, partition_data=(data,)),)
        return {"acks": -1, "timeout": timedelta(seconds=10), "topic_data": topics}

    def write(self, sequence, value):
        answer = self.ask(0, 9, "Produce", **self.produce(sequence, value))
        found = answer.responses[0].partition_responses[0]
        return found.base_offset if found.error_code is OK else found.error_code

    def end(self, *, commit):
        return self.ask(26, 3, "EndTxn", committed=commit).error_code

    def fetch(self, *, committed):
        """The partition's part of the answer, and each record's value or each marker's key."""
        wanted = part(1, 4, "FetchPartition", partition=0, fetch_offset=0, partition_max_bytes=1 << 20)
        topics = (part(1, 4, "FetchTopic", topic=self.topic, partitions=(wanted,)),)
        limits = {"max_wait": timedelta(0), "min_bytes": 1, "max_bytes": 1 << 20}
        answer = self.ask(
            1, 4, "Fetch", replica_id=-1, isolation_level=int(committed), topics=topics, **limits
        )
        found = answer.responses[0].partitions[0]
        records, seen = MemoryRecords(found.records), []
        while (batch := records.next_batch()) is not None:
            assert batch.validate_crc()
            assert batch.is_transactional
            assert batch.producer_id == self.identity[0]
            seen += [record.key if batch.is_control_batch else record.value for record in batch]
        return found, seen

    def describe(self):
        return self.ask(65, 0, "DescribeTransactions", transactional_ids=(self.topic,)).transaction_states[0]


@pytest.fixture
def connections(gateways):
    with ExitStack() as stack:
        made = [stack.enter_context(RawClient(address)) for address in gateways]
        yield made


@pytest.fixture
def writer(connections, topic):
    for each in connections:  # both gateways learn of the topic
        each.ask(3, 1, "Metadata", topics=(part(3, 1, "MetadataRequestTopic", name=topic),))
    made = Transactor(connections, topic)
    assert made.init() is OK
    return made


def committed(client, topic):
    with client.consumer(topic, stop="end") as consumer:
        return [record.value for record in consumer]


def test_a_new_id_has_epoch_0_and_each_later_producer_the_next(writer, connections):
    assert writer.identity[1] == 0
    assert (writer.add(), writer.write(0, b"left open")) == (OK, 0)
    later = Transactor(connections, writer.topic)
    assert later.init() is OK
    assert later.identity == (writer.identity[0], 1)
    assert writer.write(1, b"fenced") is ErrorCode.invalid_producer_epoch
    assert writer.add() is writer.end(commit=True) is writer.init() is ErrorCode.producer_fenced
    assert (later.add(), later.write(1, b"gap")) == (OK, ErrorCode.out_of_order_sequence_number)
    assert later.write(0, b"new") == 2


def test_a_batch_is_written_once_whenever_it_is_repeated(writer, client):
    assert writer.write(0, b"not added") is ErrorCode.invalid_txn_state
    assert writer.add() is OK
    assert [writer.write(0, b"a"), writer.write(0, b"a"), writer.write(1, b"b")] == [0, 0, 1]
    assert writer.end(commit=True) is OK
    assert writer.write(2, b"late") is ErrorCode.invalid_txn_state
    assert writer.add() is OK
    assert writer.write(1, b"b") is writer.write(3, b"gap") is ErrorCode.out_of_order_sequence_number
    assert writer.write(2, b"c") == 3
    assert writer.end(commit=True) is OK
    assert committed(client, writer.topic) == [b"a", b"b", b"c"]


@pytest.mark.parametrize("commit", [True, False])
def test_the_identity_alone_ends_a_transaction_and_may_repeat_that(writer, connections, client, commit):
    """Flink does so after a restart."""
    assert writer.end(commit=commit) is ErrorCode.invalid_txn_state
    assert (writer.add(), writer.write(0, b"a")) == (OK, 0)
    resumed = Transactor(connections[::-1], writer.topic)
    resumed.identity = writer.identity
    assert resumed.end(commit=commit) is resumed.end(commit=commit) is OK
    assert resumed.end(commit=not commit) is ErrorCode.invalid_txn_state
    assert committed(client, writer.topic) == [b"a"] * commit
    resumed.identity = (5, 0)
    assert resumed.end(commit=commit) is ErrorCode.invalid_producer_id_mapping


def test_a_transaction_that_has_timed_out_cannot_go_on(writer, client):
    assert writer.init(timeout_s=1) is OK
    assert (writer.add(), writer.write(0, b"slow")) == (OK, 0)
    block_until(lambda: writer.describe().transaction_state == "CompleteAbort", "it has timed out")
    assert writer.write(1, b"the rest") is ErrorCode.invalid_producer_epoch
    assert writer.add() is writer.end(commit=True) is ErrorCode.producer_fenced
    assert writer.init() is writer.add() is OK
    assert writer.write(0, b"again") == 2
    assert writer.end(commit=True) is OK
    assert committed(client, writer.topic) == [b"again"]


def test_a_fetch_has_markers_aborted_records_and_both_ends(writer):
    for sequence, (value, commit) in enumerate([(b"kept", True), (b"aborted", False), (b"open", None)]):
        assert (writer.add(), writer.write(sequence, value)) == (OK, 2 * sequence)
        assert commit is None or writer.end(commit=commit) is OK
    found, seen = writer.fetch(committed=True)
    assert seen == [b"kept", COMMIT, b"aborted", ABORT]
    assert (found.last_stable_offset, found.high_watermark) == (4, 5)
    assert [(each.producer_id, each.first_offset) for each in found.aborted_transactions] == [
        (writer.identity[0], 2)
    ]
    found, seen = writer.fetch(committed=False)
    assert seen == [b"kept", COMMIT, b"aborted", ABORT, b"open"]
    assert (found.last_stable_offset, found.high_watermark, found.aborted_transactions) == (4, 5, None)


def test_transactions_and_producers_are_listed(writer):
    def listed(*states):
        filters = {"state_filters": states, "producer_id_filters": writer.identity[:1]}
        answers = [writer.ask(66, 1, "ListTransactions", **filters) for _ in range(2)]
        return [
            (each.transactional_id, each.transaction_state)
            for one in answers
            for each in one.transaction_states
        ]

    def active():
        topics = (part(61, 0, "TopicRequest", name=writer.topic, partition_indexes=(0,)),)
        (found,) = (
            writer.ask(61, 0, "DescribeProducers", topics=topics).topics[0].partitions[0].active_producers
        )
        return found.producer_id, found.last_sequence, found.current_txn_start_offset

    assert listed() == [(writer.topic, "Empty")]
    assert (writer.add(), writer.write(0, b"a"), writer.write(1, b"b")) == (OK, 0, 1)
    assert (listed("Ongoing"), listed("Empty")) == ([(writer.topic, "Ongoing")], [])
    described = writer.describe()
    assert (described.producer_id, described.producer_epoch) == writer.identity
    assert [(each.topic, each.partitions) for each in described.topics] == [(writer.topic, (0,))]
    assert active() == (writer.identity[0], 1, 0)
    assert writer.end(commit=True) is OK
    assert listed() == [(writer.topic, "CompleteCommit")]
    assert active() == (writer.identity[0], 1, -1)


def test_a_transaction_without_records_times_out_too(writer):
    assert writer.init(timeout_s=1) is writer.add() is OK
    block_until(lambda: writer.describe().transaction_state == "CompleteAbort", "it has timed out")
    assert writer.end(commit=True) is ErrorCode.producer_fenced


def test_a_transaction_cannot_grow_too_large_to_end(writer, client):
    assert (writer.add(), writer.write(0, b"a")) == (OK, 0)
    groups = [f"{number}" + "\1" * 32_000 for number in range(25)]  # JSON has six bytes for each character
    codes = [writer.ask(25, 3, "AddOffsetsToTxn", group_id=group).error_code for group in groups]
    assert writer.end(commit=True) is OK
    assert (codes[0], codes[-1]) == (OK, ErrorCode.invalid_txn_state)
    assert committed(client, writer.topic) == [b"a"]


def test_pipelined_batches_are_each_checked_for_their_partition_and_transaction(connections, client, name):
    client.admin.create_topic(name, partitions=2)
    raw = connections[0]
    writer = Transactor([raw], name)
    wanted = (part(3, 1, "MetadataRequestTopic", name=name),)
    block_until(lambda: raw.ask(3, 1, "Metadata", topics=wanted).topics[0].error_code is OK)
    assert writer.init() is OK

    def pipelined(*batches):
        for partition, sequence, value in batches:
            raw.send(
                0, 9, "ProduceRequest", transactional_id=name, **writer.produce(sequence, value, partition)
            )
        answers = [raw.receive(0, 9, "ProduceResponse") for _ in batches]
        return [each.responses[0].partition_responses[0].error_code is OK for each in answers]

    assert writer.add((0, 1)) is OK
    assert all(pipelined((0, 0, b"a"), (1, 0, b"b"), (0, 1, b"c"), (1, 1, b"d")))
    assert writer.end(commit=True) is OK
    assert writer.add() is OK
    assert pipelined((0, 2, b"e"), (0, 3, b"f"), (1, 2, b"not added"), (0, 4, b"g")) == [
        True,
        True,
        False,
        True,
    ]
    elsewhere = Transactor(connections[1:], name, writer.identity)
    assert elsewhere.end(commit=True) is OK
    assert not any(pipelined((0, 5, b"late"), (0, 6, b"later")))
    assert elsewhere.add() is OK
    assert all(pipelined((0, 5, b"h"), (0, 6, b"i")))
    assert elsewhere.end(commit=True) is OK
    block_until(lambda: b"".join(sorted(committed(client, name))) == b"abcdefghi")


@pytest.mark.parametrize("has_marker", [False, True])
def test_a_transaction_goes_on_after_its_first_batch_was_refused(writer, connections, client, has_marker):
    here, there = (Transactor([each], writer.topic, writer.identity) for each in connections)
    if has_marker:
        assert here.add() is here.end(commit=False) is OK
    assert here.add() is OK
    request = here.produce(0, b"first")
    (topic,) = request["topic_data"]
    (sound,) = topic.partition_data
    damaged = replace(topic, partition_data=(replace(sound, records=sound.records[:-1] + b"!"),))
    answer = here.ask(0, 9, "Produce", **request | {"topic_data": (damaged,)})
    assert answer.responses[0].partition_responses[0].error_code is ErrorCode.corrupt_message
    assert here.write(1, b"second") is ErrorCode.out_of_order_sequence_number
    there.write(0, b"first")
    here.write(1, b"second")
    assert here.end(commit=True) is OK
    assert committed(client, writer.topic) == [b"first", b"second"]
