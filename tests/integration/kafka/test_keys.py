"""Kafka's clients and the SDK agree on the partition of a key."""

import asyncio
from contextlib import closing, suppress
from datetime import UTC, datetime

import pytest
from confluent_kafka import Consumer, KafkaError, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from millpond import Write
from millpond.backup import back_up, opened, restore
from millpond.errors import InvalidRecord, InvalidRequest, MillpondError
from tests.support.gateway import running
from tests.support.waiting import block_until

KEYS = [b"user-%d" % number**3 for number in range(30)]
PARTITIONERS = {"murmur2": "murmur2_random", "crc32": "consistent_random"}


def write_as_kafka(address, topic, partitioner):
    """Return the partition of each key."""
    placed = {}

    def note(error, message):
        placed[message.key()] = error or message.partition()

    producer = Producer({"bootstrap.servers": address, "partitioner": partitioner})
    for key in KEYS:
        producer.produce(topic, b"old", key, on_delivery=note)
    assert producer.flush(30) == 0
    return placed


@pytest.mark.parametrize("key_hash", PARTITIONERS)
async def test_every_way_to_send_follows_the_hash_of_the_topic(kafka_cluster, gateways, name, key_hash):
    async with kafka_cluster.client() as client, client.producer() as producer:
        await client.admin.create_topic(name, partitions=7, config={"key_hash": key_hash})
        placed = write_as_kafka(gateways[0], name, PARTITIONERS[key_hash])
        await asyncio.gather(*(producer.send(name, b"alone", key=key) for key in KEYS))
        await producer.send_many(name, [b"many"] * len(KEYS), keys=KEYS)
        now = datetime.now(UTC)
        await asyncio.gather(*(producer.schedule(name, b"scheduled", key=key, at=now) for key in KEYS))
        found = []
        async with asyncio.timeout(30), client.consumer(name) as consumer:
            async for record in consumer:
                found.append((record.key, record.partition))
                if len(found) == 4 * len(KEYS):
                    break
    assert set(found) == set(placed.items())


def places(client, topic):
    with client.consumer(topic, stop="end") as consumer:
        return {(record.key, record.partition) for record in consumer if record.key}


def send_each(producer, topic):
    for key in KEYS:
        producer.send(topic, b"new", key=key)


def send_many(producer, topic):
    producer.send_many(topic, [b"new"] * len(KEYS), keys=KEYS)


def schedule(producer, topic):
    producer.schedule(topic, b"new", key=KEYS[0], delay=3600)


@pytest.mark.parametrize("send", [send_each, send_many, schedule])
def test_the_sdk_is_rejected_after_a_kafka_client_until_the_hashes_match(sync_client, gateways, name, send):
    sync_client.admin.create_topic(name, partitions=3)
    placed = write_as_kafka(gateways[0], name, "consistent_random")
    with sync_client.producer() as producer:
        with pytest.raises(MillpondError) as raised:
            send(producer, name)
        assert "key_hash" in str(raised.value)
        producer.send(name, b"without a key")
        producer.send(name, b"where it belongs", key=KEYS[0], partition=placed[KEYS[0]])
        sync_client.admin.alter_topic(name, config={"key_hash": "crc32"})
        send(producer, name)
    assert write_as_kafka(gateways[0], name, "consistent_random") == placed
    assert places(sync_client, name) == set(placed.items())


@pytest.mark.parametrize("send", [send_each, send_many])
def test_a_kafka_client_is_rejected_after_the_sdk_unless_that_is_allowed(sync_client, gateways, name, send):
    sync_client.admin.create_topic(name, partitions=3)
    with sync_client.producer() as producer:
        send(producer, name)
    before = places(sync_client, name)
    answers = write_as_kafka(gateways[0], name, "consistent_random").values()
    errors = [answer for answer in answers if isinstance(answer, KafkaError)]
    assert {error.code() for error in errors} == {KafkaError.INVALID_RECORD}
    assert places(sync_client, name) == before
    sync_client.admin.alter_topic(name, config={"split_keys": "allow"})
    assert set(write_as_kafka(gateways[0], name, "consistent_random").values()) == {0, 1, 2}


async def test_records_without_keys_outlast_the_rejection_of_their_batch(kafka_cluster, gateways, name):
    async with kafka_cluster.client() as client, client.producer() as producer:
        await client.admin.create_topic(name, partitions=2)
        write_as_kafka(gateways[0], name, "consistent_random")
        keys = [key for each in KEYS for key in (None, each)]
        answers = await asyncio.gather(
            *(producer.send(name, b"new", key=key) for key in keys), return_exceptions=True
        )
    assert [isinstance(answer, InvalidRecord) for answer in answers] == [key is not None for key in keys]


async def test_a_restored_topic_remembers_who_has_placed_its_keys(kafka_cluster, gateways, name, tmp_path):
    async with kafka_cluster.client() as client, client.producer() as producer:
        await client.admin.create_topic(name, partitions=3)
        write_as_kafka(gateways[0], name, "consistent_random")
        async with opened(str(tmp_path), is_new=True) as store:
            await back_up(client, store, topics=[name])
            await client.admin.delete_topic(name)
            await restore(client, store, topics=[name])
        with pytest.raises(InvalidRecord):
            await producer.send(name, b"new", key=KEYS[0])


def test_kafka_clients_may_disagree_with_each_other(sync_client, gateways, name):
    sync_client.admin.create_topic(name, partitions=3, config={"key_hash": "murmur2"})
    for partitioner in (*PARTITIONERS.values(), "fnv1a_random"):
        assert set(write_as_kafka(gateways[0], name, partitioner).values()) == {0, 1, 2}


def test_a_kafka_client_that_has_not_seen_a_topic_grow_is_not_rejected(sync_client, gateways, name):
    sync_client.admin.create_topic(name, partitions=3, config={"key_hash": "crc32"})
    kafka = Producer({"bootstrap.servers": gateways[0]})
    kafka.produce(name, b"first", KEYS[0])
    assert kafka.flush(30) == 0
    sync_client.admin.alter_topic(name, partitions=7, reorder_keys=True)
    with sync_client.producer() as producer:
        send_many(producer, name)
    errors = []
    for key in KEYS:
        kafka.produce(name, b"late", key, on_delivery=lambda error, _: errors.append(error))
    assert kafka.flush(30) == 0
    assert errors == [None] * len(KEYS)


def test_topics_of_kafka_clients_have_murmur2_and_others_keep_theirs(sync_client, gateways, topic):
    with AdminClient({"bootstrap.servers": gateways[0]}) as admin:
        admin.create_topics([NewTopic(f"{topic}-made", 2, 1)])[f"{topic}-made"].result(30)
    for suffix in ("", "-used"):
        write_as_kafka(gateways[0], topic + suffix, "murmur2")
    hashes = [
        sync_client.admin.describe_topic(topic + end).config["key_hash"] for end in ("", "-made", "-used")
    ]
    assert hashes == ["murmur3", "murmur2", "murmur2"]


@pytest.mark.parametrize("partitioner", ["murmur2_random", "consistent_random", "fnv1a_random"])
async def test_a_table_replaces_the_records_of_kafka_clients(kafka_cluster, gateways, name, partitioner):
    with AdminClient({"bootstrap.servers": gateways[0]}) as admin:
        admin.create_topics([NewTopic(name, 6, 1, config={"cleanup.policy": "compact"})])[name].result(30)
    placed = write_as_kafka(gateways[0], name, partitioner)
    async with kafka_cluster.client() as client:
        async with client.table(name) as table:
            await asyncio.gather(
                *(table.set(key, b"new") for key in KEYS[:10]), *map(table.delete, KEYS[20:])
            )
            async with (
                client.producer(transactional_id=name) as producer,
                producer.transaction() as transaction,
            ):
                for key in KEYS[10:20]:
                    transaction.set(table, key, b"new")
        async with client.table(name) as table:
            assert table.copy() == dict.fromkeys(KEYS[:20], b"new")
        async with client.consumer(name, stop="end") as consumer:
            assert {(record.key, record.partition) async for record in consumer} == set(placed.items())


async def test_a_table_deletes_a_key_in_every_partition_that_has_it(kafka_cluster, gateways, name):
    """A value that is left would count again once the tombstone in another partition has expired."""
    async with kafka_cluster.client() as client:
        config = {"cleanup_policy": "compact", "key_hash": "murmur2", "split_keys": "allow"}
        await client.admin.create_topic(name, partitions=6, config=config)
        places = {
            place
            for each in PARTITIONERS.values()
            for place in write_as_kafka(gateways[0], name, each).items()
        }
        assert len(places) > len(KEYS)
        async with client.table(name) as table:
            await asyncio.gather(*map(table.delete, KEYS[:15]))
            async with (
                client.producer(transactional_id=name) as producer,
                producer.transaction() as transaction,
            ):
                for key in KEYS[15:]:
                    transaction.delete(table, key)
            await asyncio.gather(
                *(call for key in KEYS[:5] for call in (table.delete(key), table.set(key, b"new")))
            )
        async with client.consumer(name, stop="end") as consumer:
            last = {(record.key, record.partition): record.value async for record in consumer}
        assert last.keys() == places
        assert sorted(key for (key, _), value in last.items() if value is not None) == sorted(KEYS[:5])
        async with client.table(name) as table:
            assert table.copy() == dict.fromkeys(KEYS[:5], b"new")


async def test_a_lazy_table_finds_what_kafka_clients_write(kafka_cluster, gateways, name):
    config = {"cleanup.policy": "compact", "millpond.key_index": "true"}
    with AdminClient({"bootstrap.servers": gateways[0]}) as admin:
        admin.create_topics([NewTopic(name, 6, 1, config=config)])[name].result(30)
    placed = write_as_kafka(gateways[0], name, "murmur2_random")
    async with kafka_cluster.client() as client:
        table = client.table(name, lazy=True)
        entries = await table.get_many(placed)
        await table.set_many(
            Write(key, b"new", entry.version) for key, entry in zip(placed, entries, strict=True)
        )
        async with client.consumer(name, stop="end") as consumer:
            assert {each.key: each.partition async for each in consumer if each.value == b"new"} == placed


async def test_a_transaction_cannot_add_a_key_to_a_table_whose_keys_a_kafka_client_places(
    kafka_cluster, gateways, name
):
    async with kafka_cluster.client() as client:
        await client.admin.create_topic(name, partitions=3, config={"cleanup_policy": "compact"})
        write_as_kafka(gateways[0], name, "consistent_random")
        async with client.table(name) as table, client.producer(transactional_id=name) as producer:
            with pytest.raises(MillpondError, match="key_hash"):
                async with producer.transaction() as transaction:
                    transaction.set(table, b"new key", b"new")
            assert b"new key" not in table


@pytest.mark.parametrize("other", [{}, {"key": "chosen", "partition": 0}])
def test_the_http_gateway_is_rejected_even_if_it_chooses_the_partitions(
    kafka_cluster, sync_client, gateways, name, other
):
    sync_client.admin.create_topic(name, partitions=3)
    placed = write_as_kafka(gateways[0], name, "consistent_random")
    messages = [{"value": "other", **other}, *({"value": "new", "key": key.decode()} for key in KEYS)]
    with running(kafka_cluster.bootstrap) as gateway:
        results = gateway.call("POST", f"/v1/topics/{name}/messages", messages).json["results"]
    assert {result["error"]["code"] for result in results[1:]} == {"INVALID_RECORD"}
    assert places(sync_client, name) == set(placed.items())


@pytest.mark.parametrize("partitions", [1, 3])
def test_a_kafka_writer_makes_a_growth_need_the_option(sync_client, gateways, name, partitions):
    """It agrees with the topic's hash, but would go on placing keys by the old number of partitions."""
    sync_client.admin.create_topic(name, partitions=partitions, config={"key_hash": "murmur2"})
    write_as_kafka(gateways[0], name, PARTITIONERS["murmur2"])
    with pytest.raises(InvalidRequest):
        sync_client.admin.alter_topic(name, partitions=6)
    assert len(sync_client.admin.alter_topic(name, partitions=6, reorder_keys=True).partitions) == 6


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_kafka_group_makes_a_growth_need_the_option(sync_client, gateways, topic, protocol):
    with sync_client.producer() as producer:
        send_many(producer, topic)
    settings = {"group.id": topic, "group.protocol": protocol, "auto.offset.reset": "earliest"}
    with closing(Consumer({"bootstrap.servers": gateways[0]} | settings)) as member:
        member.subscribe([topic])
        assert member.poll(30).key() == KEYS[0]
        with pytest.raises(InvalidRequest):
            sync_client.admin.alter_topic(topic, partitions=2)

    def has_grown():
        with suppress(InvalidRequest):
            return sync_client.admin.alter_topic(topic, partitions=2)

    block_until(has_grown, "the topic grows once the group has left")
