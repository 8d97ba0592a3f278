"""`millpond bench` measures the performance of a cluster through the fastest interface of the SDK.

The results depend on the machine, the disk and the current load, so compare only runs in the same place.
"""

from __future__ import annotations

import asyncio
import os
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import click

from millpond.cli import FAILED
from millpond.cli.app import CommandGroup
from millpond.cli.columns import Columns
from millpond.cli.load import SteadyLoad, latencies_of
from millpond.cli.sending import SEND_RECORDS_MAX, SendCounts, Sender
from millpond.cli.session import CommonOptions, common, with_client
from millpond.cli.values import Bytes, Milliseconds, Seconds

if TYPE_CHECKING:
    from millpond import Client
    from millpond.admin import TopicDescription

RECORDS: Final = 500_000
LATENCY_RECORDS: Final = 2_000
LATENCY_RECORDS_MAX: Final = 10_000_000
"""The limit for latency measurements, because all of them are kept for the percentiles."""
SEND_BYTES_MAX: Final = 1 << 20
"""The most bytes of values in one send."""
SENDS_AHEAD: Final = 4
"""How many sends may be unacknowledged at a time. Their order does not matter here, and the producer must
never be idle.
"""
WARM_UP_RECORDS: Final = 20
"""Records sent before latency is measured, to open connections and files and to get a producer id."""


@dataclass(frozen=True, kw_only=True)
class BenchOptions:
    """The options of a benchmark. `topic` is None if it creates its own topic."""

    records: int
    size: int
    batch_bytes: int
    replicas: int | None
    partitions: int
    topic: str | None


@click.group("bench", cls=CommandGroup)
def command() -> None:
    """Measure cluster throughput and latency.

    Each benchmark creates a topic and deletes it afterward, unless you specify --topic.

    Examples:
      millpond bench produce --records 1000000 --size 100
      millpond bench consume -o json
      millpond bench latency --records 5000
      millpond bench load --rate 2000 --p99-ms 100
    """


Measure = Callable[["Client", BenchOptions], Awaitable[dict[str, Any]]]


def _with_bench_options(
    records: int, records_max: int | None = None
) -> Callable[[Measure], Callable[..., Any]]:
    """Add the options that all benchmarks share, including those of `common`."""
    options = (
        click.option(
            "--records",
            type=click.IntRange(1, records_max),
            default=records,
            show_default=True,
            help="Number of records.",
        ),
        click.option(
            "--size",
            type=Bytes(min=1),
            default=100,
            show_default=True,
            help="Size of each value, in bytes.",
        ),
        click.option(
            "--batch-bytes",
            type=Bytes(min=1),
            default=262_144,
            show_default=True,
            help="Size at which a batch is sent.",
        ),
        click.option("--replicas", type=click.IntRange(min=1), help="Replication factor for the new topic."),
        click.option(
            "--partitions",
            type=click.IntRange(min=1),
            default=3,
            show_default=True,
            help="Partition count for the new topic.",
        ),
        click.option("--topic", help="An existing topic to use; it is not deleted."),
        common,
    )

    def decorate(measure: Measure) -> Callable[..., Any]:
        def measured(common: CommonOptions, **asked: Any) -> None:
            _print_result(common, with_client(common, lambda client: measure(client, BenchOptions(**asked))))

        measured.__doc__ = measure.__doc__
        decorated: Callable[..., Any] = measured
        for option in reversed(options):
            decorated = option(decorated)
        return decorated

    return decorate


@command.command("produce")
@_with_bench_options(RECORDS)
async def produce(client: Client, load: BenchOptions) -> dict[str, Any]:
    """Measure how many records per second can be produced.

    Records are sent with acks=all, as fast as the producer accepts them. Timing ends at the last
    acknowledgement.

    Examples:
      millpond bench produce
      millpond bench produce --size 1000 --batch-bytes 1048576
    """
    async with _bench_topic(client, load) as topic:
        seconds = await _produce(client, load, topic.name)
        return _throughput_result(
            "produce", load, topic, records=load.records, size_bytes=load.records * load.size, seconds=seconds
        )


@command.command("consume")
@_with_bench_options(RECORDS)
async def consume(client: Client, load: BenchOptions) -> dict[str, Any]:
    """Measure how many records per second can be consumed.

    Records are read in batches from the beginning. With --topic, up to --records existing records are read;
    otherwise a new topic is filled first.

    Examples:
      millpond bench consume --records 1000000
      millpond bench consume --topic orders
    """
    async with _bench_topic(client, load) as topic:
        if load.topic is None:
            await _produce(client, load, topic.name)
        count = size = 0
        began = time.perf_counter()
        async with client.consumer(topic.name, stop="end") as consumer:
            async for batch in consumer.batches():
                count += len(batch)
                size += sum(map(len, filter(None, batch.values)))
                if count >= load.records:
                    break
            seconds = time.perf_counter() - began
        return _throughput_result("consume", load, topic, records=count, size_bytes=size, seconds=seconds)


@command.command("latency")
@_with_bench_options(LATENCY_RECORDS, LATENCY_RECORDS_MAX)
async def latency(client: Client, load: BenchOptions) -> dict[str, Any]:
    """Measure acknowledgement latency.

    Records are sent one at a time, with acks=all.

    Examples:
      millpond bench latency
      millpond bench latency --records 10000 --size 1000 -o json
    """
    value = os.urandom(load.size)
    clock = time.perf_counter_ns
    taken_ns: list[int] = []
    async with (
        _bench_topic(client, load) as topic,
        client.producer(acks="all", batch_bytes=load.batch_bytes) as producer,
    ):
        for _ in range(WARM_UP_RECORDS):
            await producer.send(topic.name, value)
        began = clock()
        for _ in range(load.records):
            sent_at = clock()
            await producer.send(topic.name, value)
            taken_ns.append(clock() - sent_at)
        seconds = (clock() - began) / 1e9
        result = _throughput_result(
            "latency", load, topic, records=load.records, size_bytes=load.records * load.size, seconds=seconds
        )
    return {**result, **latencies_of(taken_ns)}


@command.command("load")
@click.option(
    "--rate", type=click.FloatRange(1, 100_000), default=500, show_default=True, help="Messages per second."
)
@click.option("--seconds", type=Seconds(1, 3600), default=30, show_default=True, help="Test duration.")
@click.option("--size", type=Bytes(min=8), default=200, show_default=True, help="Size in bytes.")
@click.option(
    "--keys",
    type=click.IntRange(min=0),
    default=0,
    help="Number of distinct keys, used in turn. Keyed messages form smaller batches.  [default: no keys]",
)
@click.option(
    "--p99-ms",
    type=Milliseconds(min=0, min_open=True),
    default=250,
    show_default=True,
    help="Maximum allowed p99 latency for handling a message.",
)
@common
def load(common: CommonOptions, *, rate: float, seconds: float, size: int, keys: int, p99_ms: float) -> None:
    """Run a load test: send and process messages at a steady rate.

    The test uses a dedicated work queue, which is deleted afterward. The exit status is 1 if a message is
    lost or rejected, or if latency is too high.

    Examples:
      millpond bench load
      millpond bench load --rate 2000 --seconds 60 --p99-ms 100
      millpond bench load --rate 1000 --keys 10000
    """
    steady = SteadyLoad(round(rate * seconds), rate, size, keys)
    measured = with_client(common, steady.run)
    result = {"bench": "load", **measured.as_dict(), "verdict": measured.verdict(rate, p99_ms)}
    _print_result(common, result)
    if result["verdict"] != "passed":
        raise click.exceptions.Exit(FAILED)


@asynccontextmanager
async def _bench_topic(client: Client, load: BenchOptions) -> AsyncIterator[TopicDescription]:
    """Yield the topic to measure. A topic that the benchmark created is always deleted at the end."""
    if load.topic is not None:
        yield await client.admin.describe_topic(load.topic)
        return
    name = f"bench-{uuid.uuid4().hex[:12]}"
    made = await client.admin.create_topic(name, partitions=load.partitions, replicas=load.replicas)
    try:
        yield made
    finally:
        await client.admin.delete_topic(name)


async def _produce(client: Client, load: BenchOptions, topic: str) -> float:
    """Send all records, and return the seconds from the first send to the last acknowledgement."""
    at_once = max(1, min(SEND_RECORDS_MAX, load.records, SEND_BYTES_MAX // load.size))
    pool = os.urandom(load.size * at_once)  # random bytes, which cannot be compressed
    values = [pool[start : start + load.size] for start in range(0, len(pool), load.size)]
    tally = SendCounts("all")
    async with (
        client.producer(acks="all", batch_bytes=load.batch_bytes) as producer,
        asyncio.TaskGroup() as tasks,
    ):
        sender = Sender(producer, topic, tasks, tally, ahead=SENDS_AHEAD)
        began = time.perf_counter()
        left = load.records
        while left > 0 and not sender.failed:
            await sender.send(Columns(values if left >= at_once else values[:left], None, None, None))
            left -= at_once
        await sender.finish()
        return time.perf_counter() - began


def _throughput_result(
    what: str, load: BenchOptions, topic: TopicDescription, *, records: int, size_bytes: int, seconds: float
) -> dict[str, Any]:
    return {
        "bench": what,
        "records": records,
        "size": load.size,
        "batch_bytes": load.batch_bytes,
        "partitions": len(topic.partitions),
        "replicas": topic.replicas,
        "min_insync": topic.min_insync,
        "seconds": round(seconds, 3),
        "records_per_second": round(records / seconds),
        "mb_per_second": round(size_bytes / seconds / 1e6, 2),
    }


def _print_result(common: CommonOptions, result: dict[str, Any]) -> None:
    if common.as_objects:
        common.print_object(result)
        return
    for name, value in result.items():
        text = f"{value:,}" if isinstance(value, int | float) else value
        print(f"{name.replace('_', ' ') + ':':<20}{text}")
