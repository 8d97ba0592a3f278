"""Clients of the gateway's other protocols. Each stays for a while and leaves, as devices and programs do."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

import aiomqtt
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.errors import KafkaError

ERRORS: Final = (aiomqtt.MqttError, KafkaError)
ROUNDS: Final = 50
"""Messages of one stay."""
ANSWER_SECONDS: Final = 30.0


async def mqtt_device(address: str, pause: float, counts: Counter[str]) -> None:
    """Publish readings and jobs with QoS 1 in a session that is kept, and receive them."""
    host, _, port = address.rpartition(":")
    device = aiomqtt.Client(host, int(port), identifier="soak-1", clean_session=False, timeout=ANSWER_SECONDS)
    async with device:
        await device.subscribe([("soak/readings/+", 1), ("$queue/soak", 1)])
        for number in range(ROUNDS):
            topic = f"soak/readings/{number % 10}" if number % 2 else "$queue/soak"
            await device.publish(topic, b"21.5", qos=1)
            async with asyncio.timeout(ANSWER_SECONDS):
                await anext(device.messages)
            counts["mqtt"] += 1
            await asyncio.sleep(pause)


async def kafka_program(address: str, topic: str, pause: float, counts: Counter[str]) -> None:
    """Write records, and read all that the topic gets as a member of a group."""
    async with (
        AIOKafkaProducer(bootstrap_servers=address, enable_idempotence=True) as producer,
        AIOKafkaConsumer(topic, bootstrap_servers=address, group_id="kafka-readers") as consumer,
    ):
        for _ in range(ROUNDS):
            await producer.send_and_wait(topic, b"from a client of Kafka")
            counts["kafka"] += 1 + sum(map(len, (await consumer.getmany()).values()))
            await asyncio.sleep(pause)
