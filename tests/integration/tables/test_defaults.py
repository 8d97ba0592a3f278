"""With default options, a table finds its keys, counts once, and keeps what expires or is limited."""

from contextlib import suppress

import pytest

from millpond import embedded
from millpond.errors import InvalidConfig, InvalidRequest

INDEXED = {"cleanup_policy": "compact", "key_index": "true"}


@pytest.fixture(params=["cluster", "embedded"])
def open_table(request, sync_client, millpond_topic, tmp_path):
    if request.param == "cluster":
        sync_client.admin.create_topic(millpond_topic, config=INDEXED)
        yield lambda **options: sync_client.table(millpond_topic, **options)
        return
    with embedded.open(tmp_path, config=INDEXED) as queue:
        yield queue.table


@pytest.mark.parametrize("key", ["ann", 7])
def test_the_key_serializer_also_reads_the_keys(open_table, key):
    with open_table(key_serializer=type(key)) as table:
        table.set(key, b"1")
        assert dict(table) == {key: b"1"}


def test_a_function_as_key_serializer_needs_a_deserializer(open_table):
    with pytest.raises(TypeError, match="key_deserializer"):
        open_table(key_serializer=str.encode)
    with open_table(key_serializer=str.encode, key_deserializer=bytes.decode) as table:
        table.set("ann", b"1")
        assert table["ann"] == b"1"


def test_an_update_keeps_the_very_expiry_unless_it_has_a_ttl(open_table):
    table = open_table(lazy=True)
    table.set(b"session", b"", ttl=3600)
    expires_at = table.get(b"session").expires_at
    for key in (b"session", b"session", b"other"):
        table.update(key, lambda old: (old or b"") + b"+")
    assert table.get(b"session")[::2] == (b"++", expires_at)
    assert table.get(b"other").expires_at is None
    table.update(b"session", bytes, ttl=7200)
    assert table.get(b"session").expires_at >= expires_at + 3600


def test_a_write_inside_a_transaction_commits_or_aborts_with_it(sync_client, millpond_topic):
    sync_client.admin.create_topic(millpond_topic, config={"cleanup_policy": "compact"})
    with (
        sync_client.producer(transactional_id=millpond_topic) as producer,
        sync_client.table(millpond_topic, value_serializer=int, value_deserializer=int) as totals,
    ):
        totals.set(b"bob", 1)
        for fails in (True, False):
            with suppress(OSError), producer.transaction():
                totals.set(b"ann", totals.get(b"ann", 0) + 100)
                totals.delete(b"bob")
                if fails:
                    raise OSError
            totals.catch_up()
            assert dict(totals) == ({b"bob": 1} if fails else {b"ann": 100})


def test_a_retention_that_would_never_apply_is_rejected(sync_client, millpond_topic):
    alter = sync_client.admin.alter_topic
    sync_client.admin.create_topic(millpond_topic, config={"cleanup_policy": "compact"})
    with pytest.raises(InvalidConfig) as caught:
        alter(millpond_topic, config={"retention_ms": "30d"})
    assert caught.value.key == "retention_ms"
    both = alter(millpond_topic, config={"retention_ms": 60_000, "cleanup_policy": "both"})
    assert both.config["retention_ms"] == "60000"


def test_another_key_hash_moves_keys_only_if_that_is_asked_for(sync_client, millpond_topic):
    alter = sync_client.admin.alter_topic
    sync_client.admin.create_topic(millpond_topic, partitions=3)
    alter(millpond_topic, config={"key_hash": "crc32"})
    with sync_client.producer() as producer:
        producer.send(millpond_topic, b"created", key=b"order")
    for change in ({"config": {"key_hash": "murmur2"}}, {"unset": ["key_hash"]}):
        with pytest.raises(InvalidRequest, match="--reorder-keys"):
            alter(millpond_topic, **change)
    alter(millpond_topic, config={"key_hash": "crc32"})
    assert alter(millpond_topic, unset=["key_hash"], reorder_keys=True).config["key_hash"] == "murmur3"
