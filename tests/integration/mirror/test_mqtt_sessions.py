"""An MQTT session goes on in a promoted standby, whose leader epochs are not those of the source."""

from __future__ import annotations

import asyncio

import pytest

import millpond
from millpond import mirror
from millpond.backup import back_up, opened, restore
from tests.integration.mirror.pair import Pair
from tests.support.gateway import running
from tests.support.mqtt_client import MqttClient
from tests.support.served_broker import serving


def visit(bootstrap, payload):
    """Let a device with a lasting session publish to itself, and return the first message that it gets."""
    with (
        running(bootstrap, "--mqtt", "127.0.0.1:0") as gateway,
        MqttClient(gateway.ready["mqtt"], "device", clean=False, session_expiry_s=600) as device,
    ):
        if not device.connack.session_present:
            device.subscribe("readings")
        device.publish("readings", payload)
        return device.connack.session_present, device.payloads(1)


@pytest.mark.proofs
async def test_a_session_repeats_nothing_after_the_standby_has_had_a_new_leader(tmp_path):
    async with serving(tmp_path / "source") as first, millpond.connect(first.address) as source:
        await source.admin.create_topic("mqtt.messages", partitions=1)
        async with serving(tmp_path / "standby") as second, millpond.connect(second.address) as standby:
            await Pair(source, standby).mirror_once()
        assert await asyncio.to_thread(visit, first.address, b"before") == (False, [b"before"])

        async with serving(tmp_path / "standby") as second, millpond.connect(second.address) as standby:
            await Pair(source, standby).mirror_once()
            await mirror.promote(standby)
            assert standby.connection.view.topics["mqtt.messages"].partitions[0].leader_epoch > 0
            assert await asyncio.to_thread(visit, second.address, b"after") == (True, [b"after"])


@pytest.mark.proofs
async def test_a_session_that_is_ahead_of_a_copy_skips_none_of_its_new_messages(pair, tmp_path):
    client = pair.source
    bootstrap = client.connection.bootstrap
    await client.admin.create_topic("mqtt.messages", partitions=1)
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(client, store)
        assert await asyncio.to_thread(visit, bootstrap, b"lost") == (False, [b"lost"])
        await client.admin.delete_topic("mqtt.messages")
        await restore(client, store)
    async with client.producer() as producer:
        await producer.send("mqtt.messages", b"missed", key=b"readings")
    assert await asyncio.to_thread(visit, bootstrap, b"after") == (True, [b"missed"])
