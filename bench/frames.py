"""What loading a topic into a data frame costs, compared with a plain loop over the consumer.

One broker has two topics of 60-byte rows in three partitions: one of single-record batches, as a service
writes that sends each reading as it arrives, and one of bulk batches. Each read runs in a new process, with
the synchronous client. Memory is the growth of that process's peak RSS beyond the keys and values (Linux).
"""

from __future__ import annotations

import argparse
import asyncio
import resource
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from typing import Any, Final

import polars as pl

import millpond.sync
from millpond.testing import LocalCluster
from millpond.v1 import metadata_pb2, produce_pb2
from millpond.wire.records.batch import encode_batch
from tests.support.raw_client import RawClient

PARTITIONS: Final = 3
KEY: Final = b"d7"
VALUE: Final = b'{"id": 1, "device": "d7", "name": "celsius", "value": 21.5}'
REQUEST_BATCHES: Final = 500
BULK_RECORDS: Final = 2000
READS: Final[dict[str, Callable[[Any], int]]] = {
    "loop": lambda consumer: sum(1 for _ in consumer),
    "batches": lambda consumer: sum(len(pl.DataFrame(batch)) for batch in consumer.batches()),
    "read_all": lambda consumer: len(consumer.read_all()),
}


async def write(bootstrap: str, name: str, rows: int, batch_records: int) -> None:
    """Write batches of this size. The SDK would have to wait for each one."""
    data = encode_batch([VALUE] * batch_records, int(time.time() * 1000), keys=[KEY] * batch_records).data
    async with RawClient(bootstrap) as client:
        request = metadata_pb2.DescribeRequest(topics=[name])
        (topic,) = (await client.call("MetadataService", "Describe", request)).topics
        stream = client.produce()
        numbers = range(rows // batch_records)
        step = max(1, REQUEST_BATCHES // batch_records)
        for first in numbers[::step]:
            batches = produce_pb2.ProduceRequest(acks=produce_pb2.ACKS_ALL)
            for number in numbers[first : first + step]:
                batches.batches.add(
                    id=number, topic_id=topic.topic_id, partition=number % PARTITIONS, batch=data
                )
            await stream.write(batches)
            acknowledged = 0
            while acknowledged < len(batches.batches):
                acknowledged += len((await stream.read()).results)


def measure(bootstrap: str, name: str, read: str) -> tuple[int, float, int]:
    """Return the rows, the CPU seconds and the growth of the peak RSS in bytes."""
    with millpond.sync.connect(bootstrap) as client:
        with client.consumer(name, stop=1) as consumer:
            READS[read](consumer)  # loads the libraries
        peak_kib, began = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, time.process_time()
        with client.consumer(name, stop="end") as consumer:
            rows = READS[read](consumer)
        seconds = time.process_time() - began
        return rows, seconds, 1024 * (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - peak_kib)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000, help=f"a multiple of {BULK_RECORDS}")
    rows = parser.parse_args().rows
    with (
        LocalCluster() as cluster,
        cluster.sync_client() as client,
        ProcessPoolExecutor(1, get_context("spawn"), max_tasks_per_child=1) as processes,
    ):
        for name, batch_records in ("single", 1), ("bulk", BULK_RECORDS):
            client.admin.create_topic(name, partitions=PARTITIONS)
            asyncio.run(write(cluster.bootstrap, name, rows, batch_records))
            results = {
                read: processes.submit(measure, cluster.bootstrap, name, read).result() for read in READS
            }
            for read, (count, seconds, grown_bytes) in results.items():
                assert count == rows, f"{read} returned {count} rows"
                ratio = seconds / results["loop"][1]
                memory = f"{grown_bytes / rows - len(KEY + VALUE):.0f} bytes per row" * (read == "read_all")
                print(f"{name:7} {read:9} {seconds:6.2f} s of CPU, {ratio:5.2f} times the loop's  {memory}")


if __name__ == "__main__":
    main()
