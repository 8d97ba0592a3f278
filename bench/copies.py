"""The CPU time for a gigabyte of large records, beside that of an earlier release: `python -m bench.copies`.

Both versions run at once, each with its own SDK, and take turns. Reads find the records in the page cache.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import millpond
from millpond.testing import LocalCluster

ROOT: Final = Path(__file__).parents[1]
WORKS: Final = ("write", "read")
PART_BYTES: Final = 8 << 20
"""The size of one `send_many`."""
TURN_SECONDS_MAX: Final = 300


async def _work(work: str, bootstrap: str, topic: str, record_bytes: int, parts: int) -> float:
    """Return the CPU time of this client."""
    values = [os.urandom(record_bytes) for _ in range(PART_BYTES // record_bytes)]
    async with millpond.connect(bootstrap) as client:
        began = time.process_time()
        if work == "write":
            await client.admin.create_topic(topic, partitions=1)
            async with client.producer() as producer:
                for _ in range(parts):
                    await producer.send_many(topic, values)
        elif work == "read":
            async with client.consumer(topic, stop="end") as consumer:
                count = sum([len(batch.values) async for batch in consumer.batches()])
            assert count == parts * len(values)
        else:
            await client.admin.delete_topic(topic)
        return time.process_time() - began


def _brokers_seconds(cluster: LocalCluster) -> float:
    """Linux has a clock for the CPU time of each process, which is finer than the ticks in /proc."""
    return sum(time.clock_gettime(~broker.pid << 3 | 2) for broker in cluster._brokers if broker.pid)


def _warm(cluster: LocalCluster) -> None:
    """Some virtual machines give idle pages back to their host within seconds."""
    for path in cluster.data_dir.rglob("turn-*/*.log"):
        with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:  # of the last turn
            while file.read(PART_BYTES):
                pass


def _turn(cluster: LocalCluster, code: Path, work: str, *arguments: object) -> tuple[float, float]:
    """Return the CPU time of the brokers and of the client."""
    command = [sys.executable, "-P", __file__, "--client", work, cluster.bootstrap, *map(str, arguments)]
    environment = os.environ | {"PYTHONPATH": str(code / "client/src")}
    before = _brokers_seconds(cluster)
    told = subprocess.check_output(command, env=environment, timeout=TURN_SECONDS_MAX)
    return _brokers_seconds(cluster) - before, float(told)


def _compare(brokers: int, record_bytes: int, parts: int, rounds: int) -> None:
    # Not at the top: a client has only its own version's SDK on its path.
    from bench.compare.systems.earlier import COMMIT  # noqa: PLC0415 - see above
    from tests.support.history import NoHistory, extract_source  # noqa: PLC0415 - see above
    from tests.upgrade.cluster import UpgradedCluster  # noqa: PLC0415 - see above

    gigabytes = parts * (PART_BYTES // record_bytes) * record_bytes / 1e9
    found: dict[tuple[str, str, Path], list[float]] = defaultdict(list)
    with ExitStack() as stack:
        earlier = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=Path.cwd())))
        try:
            extract_source(COMMIT, earlier)
        except NoHistory as missing:
            raise SystemExit(f"SKIPPED: this comparison {missing}") from None
        clusters = {
            earlier: stack.enter_context(UpgradedCluster(earlier, brokers, earlier / "data")),
            ROOT: stack.enter_context(LocalCluster(brokers=brokers, data_dir=earlier / "today")),
        }
        for turn in range(rounds):
            for code, cluster in clusters.items():
                for work in (*WORKS, "delete"):
                    if work == "read":
                        _warm(cluster)
                    used = _turn(cluster, code, work, f"turn-{turn}", record_bytes, parts)
                    for who, seconds in zip(("brokers", "client"), used, strict=True):
                        found[work, who, code].append(seconds / gigabytes)
    for work in WORKS:
        for who in ("brokers", "client"):
            then, now = (statistics.median(found[work, who, code]) for code in clusters)
            figures = f"{now:.2f} s/GB, {COMMIT} {then:.2f} s/GB, ratio {now / then:.2f}"
            sys.stdout.write(f"{work} on {brokers}, CPU of the {who}: {figures}\n")


def main() -> None:
    """Print the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--brokers", type=int, nargs="+", default=[1, 3])
    parser.add_argument("--record-bytes", type=int, default=100 << 10)
    parser.add_argument("--megabytes", type=int, default=1000, help="in each round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--client", nargs=5, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.client:
        work, bootstrap, topic, record_bytes, parts = given.client
        sys.stdout.write(str(asyncio.run(_work(work, bootstrap, topic, int(record_bytes), int(parts)))))
        return
    for brokers in given.brokers:
        _compare(brokers, given.record_bytes, -(-given.megabytes * 10**6 // PART_BYTES), given.rounds)


if __name__ == "__main__":
    main()
