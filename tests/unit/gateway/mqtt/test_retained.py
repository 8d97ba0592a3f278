"""Retained messages and their expiry, without a cluster."""

import asyncio

from millpond_gateway.mqtt.messages import Message, encode_message
from millpond_gateway.mqtt.packets import Properties, Publish
from millpond_gateway.mqtt.routing.retained import LINGER_MS, RetainedMessages


class Table(dict):
    """As `millpond.Table`, without a cluster."""

    async def delete(self, key):
        self.pop(key, None)

    async def set(self, key, value):
        self[key] = value


def message(topic, expiry_s=None):
    publish = Publish(topic, b"on", properties=Properties(message_expiry_s=expiry_s))
    return encode_message(Message.of(publish, "sender", 0))


async def reading(table):
    retained = RetainedMessages()
    await retained.load(table)
    return retained


def test_expired_messages_are_removed():
    table = Table({b"a": message("a", 60), b"b": message("b", 7200), b"c": message("c")})
    retained = asyncio.run(reading(table))

    asyncio.run(retained.remove_expired(LINGER_MS))
    assert set(table) == {b"a", b"b", b"c"}

    asyncio.run(retained.remove_expired(LINGER_MS + 61_000))
    assert set(table) == {b"b", b"c"}


def test_a_message_that_was_replaced_stays():
    table = Table({b"a": message("a", 60)})
    retained = asyncio.run(reading(table))
    table[b"a"] = message("a")
    retained.on_table_changed(b"a", table[b"a"])

    asyncio.run(retained.remove_expired(LINGER_MS + 61_000))
    assert set(table) == {b"a"}


def test_a_message_that_another_gateway_stores_in_the_same_moment_stays():
    class Racing(Table):
        async def delete(self, key):
            retained.on_table_changed(key, message("a"))
            retained.on_table_changed(key, None)
            await super().delete(key)

    table = Racing({b"a": message("a", 60)})
    retained = asyncio.run(reading(table))

    asyncio.run(retained.remove_expired(LINGER_MS + 61_000))
    assert table == {b"a": message("a")}
