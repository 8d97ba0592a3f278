"""Apache Kafka, whose brokers are controllers, too, with confluent-kafka. That client has no work queues."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from confluent_kafka import OFFSET_END, Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from bench.compare.processes import output, ports, program, running, until, until_listening
from bench.compare.records import Invoice, ModelRecord
from bench.compare.settings import MEMBERS, Setting
from bench.compare.system import (
    QUIET_SECONDS,
    TOGETHER,
    Client,
    KeyedParts,
    Note,
    Parts,
    Server,
    Skipped,
    System,
    Writer,
)
from bench.kafka import CLUSTER_ID, JARS, JAVA

CONFIG: Final = """
process.roles=broker,controller
node.id={node}
controller.quorum.voters={voters}
listeners=PLAINTEXT://127.0.0.1:{client},CONTROLLER://127.0.0.1:{controller}
advertised.listeners=PLAINTEXT://127.0.0.1:{client}
controller.listener.names=CONTROLLER
log.dirs={data}
offsets.topic.replication.factor={nodes}
offsets.topic.num.partitions=3
group.initial.rebalance.delay.ms=0
"""
SHARED_POLL_SECONDS: Final = 0.001
"""How often a producer looks for its acknowledgement while other clients share its event loop."""
READING: Final = {
    "fetch.queue.backoff.ms": 10,  # by default, it pauses for a second whenever its buffer is full
    "heartbeat.interval.ms": 100,  # members hear of others by their heartbeats
}


def serve(directory: Path, setting: Setting, stack: ExitStack) -> Server:
    jar = next(JARS.glob("kafka_2.13-*.jar"), None)
    if jar is None:
        raise Skipped("Kafka's jars are not in .kafka")
    java = (program("java"), *JAVA[1:-1], f"{JARS.resolve()}/*")
    nodes, found = setting.nodes, ports(2 * setting.nodes)
    voters = ",".join(f"{node}@127.0.0.1:{port}" for node, port in enumerate(found[nodes:]))
    for node in range(nodes):
        place = directory / str(node)
        place.mkdir()
        client, controller = found[node], found[nodes + node]
        text = CONFIG.format(
            node=node, voters=voters, client=client, controller=controller, nodes=nodes, data=place / "data"
        )
        config = place / "server.properties"
        config.write_text(text)
        output(*java, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", str(config))
        stack.enter_context(running((*java, "kafka.Kafka", str(config)), place / "log"))
    until_listening(found[:nodes])
    servers = ",".join(f"127.0.0.1:{port}" for port in found[:nodes])
    return Server({"bootstrap.servers": servers}, jar.stem.rpartition("-")[2])


class Kafka(Client):
    """With the settings that the client's documentation names for each purpose."""

    async def open(self, *, is_prompt: bool) -> None:
        self._failed: list[KafkaError] = []
        self._consumers: list[Consumer] = []
        options = {"linger.ms": 0} if is_prompt else {"linger.ms": 5, "delivery.report.only.error": True}
        options |= {"acks": "all", "enable.idempotence": True, "on_delivery": self._delivered}
        options |= {"log_level": 3}  # a new cluster has no producer ids at first, which it would warn of
        self._options = self.address | options
        self._producer = Producer(self._options)
        if self.purpose == "log":
            self._reader = self._consumer("alone", **{"enable.auto.commit": False})
            self._reader.list_topics(timeout=30)  # connects, as the other clients have done by now

    def _delivered(self, error: KafkaError | None, _message: Any) -> None:
        if error is not None:
            self._failed.append(error)

    async def close(self) -> None:
        self._flush()
        del self._producer, self._options  # they refer to this object, and would keep their threads
        for consumer in self._consumers:
            consumer.close()
        assert not self._failed, self._failed[0]

    async def create(self) -> None:
        nodes = self.setting.nodes
        config = {"min.insync.replicas": str(nodes // 2 + 1)}
        config |= {"flush.messages": "1"} if self.setting.sync and self.can_sync else {}
        partitions = MEMBERS if self.purpose == "shared" else self.setting.partitions
        topic = NewTopic(self.topic, num_partitions=partitions, replication_factor=nodes, config=config)
        admin = AdminClient(self.address)
        until(lambda: admin.create_topics([topic])[self.topic].result(60), KafkaException)

    async def send(self, value: bytes) -> None:
        self._producer.produce(self.topic, value)
        while len(self._producer):
            if self.is_alone:
                self._producer.poll(0.1)  # returns with the acknowledgement
            elif not self._producer.poll(0):  # a call that blocks would make the clients run in turn
                await asyncio.sleep(SHARED_POLL_SECONDS)

    async def offer(self, value: bytes) -> None:
        self._producer.produce(self.topic, value)
        self._producer.poll(0)

    async def send_each(self, parts: Parts) -> None:
        produce, topic = self._producer.produce, self.topic
        for part in parts:
            for value in part:
                try:
                    produce(topic, value)
                except BufferError:
                    self._produce(None, value)
        self._flush()

    send_many = send_each  # the client has no call for many records

    def _flush(self) -> None:
        while self._producer.flush(QUIET_SECONDS):
            pass

    def _consumer(self, group: str, **options: Any) -> Consumer:
        self._consumers.append(Consumer(self.address | READING | {"group.id": group} | options))
        return self._consumers[-1]

    def _alone(self) -> Consumer:
        self._reader.assign([TopicPartition(self.topic, 0, 0)])
        return self._reader

    async def read(self) -> AsyncIterator[list[bytes]]:
        consumer = self._alone()
        while True:
            yield [message.value() for message in consumer.consume(TOGETHER, QUIET_SECONDS)]

    async def join(self, group: str) -> None:
        # A seek waits for the fetch that is under way.
        self._member = self._consumer(group, **{"auto.offset.reset": "latest", "fetch.wait.max.ms": 10})
        self._member.subscribe([self.topic])
        self._polling = asyncio.create_task(self._take_part())
        while len(self._member.assignment()) != 1:
            await asyncio.sleep(QUIET_SECONDS)

    async def _take_part(self) -> None:
        """A member takes part in rebalances only while it is polled."""
        while True:
            self._member.poll(0)
            await asyncio.sleep(QUIET_SECONDS)

    async def read_share(self) -> AsyncIterator[list[bytes]]:
        self._polling.cancel()
        (share,) = self._member.assignment()
        self._member.seek(TopicPartition(self.topic, share.partition, 0))
        while True:
            yield [message.value() for message in self._member.consume(TOGETHER, QUIET_SECONDS)]

    async def follow(self, note: Note) -> None:
        await self._follow(self._alone(), note)

    async def _follow(self, consumer: Consumer, note: Note) -> None:
        while True:
            while (message := consumer.poll(0.1)) is not None:
                if message.error() is None:  # the topic is new, and not known at once
                    note(message.value())
            await asyncio.sleep(0)

    def _await_topic(self) -> None:
        """Fetch the topic's metadata, which the client would otherwise do up to a second later."""
        last = self.setting.partitions - 1
        until(
            lambda: self._producer.list_topics(self.topic, 30).topics[self.topic].partitions[last], KeyError
        )

    async def prime(self) -> None:
        self._await_topic()
        for partition in range(self.setting.partitions):
            self._producer.produce(self.topic, b"0", partition=partition)
        self._flush()

    def _produce(self, key: bytes | None, value: bytes, headers: dict[str, bytes] | None = None) -> None:
        while True:
            try:
                return self._producer.produce(self.topic, value, key, headers=headers)
            except BufferError:
                self._producer.poll(0.001)

    async def send_keyed(self, parts: KeyedParts) -> None:
        produce, topic = self._producer.produce, self.topic
        for keys, values in parts:
            for key, value in zip(keys, values, strict=True):
                try:
                    produce(topic, value, key)
                except BufferError:
                    self._produce(key, value)
        self._flush()

    send_keyed_many = send_keyed

    async def offer_keyed(self, key: bytes, value: bytes) -> None:
        self._produce(key, value)
        self._producer.poll(0)

    async def follow_keyed(self, note: Note) -> None:
        consumer = self._consumer("alone", **{"enable.auto.commit": False})
        consumer.list_topics(self.topic, 30)
        consumer.assign(
            [TopicPartition(self.topic, each, OFFSET_END) for each in range(self.setting.partitions)]
        )
        await self._follow(consumer, note)

    def model_writer(self) -> Writer:
        return self._writer(lambda invoice: invoice.model_dump_json().encode())

    def dict_writer(self) -> Writer:
        import orjson  # noqa: PLC0415 - only the benchmark's target installs it

        return self._writer(orjson.dumps)

    def _writer(self, encode: Callable[[Any], bytes]) -> Writer:
        self._producer = Producer(self._options | {"compression.type": "lz4"})
        self._await_topic()

        def write(parts: Iterable[list[Any]]) -> None:
            for part in parts:
                for key, invoice, headers in part:
                    self._produce(key, encode(invoice), headers)
            self._flush()

        return write

    def read_models(self, group: str) -> Iterator[ModelRecord]:
        consumer = self._consumer(group, **{"auto.offset.reset": "earliest"})
        consumer.subscribe([self.topic])
        while True:
            for message in consumer.consume(TOGETHER, QUIET_SECONDS):
                if message.error() is None:
                    yield message.key(), Invoice.model_validate_json(message.value()), dict(message.headers())


SYSTEM = System(serve, Kafka, needs_warming=True)
