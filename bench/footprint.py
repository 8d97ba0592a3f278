"""What a program and a broker cost before they do anything: time to start, and memory."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Final

from bench.compare.processes import memory_mib
from bench.metadata import Row, row
from bench.replicated import brokers_cpu_seconds
from millpond.testing import LocalCluster

ROUNDS: Final = 5
PROGRAM: Final = """
import json, os, sys, time
def resident():
    return int(open("/proc/self/statm").read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20
found, began = {"MiB of Python alone": resident()}, time.perf_counter()
import millpond
found["s to import millpond"] = time.perf_counter() - began
import asyncio
connect = millpond.connect
found["s until the SDK is loaded"] = time.perf_counter() - began
async def main():
    async with connect(sys.argv[1]) as client, client.producer() as producer:
        await producer.send("first", b"")
        found["s until the first record is acknowledged"] = time.perf_counter() - began
        found["MiB of a program with an idle producer"] = resident()
asyncio.run(main())
print(json.dumps(found))
"""


def footprint() -> Iterator[Row]:
    """A new broker and a new program, each in a process of its own."""
    rounds = []
    for _ in range(ROUNDS):
        began = time.perf_counter()
        with LocalCluster() as cluster:
            found = {"s until a broker is ready": time.perf_counter() - began}
            found["MiB of an idle broker"] = memory_mib(brokers_cpu_seconds())
            with cluster.sync_client() as client:
                client.admin.create_topic("first", partitions=1)
            command = (sys.executable, "-c", PROGRAM, cluster.bootstrap)
            rounds.append(found | json.loads(subprocess.run(command, capture_output=True, check=True).stdout))
    for name in rounds[0]:
        unit, _, what = name.partition(" ")
        yield row(what, unit, [found[name] for found in rounds])


LONG_SECTIONS: Final = {"footprint": footprint}
