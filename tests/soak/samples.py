"""The soak's samples, and the verdict on them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple

from tests.soak.caches import Fill
from tests.soak.resources import POOLS_MAX, Pools, Usage, leaks, slopes
from tests.support.results import print_result


class ProcessSample(NamedTuple):
    """What one process uses."""

    usage: Usage
    pools: Pools
    caches: dict[str, Fill]

    @property
    def cached_mib(self) -> float:
        return sum(fill.memory_bytes for fill in self.caches.values()) / (1 << 20)

    @property
    def without_caches(self) -> Usage:
        return self.usage._replace(memory_mib=self.usage.memory_mib - self.cached_mib)

    def __str__(self) -> str:
        memory_mib, descriptors, threads = self.usage
        memory = f"{memory_mib:.1f} MiB ({self.cached_mib:.1f} in caches)"
        return f"{memory}, {descriptors} descriptors, {threads} threads"


class Sample(NamedTuple):
    """All processes at one time. The seconds, operations and errors count from the start of the run."""

    seconds: float
    processes: dict[str, ProcessSample]
    operations: int
    errors: dict[str, int]

    @classmethod
    def from_json(cls, line: str) -> Sample:
        """The inverse of `json.dumps`."""
        seconds, stored, operations, errors = json.loads(line)
        processes = {}
        for name, (usage, pools, caches) in stored.items():
            fills = {cache: Fill(*fill) for cache, fill in caches.items()}
            processes[name] = ProcessSample(Usage(*usage), Pools(*pools), fills)
        return cls(seconds, processes, operations, errors)


def judge(samples: Sequence[Sample], minutes: float) -> list[str]:
    """Print the growth, the peaks and the verdict, and return what is wrong."""
    wrong = []
    growths_mib = []
    print(f"\n{'growth per hour':<16}" + "".join(f"{what:>14}" for what in (*Usage._fields, "with caches")))
    for name in samples[0].processes:
        uncached = [(each.seconds, each.processes[name].without_caches) for each in samples]
        growth = slopes(uncached)
        total = slopes([(each.seconds, each.processes[name].usage) for each in samples])
        print(f"{name:<16}" + "".join(f"{slope:14.1f}" for slope in (*growth, total.memory_mib)))
        growths_mib.append(growth.memory_mib)
        wrong += leaks(name, uncached)
    wrong += _exceeded_bounds([process for each in samples for process in each.processes.values()])
    wrong += [f"{count} times {error}" for error, count in samples[-1].errors.items()]
    for each in wrong:
        print("WRONG:", each)
    verdict = f"FAILED ({len(wrong)})" if wrong else "clean"
    memory = f"memory outside caches grows by at most {max(growths_mib):.1f} MiB per hour"
    print_result(f"soak MINUTES={minutes:g} {verdict}: {samples[-1].operations} operations; {memory}")
    return wrong


def _exceeded_bounds(processes: Sequence[ProcessSample]) -> list[str]:
    wrong = []
    for pool, bound in POOLS_MAX._asdict().items():
        held = max(getattr(each.pools, pool) for each in processes)
        print(f"{pool}: at most {held} of {bound}")
        if held > bound:
            wrong.append(f"{pool}: {held}, more than {bound}")
    for cache in sorted({cache for each in processes for cache in each.caches}):
        fills = [each.caches[cache] for each in processes if cache in each.caches]
        share = max(fill.share for fill in fills)
        memory_mib = max(fill.memory_bytes for fill in fills) / (1 << 20)
        print(f"cache of {cache}: at most {memory_mib:.1f} MiB, and {share:.0%} of its bound")
        if share > 1:
            wrong.append(f"cache of {cache}: {share:.1%} of its bound")
    return wrong
