"""What a new gateway accepts from clients that say that they were members at the one before."""

from __future__ import annotations

from contextlib import ExitStack
from datetime import timedelta

import pytest
from confluent_kafka import Consumer
from kio.schema.errors import ErrorCode

import millpond.sync
from millpond import TopicPartition
from millpond.testing import LocalCluster
from millpond_gateway.kafka.groups.protocol import encode_assignment
from tests.integration.kafka.deployment import Deployment
from tests.integration.kafka.raw import RawClient, part
from tests.integration.kafka.transactors import OK, Transactor
from tests.support.waiting import block_until

pytestmark = pytest.mark.proofs


@pytest.fixture(scope="module")
def kafka():
    with LocalCluster() as cluster, ExitStack() as gateways:
        yield Deployment(cluster, gateways)


def join(client, name, member_id=""):
    """Join as the only member, take the topic's partition, and return the member's id and generation."""
    joined = client.ask(
        *(11, 3, "JoinGroup"),
        group_id=name,
        member_id=member_id,
        session_timeout=timedelta(seconds=30),
        rebalance_timeout=timedelta(seconds=30),
        protocol_type="consumer",
        protocols=(part(11, 3, "JoinGroupRequestProtocol", name="range", metadata=b""),),
    )
    who = {"member_id": joined.member_id, "generation_id": joined.generation_id}
    assigned = encode_assignment([TopicPartition(name, 0)])
    rows = (part(14, 1, "SyncGroupRequestAssignment", member_id=joined.member_id, assignment=assigned),)
    assert client.ask(14, 1, "SyncGroup", group_id=name, assignments=rows, **who).assignment == assigned
    return who


def offsets(key, version, request, name):
    row = part(
        key,
        version,
        f"{request}RequestPartition",
        partition_index=0,
        committed_offset=1,
        committed_metadata="",
    )
    return (part(key, version, f"{request}RequestTopic", name=name, partitions=(row,)),)


def test_only_a_member_of_the_latest_generation_commits_a_transaction_at_the_next_gateway(kafka, name):
    kafka.create_topics(name, partitions=1)
    with RawClient(kafka.address) as client:
        earlier = join(client, name)
        latest = join(client, name, earlier["member_id"])
    kafka.restart_gateway()
    with RawClient(kafka.address) as client:
        writer = Transactor([client], name)
        assert writer.init() is writer.ask(25, 3, "AddOffsetsToTxn", group_id=name).error_code is OK

        def commit(who):
            topics = offsets(28, 3, "TxnOffsetCommit", name)
            answer = writer.ask(28, 3, "TxnOffsetCommit", group_id=name, topics=topics, **who)
            return answer.topics[0].partitions[0].error_code

        assert commit(earlier) in (ErrorCode.unknown_member_id, ErrorCode.illegal_generation)
        assert commit(latest | {"member_id": "somebody"}) is ErrorCode.unknown_member_id
        assert commit(latest) is writer.end(commit=True) is OK
        fetched = client.ask(9, 7, "OffsetFetch", group_id=name, topics=None, require_stable=True)
        assert fetched.topics[0].partitions[0].committed_offset == 1


def test_an_unknown_member_cannot_commit_in_a_group_of_the_consumer_protocol(kafka, name):
    kafka.create_topics(name, partitions=1)
    consumer = Consumer({"bootstrap.servers": kafka.address, "group.id": name, "group.protocol": "consumer"})
    with ExitStack() as stack:
        stack.callback(consumer.close)
        consumer.subscribe([name])
        block_until(lambda: consumer.poll(0.05) is None and consumer.assignment())
        answer = stack.enter_context(RawClient(kafka.address)).ask(
            *(8, 8, "OffsetCommit"),
            group_id=name,
            member_id="somebody",
            generation_id_or_member_epoch=1,
            topics=offsets(8, 8, "OffsetCommit", name),
        )
    assert answer.topics[0].partitions[0].error_code is ErrorCode.unknown_member_id


@pytest.mark.parametrize("is_followed", [True, False])
def test_a_member_commits_at_the_next_gateway_only_if_it_has_followed_the_latest_reset(
    kafka, name, is_followed
):
    """Rule G13."""
    kafka.create_topics(name, partitions=1)
    with millpond.sync.connect(kafka.cluster.bootstrap) as ours:
        with ours.consumer(name, group=name):
            pass
        ours.admin.reset_offsets(name, name, to=0)
        with RawClient(kafka.address) as client:
            who = join(client, name)
        kafka.restart_gateway()
        if not is_followed:
            ours.admin.reset_offsets(name, name, to=0)
    with RawClient(kafka.address) as client:
        answer = client.ask(
            *(8, 8, "OffsetCommit"),
            group_id=name,
            member_id=who["member_id"],
            generation_id_or_member_epoch=who["generation_id"],
            topics=offsets(8, 8, "OffsetCommit", name),
        )
        assert (answer.topics[0].partitions[0].error_code is OK) == is_followed
        fetched = client.ask(9, 7, "OffsetFetch", group_id=name, topics=None, require_stable=True)
        assert fetched.topics[0].partitions[0].committed_offset == is_followed
