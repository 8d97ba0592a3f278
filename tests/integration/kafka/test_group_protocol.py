"""The group protocol request by request, in all versions, and with requests that no client would send."""

import struct

import pytest
from kio.schema.errors import ErrorCode

import millpond
from millpond_gateway.kafka.groups.protocol import encode_assignment
from tests.integration.kafka.members import (
    DELETE,
    FETCH,
    FIND,
    LIST,
    OK,
    SUBSCRIPTION,
    Member,
    coordinator_of,
)
from tests.integration.kafka.raw import RawClient, part


@pytest.fixture
def raw(gateways, name):
    with RawClient(coordinator_of(gateways, name)) as made:
        yield made


@pytest.mark.parametrize("age", range(10))
def test_a_member_lives_in_every_version(raw, topic, age):
    member = Member(raw, topic, age)
    version = member.version(FIND)
    found = raw.ask(FIND, version, "FindCoordinator", key=topic, key_type=0, coordinator_keys=(topic,))
    assert (found.coordinators[0] if version >= 4 else found).error_code is OK
    metadata = SUBSCRIPTION.replace(b"\0\6orders", struct.pack(">h", len(topic)) + topic.encode())
    joined = member.join(metadata=metadata)
    assert joined.leader == joined.member_id
    assert joined.members[0].metadata == metadata
    assert member.sync().assignment == b"mine"
    assert member.heartbeat() is OK
    assert member.committed(topic) == (-1, "")
    assert member.commit(topic, 0, note="beside it") is OK
    assert member.committed(topic) == (0, "beside it")
    described = member.described()
    assert (described.group_state, described.members[0].member_id) == ("Stable", member.id)
    assert described.members[0].member_assignment == b"mine"
    assert member.leave() is OK
    listed = raw.ask(LIST, member.version(LIST), "ListGroups", states_filter=(), types_filter=())
    assert topic in {group.group_id for group in listed.groups}
    deleted = raw.ask(DELETE, member.version(DELETE), "DeleteGroups", groups_names=(topic,))
    assert deleted.results[0].error_code is OK
    assert member.described().group_state == "Dead"


def test_who_is_no_member_is_told_so(raw, topic):
    member, stranger = Member(raw, topic), Member(raw, topic)
    member.join()
    stranger.id, stranger.generation = "somebody", member.generation
    unknown = ErrorCode.unknown_member_id
    assert stranger.sync().error_code is unknown
    assert stranger.heartbeat() is unknown
    assert stranger.commit(topic) is unknown
    assert stranger.leave() is unknown
    assert stranger.join().error_code is unknown


def test_a_wrong_generation_is_refused(raw, topic):
    member = Member(raw, topic)
    member.join()
    member.sync()
    member.generation += 1
    assert member.heartbeat() is ErrorCode.illegal_generation
    assert member.commit(topic) is ErrorCode.illegal_generation
    assert member.sync().error_code is ErrorCode.illegal_generation


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"session_s": 1}, ErrorCode.invalid_session_timeout),
        ({"session_s": 3600}, ErrorCode.invalid_session_timeout),
        ({"protocols": ()}, ErrorCode.inconsistent_group_protocol),
        ({"protocol_type": ""}, ErrorCode.inconsistent_group_protocol),
        ({"group_id": ""}, ErrorCode.invalid_group_id),
    ],
)
def test_a_group_is_not_joined_like_this(gateways, name, fields, code):
    with RawClient(coordinator_of(gateways, fields.get("group_id", name))) as client:
        assert Member(client, name).join(**fields).error_code is code


def test_offsets_that_cannot_be_committed_have_a_code_each(raw, topic):
    member = Member(raw, topic)
    member.join(metadata=SUBSCRIPTION.replace(b"\0\6orders", struct.pack(">h", len(topic)) + topic.encode()))
    member.sync()
    assert member.commit(topic, note="x" * 4097) is ErrorCode.offset_metadata_too_large
    assert member.commit(topic, partition=1) is ErrorCode.unknown_topic_or_partition
    assert member.commit("no-such-topic") is ErrorCode.unknown_topic_or_partition
    assert member.commit(topic, offset=-5) is ErrorCode.invalid_request


def test_a_commit_of_the_beginning_is_one_of_the_first_offset(kafka_cluster, raw, topic):
    """KafkaJS resets groups like this, and waits for ever if it is refused."""
    with millpond.sync.connect(kafka_cluster.bootstrap) as made:
        with made.producer() as producer:
            for _ in range(3):
                producer.send(topic, b"x")
        made.admin.trim_topic(topic, before=2)
    member = Member(raw, topic)
    member.join(metadata=SUBSCRIPTION.replace(b"\0\6orders", struct.pack(">h", len(topic)) + topic.encode()))
    member.sync()
    assert member.commit(topic, 3) is OK
    assert member.commit(topic, -2) is OK
    assert member.committed(topic) == (2, "")
    assert member.commit("no-such-topic", -2) is ErrorCode.unknown_topic_or_partition


def test_a_commit_of_no_offset_hides_the_one_that_was(kafka_cluster, raw, topic):
    """KafkaJS resets groups to the end like this, and waits for ever if it is refused."""
    alone = Member(raw, topic)
    assert alone.commit(topic, -1) is OK
    assert alone.committed(topic) == (-1, "")
    with millpond.sync.connect(kafka_cluster.bootstrap) as made, made.producer() as producer:
        producer.send(topic, b"x")
        assert alone.commit(topic, 1) is OK
        assert alone.commit(topic, -1) is OK
        assert alone.committed(topic) == (-1, "")
        listed = raw.ask(FETCH, 7, "OffsetFetch", group_id=topic, topics=None, require_stable=False)
        assert (listed.error_code, listed.topics) == (OK, ()), "nor is it among all that the group has"
        assert made.admin.describe_group(topic).offsets[0].committed == 1, "our own clients go on there"
    assert alone.commit(topic, 0, note="again") is OK
    assert alone.committed(topic) == (0, "again")


def test_offsets_of_what_does_not_exist_are_not_said_to_be_deleted(raw, topic):
    assert Member(raw, topic).commit(topic, 0) is OK
    key = 47
    rows = (part(key, 0, "OffsetDeleteRequestPartition", partition_index=0),)
    topics = (part(key, 0, "OffsetDeleteRequestTopic", name=f"{topic}-misspelt", partitions=rows),)
    answer = raw.ask(key, 0, "OffsetDelete", group_id=topic, topics=topics)
    assert answer.topics[0].partitions[0].error_code is ErrorCode.unknown_topic_or_partition


@pytest.mark.parametrize("member_id", ["", "Zk3QfL+wSzK2aB/cD4eF5g"])
def test_a_consumer_without_a_group_commits_where_nobody_is_a_member(raw, topic, member_id):
    """With `group.protocol=consumer`, librdkafka has an id from the start."""
    alone = Member(raw, topic)
    alone.id = member_id
    assert alone.commit(topic, 0) is OK
    assert alone.committed(topic) == (0, "")
    member = Member(raw, topic)
    member.join()
    assert alone.commit(topic, 0) is ErrorCode.unknown_member_id


def test_only_groups_and_transactions_have_coordinators(raw):
    found = raw.ask(FIND, 4, "FindCoordinator", key_type=7, coordinator_keys=("a", "b"))
    assert [each.error_code for each in found.coordinators] == [ErrorCode.invalid_request] * 2


@pytest.mark.parametrize("said", ["a later version than its fields", "a format of its own"])
def test_a_member_gets_the_bytes_that_its_leader_assigned_whatever_its_subscription(gateways, topic, said):
    metadata = struct.pack(">hih", 1, 1, len(topic)) + topic.encode() + struct.pack(">i", 0)
    assignment = encode_assignment([millpond.TopicPartition(topic, 0)], b"theirs", 4) + b"and more"
    with RawClient(coordinator_of(gateways, topic)) as client:
        member = Member(client, topic)
        for _ in range(2):  # the next generation keeps the partition
            joined = member.join(metadata=metadata if "version" in said else b'{"topics": "all"}')
            assert joined.error_code is OK
            assert member.sync(assignment).assignment == assignment
            assert member.commit(topic) is OK
        assert member.leave() is OK


def test_a_note_beside_an_offset_has_up_to_4096_characters(gateways, topic):
    with RawClient(coordinator_of(gateways, topic)) as client:
        alone = Member(client, topic)
        assert alone.commit(topic, note="é" * 4096) is OK
        assert alone.committed(topic) == (0, "é" * 4096)


def test_a_member_commits_for_a_topic_to_which_nobody_subscribes(gateways, topic):
    with RawClient(coordinator_of(gateways, topic)) as client:
        member = Member(client, topic)
        assert member.join().error_code is member.sync().error_code is OK
        assert member.commit(topic, 7) is OK
        assert member.committed(topic) == (7, "")
        assert member.heartbeat() is member.leave() is OK
