"""Everything mixed, for long: `make soak MINUTES=60`.

Three brokers, a gateway for all protocols, and one program with all kinds of clients. Every few seconds their
memory, descriptors and threads are noted. The run is clean if nothing failed and nothing grows beyond the
bounds in `tests.soak.resources`; the last line and the exit status tell the result.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import time

from millpond.testing import LocalCluster
from tests.soak.mix import Mix
from tests.soak.resources import POOLS_MAX, Pools, Usage, leaks, slopes, usage_of
from tests.support.gateway import running
from tests.support.results import print_result

POLL_SECONDS = 5.0
TELL_SECONDS = 60.0
PROTOCOLS = ("--mqtt", "127.0.0.1:0", "--kafka", "127.0.0.1:0")


async def soak(
    mix: Mix, pids: dict[str, int], seconds: float
) -> tuple[dict[str, list[tuple[float, Usage]]], Pools]:
    """Run the mix, and note what the processes use, and the most that any pool has held."""
    samples: dict[str, list[tuple[float, Usage]]] = {name: [] for name in pids}
    peak = Pools(0, 0)
    working = asyncio.create_task(mix.run())
    began = told = time.monotonic()
    while (now := time.monotonic()) < began + seconds and not working.done():
        for name, pid in pids.items():
            usage, pools = usage_of(pid)
            samples[name].append((now, usage))
            peak = Pools(*map(max, peak, pools))
        if now >= told:
            told = now + TELL_SECONDS
            used = "  ".join(f"{name} {found[-1][1]}" for name, found in samples.items())
            print(f"{now - began:5.0f} s  {used}  {peak}")
            print(f"         {dict(mix.counts)}  errors {dict(mix.errors)}", flush=True)
        await asyncio.sleep(POLL_SECONDS)
    mix.stop()
    await working
    return samples, peak


def main() -> int:
    """0: clean."""
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--pace", type=float, default=1.0, help="of the load")
    options = parser.parse_args()
    with LocalCluster(brokers=3) as cluster, running(cluster.bootstrap, *PROTOCOLS) as gateway:
        mix = Mix(cluster.bootstrap, gateway.ready, options.pace)
        brokers = {f"broker {each.number + 1}": each.pid for each in cluster._brokers}
        pids = {**brokers, "gateway": gateway.process.pid, "clients": os.getpid()}
        samples, peak = asyncio.run(soak(mix, pids, 60 * options.minutes))
    print(f"\n{'growth an hour':<16}" + "".join(f"{what:>14}" for what in Usage._fields))
    for name, found in samples.items():
        print(f"{name:<16}" + "".join(f"{slope:14.1f}" for slope in slopes(found)))
    wrong = [each for name, found in samples.items() for each in leaks(name, found)]
    for what, held, bound in zip(Pools._fields, peak, POOLS_MAX, strict=True):
        print(f"{what}: at most {held} of {bound}")
        wrong += [f"{what}: {held}, more than {bound}"] if held > bound else []
    wrong += [f"{count} times {error}" for error, count in mix.errors.items()]
    for each in wrong:
        print("WRONG:", each)
    most = max(slopes(found).memory_mib for found in samples.values())
    told = f"{mix.counts.total()} operations; memory grows by at most {most:.1f} MiB an hour"
    line = f"soak MINUTES={options.minutes:g} {f'FAILED ({len(wrong)})' if wrong else 'clean'}: {told}"
    print_result(line)
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
