"""Rows with small and large models. Each row follows the plain one that it is compared with."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Any, Final

import confluent_kafka

import millpond
from bench.wide.stage import WAIT_SECONDS, Stage
from bench.wide.values import CUSTOMERS, Sample, samples
from millpond.tasks import App, current
from tests.support.gateway import open_stream

BATCH: Final = 100
KAFKAS_HASH: Final = {"key_hash": "crc32"}
"""Lets the SDK and confluent-kafka write keys to one topic."""


def fill(stage: Stage, topic: str, sample: Sample) -> str:
    with stage.client.producer(value_serializer=sample.model) as producer:
        producer.send_many(topic, sample.values, keys=sample.keys)
    return topic


def handlers(stage: Stage, size: int) -> None:
    """A group runs a handler in each way, beside a loop over the same records."""
    for sample in samples(100 * size, 2 * size):
        _handle(stage, sample)


def _handle(stage: Stage, sample: Sample) -> None:
    topic, count, seen = fill(stage, stage.topic(sample.name), sample), len(sample.values), list[int]()
    options: dict[str, Any] = {"value_deserializer": sample.model, "stop": "end"}

    def note(record: Any) -> None:
        seen.append(record.offset)

    async def anote(record: Any) -> None:
        seen.append(record.offset)

    def note_all(records: list[Any]) -> None:
        seen.extend(record.offset for record in records)

    async def anote_all(records: list[Any]) -> None:
        note_all(records)

    async def loop(consumer: Any) -> None:
        async for record in consumer:
            note(record)

    def in_sync(read: Callable[[Any], object], group: str) -> None:
        with stage.client.consumer(topic, group=group, **options) as consumer:
            read(consumer)

    def in_asyncio(read: Callable[[Any], Any], group: str) -> None:
        async def main() -> None:
            async with (
                millpond.connect(stage.cluster.bootstrap) as client,
                client.consumer(topic, group=group, **options) as consumer,
            ):
                await read(consumer)

        asyncio.run(main())

    def command(handler: str, *more: str, group: str) -> None:
        model = f"bench.wide.values:{sample.model.__name__}"
        run = ("group", "run", group, f"bench.wide.values:{handler}", "--topic", topic, "--no-follow")
        seen.extend(map(int, stage.command(*run, "--type", model, *more).split()))

    ways: dict[str, Callable[..., None]] = {
        "sync loop": partial(in_sync, lambda it: [note(record) for record in it]),
        "sync run": partial(in_sync, lambda it: it.run(note)),
        "sync run, batch": partial(in_sync, lambda it: it.run(note_all, batch=BATCH)),
        "sync run, async def": partial(in_sync, lambda it: it.run(anote)),
        "asyncio loop": partial(in_asyncio, loop),
        "asyncio run": partial(in_asyncio, lambda it: it.run(anote)),
        "asyncio run, batch": partial(in_asyncio, lambda it: it.run(anote_all, batch=BATCH)),
        "asyncio run, plain def": partial(in_asyncio, lambda it: it.run(note)),
        "group run": partial(command, "show"),
        "group run, batch": partial(command, "show_all", "--batch", str(BATCH)),
    }
    in_sync(list, f"{topic}-warm")
    for number, (row, way) in enumerate(ways.items()):
        with stage.timed(f"{sample.name}, {row}", count):
            way(group=f"{topic}-{number}")
        assert len(seen) == count, row
        seen.clear()


def searches(stage: Stage, size: int) -> None:
    """The command line searches a topic, beside printing all of it."""
    for sample in samples(200 * size, 5 * size):
        topic, count = fill(stage, stage.topic(sample.name), sample), len(sample.values)
        for options, matches in (
            ((), count),
            (("--key", "customer-7"), count // CUSTOMERS),
            (("--field", "status=refunded"), count // 100),
            (("--contains", "Refunded"), count // 100),
        ):
            with stage.timed(" ".join((f"{sample.name}, consume", *options[:1])), count):
                assert stage.command("consume", topic, *options).count(b"\n") == matches


def grown_topics(stage: Stage, size: int) -> None:
    """A topic that has grown from 3 to 12 partitions is used beside one that always had 12."""
    for sample in samples(20 * size, size):
        plain, grown = fill(stage, stage.topic(sample.name, **KAFKAS_HASH), sample), f"{sample.name}-grown"
        stage.admin.create_topic(grown, partitions=3, config=KAFKAS_HASH)
        stage.admin.alter_topic(fill(stage, grown, sample), partitions=12)
        for row, (use, copies) in _uses(stage, sample).items():
            for topic in (plain, grown):
                with stage.timed(f"{topic}, {row}", copies * len(sample.values)):
                    use(topic)


def _uses(stage: Stage, sample: Sample) -> dict[str, tuple[Callable[[str], object], int]]:
    """Return each use of a filled topic, and how many copies of the sample it handles."""
    encoded, count = [it.model_dump_json().encode() for it in sample.values], 2 * len(sample.values)
    kafka = {"bootstrap.servers": stage.gateway.ready["kafka"]}

    def read(topic: str) -> None:
        with stage.client.consumer(topic, group=topic, stop="end") as consumer:
            assert sum(1 for _ in consumer) == count

    def read_by_command(topic: str) -> None:
        assert stage.command("consume", topic).count(b"\n") == count

    def read_by_http(topic: str) -> None:
        with open_stream(stage.gateway, f"/v1/topics/{topic}/stream") as stream:
            assert len(list(islice((line for line in stream if line.startswith(b"data")), count))) == count

    def read_by_kafka(topic: str) -> None:
        options = {**kafka, "group.id": f"kafka-{topic}", "auto.offset.reset": "earliest"}
        with closing(confluent_kafka.Consumer(options)) as consumer:
            consumer.subscribe([topic])
            assert len(consumer.consume(count, WAIT_SECONDS)) == count

    def write_by_command(topic: str) -> None:
        options = ("--input", "json-values", "--key-field", "customer")
        stage.command("produce", topic, *options, lines=b"\n".join(encoded))

    def write_by_http(topic: str) -> None:
        messages = [
            {"key": key.decode(), "value": it.decode()} for key, it in zip(sample.keys, encoded, strict=True)
        ]
        step = min(1000, 500_000 // len(encoded[0]))
        with stage.http() as call:
            for at in range(0, len(messages), step):
                call("POST", f"/v1/topics/{topic}/messages", messages[at : at + step])

    def write_by_kafka(topic: str) -> None:
        producer = confluent_kafka.Producer(kafka)
        errors: list[object] = []
        for key, value in zip(sample.keys, encoded, strict=True):
            producer.produce(topic, value, key, on_delivery=lambda error, _: errors.append(error))
        producer.flush(WAIT_SECONDS)
        assert errors == [None] * len(encoded)

    return {
        "SDK write": (lambda topic: fill(stage, topic, sample), 1),
        "SDK read": (read, 2),
        "command read": (read_by_command, 2),
        "HTTP read": (read_by_http, 2),
        "Kafka read": (read_by_kafka, 2),
        "command write": (write_by_command, 1),
        "HTTP write": (write_by_http, 1),
        "Kafka write": (write_by_kafka, 1),
    }


def repairs(stage: Stage, size: int) -> None:
    """A group with a member is repaired through each interface, beside being described."""
    sample, _ = samples(size, 0)
    admin, group, topic = stage.admin, "billing", fill(stage, stage.topic("events"), sample)
    path = f"/v1/groups/{group}"

    def command(action: str, *options: str) -> Callable[[], object]:
        return lambda: stage.command("group", action, group, *options)

    def post(action: str, body: object = None) -> Callable[[], object]:
        return lambda: call("POST", f"{path}/{action}", body)

    calls: dict[str, Callable[[], object]] = {
        "SDK, describe": lambda: admin.describe_group(group),
        "SDK, pause": lambda: admin.pause_group(group),
        "SDK, reset": lambda: admin.reset_offsets(group, topic, to="beginning"),
        "SDK, skip": lambda: admin.skip_record(group, topic, partition=0, offset=0),
        "HTTP, describe": lambda: call("GET", path),
        "HTTP, pause": post("pause"),
        "HTTP, reset": post("offsets", {"topic": topic, "to": "beginning"}),
        "HTTP, skip": post("skips", {"topic": topic, "partition": 0, "offset": 1}),
        "command, describe": command("describe"),
        "command, pause": command("pause"),
        "command, reset": command("reset-offsets", "--topic", topic, "--to", "beginning"),
        "command, skip": command("skip", "--topic", topic, "--partition", "0", "--offset", "2"),
    }

    def repair() -> None:
        for row, action in calls.items():
            if row.endswith("describe"):
                admin.resume_group(group)
            with stage.timed(row, 1):
                action()

    async def beside_member() -> None:
        async with (
            millpond.connect(stage.cluster.bootstrap) as client,
            asyncio.TaskGroup() as tasks,
            client.consumer(topic, group=group) as consumer,
        ):
            tasks.create_task(consumer.run(lambda _: None))
            await asyncio.to_thread(repair)

    stage.producer.send_many(topic, [it.model_dump_json().encode() for it in sample.values[:3]], partition=0)
    with stage.http() as call:
        asyncio.run(beside_member())


def workflows(stage: Stage, size: int) -> None:
    """Jobs pass a model through steps and send it on, beside jobs that only take it."""
    for sample in samples(size, size // 5):
        with closing(App(sample.name, bootstrap=stage.cluster.bootstrap, timeout=WAIT_SECONDS)) as app:
            _run_workflows(stage, app, sample)


def _run_workflows(stage: Stage, app: App, sample: Sample) -> None:
    seen: list[Any] = []

    async def plain(value: Any) -> None:
        seen.append(value)

    async def load(value: Any) -> Any:
        return value

    async def status(value: Any) -> str:
        return str(value.status)

    async def taking(value: Any) -> None:
        await current().astep("status", status, value)
        await plain(value)

    async def returning(value: Any) -> None:
        await plain(await current().astep("load", load, value))

    async def sending(value: Any) -> None:
        await current().astep("status", status, value)
        await tasks["plain"].aenqueue(value)

    for function in (plain, load, status, taking, returning, sending):
        function.__annotations__["value"] = sample.model
    load.__annotations__["return"] = sample.model
    bodies = {"plain": plain, "a step takes it": taking, "a step returns it": returning, "a send": sending}
    tasks: dict[str, Any] = {row: app.task(name=body.__name__)(body) for row, body in bodies.items()}

    async def run(count: int) -> None:
        async with app.running(), asyncio.timeout(WAIT_SECONDS):
            while len(seen) < count:
                await asyncio.sleep(0.01)

    tasks["a send"].enqueue(sample.values[0])
    asyncio.run(run(1))
    for row, task in tasks.items():
        seen.clear()
        with stage.timed(f"{sample.name}, {row}", len(sample.values)):
            task.enqueue_many([(value,) for value in sample.values])
            asyncio.run(run(len(sample.values)))
        assert sorted(seen, key=lambda it: it.id) == sample.values, row
