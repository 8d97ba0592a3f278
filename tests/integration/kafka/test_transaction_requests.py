"""The requests of transactions, one by one. Each goes to another gateway than the one before."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace

import pytest
from kio.schema.errors import ErrorCode

from tests.integration.kafka.raw import RawClient, part
from tests.integration.kafka.transactors import OK, Transactor
from tests.support.waiting import block_until

pytestmark = pytest.mark.proofs

COMMIT, ABORT = b"\0\0\0\1", b"\0\0\0\0"
"""The keys of markers."""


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


def test_a_batch_is_written_once_whenever_it_is_repeated(writer, sync_client):
    assert writer.write(0, b"not added") is ErrorCode.invalid_txn_state
    assert writer.add() is OK
    assert [writer.write(0, b"a"), writer.write(0, b"a"), writer.write(1, b"b")] == [0, 0, 1]
    assert writer.end(commit=True) is OK
    assert writer.write(2, b"late") is ErrorCode.invalid_txn_state
    assert writer.add() is OK
    assert writer.write(1, b"b") is writer.write(3, b"gap") is ErrorCode.out_of_order_sequence_number
    assert writer.write(2, b"c") == 3
    assert writer.end(commit=True) is OK
    assert committed(sync_client, writer.topic) == [b"a", b"b", b"c"]


@pytest.mark.parametrize("commit", [True, False])
def test_the_identity_alone_ends_a_transaction_and_may_repeat_that(writer, connections, sync_client, commit):
    """Flink does so after a restart."""
    assert writer.end(commit=commit) is ErrorCode.invalid_txn_state
    assert (writer.add(), writer.write(0, b"a")) == (OK, 0)
    resumed = Transactor(connections[::-1], writer.topic)
    resumed.identity = writer.identity
    assert resumed.end(commit=commit) is resumed.end(commit=commit) is OK
    assert resumed.end(commit=not commit) is ErrorCode.invalid_txn_state
    assert committed(sync_client, writer.topic) == [b"a"] * commit
    resumed.identity = (writer.identity[0] + 1, 0)
    assert resumed.end(commit=commit) is ErrorCode.invalid_producer_id_mapping


def test_a_transaction_that_has_timed_out_cannot_go_on(writer, sync_client):
    assert writer.init(timeout_s=1) is OK
    assert (writer.add(), writer.write(0, b"slow")) == (OK, 0)
    block_until(lambda: writer.describe().transaction_state == "CompleteAbort", "it has timed out")
    assert writer.write(1, b"the rest") is ErrorCode.invalid_producer_epoch
    assert writer.add() is writer.end(commit=True) is ErrorCode.producer_fenced
    assert writer.init() is writer.add() is OK
    assert writer.write(0, b"again") == 2
    assert writer.end(commit=True) is OK
    assert committed(sync_client, writer.topic) == [b"again"]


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


def test_a_transaction_cannot_grow_too_large_to_end(writer, sync_client):
    assert (writer.add(), writer.write(0, b"a")) == (OK, 0)
    groups = [f"{number}" + "\1" * 32_000 for number in range(25)]  # JSON has six bytes for each character
    codes = [writer.ask(25, 3, "AddOffsetsToTxn", group_id=group).error_code for group in groups]
    assert writer.end(commit=True) is OK
    assert (codes[0], codes[-1]) == (OK, ErrorCode.invalid_txn_state)
    assert committed(sync_client, writer.topic) == [b"a"]


def test_pipelined_batches_are_each_checked_for_their_partition_and_transaction(
    connections, sync_client, name
):
    sync_client.admin.create_topic(name, partitions=2)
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
    block_until(lambda: b"".join(sorted(committed(sync_client, name))) == b"abcdefghi")


@pytest.mark.parametrize("has_marker", [False, True])
def test_a_transaction_goes_on_after_its_first_batch_was_refused(
    writer, connections, sync_client, has_marker
):
    here, there = (Transactor([each], writer.topic, writer.identity) for each in connections)
    if has_marker:
        assert here.add() is here.end(commit=False) is OK
    assert here.add() is OK
    request = here.produce(0, b"first")
    (topic,) = request["topic_data"]
    (valid,) = topic.partition_data
    damaged = replace(topic, partition_data=(replace(valid, records=valid.records[:-1] + b"!"),))
    answer = here.ask(0, 9, "Produce", **request | {"topic_data": (damaged,)})
    assert answer.responses[0].partition_responses[0].error_code is ErrorCode.corrupt_message
    assert here.write(1, b"second") is ErrorCode.not_leader_or_follower
    there.write(0, b"first")
    here.write(1, b"second")
    assert here.end(commit=True) is OK
    assert committed(sync_client, writer.topic) == [b"first", b"second"]
