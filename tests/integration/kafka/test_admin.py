"""Topics and their settings, changed by the clients that programs use."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
)

from millpond.testing import LocalCluster
from tests.integration.kafka.raw import RawClient, part


@pytest.fixture(scope="module")
def admin(gateways: tuple[str, str]) -> Iterator[AdminClient]:
    with AdminClient({"bootstrap.servers": ",".join(gateways)}) as client:
        yield client


def code(future: Any) -> str:
    """How Kafka calls what a client is told."""
    with pytest.raises(KafkaException) as refused:
        future.result(30)
    return refused.value.args[0].name()


def settings(admin: AdminClient, topic: str) -> dict[str, str]:
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic)
    found = admin.describe_configs([resource])[resource].result(30)
    return {key: entry.value for key, entry in found.items()}


def alter(admin: AdminClient, topic: str, *changes: tuple[str, str | None, AlterConfigOpType]) -> Any:
    entries = [ConfigEntry(key, value, incremental_operation=how) for key, value, how in changes]
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic, incremental_configs=entries)
    return admin.incremental_alter_configs([resource])[resource]


def test_a_topic_is_made_with_settings_changed_and_deleted(
    admin: AdminClient, kafka_cluster: LocalCluster, name: str
):
    config = {"retention.ms": "60000", "cleanup.policy": "compact,delete", "segment.index.bytes": "1000"}
    admin.create_topics([NewTopic(name, 2, 1, config=config)])[name].result(30)
    found = settings(admin, name)
    assert (found["retention.ms"], found["cleanup.policy"]) == ("60000", "compact,delete")
    assert found["min.insync.replicas"] == "1"

    set_, delete = AlterConfigOpType.SET, AlterConfigOpType.DELETE
    alter(admin, name, ("max.message.bytes", "2000", set_), ("retention.ms", None, delete)).result(30)
    alter(admin, name, ("cleanup.policy", "delete", AlterConfigOpType.SUBTRACT)).result(30)
    found = settings(admin, name)
    assert (found["retention.ms"], found["cleanup.policy"]) == (str(7 * 86_400_000), "compact")
    with kafka_cluster.sync_client() as client:
        assert client.admin.describe_topic(name).config["record_bytes_max"] == "2000"

    admin.delete_topics([name])[name].result(30)
    assert code(admin.delete_topics([name])[name]) == "UNKNOWN_TOPIC_OR_PART"


def test_the_time_to_erase_is_set_and_taken_back(admin: AdminClient, name: str):
    key, unlimited = "max.compaction.lag.ms", str(2**63 - 1)
    set_, delete = AlterConfigOpType.SET, AlterConfigOpType.DELETE
    admin.create_topics([NewTopic(name, 1, 1, config={key: unlimited})])[name].result(30)
    for back in ((key, unlimited, set_), (key, None, delete)):
        alter(admin, name, ("cleanup.policy", "compact", set_), (key, "60000", set_)).result(30)
        assert settings(admin, name)[key] == "60000"
        alter(admin, name, back).result(30)
        assert settings(admin, name)[key] == unlimited


def test_a_topic_with_a_work_queue_is_not_compacted(
    admin: AdminClient, kafka_cluster: LocalCluster, name: str
):
    admin.create_topics([NewTopic(name, 1, 1)])[name].result(30)
    with kafka_cluster.sync_client() as client, client.producer() as producer:
        producer.send(name, b"job")
        with client.worker(name, group=name, stop="end") as worker:
            worker.run(lambda _message: None)
    with pytest.raises(KafkaException, match="has the work queue"):
        alter(admin, name, ("cleanup.policy", "compact", AlterConfigOpType.SET)).result(30)


def test_what_has_no_counterpart_is_refused_and_named(admin: AdminClient, name: str):
    """Nothing is accepted and then ignored."""
    for config in ({"remote.storage.enable": "true"}, {"retention.ms": "soon"}, {"no.such": "1"}):
        future = admin.create_topics([NewTopic(name, 1, 1, config=config)])[name]
        with pytest.raises(KafkaException) as refused:
            future.result(30)
        error = refused.value.args[0]
        assert error.name() == "INVALID_CONFIG"
        assert error.str().startswith(next(iter(config)))
    assert name not in admin.list_topics(timeout=30).topics


def test_topics_that_cannot_be_made(admin: AdminClient, name: str):
    admin.create_topics([NewTopic(name, 1, 1)])[name].result(30)
    assert code(admin.create_topics([NewTopic(name, 1, 1)])[name]) == "TOPIC_ALREADY_EXISTS"
    other = f"{name}-2"
    assert code(admin.create_topics([NewTopic(other, 1, 7)])[other]) == "INVALID_REPLICATION_FACTOR"
    assigned = NewTopic(other, 1, replica_assignment=[[1]])
    assert code(admin.create_topics([assigned])[other]) == "INVALID_REPLICA_ASSIGNMENT"
    admin.create_topics([NewTopic(other, 1, 1)], validate_only=True)[other].result(30)
    assert other not in admin.list_topics(timeout=30).topics


def test_a_refused_topic_is_not_made_by_use_at_any_gateway(admin: AdminClient, gateways, name: str):
    def errors_of_use():
        found = []
        for address in gateways:
            with RawClient(address) as client:
                found += client.ask(
                    3, 1, "Metadata", topics=(part(3, 1, "MetadataRequestTopic", name=name),)
                ).topics
        return {int(topic.error_code) for topic in found}

    compacted = {"cleanup.policy": "compact"}
    assert (
        code(admin.create_topics([NewTopic(name, 2, 2, config=compacted)])[name])
        == "INVALID_REPLICATION_FACTOR"
    )
    assert errors_of_use() == {3}
    admin.create_topics([NewTopic(name, 2, 1, config=compacted)])[name].result(30)
    assert errors_of_use() == {0}


def test_a_compacted_topic_may_declare_a_retention_as_in_kafka(admin: AdminClient, name: str):
    config = {"cleanup.policy": "compact", "retention.ms": "60000", "retention.bytes": "1048576"}
    admin.create_topics([NewTopic(name, 1, 1, config=config)])[name].result(30)
    assert len(admin.list_topics(name, timeout=30).topics[name].partitions) == 1


def test_partitions_are_added_and_never_taken_away(admin: AdminClient, name: str):
    admin.create_topics([NewTopic(name, 1, 1)])[name].result(30)
    admin.create_partitions([NewPartitions(name, 3)])[name].result(30)
    assert len(admin.list_topics(name, timeout=30).topics[name].partitions) == 3
    assert code(admin.create_partitions([NewPartitions(name, 2)])[name]) == "INVALID_PARTITIONS"


def test_a_topic_with_keyed_records_gets_no_partitions(admin: AdminClient, gateways, name: str):
    admin.create_topics([NewTopic(name, 1, 1)])[name].result(30)
    producer = Producer({"bootstrap.servers": gateways[0]})
    producer.produce(name, b"plain")
    assert producer.flush(30) == 0
    admin.create_partitions([NewPartitions(name, 2)])[name].result(30)
    producer.produce(name, b"created", key=b"order-1")
    assert producer.flush(30) == 0
    with pytest.raises(KafkaException, match="--reorder-keys"):
        admin.create_partitions([NewPartitions(name, 3)])[name].result(30)
    assert len(admin.list_topics(name, timeout=30).topics[name].partitions) == 2


def test_the_settings_of_a_broker_are_its_own(admin: AdminClient):
    node = str(next(iter(admin.list_topics(timeout=30).brokers)))
    resource = ConfigResource(ConfigResource.Type.BROKER, node)
    found = admin.describe_configs([resource])[resource].result(30)
    assert found["auto.create.topics.enable"].value == "true"
    entry = ConfigEntry("num.io.threads", "8", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource(ConfigResource.Type.BROKER, node, incremental_configs=[entry])
    assert code(admin.incremental_alter_configs([resource])[resource]) == "INVALID_REQUEST"


def test_a_broker_tells_what_a_topic_gets_by_itself(admin: AdminClient, name: str):
    """Connectors size their records and their topics by it."""
    admin.create_topics([NewTopic(name)])[name].result(30)
    cluster, made = admin.list_topics(name, timeout=30), settings(admin, name)
    resource = ConfigResource(ConfigResource.Type.BROKER, str(next(iter(cluster.brokers))))
    found = admin.describe_configs([resource])[resource].result(30)
    assert found["num.partitions"].value == str(len(cluster.topics[name].partitions))
    assert found["default.replication.factor"].value == "1"
    assert found["min.insync.replicas"].value == made["min.insync.replicas"]
    assert found["message.max.bytes"].value == made["max.message.bytes"]
    assert found["log.retention.ms"].value == made["retention.ms"]
