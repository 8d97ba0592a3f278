"""The manual's steps for moving here from Kafka, with a real Kafka and MirrorMaker 2: `make kafka`."""

import re
import subprocess
import textwrap
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, ConfigResource, ConfigSource, NewTopic

from tests.integration.kafka.jvm import JAVA
from tests.support.waiting import block_until

pytestmark = pytest.mark.foreign

PAGE = (Path(__file__).parents[3] / "docs/connect/kafka.md").read_text(encoding="utf-8")
SETTINGS = {
    "customers": {
        "cleanup.policy": "compact",
        "max.compaction.lag.ms": "86400000",
        "segment.bytes": "2000000000",
    },
    "orders": {"retention.ms": "-1", "compression.type": "snappy", "max.compaction.lag.ms": "86400000"},
}
RECORDS = 50


def fill(address, name):
    """Each topic gets a committed, an aborted and a committed transaction, so the copy has other offsets."""
    with AdminClient({"bootstrap.servers": address}) as admin:
        topics = [NewTopic(f"{name}-{topic}", 2, 1, config=config) for topic, config in SETTINGS.items()]
        for made in admin.create_topics(topics).values():
            made.result(30)
    producer = Producer({"bootstrap.servers": address, "transactional.id": name})
    producer.init_transactions(30)
    for turn, end in enumerate(
        [producer.commit_transaction, producer.abort_transaction, producer.commit_transaction]
    ):
        producer.begin_transaction()
        for topic in topics:
            for number in range(RECORDS):
                key = f"{turn}-{number}"
                producer.produce(
                    topic.topic, "value", key, headers={"n": key}, timestamp=1_700_000_000_000 + number
                )
        assert producer.flush(30) == 0
        end(30)
    return [topic.topic for topic in topics]


def read(address, group, topics, count):
    """Read as a group, and commit."""
    settings = {"bootstrap.servers": address, "group.id": group, "auto.offset.reset": "earliest"}
    consumer = Consumer(settings | {"enable.auto.commit": False})
    consumer.subscribe(topics)
    found = consumer.consume(count, 30)
    consumer.commit(asynchronous=False)
    consumer.close()
    return sorted((m.topic(), m.partition(), m.key(), m.value(), m.timestamp(), m.headers()) for m in found)


def own_settings(address, topic):
    resource = ConfigResource("topic", topic)
    with AdminClient({"bootstrap.servers": address}) as admin:
        found = admin.describe_configs([resource])[resource].result(30).values()
    return {each.name: each.value for each in found if each.source == ConfigSource.DYNAMIC_TOPIC_CONFIG.value}


def has_finished(client, group, topics):
    ends = [part.high_watermark for topic in topics for part in client.admin.describe_topic(topic).partitions]
    committed = [each.committed for each in client.admin.describe_group(group).offsets]
    return sum(ends) == 4 * RECORDS and committed == ends


def test_mirror_maker_copies_topics_their_settings_and_offsets(
    real_kafka, gateways, sync_client, name, tmp_path
):
    topics = fill(real_kafka, name)
    original = read(real_kafka, name, topics, 4 * RECORDS)
    text = textwrap.dedent(re.search(r"```properties\n(.*?) *```", PAGE, re.DOTALL)[1])
    text = text.replace("kafka:9092", real_kafka).replace("gateway:9092", ",".join(gateways))
    (tmp_path / "mirror.properties").write_text(f"{text}topics = {name}-.*\ngroups = {name}\n")
    command = (*JAVA, "org.apache.kafka.connect.mirror.MirrorMaker", "mirror.properties", "--clusters", "new")
    with subprocess.Popen(command, cwd=tmp_path) as mirror:
        try:
            block_until(
                lambda: name in {each.group for each in sync_client.admin.list_groups()},
                "a group",
                seconds=90,
            )
            block_until(lambda: has_finished(sync_client, name, topics), "the group has no lag", seconds=30)
        finally:
            mirror.terminate()
    assert read(gateways[0], f"{name}-anew", topics, 4 * RECORDS) == original
    assert [own_settings(gateways[0], topic) for topic in topics] == list(SETTINGS.values())
    config = sync_client.admin.describe_topic(topics[0]).config
    assert (config["cleanup_policy"], config["key_hash"]) == ("compact", "murmur2")
