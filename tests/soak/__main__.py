"""A long run of mixed load: `make soak MINUTES=60`.

It runs three brokers, a gateway for all protocols, and one program with all kinds of clients, and samples
their memory, descriptors and threads. The run is clean if nothing failed and nothing grows beyond the bounds
in `tests.soak.resources` and `tests.soak.caches`. The last line and the exit status give the result.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import time
from pathlib import Path
from typing import NamedTuple, TextIO

from tests.soak.mix import Mix
from tests.soak.probed import ProbedCluster, probed_gateway, read_report
from tests.soak.resources import usage_of
from tests.soak.samples import ProcessSample, Sample, judge

POLL_SECONDS = 5.0
PRINT_SECONDS = 60.0
SAMPLES = Path(__file__).parents[2] / "build" / "soak"


class Process(NamedTuple):
    """A process to sample, and the file to which it reports its caches."""

    pid: int
    report: Path | None = None

    def sample(self) -> ProcessSample:
        return ProcessSample(*usage_of(self.pid), read_report(self.report) if self.report else {})


async def soak(mix: Mix, processes: dict[str, Process], seconds: float, output: TextIO) -> None:
    """Run the mix, and write each sample as a line of JSON."""
    began = time.monotonic()

    def record() -> Sample:
        used = {name: process.sample() for name, process in processes.items()}
        sample = Sample(time.monotonic() - began, used, mix.counts.total(), dict(mix.errors))
        print(json.dumps(sample), file=output, flush=True)
        return sample

    working = asyncio.create_task(mix.run())
    print_at = 0.0
    while time.monotonic() < began + seconds and not working.done():
        sample = record()
        if sample.seconds >= print_at:
            print_at += PRINT_SECONDS
            for name, process in sample.processes.items():
                print(f"{sample.seconds:5.0f} s  {name:<9}{process}")
            print(f"         {dict(mix.counts)}  errors {sample.errors}", flush=True)
        await asyncio.sleep(POLL_SECONDS)
    mix.stop()
    await working
    record()  # with the errors during shutdown


def run(minutes: float, pace: float) -> Path:
    """Start the processes and the load, and return the file of samples."""
    SAMPLES.mkdir(parents=True, exist_ok=True)
    path = SAMPLES / f"{os.getpid()}.jsonl"
    print(f"samples: {path}", flush=True)
    with path.open("w") as output, ProbedCluster(brokers=3) as cluster:
        processes = {
            f"broker {each.number + 1}": Process(each.pid, cluster.report_of(each.number))
            for each in cluster._brokers
        }
        report = cluster.data_dir / "gateway-caches.json"
        with probed_gateway(cluster.bootstrap, report) as gateway:
            processes |= {"gateway": Process(gateway.process.pid, report), "clients": Process(os.getpid())}
            asyncio.run(soak(Mix(cluster.bootstrap, gateway.ready, pace), processes, 60 * minutes, output))
    return path


def main() -> int:
    """0: clean."""
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--pace", type=float, default=1.0, help="of the load")
    source.add_argument("--replay", type=Path, help="judge the first --minutes of this file of samples")
    options = parser.parse_args()
    path = options.replay or run(options.minutes, options.pace)
    samples = [Sample.from_json(line) for line in path.read_text().splitlines()]
    if options.replay:
        if not samples or samples[-1].seconds < 60 * options.minutes:
            parser.error(f"{path} covers less than {options.minutes:g} minutes")
        samples = [each for each in samples if each.seconds < 60 * options.minutes]
    return int(bool(judge(samples, options.minutes)))


if __name__ == "__main__":
    sys.exit(main())
