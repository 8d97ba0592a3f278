"""Light sends to three brokers beside each kind of housekeeping: `python -m bench.stalls [KIND ...]`.

Each round times sends on the quiet cluster, and then beside the work until its space is freed, but for
at least as long. A p99 is the median of the rounds' p99s, and a maximum is that of all rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import tempfile
import time
from asyncio.subprocess import PIPE
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from bench.many_jobs import WAIT_SECONDS
from bench.stalls import sender
from bench.stalls.kinds import BROKERS, KINDS, LARGE, Stage, Work
from millpond._local.process import BrokerProcess
from millpond.testing import LocalCluster
from millpond.wire.errors import UnknownTopic

QUIET_SECONDS: Final = 3.0


class Round(NamedTuple):
    """The times of the sends, and of the work."""

    quiet_ms: list[float]
    beside_ms: list[float]
    work_seconds: float


class SignalledCluster(LocalCluster):
    """Its brokers are those of `bench.stalls.broker`."""

    def _new_broker_process(self, number: int) -> BrokerProcess:
        assert self._directory is not None
        home = self._directory / f"broker-{number + 1}"
        command = (sys.executable, "-P", str(Path(__file__).with_name("broker.py")))
        return BrokerProcess(number, home / "broker.toml", home / "log", command=command)


async def time_round(bootstrap: str, work: Work) -> Round:
    command = sys.executable, "-m", sender.__name__, bootstrap
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, limit=1 << 24)

    async def take_times() -> list[float]:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(b"\n")
        return sorted(json.loads(await process.stdout.readline()))

    try:
        await take_times()
        await asyncio.sleep(QUIET_SECONDS)
        quiet_ms = await take_times()
        began = time.monotonic()
        await work()
        seconds = time.monotonic() - began
        await asyncio.sleep(QUIET_SECONDS - seconds)
        return Round(quiet_ms, await take_times(), seconds)
    finally:
        process.kill()
        await process.wait()


def report(kind: str, rounds: list[Round]) -> None:
    quiet, beside, seconds = zip(*rounds, strict=True)
    quiet_p99s, p99s = ([times[len(times) * 99 // 100] for times in side] for side in (quiet, beside))
    print(
        f"{kind:<11} {median(p99s) / median(quiet_p99s):5.1f} x"
        f"  p99 {median(p99s):.1f} ms ({min(p99s):.1f} to {max(p99s):.1f}), max {max(map(max, beside)):.0f};"
        f" quiet p99 {median(quiet_p99s):.1f}, max {max(map(max, quiet)):.0f}; took {median(seconds):.1f} s",
        flush=True,
    )


async def measure(arguments: argparse.Namespace, scratch: Path) -> None:
    data_dir = arguments.data or scratch / "data"
    async with (
        SignalledCluster(BROKERS, data_dir=data_dir, config={"limits.upkeep_ms": 2000}) as cluster,
        cluster.client(timeout=WAIT_SECONDS) as client,
    ):
        await client.admin.create_topic(sender.TOPIC, partitions=sender.PARTITIONS, exist_ok=True)
        stage = Stage(cluster, client, scratch, arguments.megabytes, arguments.jobs)
        for kind in arguments.kinds or KINDS:
            rounds = []
            for _ in range(arguments.rounds):
                with suppress(UnknownTopic):
                    await client.admin.delete_topic(LARGE)
                work = await KINDS[kind](stage)
                await stage.freed()
                os.sync()
                rounds.append(await time_round(cluster.bootstrap, work))
            report(kind, rounds)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.stalls", description=__doc__)
    parser.add_argument("kinds", nargs="*", metavar="KIND", help=", ".join(KINDS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of the large topic")
    parser.add_argument("--jobs", type=int, default=1_000_000, help="a multiple of 2,000")
    parser.add_argument("--data", type=Path, help="keep the cluster here, so that its state is made once")
    arguments = parser.parse_args()
    if unknown := set(arguments.kinds) - set(KINDS):
        parser.error(f"there is no kind {min(unknown)!r}")
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as scratch:
        asyncio.run(measure(arguments, Path(scratch)))


if __name__ == "__main__":
    main()
